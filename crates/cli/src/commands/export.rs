//! `cirrus export`: prints everything, or one user's data, as JSON lines, in the order in which an
//! import needs it.

use std::ffi::OsString;
use std::io::{self, BufWriter, Write as _};
use std::process::ExitCode;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cirrus_client::json::{PairJson, to_json};
use cirrus_client::v1::{
    KeyValuePair, Library, ListTimersRequest, MissedTicks, ScanRequest, Schedule, SqlDatabaseInfo,
    SqlListRequest, SqlRolloutState, SqlSchema, ValueType,
};
use cirrus_client::{Client, Reason};
use cirrus_proto::feature_level;
use cirrus_proto::parts::cut_into_parts;
use cirrus_proto::routing::routing_key;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use serde::Serialize;

use super::export_pause::ExportPause;
use crate::arguments::Global;
use crate::export_format::{FORMAT, Line, Migration, MigrationFormat, Part, Pin, Text};
use crate::exported_database::{ExportedDatabase, WithdrawnVersions};
use crate::failure::{CommandError, Outcome};
use crate::moments::now_ms;
use crate::timer_line::TimerLine;
use crate::{collection_dump, output};

const DATABASES_AT_ONCE: usize = 4;
const KEYS_AT_ONCE: usize = 8;
/// A collection's line takes no further command once it has this size. Even with JSON's longest
/// escapes, it then stays below the limit of an import.
const LINE_BYTES_TARGET: usize = 16 << 20;
const TIMERS_PER_PAGE: u32 = 1000;
const LINES_PER_PROGRESS_UPDATE: u64 = 256;

struct Export {
    client: Client,
    out: BufWriter<io::Stdout>,
    lines: u64,
    withdrawn: WithdrawnVersions,
    spinner: ProgressBar,
}

pub(super) async fn run(global: &Global, user: Option<OsString>) -> Outcome {
    let user = user.map(output::argument_bytes);
    let client = global.client().await?;
    let status = client.admin().status().await?;
    if user.as_ref().is_some_and(|user| user.is_empty()) {
        return Err(CommandError::local("--user must not be empty"));
    }
    // Older nodes ignore fields such as `user`, so the export would be wrong without an error.
    if status.feature_level < feature_level::MIN
        && let Some(problem) = feature_level::incompatibility(status.feature_level)
    {
        return Err(CommandError::local(problem));
    }

    // On a terminal, a spinner would mix with the exported lines.
    let is_piped = !io::IsTerminal::is_terminal(&io::stdout());
    let spinner = if is_piped {
        ProgressBar::new_spinner()
    } else {
        ProgressBar::hidden()
    };
    let mut export = Export {
        client,
        out: BufWriter::new(io::stdout()),
        lines: 0,
        withdrawn: WithdrawnVersions::default(),
        spinner,
    };

    let at_ms = now_ms();
    export.write(&Line::Begin {
        format: FORMAT,
        cluster_id: status.cluster_id.clone(),
        at_ms,
    })?;
    match &user {
        Some(user) => export.one_user(user, at_ms).await?,
        None => export.everything(at_ms).await?,
    }
    export.write(&Line::End {})?;

    export.out.flush()?;
    Ok(ExitCode::SUCCESS)
}

impl Export {
    async fn everything(&mut self, at_ms: u64) -> Result<(), CommandError> {
        self.schemas().await?;
        self.libraries().await?;
        self.data_during_pause(None, at_ms).await?;
        // Schedules come last, so that they do not run on half of the data.
        self.schedules().await
    }

    async fn one_user(&mut self, user: &Bytes, at_ms: u64) -> Result<(), CommandError> {
        let lines_before = self.lines;
        // A database's user may have a hash tag in its name. No timer has such a user.
        if routing_key(user) == user {
            self.data_during_pause(Some(user), at_ms).await?;
        } else {
            self.data(Some(user), at_ms).await?;
        }

        // An empty export is valid, but the name may be misspelled.
        if self.lines == lines_before {
            output::explain(format!(
                "the user {} has no data that you may read",
                output::cell(user)
            ));
        }
        Ok(())
    }

    /// Like [`Self::data`], but no timer or message runs meanwhile.
    async fn data_during_pause(
        &mut self,
        user: Option<&Bytes>,
        at_ms: u64,
    ) -> Result<(), CommandError> {
        let pause = ExportPause::begin(&self.client, user).await?;
        let written = self.data(user, at_ms).await;
        let ended = pause.end().await;
        written.and(ended)
    }

    /// Writes the keys, databases, timers and messages of one user, or of all.
    async fn data(&mut self, user: Option<&Bytes>, at_ms: u64) -> Result<(), CommandError> {
        self.keys(user).await?;
        self.databases(user).await?;
        self.timers(user, at_ms).await
    }

    fn write(&mut self, line: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.out, line)?;
        self.lines += 1;
        if self.lines.is_multiple_of(LINES_PER_PROGRESS_UPDATE) {
            self.spinner.set_message(format!("{} lines", self.lines));
        }
        self.out.write_all(b"\n")
    }

    async fn schemas(&mut self) -> Result<(), CommandError> {
        let listing = self.client.admin().list_schemas_with_dbfiles().await?;
        for summary in listing.schemas {
            warn_of_unfinished_rollout(&summary);
            let schema = self.client.admin().get_schema(summary.dbname).await?;
            self.withdrawn.note(&schema);
            self.write(&schema_line(schema))?;
        }

        if let Some(range) = listing.sphivedb_dbfiles {
            self.write(&Line::Sphivedb {
                first_dbfile: range.first,
                last_dbfile: range.last,
            })?;
        }
        Ok(())
    }

    /// Writes all versions of all libraries, and then each library's activation and limits.
    async fn libraries(&mut self) -> Result<(), CommandError> {
        let mut versions = Vec::new();
        let mut library_lines = Vec::new();
        for library in self.client.admin().list_libraries().await? {
            let listing = self
                .client
                .admin()
                .list_library_versions(library.name.clone())
                .await?;
            let activation = listing.activation.unwrap_or_default();
            let limits = listing.limits.unwrap_or_default();
            versions.extend(listing.versions);
            library_lines.push(Line::Library {
                name: library.name,
                active_version: activation.active_version,
                canary_version: activation.canary_version,
                canary_percent: activation.canary_percent,
                concurrency: limits.concurrency,
                cpu_percent: limits.cpu_percent,
            });
        }

        for version in in_upload_order(versions) {
            let line = version_line(&self.client, version).await?;
            self.write(&line)?;
        }

        for line in &library_lines {
            self.write(line)?;
        }
        Ok(())
    }

    async fn keys(&mut self, user: Option<&Bytes>) -> Result<(), CommandError> {
        let client = self.client.clone();
        let request = ScanRequest {
            user: user.cloned().unwrap_or_default(),
            ..ScanRequest::default()
        };
        let mut keys = client
            .raw()
            .scan(request)
            .map(|pair| async { key_lines(&client, pair?).await })
            .buffered(KEYS_AT_ONCE);
        while let Some(lines) = keys.try_next().await? {
            match lines {
                KeyLines::String(pair) => self.write(&StringLine::of(&pair))?,
                KeyLines::Collection(lines) => {
                    for line in &lines {
                        self.write(line)?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn databases(&mut self, user: Option<&Bytes>) -> Result<(), CommandError> {
        let client = self.client.clone();
        let mut request = SqlListRequest {
            user: user.cloned().unwrap_or_default(),
            ..SqlListRequest::default()
        };
        loop {
            let page = client.admin().list_databases(request.clone()).await?;
            let mut files = stream::iter(page.databases)
                .map(|info| fetch_listed(&client, info))
                .buffered(DATABASES_AT_ONCE);
            while let Some(outcome) = files.next().await {
                if let Some(exported) = outcome? {
                    self.database(exported).await?;
                }
            }

            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(());
            }
        }
    }

    /// Writes a database. One with a withdrawn version of its schema is marked, since the number of
    /// its last migration may stand for another one in the exported schema.
    async fn database(&mut self, exported: ExportedDatabase) -> Result<(), CommandError> {
        let is_withdrawn = self
            .withdrawn
            .has_version_of(&exported, &self.client)
            .await?;
        let database = exported.database;
        let version = exported.schema_version;
        if is_withdrawn {
            output::explain(format!(
                "{} has the withdrawn version {version} of its schema, so an import will reject \
                 this database; see `cirrus sql schema status {}`",
                output::database_name(&database),
                database.dbname
            ));
        }

        self.write(&Line::Database {
            user: Text(database.user),
            dbname: database.dbname,
            dbfile: database.dbfile,
            migration: exported.migration,
            withdrawn_version: is_withdrawn.then_some(version),
            file_base64: BASE64_STANDARD.encode(exported.file),
        })?;
        Ok(())
    }

    /// Writes the timers and the undelivered messages, those of each queue in their order.
    async fn timers(
        &mut self,
        user: Option<&Bytes>,
        exported_at_ms: u64,
    ) -> Result<(), CommandError> {
        let mut request = ListTimersRequest {
            user: user.cloned().unwrap_or_default(),
            page_size: TIMERS_PER_PAGE,
            with_values: true,
            ..ListTimersRequest::default()
        };
        let mut unreadable_count = 0_u64;
        loop {
            let page = self.client.admin().list_timers(request.clone()).await?;
            for timer in page.timers {
                match TimerLine::line_of(timer, exported_at_ms) {
                    Some(line) => self.write(&line)?,
                    None => unreadable_count += 1,
                }
            }

            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }

        if unreadable_count > 0 {
            output::explain(format!(
                "{unreadable_count} timers and messages are left out, because you lack permission \
                 to read their users' data"
            ));
        }
        Ok(())
    }

    async fn schedules(&mut self) -> Result<(), CommandError> {
        let listing = self.client.admin().list_schedules().await?;
        for status in listing.schedules {
            if let Some(schedule) = status.schedule {
                self.write(&schedule_line(schedule))?;
            }
        }
        Ok(())
    }
}

/// Sorts versions as an import needs them: each after those that it requires, and after its
/// library's earlier ones. Their times are not enough, since all versions of a release have the
/// same.
fn in_upload_order(mut versions: Vec<Library>) -> Vec<Library> {
    let waits_for = |later: &Library, earlier: &Library| {
        let mut required = later.requires.iter();
        (later.name == earlier.name && later.version > earlier.version)
            || required.any(|pin| pin.name == earlier.name && pin.version == earlier.version)
    };

    versions.sort_by_key(|library| library.uploaded_at_ms);
    let mut ordered = Vec::with_capacity(versions.len());
    for simultaneous in versions.chunk_by(|one, other| one.uploaded_at_ms == other.uploaded_at_ms) {
        let mut waiting = simultaneous.to_vec();
        while !waiting.is_empty() {
            let is_ready = |one| !waiting.iter().any(|other| waits_for(one, other));
            let next = waiting
                .iter()
                .position(is_ready)
                .expect("they were stored in some order");
            ordered.push(waiting.remove(next));
        }
    }
    ordered
}

/// Warns if a schema's version does not apply to all databases yet, since it will after an import.
fn warn_of_unfinished_rollout(summary: &SqlSchema) {
    let rollout = summary.rollout.as_ref();
    if rollout.is_some_and(|rollout| rollout.state() != SqlRolloutState::Done) {
        output::explain(format!(
            "the rollout of {} version {} is unfinished. After an import, all databases get this \
             version immediately; to prevent this, withdraw the version, and export again.",
            summary.dbname, summary.version
        ));
    }
}

fn schema_line(schema: SqlSchema) -> Line {
    let mut migrations = Vec::new();
    for migration in schema.migrations {
        let has_time = migration.generated_at_ms > 0;
        migrations.push(Migration {
            format: MigrationFormat(migration.format()),
            format_is_guessed: migration.format_is_guessed,
            in_transaction: migration.in_transaction,
            foreign_keys: migration.foreign_keys,
            number: migration.number,
            sql: migration.sql,
            on_new: migration.on_new,
            name: migration.name,
            generated_at_ms: has_time.then_some(migration.generated_at_ms),
        });
    }

    // The new cluster does not know the earlier versions, which have decided the order of columns.
    let ddl = if schema.reordered_ddl.is_empty() {
        schema.ddl
    } else {
        schema.reordered_ddl
    };
    Line::Schema {
        dbname: schema.dbname,
        ddl,
        migrations,
        foreign_keys: schema.foreign_keys,
        strict_quotes: schema.strict_quotes,
        last_migration_with_strings: schema.last_migration_with_strings,
    }
}

/// Fetches the source of a library's version.
async fn version_line(client: &Client, library: Library) -> Result<Line, CommandError> {
    let answer = client
        .admin()
        .get_library(library.name.clone(), library.version)
        .await?;

    // Only `require`s without a version need a pin.
    let mut pins: Vec<Pin> = library
        .requires
        .into_iter()
        .filter(|required| !required.names_version())
        .map(|required| Pin {
            name: required.name,
            version: required.version,
        })
        .collect();
    // A library may be required both by its name and by its path.
    pins.sort_by(|one, other| one.name.cmp(&other.name));
    pins.dedup();
    let version = u32::try_from(library.version).map_err(|_| {
        CommandError::local("a library's version number is too high for the export format")
    })?;

    Ok(Line::LibraryVersion {
        name: library.name,
        version,
        source: Text(answer.source),
        uploaded_by: library.uploaded_by,
        pins,
        modules: answer.modules.into_iter().map(Into::into).collect(),
        strict_quotes: library.strict_quotes,
        strict_returns: library.strict_returns,
        // Each declared function can be called, so any further one is undeclared.
        declared_only: library.functions.len() == library.declarations.len(),
    })
}

fn schedule_line(schedule: Schedule) -> Line {
    let catch_up = schedule.missed_ticks() == MissedTicks::CatchUp;
    let mut keys = vec![Text(schedule.key)];
    keys.extend(schedule.more_keys.into_iter().map(Text));

    Line::Schedule {
        name: schedule.name,
        procedure: schedule.procedure,
        keys,
        args: schedule.args.into_iter().map(Text).collect(),
        values: schedule.values.iter().map(to_json).collect(),
        every_ms: schedule.every_ms,
        catch_up,
        created_by: schedule.created_by,
    }
}

/// What an export has of one key.
enum KeyLines {
    String(KeyValuePair),
    Collection(Vec<Line>),
}

/// The line of a key with a plain value: that of a scan, with a type.
#[derive(Serialize)]
struct StringLine<'a> {
    #[serde(flatten)]
    pair: PairJson<'a>,
    r#type: &'static str,
}

impl StringLine<'_> {
    fn of(pair: &KeyValuePair) -> StringLine<'_> {
        let keys_only = false;
        StringLine {
            pair: PairJson { pair, keys_only },
            r#type: "key",
        }
    }
}

/// Returns the lines of a key. A collection's elements are fetched, since a scan lacks them.
async fn key_lines(client: &Client, pair: KeyValuePair) -> Result<KeyLines, CommandError> {
    if pair.value_type() == ValueType::STRING {
        return Ok(KeyLines::String(pair));
    }

    let ask = async |command| Ok(collection_dump::execute(client, &pair.key, command, None).await?);
    let dump = collection_dump::dump(&pair.key, pair.value_type().name(), ask)
        .await
        .map_err(|error| format!("key {}: {error}", output::cell(&pair.key)))?;

    let commands = dump
        .into_iter()
        .map(|words| words.into_iter().map(Text).collect::<Vec<_>>());
    let parts = cut_into_parts(commands, LINE_BYTES_TARGET, |words| json_bytes(words));
    let of = parts.len();
    let mut lines = Vec::new();
    for (number, commands) in (1..).zip(parts) {
        lines.push(Line::Collection {
            key: Text(pair.key.clone()),
            expires_at_ms: pair.expires_at_ms,
            commands,
            part: (of > 1).then_some(Part { number, of }),
        });
    }
    Ok(KeyLines::Collection(lines))
}

/// Estimates a command's size in a line, where each word also has two quotes and a comma.
fn json_bytes(words: &[Text]) -> usize {
    words.iter().map(|word| word.0.len() + 3).sum()
}

/// Fetches a database's file. Returns `None` if the database was removed after it was listed.
async fn fetch_listed(
    client: &Client,
    info: SqlDatabaseInfo,
) -> Result<Option<ExportedDatabase>, CommandError> {
    let database = info.database.clone().unwrap_or_default();
    match ExportedDatabase::fetch_since(client, &database, info).await {
        Ok(exported) => Ok(Some(exported)),
        Err(error) if error.reason() == Some(Reason::DatabaseNotFound) => Ok(None),
        Err(error) => Err(CommandError::from(error)
            .map_message(|text| format!("{}: {text}", output::database_name(&database)))),
    }
}
