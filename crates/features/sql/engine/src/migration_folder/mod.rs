//! Reads a folder of migrations as the tool for which it was written would.
//!
//! ```text
//! the files ─► their format ─► which of them count, in which order, and which part of each
//!              recognition.rs  orms.rs, numbered.rs, goose.rs, dbmate.rs
//! ```
//!
//! Each resulting migration says how it is to run, which `schema/migration.rs` then does. This
//! module reads no disk: the caller brings the files.

mod dbmate;
mod goose;
mod numbered;
mod orms;
mod recognition;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};
use cirrus_proto::{Failure, Reason};
use figment::providers::{Format as _, Toml};
use serde::Deserialize;

pub use self::numbered::plain_migration;
use self::recognition::Recognition;

/// The optional file in which a folder states what its other files do not show.
pub(crate) const SETTINGS_FILE: &str = "cirrus.toml";

/// The texts of a folder's files and of those in its direct subfolders, by their paths within it,
/// such as `meta/_journal.json`. Only the texts for which [`MigrationFolder::needs_text`] holds are
/// read; the others may be empty.
pub type FolderFiles = BTreeMap<String, String>;

/// What a folder's migrations are to their schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderRole {
    /// They are all that it has.
    WholeSchema,
    /// They accompany its DDL. Numbered files are then plain ones, as in Cirrus 0.2.
    BesideDdl,
}

/// The migrations in a folder.
#[derive(Clone, Debug, PartialEq)]
pub struct MigrationFolder {
    /// The tool whose rules apply.
    pub format: Format,
    /// In the tool's order, with rising numbers. There may be none.
    pub migrations: Vec<SqlMigration>,
    /// The paths of the SQL files that the tool would not run, apart from those that undo a
    /// migration.
    pub ignored: Vec<String>,
}

/// A migration, and the path of its file.
struct MigrationFile<'f> {
    path: &'f str,
    migration: SqlMigration,
}

/// The contents of [`SETTINGS_FILE`].
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    format: Option<String>,
    /// Whether the tool's connection enforces foreign keys.
    foreign_keys: Option<bool>,
}

impl MigrationFolder {
    /// Whether the contents of the file with this path matter, and not only its name.
    pub fn needs_text(path: &str) -> bool {
        is_forward_sql(path) || path.ends_with(".toml") || path == orms::DRIZZLE_JOURNAL
    }

    /// Recognizes a folder's format, and reads its migrations.
    ///
    /// # Errors
    /// `SCHEMA_INVALID` if the tool would refuse the folder, if Cirrus cannot do what the tool
    /// would, or if the folder mixes formats. The message begins with the path of a file.
    pub fn read(files: &FolderFiles, role: FolderRole) -> Result<MigrationFolder, Failure> {
        let settings = Settings::read(files)?;
        let recognition = match settings.format()? {
            Some(format) => Recognition::certain(format),
            None => recognition::recognize(files, role)?,
        };

        let found = match recognition.format {
            Format::Drizzle => orms::read_drizzle(files)?,
            Format::Prisma => orms::read_prisma(files)?,
            Format::Diesel => orms::read_diesel(files)?,
            Format::Unspecified
            | Format::Sqlx
            | Format::Goose
            | Format::Dbmate
            | Format::GolangMigrate => numbered::read(files, recognition, role)?,
        };

        let ignored = ignored_paths(files, &found);
        if let Some(path) = ignored.first()
            && found.is_empty()
            && role == FolderRole::WholeSchema
        {
            let problem = "this file is not a migration in any known format, and the folder has no \
                           other migrations; name migration files like 1-create-tables.sql";
            return Err(refused(path, problem));
        }

        let mut migrations = Vec::with_capacity(found.len());
        for MigrationFile {
            path,
            mut migration,
        } in found
        {
            migration.on_new = runs_on_new_databases(path);
            migration.foreign_keys = settings.foreign_keys.or(migration.foreign_keys);
            migrations.push(migration);
        }
        Ok(MigrationFolder {
            format: recognition.format,
            migrations,
            ignored,
        })
    }

    /// Returns whether the schema should enforce foreign keys: yes if the tool's own driver does
    /// so for applications, and otherwise `None`, which keeps the schema's setting.
    pub fn foreign_keys(&self) -> Option<bool> {
        let is_enforced = matches!(self.format, Format::Drizzle | Format::Prisma | Format::Sqlx);
        is_enforced.then_some(true)
    }
}

impl Settings {
    fn read(files: &FolderFiles) -> Result<Settings, Failure> {
        match files.get(SETTINGS_FILE) {
            Some(text) => parse_toml(SETTINGS_FILE, text),
            None => Ok(Settings::default()),
        }
    }

    fn format(&self) -> Result<Option<Format>, Failure> {
        let Some(name) = &self.format else {
            return Ok(None);
        };
        let Some(format) = Format::from_name(name) else {
            let known = Format::ALL.map(Format::name).join(", ");
            let problem = format!("unknown migration format {name:?}; use one of {known}");
            return Err(refused(SETTINGS_FILE, problem));
        };
        Ok(Some(format))
    }
}

fn ignored_paths(files: &FolderFiles, found: &[MigrationFile<'_>]) -> Vec<String> {
    let used: BTreeSet<&str> = found.iter().map(|file| file.path).collect();
    files
        .keys()
        .filter(|path| is_forward_sql(path) && !used.contains(path.as_str()))
        .cloned()
        .collect()
}

/// Whether a file has SQL, and is not one that would undo a migration.
fn is_forward_sql(path: &str) -> bool {
    let undoes = path.ends_with(".down.sql") || path.ends_with("/down.sql");
    path.ends_with(".sql") && !undoes
}

/// Whether a file's name asks that it also runs after the DDL of a new database.
fn runs_on_new_databases(path: &str) -> bool {
    path.ends_with(".new.sql")
}

/// Returns the digits with which a name begins. Most tools take them for the migration's version.
pub(crate) fn leading_digits(name: &str) -> &str {
    let rest = name.trim_start_matches(|letter: char| letter.is_ascii_digit());
    &name[..name.len() - rest.len()]
}

/// Returns the version by which Diesel knows a migration: its name up to the first underscore,
/// without dashes.
pub(crate) fn diesel_version(name: &str) -> String {
    name.split('_').next().unwrap_or_default().replace('-', "")
}

fn parse_toml<T: serde::de::DeserializeOwned>(path: &str, text: &str) -> Result<T, Failure> {
    Toml::from_str(text).map_err(|error| refused(path, error.message()))
}

fn refused(path: &str, problem: impl Display) -> Failure {
    Failure::new(Reason::SchemaInvalid, format!("{path}: {problem}"))
}
