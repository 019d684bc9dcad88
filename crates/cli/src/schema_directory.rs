//! Reads the database schemas in a directory of Lua libraries.
//!
//! `schemas/orders.sql` contains the DDL of the dbname `orders`. `schemas/orders/3-split-names.sql` is its migration 3. If a migration's
//! name ends in `.new.sql`, it also runs on new databases.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_client::v1::{SqlMigration, SqlPutSchemaRequest};
use cirrus_evaluator::databases::SchemasByDbname;
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{Migration, Schema};

use crate::failure::CommandError;
use crate::output::at;

/// Reads the schemas in a directory of libraries, sorted by file name. There may be none.
pub(crate) fn read(libraries: &Path) -> Result<Vec<SqlPutSchemaRequest>, CommandError> {
    let schemas = libraries.join("schemas");
    if !schemas.is_dir() {
        return Ok(Vec::new());
    }
    let mut requests = Vec::new();
    for file in sql_files(&schemas)? {
        let dbname = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let folder = schemas.join(&dbname);
        let files = if folder.is_dir() { sql_files(&folder)? } else { Vec::new() };
        let migration = |path: &PathBuf| {
            let on_new = path.to_string_lossy().ends_with(".new.sql");
            Ok(SqlMigration { number: number(path)?, sql: text(path)?, on_new })
        };
        let mut migrations = files.iter().map(migration).collect::<Result<Vec<_>, CommandError>>()?;
        migrations.sort_by_key(|migration| migration.number);
        requests.push(SqlPutSchemaRequest { dbname, ddl: text(&file)?, migrations, request_id: None });
    }
    Ok(requests)
}

/// Returns the schemas for a test file, from the directory that contains the file.
pub(crate) fn beside(test_file: &Path) -> Result<SchemasByDbname, CommandError> {
    let directory = test_file.parent().unwrap_or(Path::new(""));
    let mut schemas = BTreeMap::new();
    for SqlPutSchemaRequest { dbname, ddl, migrations, .. } in read(directory)? {
        let schema = declare(&ddl, migrations).map_err(|failure| {
            CommandError::local(at(&directory.join("schemas").join(format!("{dbname}.sql")), failure.message))
        })?;
        schemas.insert(dbname, schema);
    }
    Ok(Arc::new(schemas))
}

/// Compiles a schema for tests, whose databases are all new.
pub(crate) fn declare(ddl: &str, migrations: Vec<SqlMigration>) -> Result<Arc<Schema>, Failure> {
    let migration = |one: SqlMigration| Migration { number: one.number, sql: one.sql, on_new: one.on_new };
    Schema::declare(1, ddl, migrations.into_iter().map(migration).collect(), &SqlLimits::DEFAULT).map(Arc::new)
}

/// Returns the `.sql` files of a directory, sorted by name.
fn sql_files(directory: &Path) -> Result<Vec<PathBuf>, CommandError> {
    let failed = |error: std::io::Error| CommandError::local(at(directory, error));
    let entries = std::fs::read_dir(directory).map_err(failed)?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>().map_err(failed)?;
    files.retain(|file| file.is_file() && file.extension().is_some_and(|extension| extension == "sql"));
    files.sort();
    Ok(files)
}

/// Returns the number at the beginning of a migration's file name.
pub(crate) fn number(path: &Path) -> Result<u64, CommandError> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let digits = name.split(|letter: char| !letter.is_ascii_digit()).next().unwrap_or_default();
    digits.parse().map_err(|_| {
        CommandError::local(format!(
            "{}: a migration's file begins with its number, as in 3-split-names.sql",
            path.display()
        ))
    })
}

pub(crate) fn text(path: &Path) -> Result<String, CommandError> {
    std::fs::read_to_string(path).map_err(|error| CommandError::local(format!("{}: {error}", path.display())))
}
