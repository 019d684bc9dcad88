//! Reads the folders in which each migration is a file whose name begins with its version: those of
//! sqlx, goose, dbmate and golang-migrate, and plain files.

use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};

use super::recognition::Recognition;
use super::{
    FolderFiles, FolderRole, MigrationFile, dbmate, goose, is_forward_sql, leading_digits, refused,
    runs_on_new_databases,
};
use crate::text::ddl::begins_with;
use crate::text::{StatementKind, is_blank, statements};

/// sqlx begins no transaction for a file that begins like this.
pub(super) const SQLX_NO_TRANSACTION: &str = "-- no-transaction";

/// The endings of migrations that are programs.
const PROGRAM_ENDINGS: [&str; 9] = [
    ".cjs", ".go", ".js", ".mjs", ".py", ".rb", ".rs", ".sh", ".ts",
];

/// The comments after which tools keep the statements that undo a migration, in lower case and
/// without their dashes.
const UNDO_MARKERS: [&str; 8] = [
    "!downs",
    "+goose down",
    "+migrate down",
    "//@undo",
    "create above / drop below",
    "down",
    "down migration",
    "migrate:down",
];

/// A numbered file of SQL.
#[derive(Clone, Copy)]
pub(super) struct Script<'f> {
    pub(super) path: &'f str,
    pub(super) text: &'f str,
}

/// The part of a file that migrates forward.
pub(super) struct UpSection {
    pub(super) sql: String,
    pub(super) in_transaction: bool,
}

/// Returns the numbered files of SQL in the folder itself, in the order of their names.
pub(super) fn scripts(files: &FolderFiles) -> impl Iterator<Item = Script<'_>> {
    files
        .iter()
        .filter(|(path, _)| is_forward_sql(path) && is_numbered(path) && !path.contains('/'))
        .map(|(path, text)| Script { path, text })
}

/// Reads a file that belongs to no tool, such as `3-split-names.sql`. The migration has the number
/// with which the file's name begins, and no name.
///
/// # Errors
/// `SCHEMA_INVALID` if there is no such number, or if the file has a section that undoes it.
pub fn plain_migration(file_name: &str, text: &str) -> Result<SqlMigration, Failure> {
    let script = Script {
        path: file_name,
        text,
    };
    script.check_has_no_undo_section()?;
    Ok(SqlMigration {
        number: script.version()?,
        sql: text.to_owned(),
        on_new: runs_on_new_databases(file_name),
        ..Default::default()
    })
}

/// Returns the folder's migrations in their tool's order.
pub(super) fn read(
    files: &FolderFiles,
    recognition: Recognition,
    role: FolderRole,
) -> Result<Vec<MigrationFile<'_>>, Failure> {
    for path in files.keys() {
        check_is_not_stray(path, recognition, role)?;
    }

    let mut found = Vec::new();
    for script in scripts(files) {
        let mut migration = script.migration(recognition)?;
        // Cirrus 0.2 knows the plain files beside DDL only by their numbers.
        if recognition.format != Format::Unspecified || role == FolderRole::WholeSchema {
            script.name().clone_into(&mut migration.name);
        }
        found.push(MigrationFile {
            path: script.path,
            migration,
        });
    }
    check_versions_differ(&found)?;

    // dbmate goes by the names, so that 10 comes before 9.
    if recognition.format != Format::Dbmate {
        found.sort_by_key(|file| file.migration.number);
    }
    if role == FolderRole::WholeSchema {
        make_numbers_rise(&mut found);
    }
    Ok(found)
}

/// Refuses a file that may be meant as a migration, and that would not run.
fn check_is_not_stray(
    path: &str,
    recognition: Recognition,
    role: FolderRole,
) -> Result<(), Failure> {
    let is_in_subfolder = path.contains('/');

    // The tools ignore SQL without a number, such as a dump of the schema.
    let is_of_tool = recognition.format != Format::Unspecified && !recognition.is_guessed;
    if is_forward_sql(path) && !is_numbered(path) && !is_in_subfolder && !is_of_tool {
        return Err(without_number(path));
    }

    // Cirrus 0.2 has allowed any other files beside DDL.
    let is_lenient = recognition.format == Format::Unspecified && role == FolderRole::BesideDdl;
    if !is_numbered(path) || is_lenient {
        return Ok(());
    }

    let is_program = PROGRAM_ENDINGS.iter().any(|ending| path.ends_with(ending));
    if is_program && !path.ends_with("_test.go") {
        let problem = "this migration is a program, and Cirrus only runs SQL: rewrite it as SQL";
        return Err(refused(path, problem));
    }
    if is_in_subfolder && is_forward_sql(path) {
        let problem = "migrations in subfolders must all be named migration.sql (Prisma) or all be \
                       named up.sql (Diesel)";
        return Err(refused(path, problem));
    }
    if path.contains(".up.") && !path.ends_with(".sql") {
        return Err(refused(path, "a migration's name must end in .sql"));
    }
    Ok(())
}

fn check_versions_differ(found: &[MigrationFile<'_>]) -> Result<(), Failure> {
    let mut by_version: Vec<&MigrationFile<'_>> = found.iter().collect();
    by_version.sort_by_key(|file| file.migration.number);

    for pair in by_version.windows(2) {
        let version = pair[0].migration.number;
        if version == pair[1].migration.number {
            let problem = format!(
                "{} has the number {version}, too; give each migration a unique number",
                pair[1].path
            );
            return Err(refused(pair[0].path, problem));
        }
    }
    Ok(())
}

/// Raises each number that is 0, or is not above the one before it.
fn make_numbers_rise(found: &mut [MigrationFile<'_>]) {
    let mut previous_number: u64 = 0;
    for MigrationFile { migration, .. } in found {
        migration.number = migration.number.max(previous_number.saturating_add(1));
        previous_number = migration.number;
    }
}

impl<'f> Script<'f> {
    /// Returns the migration, with the file's version as its number, and still without a name.
    fn migration(self, recognition: Recognition) -> Result<SqlMigration, Failure> {
        let Recognition { format, is_guessed } = recognition;
        if is_guessed {
            self.check_has_no_undo_section()?;
        }

        // sqlx could not run such a file, so the guess is wrong for it.
        let is_not_of_sqlx = format == Format::Sqlx && is_guessed && self.avoids_transaction();
        let up_section = match format {
            Format::Sqlx if !is_not_of_sqlx => UpSection {
                sql: self.text.to_owned(),
                in_transaction: !self.text.starts_with(SQLX_NO_TRANSACTION),
            },
            // Such a file only works with the option `x-no-tx-wrap`, so its project must use that.
            Format::GolangMigrate => UpSection {
                sql: self.text.to_owned(),
                in_transaction: !self.avoids_transaction(),
            },
            Format::Goose => goose::up_section(self)?,
            Format::Dbmate => dbmate::up_section(self)?,
            _ => return plain_migration(self.path, self.text),
        };
        self.check_name_fits(format)?;

        let is_surely_of_sqlx = format == Format::Sqlx && !is_guessed;
        Ok(SqlMigration {
            number: self.version()?,
            sql: up_section.sql,
            format: format.into(),
            format_is_guessed: is_guessed,
            in_transaction: up_section.in_transaction,
            foreign_keys: is_surely_of_sqlx.then_some(true),
            ..Default::default()
        })
    }

    fn version(self) -> Result<u64, Failure> {
        leading_digits(self.path)
            .parse()
            .map_err(|_| without_number(self.path))
    }

    /// Returns the file's name without its endings.
    fn name(self) -> &'f str {
        [".up.sql", ".new.sql", ".sql"]
            .iter()
            .find_map(|ending| self.path.strip_suffix(ending))
            .unwrap_or(self.path)
    }

    /// Refuses a name because of which the tool would pass the file over.
    fn check_name_fits(self, format: Format) -> Result<(), Failure> {
        let has_underscore = self.path[leading_digits(self.path).len()..].starts_with('_');
        let (fits, example) = match format {
            Format::Sqlx => (has_underscore, "3_name.sql"),
            Format::Goose => (
                has_underscore && self.version()? > 0,
                "3_name.sql, numbered from 1",
            ),
            Format::GolangMigrate => (
                has_underscore && self.path.ends_with(".up.sql"),
                "3_name.up.sql",
            ),
            _ => return Ok(()),
        };
        if fits {
            return Ok(());
        }
        let problem = format!(
            "{} only runs files with names like {example}; rename the file",
            format.name()
        );
        Err(refused(self.path, problem))
    }

    /// Whether the file would fail inside a transaction that it does not end first.
    fn avoids_transaction(self) -> bool {
        for sql in statements(self.text) {
            match StatementKind::of(sql) {
                StatementKind::Commit | StatementKind::Rollback => return false,
                StatementKind::Vacuum => return true,
                StatementKind::Begin if !begins_with(sql, "savepoint") => return true,
                _ => {}
            }
        }
        false
    }

    /// Refuses statements after a comment that marks the way back. They would undo the migration.
    fn check_has_no_undo_section(self) -> Result<(), Failure> {
        let mut rest = self.text;
        for line in self.text.split_inclusive('\n') {
            rest = &rest[line.len()..];
            if is_undo_marker(line) && !is_blank(rest) {
                let problem = format!(
                    "the statements after `{}` seem to undo the migration, but would run as part \
                     of it; remove them. Down sections are skipped only in goose and dbmate \
                     folders",
                    line.trim()
                );
                return Err(refused(self.path, problem));
            }
        }
        Ok(())
    }
}

fn is_undo_marker(line: &str) -> bool {
    let Some(comment) = line.trim().strip_prefix("--") else {
        return false;
    };
    let words: Vec<&str> = comment.trim_matches('-').split_whitespace().collect();
    let comment = words.join(" ").to_ascii_lowercase();

    // Options may follow a marker, unless it is an ordinary word.
    UNDO_MARKERS.iter().any(|marker| {
        comment == *marker || (!marker.starts_with("down") && comment.starts_with(marker))
    })
}

fn is_numbered(path: &str) -> bool {
    !leading_digits(path).is_empty()
}

fn without_number(path: &str) -> Failure {
    let problem = "a migration's file name must begin with a number of at most 19 digits, as in \
                   3-split-names.sql";
    refused(path, problem)
}
