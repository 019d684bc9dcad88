//! Reads the tables in which Drizzle and Prisma record the migrations that they have run.

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlMigration;
use sha2::{Digest as _, Sha256};

use crate::sqlite::introspection;
use crate::sqlite::session::Session;

/// Each table, its columns with a migration's name or time and with its hash, and the rows that
/// count.
const JOURNALS: [[&str; 4]; 2] = [
    ["__drizzle_migrations", "created_at", "hash", "true"],
    [
        "_prisma_migrations",
        "migration_name",
        "checksum",
        "finished_at NOT NULL AND rolled_back_at IS NULL",
    ],
];
const ROWS_MAX: usize = 10_000;

/// Returns the numbers of the migrations that an ORM has run by itself. After a merge of branches,
/// they need not be the first ones.
pub(super) fn run_by_orm(
    session: &Session<'_>,
    migrations: &[SqlMigration],
) -> Result<Vec<u64>, Failure> {
    let mut rows = Vec::<(String, String)>::new();
    for [table, id, hash, condition] in JOURNALS {
        if !introspection::columns(session, table)?.is_empty() {
            let text = |column: &str| format!("substr(concat({column}), 1, 255)");
            let sql = format!(
                "SELECT {}, {} FROM {table} WHERE {condition} LIMIT {ROWS_MAX}",
                text(id),
                text(hash)
            );
            rows.extend(session.rows(&sql, [], |row| Ok((row.get(0)?, row.get(1)?)))?);
        }
    }
    let mut numbers = Vec::new();
    let mut others = Vec::new();
    for one in migrations {
        let id = if one.generated_at_ms > 0 {
            one.generated_at_ms.to_string()
        } else {
            one.name.clone()
        };
        match rows
            .extract_if(.., |row| row.0 == id && !one.name.is_empty())
            .next()
        {
            Some(_) => numbers.push(one.number),
            None => others.push(one),
        }
    }
    // Two migrations may have the same text, so each row counts once.
    for one in others {
        let hash = std::cell::LazyCell::new(|| format!("{:x}", Sha256::digest(&one.sql)));
        numbers.extend(
            rows.extract_if(.., |row| row.1 == *hash)
                .next()
                .map(|_| one.number),
        );
    }
    Ok(numbers)
}
