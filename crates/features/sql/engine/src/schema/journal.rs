//! Reads the tables in which tools record the migrations that they have run. A database that its
//! tool has migrated, for example before it was imported, does not run those again.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};
use cirrus_proto::{Failure, Reason};
use sha2::{Digest as _, Sha256};

use crate::migration_folder::{SETTINGS_FILE, diesel_version, leading_digits};
use crate::sqlite::introspection;
use crate::sqlite::session::Session;

const ROWS_MAX: usize = 10_000;

/// The table in which a tool records its migrations.
struct Journal {
    table: &'static str,
    /// The column with a migration's name, version or time.
    id_column: &'static str,
    /// The column with the SHA-256 of a migration's text.
    hash_column: Option<&'static str>,
    /// The columns that the conditions use. A table without them belongs to somebody else.
    other_columns: &'static [&'static str],
    /// Selects the migrations that have run.
    applied: &'static str,
    /// Selects the migrations that have stopped halfway. The tool runs no others then.
    unfinished: &'static str,
}

const DRIZZLE: Journal = Journal {
    table: "__drizzle_migrations",
    id_column: "created_at",
    hash_column: Some("hash"),
    other_columns: &[],
    applied: "1",
    unfinished: "0",
};
const PRISMA: Journal = Journal {
    table: "_prisma_migrations",
    id_column: "migration_name",
    hash_column: Some("checksum"),
    other_columns: &["finished_at", "rolled_back_at"],
    applied: "finished_at NOT NULL AND rolled_back_at IS NULL",
    unfinished: "finished_at IS NULL AND rolled_back_at IS NULL",
};
const SQLX: Journal = Journal {
    table: "_sqlx_migrations",
    id_column: "version",
    hash_column: None,
    other_columns: &["success"],
    applied: "success",
    unfinished: "NOT success",
};
const GOOSE: Journal = Journal {
    table: "goose_db_version",
    id_column: "version_id",
    hash_column: None,
    other_columns: &["id", "is_applied"],
    // Old releases of goose add a row when they undo a migration, so the last one counts.
    applied: "is_applied AND id IN (SELECT max(id) FROM goose_db_version GROUP BY version_id)",
    unfinished: "0",
};
const DBMATE: Journal = Journal {
    table: "schema_migrations",
    id_column: "version",
    hash_column: None,
    other_columns: &[],
    applied: "1",
    unfinished: "0",
};
const DIESEL: Journal = Journal {
    table: "__diesel_schema_migrations",
    ..DBMATE
};
/// This has only one row, with the last version.
const GOLANG_MIGRATE: Journal = Journal {
    table: "schema_migrations",
    id_column: "version",
    hash_column: None,
    other_columns: &["dirty"],
    applied: "NOT dirty",
    unfinished: "dirty",
};

/// A migration that a tool has run.
struct JournalRow {
    id: String,
    /// In hexadecimal. Empty if the journal has none.
    hash: String,
}

/// Returns the numbers of the migrations that their tool has run by itself. After a merge of
/// branches, they need not be the first ones. Fails if the tool would refuse to go on.
pub(super) fn run_by_tool(
    session: &Session<'_>,
    migrations: &[SqlMigration],
) -> Result<Vec<u64>, Failure> {
    let mut numbers = Vec::new();
    for format in Format::ALL {
        let mut of_format: Vec<&SqlMigration> = migrations.iter().collect();
        of_format.retain(|migration| migration.format() == format);
        if of_format.is_empty() {
            continue;
        }

        let mut of_tool = match format {
            Format::Unspecified => run_by_any_orm(session, &of_format)?,
            Format::Drizzle => run_by_drizzle(session, &of_format)?,
            Format::Prisma => match_by_id_or_hash(PRISMA.read_finished(session)?, &of_format),
            Format::Sqlx => run_by_sqlx(session, &of_format)?,
            Format::Goose => run_by_goose(session, &of_format)?,
            Format::Dbmate => run_by_dbmate(session, &of_format)?,
            Format::Diesel => run_by_diesel(session, &of_format)?,
            Format::GolangMigrate => run_by_golang_migrate(session, &of_format)?,
        };

        // Drizzle Kit names its files as sqlx does.
        if of_tool.is_empty() && of_format.iter().any(|one| one.format_is_guessed) {
            of_tool = run_by_any_orm(session, &of_format)?;
        }
        numbers.extend(of_tool);
    }
    Ok(numbers)
}

/// Fails if the migrations' format is a guess, and only another tool than the guessed one has
/// migrated the database: they may be that tool's, and would run twice. `recognized_count` of them
/// are known to have run.
pub(super) fn check_guess(
    session: &Session<'_>,
    migrations: &[SqlMigration],
    recognized_count: usize,
) -> Result<(), Failure> {
    let Some(guessed) = migrations.iter().find(|one| one.format_is_guessed) else {
        return Ok(());
    };
    let has_journal_of_guess = SQLX.applied_count(session)? > 0
        || (guessed.format() == Format::GolangMigrate
            && GOLANG_MIGRATE.applied_count(session)? > 0);
    if has_journal_of_guess || recognized_count >= migrations.len() {
        return Ok(());
    }

    // The journal of golang-migrate can be read as one of dbmate.
    for journal in [DRIZZLE, PRISMA, GOOSE, DBMATE, DIESEL] {
        if journal.applied_count(session)? > recognized_count {
            let problem = format!(
                "table {} lists migrations that may belong to this folder, whose format was \
                 guessed to be {}; set `format` in {SETTINGS_FILE}, or import the database with \
                 --last-migration",
                journal.table,
                guessed.format().name()
            );
            return Err(Failure::new(Reason::SqlInvalid, problem));
        }
    }
    Ok(())
}

/// Returns the version with which a migration's name begins.
pub(super) fn version_of(migration: &SqlMigration) -> Option<u64> {
    leading_digits(&migration.name).parse().ok()
}

/// Returns the numbers of the migrations that are copies of files which an ORM has run.
fn run_by_any_orm(
    session: &Session<'_>,
    migrations: &[&SqlMigration],
) -> Result<Vec<u64>, Failure> {
    let mut rows = DRIZZLE.read(session, DRIZZLE.applied)?;
    rows.extend(PRISMA.read(session, PRISMA.applied)?);
    Ok(match_by_id_or_hash(rows, migrations))
}

fn run_by_drizzle(
    session: &Session<'_>,
    migrations: &[&SqlMigration],
) -> Result<Vec<u64>, Failure> {
    let rows = DRIZZLE.read_finished(session)?;
    let first_time_ms = numeric_ids(&rows).first().copied().unwrap_or(0);
    let mut numbers = match_by_id_or_hash(rows, migrations);

    // Drizzle skips all that is older than a row, so a single row can stand for an existing schema.
    numbers.extend(select(migrations, |migration| {
        (1..first_time_ms).contains(&migration.generated_at_ms)
    }));
    Ok(numbers)
}

fn run_by_sqlx(session: &Session<'_>, migrations: &[&SqlMigration]) -> Result<Vec<u64>, Failure> {
    let versions = numeric_ids(&SQLX.read_finished(session)?);
    Ok(select_versions(migrations, |version| {
        versions.contains(&version)
    }))
}

fn run_by_goose(session: &Session<'_>, migrations: &[&SqlMigration]) -> Result<Vec<u64>, Failure> {
    let versions = numeric_ids(&GOOSE.read_finished(session)?);

    let last_version = versions.last().copied().unwrap_or(0);
    let mut all_versions = migrations
        .iter()
        .filter_map(|migration| version_of(migration));
    let is_missing = |version: &u64| *version < last_version && !versions.contains(version);
    if let Some(missing) = all_versions.find(is_missing) {
        let problem = format!(
            "table {} has version {last_version}, but not {missing}, and goose refuses such a gap; \
             apply the missing migration, and record it in that table",
            GOOSE.table
        );
        return Err(Failure::new(Reason::SqlInvalid, problem));
    }
    Ok(select_versions(migrations, |version| {
        versions.contains(&version)
    }))
}

fn run_by_dbmate(session: &Session<'_>, migrations: &[&SqlMigration]) -> Result<Vec<u64>, Failure> {
    let rows = DBMATE.read_finished(session)?;
    let versions: BTreeSet<&str> = rows.iter().map(|row| row.id.as_str()).collect();
    Ok(select(migrations, |migration| {
        versions.contains(leading_digits(&migration.name))
    }))
}

fn run_by_diesel(session: &Session<'_>, migrations: &[&SqlMigration]) -> Result<Vec<u64>, Failure> {
    let rows = DIESEL.read_finished(session)?;
    let versions: BTreeSet<&str> = rows.iter().map(|row| row.id.as_str()).collect();
    Ok(select(migrations, |migration| {
        versions.contains(diesel_version(&migration.name).as_str())
    }))
}

fn run_by_golang_migrate(
    session: &Session<'_>,
    migrations: &[&SqlMigration],
) -> Result<Vec<u64>, Failure> {
    let versions = numeric_ids(&GOLANG_MIGRATE.read_finished(session)?);
    match versions.last() {
        Some(&last_version) => Ok(select_versions(migrations, |version| {
            version <= last_version
        })),
        // The reversible migrations of sqlx have the same names.
        None => run_by_sqlx(session, migrations),
    }
}

/// Returns the numbers of the migrations that the rows of Drizzle or Prisma stand for.
fn match_by_id_or_hash(mut rows: Vec<JournalRow>, migrations: &[&SqlMigration]) -> Vec<u64> {
    // Match by id first. Two migrations may have the same text, so each row counts once.
    let mut numbers = Vec::new();
    let mut unmatched = Vec::new();
    for migration in migrations {
        if let Some(id) = id_in_journal(migration)
            && let Some(index) = rows.iter().position(|row| row.id == id)
        {
            rows.remove(index);
            numbers.push(migration.number);
        } else {
            unmatched.push(migration);
        }
    }

    for migration in unmatched {
        // If no rows are left, nothing needs to be hashed.
        let hash = LazyCell::new(|| cirrus_proto::hex(&Sha256::digest(&migration.sql)));
        if let Some(index) = rows.iter().position(|row| row.hash == *hash) {
            rows.remove(index);
            numbers.push(migration.number);
        }
    }
    numbers
}

/// Returns how its ORM identifies a migration: Drizzle by its time, and Prisma by its name. `None`
/// if it has no name.
fn id_in_journal(migration: &SqlMigration) -> Option<String> {
    if migration.name.is_empty() {
        None
    } else if migration.generated_at_ms > 0 {
        Some(migration.generated_at_ms.to_string())
    } else {
        Some(migration.name.clone())
    }
}

/// Returns the numbers of the migrations that have run.
fn select(migrations: &[&SqlMigration], has_run: impl Fn(&SqlMigration) -> bool) -> Vec<u64> {
    let selected = migrations.iter().filter(|migration| has_run(migration));
    selected.map(|migration| migration.number).collect()
}

/// Returns the numbers of the migrations whose versions have run.
fn select_versions(migrations: &[&SqlMigration], has_run: impl Fn(u64) -> bool) -> Vec<u64> {
    select(migrations, |migration| {
        version_of(migration).is_some_and(&has_run)
    })
}

fn numeric_ids(rows: &[JournalRow]) -> BTreeSet<u64> {
    rows.iter().filter_map(|row| row.id.parse().ok()).collect()
}

impl Journal {
    /// Returns the migrations that have run. Fails if one has stopped halfway, since nobody knows
    /// which of its statements are missing.
    fn read_finished(&self, session: &Session<'_>) -> Result<Vec<JournalRow>, Failure> {
        if let Some(row) = self.read(session, self.unfinished)?.first() {
            let problem = format!(
                "table {} says that migration {} has stopped halfway; complete or undo the \
                 migration, and correct its row in that table",
                self.table, row.id
            );
            return Err(Failure::new(Reason::SqlInvalid, problem));
        }
        self.read(session, self.applied)
    }

    fn applied_count(&self, session: &Session<'_>) -> Result<usize, Failure> {
        Ok(self.read(session, self.applied)?.len())
    }

    /// Returns the rows that meet a condition; none if the database does not have this journal.
    fn read(&self, session: &Session<'_>, condition: &str) -> Result<Vec<JournalRow>, Failure> {
        if !self.is_present(session)? {
            return Ok(Vec::new());
        }

        // A user's table may hold anything, and `concat` turns even NULL into text.
        let as_short_text = |column: &str| format!("substr(concat({column}), 1, 255)");
        let sql = format!(
            "SELECT {}, {} FROM {} WHERE {condition} LIMIT {ROWS_MAX}",
            as_short_text(self.id_column),
            as_short_text(self.hash_column.unwrap_or("NULL")),
            self.table,
        );
        session.rows(&sql, [], |row| {
            Ok(JournalRow {
                id: row.get(0)?,
                hash: row.get(1)?,
            })
        })
    }

    fn is_present(&self, session: &Session<'_>) -> Result<bool, Failure> {
        let columns = introspection::columns(session, self.table)?;
        let has_column = |name: &str| {
            columns
                .iter()
                .any(|column| column.name.eq_ignore_ascii_case(name))
        };
        Ok(has_column(self.id_column)
            && self.hash_column.is_none_or(has_column)
            && self.other_columns.iter().copied().all(has_column))
    }
}
