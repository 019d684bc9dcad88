//! Builds a database's file from a dump. Stored as an import, a dump is one request of any size,
//! and can fill the tables behind full-text indexes, which statements on a node must not write.

use anyhow::{Context as _, Result};
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::text::{Token, tokens};
use rusqlite::limits::Limit;
use rusqlite::{Connection, MAIN_DB};

use super::dump::MIGRATION_COMMENT;
use crate::output::on_one_line;

/// The pragmas that dumps contain.
const PRAGMAS: [&str; 5] = [
    "application_id",
    "encoding",
    "ignore_check_constraints",
    "user_version",
    "writable_schema",
];

/// SQLite's default. Some rows waste much space in smaller pages.
const LARGE_PAGE_BYTES: usize = 4096;

/// The result of a dump's statements.
pub(super) struct Loaded {
    pub(super) file: Vec<u8>,
    pub(super) last_insert_rowid: i64,
}

/// Whether this is the statement that a dump has before its BEGIN.
pub(super) fn precedes_dump(sql: &str) -> bool {
    matches!(tokens(sql).take(5).collect::<Vec<_>>()[..], [_, name, _, value] if name.is("foreign_keys") && value.is_any(&["off", "0"]))
}

/// Whether the statements only fill a database, and begin with an empty one.
pub(super) fn is_dump(statements: &[String]) -> bool {
    let begins = |sql: &str, keywords: &[&str]| {
        tokens(sql)
            .next()
            .is_some_and(|first| first.is_any(keywords))
    };
    let defines = |sql: &str| {
        begins(sql, &["create"])
            || tokens(sql)
                .take(3)
                .any(|token| token.is_any(&["sqlite_schema", "sqlite_master"]))
    };
    let is_temporary = |sql: &str| {
        let head: Vec<_> = tokens(sql).take(8).collect();
        head.get(1)
            .is_some_and(|word| word.is_any(&["temp", "temporary"]))
            || head
                .windows(2)
                .any(|pair| pair[0].names("temp") && pair[1] == Token::Symbol(b'.'))
    };
    statements
        .iter()
        .find(|sql| !begins(sql, &["pragma"]))
        .is_none_or(|first| defines(first))
        && statements.iter().all(|sql| match begins(sql, &["pragma"]) {
            true => tokens(sql).nth(1).is_some_and(|name| name.is_any(&PRAGMAS)),
            false => {
                begins(
                    sql,
                    &["create", "insert", "update", "delete", "analyze", "reindex"],
                ) && !is_temporary(sql)
            }
        })
}

/// Returns the number of the last migration that a dump's COMMIT names, or 0.
pub(super) fn migration(commit: &str) -> Result<u64> {
    let Some((_, number)) = commit.split_once(MIGRATION_COMMENT) else {
        return Ok(0);
    };
    number
        .trim_end_matches("*/")
        .trim()
        .parse()
        .with_context(|| format!("the number in {commit:?}"))
}

pub(super) fn load(statements: &[String]) -> Result<Loaded> {
    let SqlLimits {
        page_bytes,
        database_bytes,
        ..
    } = SqlLimits::DEFAULT;
    cirrus_guarded_stack::run(|| {
        let loaded = load_in_pages(statements, page_bytes)?;
        if loaded.file.len() <= database_bytes {
            Ok(loaded)
        } else {
            load_in_pages(statements, LARGE_PAGE_BYTES)
        }
    })
}

fn load_in_pages(statements: &[String], page_bytes: usize) -> Result<Loaded> {
    let mut connection = Connection::open_in_memory()?;
    // A script must not reach the files of this machine.
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    connection.execute_batch(&format!(
        "PRAGMA page_size = {page_bytes}; PRAGMA foreign_keys = OFF; BEGIN"
    ))?;
    for (number, sql) in (1..).zip(statements) {
        connection.execute(sql, []).map_err(|error| {
            let problem = match error {
                rusqlite::Error::SqlInputError { msg, .. } => msg,
                other => other.to_string(),
            };
            anyhow::anyhow!(
                "statement {number} of the transaction: {}",
                on_one_line(&problem)
            )
        })?;
    }
    connection.execute_batch("COMMIT")?;
    let last_insert_rowid = connection.last_insert_rowid();
    Ok(Loaded {
        file: connection.serialize(MAIN_DB)?.to_vec(),
        last_insert_rowid,
    })
}
