//! Reads the tables in which Drizzle and Prisma record the migrations that they have run.

use std::cell::LazyCell;

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlMigration;
use sha2::{Digest as _, Sha256};

use crate::sqlite::introspection;
use crate::sqlite::session::Session;

/// The table in which an ORM records its migrations.
struct Journal {
    table: &'static str,
    /// The column with a migration's name or time.
    id_column: &'static str,
    hash_column: &'static str,
    /// Selects the rows that count.
    condition: &'static str,
}

const JOURNALS: [Journal; 2] = [
    Journal {
        table: "__drizzle_migrations",
        id_column: "created_at",
        hash_column: "hash",
        condition: "true",
    },
    Journal {
        table: "_prisma_migrations",
        id_column: "migration_name",
        hash_column: "checksum",
        condition: "finished_at NOT NULL AND rolled_back_at IS NULL",
    },
];
const ROWS_MAX: usize = 10_000;

/// A migration that an ORM has run.
struct JournalRow {
    id: String,
    /// The SHA-256 of its text, in hexadecimal.
    hash: String,
}

/// Returns the numbers of the migrations that an ORM has run by itself. After a merge of branches,
/// they need not be the first ones.
pub(super) fn run_by_orm(
    session: &Session<'_>,
    migrations: &[SqlMigration],
) -> Result<Vec<u64>, Failure> {
    let mut rows: Vec<JournalRow> = Vec::new();
    for journal in &JOURNALS {
        rows.extend(journal.read(session)?);
    }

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
        let hash = LazyCell::new(|| format!("{:x}", Sha256::digest(&migration.sql)));
        if let Some(index) = rows.iter().position(|row| row.hash == *hash) {
            rows.remove(index);
            numbers.push(migration.number);
        }
    }
    Ok(numbers)
}

/// Returns how its ORM identifies a migration: Drizzle by its time, and Prisma by its name. `None`
/// if no ORM has named it.
fn id_in_journal(migration: &SqlMigration) -> Option<String> {
    if migration.name.is_empty() {
        None
    } else if migration.generated_at_ms > 0 {
        Some(migration.generated_at_ms.to_string())
    } else {
        Some(migration.name.clone())
    }
}

impl Journal {
    /// Returns the rows that count; none if the database does not have this journal.
    fn read(&self, session: &Session<'_>) -> Result<Vec<JournalRow>, Failure> {
        if !introspection::has_table(session, self.table)? {
            return Ok(Vec::new());
        }

        // A user's table may hold anything, and `concat` turns even NULL into text.
        let as_short_text = |column: &str| format!("substr(concat({column}), 1, 255)");
        let sql = format!(
            "SELECT {}, {} FROM {} WHERE {} LIMIT {ROWS_MAX}",
            as_short_text(self.id_column),
            as_short_text(self.hash_column),
            self.table,
            self.condition
        );
        session.rows(&sql, [], |row| {
            Ok(JournalRow {
                id: row.get(0)?,
                hash: row.get(1)?,
            })
        })
    }
}
