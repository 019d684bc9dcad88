//! `cirrus import …` imports data from the files of other systems, and from exports of other
//! clusters.
//!
//! ```text
//! Source ──► windows ──► Sink
//! a thread that reads    stores a window at a time, and says what it refuses
//! ```
//!
//! Each kind of source has its own module. A window is a group of consecutive entries. Windows
//! limit memory use, and make progress easy to describe: everything up to the end of the last
//! stored window is done, and `--skip` continues from there. An import that was killed cannot
//! report how far it got. It must be repeated from the start, which writes the same values again.

mod absent_keys;
mod checks;
mod collection_parts;
mod collections;
mod databases;
mod everything;
pub(crate) mod fuzz;
mod json_lines;
mod keys;
mod lightcloud;
mod lines;
mod lookup_nodes;
mod path_pattern;
mod redis;
mod run;
mod source;
mod summary;
mod tab_separated;
mod timers;
mod tokyo_cabinet;
mod windows;

use std::path::Path;

use self::checks::Checks;
use self::databases::{DatabaseFiles, Databases};
use self::json_lines::JsonLines;
use self::keys::{Keys, Pair};
use self::lines::Lines;
use self::lookup_nodes::LiveKeys;
use self::path_pattern::PathPattern;
use self::source::Source;
use self::tab_separated::TabSeparated;
use self::tokyo_cabinet::TokyoCabinet;
use crate::arguments::{Global, ImportCommand, ImportOptions, KeyOptions, LightCloudOptions};
use crate::failure::{CommandError, Outcome};

pub(super) async fn run(global: &Global, command: ImportCommand) -> Outcome {
    match command {
        ImportCommand::Tsv {
            file,
            notation,
            lightcloud,
            keys,
        } => {
            let open = |path: &Path| Ok(TabSeparated::new(Lines::open(path)?, notation));
            import_keys(global, &file, open, lightcloud, keys).await
        }
        ImportCommand::Json { file, keys } => {
            let source = JsonLines::new(Lines::open(&file)?);
            import_json(global, source, keys).await
        }
        ImportCommand::Redis { keys, .. } if keys.options.skip > 0 => Err(CommandError::local(
            "--skip is not supported for Redis, which lists its keys in no fixed order; repeat \
             the import from the start",
        )),
        ImportCommand::Redis { url, user, keys } => {
            let source =
                redis::Redis::open(&url, user.as_deref()).map_err(|error| format!("{error:#}"))?;
            store_items(global, source, keys).await
        }
        ImportCommand::TokyoCabinet {
            file,
            lightcloud,
            keys,
        } => import_keys(global, &file, TokyoCabinet::open, lightcloud, keys).await,
        ImportCommand::Databases {
            directory,
            pattern,
            dbname,
            dbfile,
            last_migration,
            options,
        } => {
            let pattern = PathPattern::parse(&pattern, dbname, dbfile)?;
            let source = DatabaseFiles::open(&directory, pattern, last_migration)?;
            store_databases(global, source, options).await
        }
    }
}

/// Stores the source's lines, and then lets the timers and messages among them run.
async fn import_json(global: &Global, source: JsonLines, keys: KeyOptions) -> Outcome {
    if keys.options.dry_run {
        return store_items(global, source, keys).await;
    }
    let exports = source.exports();
    let outcome = store_items(global, source, keys).await;
    exports.resume_after(global, outcome).await
}

/// Stores the keys of a file, which `open` opens. A file of LightCloud is filtered and converted
/// first, as far as the options ask for that.
async fn import_keys<S: Source<Content = Pair>>(
    global: &Global,
    file: &Path,
    open: impl Fn(&Path) -> Result<S, String>,
    options: LightCloudOptions,
    keys: KeyOptions,
) -> Outcome {
    if options.lightcloud && options.lookup.is_empty() {
        return Err(CommandError::local(
            "--lightcloud needs a copy of each lookup node in --lookup, because a storage node may \
             still have keys that LightCloud has deleted (docs/migrating/from-lightcloud.md)",
        ));
    }
    let source = open(file)?;
    if options.lookup.is_empty() {
        return store_keys(global, source, keys).await;
    }

    let source = LiveKeys::new(source, &options, open)?;
    store_keys(global, source, keys).await
}

async fn store_keys(
    global: &Global,
    source: impl Source<Content = Pair>,
    keys: KeyOptions,
) -> Outcome {
    if keys.options.dry_run {
        return run::run(global.output, keys.options, source, Checks).await;
    }
    let sink = Keys::new(global.client().await?, keys.if_absent);
    run::run(global.output, keys.options, source, sink).await
}

async fn store_items(
    global: &Global,
    source: impl Source<Content = everything::Item>,
    keys: KeyOptions,
) -> Outcome {
    if keys.options.dry_run {
        return run::run(global.output, keys.options, source, Checks).await;
    }
    let sink = everything::cluster_sink(global.client().await?, keys.if_absent);
    run::run(global.output, keys.options, source, sink).await
}

async fn store_databases(
    global: &Global,
    source: DatabaseFiles,
    options: ImportOptions,
) -> Outcome {
    if options.dry_run {
        return run::run(global.output, options, source, Checks).await;
    }
    let sink = Databases::new(global.client().await?);
    run::run(global.output, options, source, sink).await
}
