//! Reads the folders of Drizzle Kit, Prisma and Diesel.

use std::collections::BTreeSet;

use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};
use serde::Deserialize;

use super::{FolderFiles, MigrationFile, diesel_version, parse_toml, refused};

/// The file in which Drizzle Kit lists its migrations, before its version 1.
pub(super) const DRIZZLE_JOURNAL: &str = "meta/_journal.json";
/// The file in which Prisma names the kind of database.
pub(super) const PRISMA_LOCK: &str = "migration_lock.toml";

/// Drizzle Kit's names for the dialects of SQLite.
const DRIZZLE_DIALECTS: [&str; 2] = ["sqlite", "turso"];

#[derive(Deserialize)]
struct DrizzleJournal {
    dialect: Option<String>,
    entries: Vec<DrizzleEntry>,
}

#[derive(Deserialize)]
struct DrizzleEntry {
    tag: String,
    #[serde(default)]
    when: u64,
}

#[derive(Deserialize)]
struct PrismaLock {
    provider: String,
}

/// The file `metadata.toml` of a migration.
#[derive(Deserialize)]
struct DieselMetadata {
    /// Diesel, too, reads a file without this setting as false.
    #[serde(default)]
    run_in_transaction: bool,
}

/// Reads a folder as Drizzle's migrator for libSQL does: it switches foreign keys off, and begins a
/// transaction.
/// Drizzle's drivers differ: with better-sqlite3, Drizzle Kit's rebuilds delete child rows.
pub(super) fn read_drizzle(files: &FolderFiles) -> Result<Vec<MigrationFile<'_>>, Failure> {
    let mut found = match files.get(DRIZZLE_JOURNAL) {
        Some(journal) => listed_in_journal(files, journal)?,
        None => in_subfolders(files, "migration.sql")?,
    };

    for MigrationFile { migration, .. } in &mut found {
        migration.set_format(Format::Drizzle);
        migration.in_transaction = true;
        migration.foreign_keys = Some(false);
    }
    Ok(found)
}

/// Reads a folder as `prisma migrate deploy` does: it begins no transaction, and its build of
/// SQLite enforces foreign keys.
pub(super) fn read_prisma(files: &FolderFiles) -> Result<Vec<MigrationFile<'_>>, Failure> {
    if let Some(text) = files.get(PRISMA_LOCK) {
        let PrismaLock { provider } = parse_toml(PRISMA_LOCK, text)?;
        if provider != "sqlite" {
            return Err(for_other_database(PRISMA_LOCK, &provider));
        }
    }

    let mut found = in_subfolders(files, "migration.sql")?;
    for MigrationFile { migration, .. } in &mut found {
        migration.set_format(Format::Prisma);
        migration.foreign_keys = Some(true);
    }
    Ok(found)
}

/// Reads a folder as `diesel migration run` does, which leaves foreign keys off.
pub(super) fn read_diesel(files: &FolderFiles) -> Result<Vec<MigrationFile<'_>>, Failure> {
    let mut found = in_subfolders(files, "up.sql")?;
    found.sort_by_cached_key(|file| diesel_version(&file.migration.name));

    let mut versions = BTreeSet::new();
    for (number, MigrationFile { path, migration }) in (1..).zip(&mut found) {
        let version = diesel_version(&migration.name);
        let is_unique = versions.insert(version.clone());
        if !is_unique {
            let problem = format!(
                "another migration has the version {version}, too; give each migration a unique \
                 version"
            );
            return Err(refused(path, problem));
        }
        if migration.sql.is_empty() {
            return Err(refused(
                path,
                "a Diesel migration must not be an empty file",
            ));
        }

        migration.number = number;
        migration.set_format(Format::Diesel);
        migration.in_transaction = diesel_uses_transaction(files, &migration.name)?;
        migration.foreign_keys = Some(false);
    }
    Ok(found)
}

fn diesel_uses_transaction(files: &FolderFiles, subfolder: &str) -> Result<bool, Failure> {
    let path = format!("{subfolder}/metadata.toml");
    let Some(text) = files.get(&path) else {
        return Ok(true);
    };
    let metadata: DieselMetadata = parse_toml(&path, text)?;
    Ok(metadata.run_in_transaction)
}

/// Returns the migrations that Drizzle's journal lists, in its order.
fn listed_in_journal<'f>(
    files: &'f FolderFiles,
    journal: &str,
) -> Result<Vec<MigrationFile<'f>>, Failure> {
    let journal: DrizzleJournal =
        serde_json::from_str(journal).map_err(|error| refused(DRIZZLE_JOURNAL, error))?;
    if let Some(dialect) = &journal.dialect
        && !DRIZZLE_DIALECTS.contains(&dialect.as_str())
    {
        return Err(for_other_database(DRIZZLE_JOURNAL, dialect));
    }

    let mut found = Vec::new();
    for (number, entry) in (1..).zip(journal.entries) {
        let listed_path = format!("{}.sql", entry.tag);
        let Some((path, text)) = files.get_key_value(&listed_path) else {
            return Err(refused(
                &listed_path,
                "the Drizzle journal lists this file, but the file is missing; add the file to the \
                 folder",
            ));
        };
        let migration = SqlMigration {
            number,
            name: entry.tag,
            sql: text.clone(),
            generated_at_ms: entry.when,
            ..Default::default()
        };
        found.push(MigrationFile { path, migration });
    }
    Ok(found)
}

/// Returns a migration for each subfolder, in the order of their names. Each must have a file with
/// this name.
fn in_subfolders<'f>(
    files: &'f FolderFiles,
    file_name: &str,
) -> Result<Vec<MigrationFile<'f>>, Failure> {
    let subfolders: BTreeSet<&str> = files
        .keys()
        .filter_map(|path| path.split_once('/'))
        .map(|(subfolder, _)| subfolder)
        .collect();

    let mut found = Vec::new();
    for (number, subfolder) in (1..).zip(subfolders) {
        let Some((path, text)) = files.get_key_value(&format!("{subfolder}/{file_name}")) else {
            let problem = format!(
                "each subfolder must contain a migration, but this subfolder has no {file_name}"
            );
            return Err(refused(subfolder, problem));
        };
        let migration = SqlMigration {
            number,
            name: subfolder.to_owned(),
            sql: text.clone(),
            ..Default::default()
        };
        found.push(MigrationFile { path, migration });
    }
    Ok(found)
}

fn for_other_database(path: &str, database: &str) -> Failure {
    refused(
        path,
        format!(
            "these migrations are for {database}, not for SQLite; generate the migrations for \
             SQLite"
        ),
    )
}
