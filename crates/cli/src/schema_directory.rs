//! Reads the database schemas in a directory of Lua libraries.
//!
//! `schemas/orders.sql` contains the DDL of the dbname `orders`. `schemas/orders/3-split-names.sql`
//! is its migration 3. If a migration's name ends in `.new.sql`, it also runs on new databases.
//! The folder may also be that of a tool, such as Prisma or goose: see [`MigrationFolder`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_client::v1::{SqlMigration, SqlPutSchemaRequest, SqlSchema};
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{FolderFiles, FolderRole, MigrationFolder, Schema};
use cirrus_sql_evaluator::SchemasByDbname;

use crate::failure::CommandError;
use crate::library_directory::entries;
use crate::output::{self, at};

/// Reads the schemas in a directory of libraries, sorted by file name. There may be none.
pub(crate) fn read(libraries: &Path) -> Result<Vec<SqlPutSchemaRequest>, CommandError> {
    let schemas = libraries.join("schemas");
    if !schemas.is_dir() {
        return Ok(Vec::new());
    }

    // A dbname may have a folder of migrations, a file of DDL, or both.
    let mut requests = BTreeMap::<String, SqlPutSchemaRequest>::new();
    for folder in entries(&schemas, Path::is_dir)? {
        let dbname = file_name(&folder);
        let role = if schemas.join(format!("{dbname}.sql")).is_file() {
            FolderRole::BesideDdl
        } else {
            FolderRole::WholeSchema
        };
        let request = migrations_folder(&folder, role)?;
        if !request.migrations.is_empty() {
            requests.insert(dbname, request);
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

/// Reads a folder of migrations by the rules of its tool. Names the SQL files that the tool would
/// ignore on standard error.
pub(crate) fn migrations_folder(
    folder: &Path,
    role: FolderRole,
) -> Result<SqlPutSchemaRequest, CommandError> {
    let files = folder_files(folder)?;
    let contents =
        MigrationFolder::read(&files, role).map_err(|failure| at(folder, failure.message))?;

    for path in &contents.ignored {
        let note = format!(
            "ignored, because it is not a migration in the format {}",
            contents.format.name()
        );
        output::explain(at(&folder.join(path), note));
    }
    Ok(SqlPutSchemaRequest {
        foreign_keys: contents.foreign_keys(),
        migrations: contents.migrations,
        ..Default::default()
    })
}

/// Returns the files in a folder and in its direct subfolders, except for hidden ones.
fn folder_files(folder: &Path) -> Result<FolderFiles, CommandError> {
    let mut paths = BTreeMap::<String, PathBuf>::new();
    for entry in entries(folder, |_| true)? {
        if !entry.is_dir() {
            paths.insert(file_name(&entry), entry);
            continue;
        }
        for file in entries(&entry, |path| !path.is_dir())? {
            paths.insert(format!("{}/{}", file_name(&entry), file_name(&file)), file);
        }
    }

    let mut files = FolderFiles::new();
    for (relative_path, path) in paths {
        let contents = if MigrationFolder::needs_text(&relative_path) {
            text(&path)?
        } else {
            String::new()
        };
        files.insert(relative_path, contents);
    }
    Ok(files)
}

/// Reads a single migration that belongs to no tool.
pub(crate) fn migration_file(path: &Path) -> Result<SqlMigration, CommandError> {
    cirrus_sql::plain_migration(&file_name(path), &text(path)?)
        .map_err(|failure| CommandError::local(failure.message))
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
            strict_quotes: true,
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
        double_quoted_strings: !definition.strict_quotes,
        last_migration_with_strings: definition.last_migration_with_strings,
        ..Default::default()
    };
    let stored = cirrus_sql::next_version(None, &request, FIRST_VERSION, &SqlLimits::DEFAULT)?;
    Schema::load(stored, &SqlLimits::DEFAULT).map(Arc::new)
}

fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn is_sql_file(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension == "sql")
}

pub(crate) fn text(path: &Path) -> Result<String, CommandError> {
    std::fs::read_to_string(path).map_err(|error| CommandError::local(at(path, error)))
}
