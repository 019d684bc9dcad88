//! Reads the database schemas in a directory of Lua libraries.
//!
//! `schemas/orders.sql` contains the DDL of the dbname `orders`. `schemas/orders/3-split-names.sql`
//! is its migration 3. If a migration's name ends in `.new.sql`, it also runs on new databases.
//! Without `orders.sql`, the folder may also be one that Drizzle Kit or Prisma has generated.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_client::v1::{SqlMigration, SqlPutSchemaRequest, SqlSchema};
use cirrus_evaluator::databases::SchemasByDbname;
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::Schema;

use crate::failure::CommandError;
use crate::output::at;

/// Reads the schemas in a directory of libraries, sorted by file name. There may be none.
pub(crate) fn read(libraries: &Path) -> Result<Vec<SqlPutSchemaRequest>, CommandError> {
    let schemas = libraries.join("schemas");
    if !schemas.is_dir() {
        return Ok(Vec::new());
    }
    let mut requests = BTreeMap::<String, SqlPutSchemaRequest>::new();
    for folder in entries(&schemas, |path| path.is_dir())? {
        let request =
            Some(migrations_folder(&folder)?).filter(|request| !request.migrations.is_empty());
        requests.extend(request.map(|request| {
            (
                folder
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned(),
                request,
            )
        }));
    }
    for file in entries(&schemas, is_sql_file)? {
        requests
            .entry(
                file.file_stem()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned(),
            )
            .or_default()
            .ddl = text(&file)?;
    }
    Ok(requests
        .into_iter()
        .map(|(dbname, request)| SqlPutSchemaRequest { dbname, ..request })
        .collect())
}

/// Reads a folder of migrations. Those of an ORM are numbered from 1 in its own order, and need
/// foreign keys.
pub(crate) fn migrations_folder(folder: &Path) -> Result<SqlPutSchemaRequest, CommandError> {
    let generated = generated_files(folder)?;
    let mut request = SqlPutSchemaRequest::default();
    for (number, (name, generated_at_ms, path)) in (1..).zip(generated.clone()) {
        request.migrations.push(SqlMigration {
            number,
            sql: text(&path)?,
            on_new: false,
            name,
            generated_at_ms,
        });
        request.foreign_keys = Some(true);
    }
    for path in entries(folder, |path| {
        generated.is_empty() && is_sql_file(path) && !path.to_string_lossy().ends_with(".down.sql")
    })? {
        let on_new = path.to_string_lossy().ends_with(".new.sql");
        request.migrations.push(SqlMigration {
            number: number(&path)?,
            sql: text(&path)?,
            on_new,
            ..Default::default()
        });
    }
    request.migrations.sort_by_key(|migration| migration.number);
    Ok(request)
}

/// Returns names, times and files. Drizzle Kit lists them in a journal. Prisma, and Drizzle Kit
/// from version 1 on, have a folder for each.
fn generated_files(folder: &Path) -> Result<Vec<(String, u64, PathBuf)>, CommandError> {
    #[derive(serde::Deserialize)]
    struct Journal {
        entries: Vec<Entry>,
    }
    #[derive(serde::Deserialize)]
    struct Entry {
        tag: String,
        #[serde(default)]
        when: u64,
    }
    let path = folder.join("meta/_journal.json");
    if path.is_file() {
        let journal: Journal = serde_json::from_str(&text(&path)?)
            .map_err(|error| CommandError::local(at(&path, error)))?;
        return Ok(journal
            .entries
            .iter()
            .map(|entry| {
                (
                    entry.tag.clone(),
                    entry.when,
                    folder.join(format!("{}.sql", entry.tag)),
                )
            })
            .collect());
    }
    Ok(entries(folder, Path::is_dir)?
        .into_iter()
        .map(|one| {
            (
                one.file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned(),
                0,
                one.join("migration.sql"),
            )
        })
        .filter(|(.., file)| file.is_file())
        .collect())
}

/// Returns the schemas for a test file, from the directory that contains the file.
pub(crate) fn beside(test_file: &Path) -> Result<SchemasByDbname, CommandError> {
    let directory = test_file.parent().unwrap_or(Path::new(""));
    let mut schemas = BTreeMap::new();
    for SqlPutSchemaRequest {
        dbname,
        ddl,
        migrations,
        foreign_keys,
        ..
    } in read(directory)?
    {
        let schema = declare(SqlSchema {
            ddl,
            migrations,
            foreign_keys: foreign_keys == Some(true),
            ..Default::default()
        })
        .map_err(|failure| {
            CommandError::local(at(
                &directory.join("schemas").join(format!("{dbname}.sql")),
                failure.message,
            ))
        })?;
        schemas.insert(dbname, schema);
    }
    Ok(Arc::new(schemas))
}

/// Compiles a schema for tests, whose databases are all new.
pub(crate) fn declare(
    SqlSchema {
        ddl,
        migrations,
        foreign_keys,
        ..
    }: SqlSchema,
) -> Result<Arc<Schema>, Failure> {
    let request = SqlPutSchemaRequest {
        ddl,
        migrations,
        foreign_keys: Some(foreign_keys),
        ..Default::default()
    };
    Schema::load(
        cirrus_sql::next_version(None, &request, 1, &SqlLimits::DEFAULT)?,
        &SqlLimits::DEFAULT,
    )
    .map(Arc::new)
}

fn is_sql_file(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension == "sql")
}

/// Returns some entries of a directory, sorted by name.
fn entries(
    directory: &Path,
    is_wanted: impl Fn(&Path) -> bool,
) -> Result<Vec<PathBuf>, CommandError> {
    let failed = |error: std::io::Error| CommandError::local(at(directory, error));
    let entries = std::fs::read_dir(directory).map_err(failed)?;
    let mut files = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(failed)?;
    files.retain(|file| is_wanted(file));
    files.sort();
    Ok(files)
}

/// Returns the number at the beginning of a migration's file name.
pub(crate) fn number(path: &Path) -> Result<u64, CommandError> {
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    let digits = name
        .split(|letter: char| !letter.is_ascii_digit())
        .next()
        .unwrap_or_default();
    digits.parse().map_err(|_| {
        CommandError::local(format!(
            "{}: a migration's file begins with its number, as in 3-split-names.sql",
            path.display()
        ))
    })
}

pub(crate) fn text(path: &Path) -> Result<String, CommandError> {
    std::fs::read_to_string(path)
        .map_err(|error| CommandError::local(format!("{}: {error}", path.display())))
}
