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

    // A dbname may have a folder of migrations, a file of DDL, or both.
    let mut requests = BTreeMap::<String, SqlPutSchemaRequest>::new();
    for folder in entries(&schemas, Path::is_dir)? {
        let request = migrations_folder(&folder)?;
        if !request.migrations.is_empty() {
            requests.insert(folder_name(&folder), request);
        }
    }
    for file in entries(&schemas, is_sql_file)? {
        let dbname = file.file_stem().unwrap_or_default().to_string_lossy();
        let ddl = text(&file)?;
        requests.entry(dbname.into_owned()).or_default().ddl = ddl;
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
    let is_from_orm = !generated.is_empty();

    let mut migrations = Vec::new();
    for (number, file) in (1..).zip(generated) {
        migrations.push(SqlMigration {
            number,
            sql: text(&file.path)?,
            on_new: false,
            name: file.name,
            generated_at_ms: file.generated_at_ms,
        });
    }

    // In the folder of an ORM, only the files above count.
    let is_handwritten = |path: &Path| !is_from_orm && is_up_migration(path);
    for path in entries(folder, is_handwritten)? {
        migrations.push(SqlMigration {
            number: number(&path)?,
            sql: text(&path)?,
            on_new: path.to_string_lossy().ends_with(".new.sql"),
            ..Default::default()
        });
    }

    migrations.sort_by_key(|migration| migration.number);
    Ok(SqlPutSchemaRequest {
        migrations,
        foreign_keys: is_from_orm.then_some(true),
        ..Default::default()
    })
}

/// The file of a migration that an ORM has generated.
struct GeneratedFile {
    name: String,
    /// 0 if the ORM does not record it.
    generated_at_ms: u64,
    path: PathBuf,
}

/// Returns the migrations that an ORM has generated, in its order. Drizzle Kit lists them in a
/// journal. Prisma, and Drizzle Kit from version 1 on, have a folder for each.
fn generated_files(folder: &Path) -> Result<Vec<GeneratedFile>, CommandError> {
    let journal_path = folder.join("meta/_journal.json");
    if journal_path.is_file() {
        return files_in_journal(folder, &journal_path);
    }

    let mut files = Vec::new();
    for subfolder in entries(folder, Path::is_dir)? {
        let path = subfolder.join("migration.sql");
        if path.is_file() {
            files.push(GeneratedFile {
                name: folder_name(&subfolder),
                generated_at_ms: 0,
                path,
            });
        }
    }
    Ok(files)
}

fn files_in_journal(
    folder: &Path,
    journal_path: &Path,
) -> Result<Vec<GeneratedFile>, CommandError> {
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

    let journal: Journal = serde_json::from_str(&text(journal_path)?)
        .map_err(|error| CommandError::local(at(journal_path, error)))?;
    let files = journal.entries.into_iter().map(|entry| GeneratedFile {
        path: folder.join(format!("{}.sql", entry.tag)),
        name: entry.tag,
        generated_at_ms: entry.when,
    });
    Ok(files.collect())
}

/// Returns the schemas for a test file, from the directory that contains the file.
pub(crate) fn beside(test_file: &Path) -> Result<SchemasByDbname, CommandError> {
    let directory = test_file.parent().unwrap_or(Path::new(""));

    let mut schemas = BTreeMap::new();
    for request in read(directory)? {
        let dbname = request.dbname;
        let definition = SqlSchema {
            ddl: request.ddl,
            migrations: request.migrations,
            foreign_keys: request.foreign_keys == Some(true),
            ..Default::default()
        };
        let schema = declare(definition).map_err(|failure| {
            let file = directory.join("schemas").join(format!("{dbname}.sql"));
            CommandError::local(at(&file, failure.message))
        })?;
        schemas.insert(dbname, schema);
    }
    Ok(Arc::new(schemas))
}

/// Compiles a schema for tests, whose databases are all new.
pub(crate) fn declare(definition: SqlSchema) -> Result<Arc<Schema>, Failure> {
    const FIRST_VERSION: u64 = 1;

    let request = SqlPutSchemaRequest {
        ddl: definition.ddl,
        migrations: definition.migrations,
        foreign_keys: Some(definition.foreign_keys),
        double_quoted_strings: definition.double_quoted_strings,
        ..Default::default()
    };
    let stored = cirrus_sql::next_version(None, &request, FIRST_VERSION, &SqlLimits::DEFAULT)?;
    Schema::load(stored, &SqlLimits::DEFAULT).map(Arc::new)
}

fn folder_name(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Whether this is a migration, and not the `.down.sql` file that would undo one.
fn is_up_migration(path: &Path) -> bool {
    is_sql_file(path) && !path.to_string_lossy().ends_with(".down.sql")
}

fn is_sql_file(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension == "sql")
}

/// Returns the entries of a directory that `is_wanted` accepts, sorted by name.
fn entries(
    directory: &Path,
    is_wanted: impl Fn(&Path) -> bool,
) -> Result<Vec<PathBuf>, CommandError> {
    let failed = |error: std::io::Error| CommandError::local(at(directory, error));

    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        paths.push(entry.map_err(failed)?.path());
    }

    paths.retain(|path| is_wanted(path));
    paths.sort();
    Ok(paths)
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
