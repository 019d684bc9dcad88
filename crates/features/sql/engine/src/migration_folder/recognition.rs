//! Tells from a folder's files for which tool it was written.

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlMigrationFormat as Format;

use super::numbered::{self, SQLX_NO_TRANSACTION};
use super::orms::{DRIZZLE_JOURNAL, PRISMA_LOCK};
use super::{
    FolderFiles, FolderRole, SETTINGS_FILE, dbmate, goose, leading_digits, refused,
    runs_on_new_databases,
};
use crate::schema::DRIZZLE_BREAKPOINT;

/// The first lines that only the files of sqlx have: those of its templates, and its option.
const SQLX_FIRST_LINES: [&str; 3] = [
    "-- Add migration script here",
    "-- Add up migration script here",
    SQLX_NO_TRANSACTION,
];

/// A folder's format.
#[derive(Clone, Copy)]
pub(super) struct Recognition {
    pub(super) format: Format,
    /// Whether only the names of the files suggest the format, and other tools use such names, too.
    pub(super) is_guessed: bool,
}

impl Recognition {
    pub(super) fn certain(format: Format) -> Recognition {
        Recognition {
            format,
            is_guessed: false,
        }
    }

    fn guessed(format: Format) -> Recognition {
        Recognition {
            format,
            is_guessed: true,
        }
    }
}

/// Returns the format of a folder. Fails if it has files of several, or Drizzle's without their
/// journal.
pub(super) fn recognize(files: &FolderFiles, role: FolderRole) -> Result<Recognition, Failure> {
    let find = |ending: &str| {
        files
            .keys()
            .map(String::as_str)
            .find(|path| path.ends_with(ending))
    };
    let in_subfolder = find("/migration.sql");
    let of_diesel = find("/up.sql");

    // The files that Drizzle's journal lists are numbered, too.
    let has_journal = files.contains_key(DRIZZLE_JOURNAL);
    let at_top = if has_journal {
        Some(DRIZZLE_JOURNAL)
    } else {
        numbered::scripts(files).next().map(|script| script.path)
    };

    let mut layouts = [at_top, in_subfolder, of_diesel].into_iter().flatten();
    if let (Some(one), Some(other)) = (layouts.next(), layouts.next()) {
        return Err(mixed(one, other));
    }

    if has_journal {
        Ok(Recognition::certain(Format::Drizzle))
    } else if in_subfolder.is_some() {
        Ok(Recognition::certain(prisma_or_drizzle(files)))
    } else if of_diesel.is_some() {
        Ok(Recognition::certain(Format::Diesel))
    } else {
        recognize_numbered(files, role)
    }
}

/// From version 1 on, Drizzle Kit has the same layout as Prisma.
fn prisma_or_drizzle(files: &FolderFiles) -> Format {
    let has_trace_of_drizzle = files
        .iter()
        .any(|(path, text)| path.ends_with("/snapshot.json") || text.contains(DRIZZLE_BREAKPOINT));
    if has_trace_of_drizzle && !files.contains_key(PRISMA_LOCK) {
        Format::Drizzle
    } else {
        Format::Prisma
    }
}

/// Returns the format of a folder whose migrations are numbered files.
fn recognize_numbered(files: &FolderFiles, role: FolderRole) -> Result<Recognition, Failure> {
    let scripts = || numbered::scripts(files);

    let of_goose = scripts().find(|script| goose::has_annotation(script.text));
    let of_dbmate = scripts().find(|script| dbmate::has_directive(script.text));
    match (of_goose, of_dbmate) {
        (Some(one), Some(other)) => return Err(mixed(one.path, other.path)),
        (Some(_), None) => return Ok(Recognition::certain(Format::Goose)),
        (None, Some(_)) => return Ok(Recognition::certain(Format::Dbmate)),
        (None, None) => {}
    }

    let has_plain_name = scripts().any(|script| !is_named_as_by_sqlx(script.path));
    let is_empty = scripts().next().is_none();
    if role == FolderRole::BesideDdl || has_plain_name || is_empty {
        return Ok(Recognition::certain(Format::Unspecified));
    }

    let has_trace_of_sqlx = scripts().any(|script| {
        SQLX_FIRST_LINES
            .iter()
            .any(|line| script.text.starts_with(line))
    });
    if has_trace_of_sqlx {
        return Ok(Recognition::certain(Format::Sqlx));
    }

    if let Some(script) = scripts().find(|script| script.text.contains(DRIZZLE_BREAKPOINT)) {
        let problem = format!(
            "this Drizzle Kit migration needs {DRIZZLE_JOURNAL}; add that file, or set `format` in \
             {SETTINGS_FILE} if another tool runs the migrations"
        );
        return Err(refused(script.path, problem));
    }

    // sqlx would run the files of both kinds, and golang-migrate only those of the first.
    let with_direction = scripts().find(|script| script.path.ends_with(".up.sql"));
    let without_direction = scripts().find(|script| !script.path.ends_with(".up.sql"));
    match (with_direction, without_direction) {
        (Some(one), Some(other)) => Err(mixed(one.path, other.path)),
        (Some(_), None) => Ok(Recognition::guessed(Format::GolangMigrate)),
        (None, _) => Ok(Recognition::guessed(Format::Sqlx)),
    }
}

fn is_named_as_by_sqlx(path: &str) -> bool {
    let after_version = &path[leading_digits(path).len()..];
    after_version.starts_with('_') && !runs_on_new_databases(path)
}

fn mixed(one: &str, other: &str) -> Failure {
    let problem = format!(
        "this file and {other} belong to different migration formats; remove one of the files, or \
         set `format` in {SETTINGS_FILE}"
    );
    refused(one, problem)
}
