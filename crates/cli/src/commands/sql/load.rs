//! Builds a database's file from a dump. Stored as an import, a dump is one request of any size,
//! and can fill the tables behind full-text indexes, which statements on a node must not write:
//! forged contents there can crash SQLite. Several requests would not do either, since a failure
//! would leave half of the dump.

use anyhow::{Context as _, Result};
use cirrus_client::ClientError;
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

/// Whether this is `PRAGMA foreign_keys=OFF`, which a dump has before its BEGIN.
pub(super) fn precedes_dump(sql: &str) -> bool {
    // A fifth token is read only to notice a longer statement.
    let head: Vec<_> = tokens(sql).take(5).collect();
    let [_pragma, name, _equals, value] = head[..] else {
        return false;
    };
    name.is("foreign_keys") && value.is_any(&["off", "0"])
}

/// Returns whether the statements look like a dump: all are of kinds that dumps contain, and the
/// first one that is not a pragma defines a schema object.
pub(super) fn is_dump(statements: &[String]) -> bool {
    let first_change = statements.iter().find(|sql| !begins_with(sql, &["pragma"]));
    if let Some(sql) = first_change
        && !defines_object(sql)
    {
        return false;
    }
    statements.iter().all(|sql| may_be_in_dump(sql))
}

fn may_be_in_dump(sql: &str) -> bool {
    if begins_with(sql, &["pragma"]) {
        return tokens(sql).nth(1).is_some_and(|name| name.is_any(&PRAGMAS));
    }

    // Temporary objects are ruled out, since the file that is built from a dump would lack them.
    let keywords = ["create", "insert", "update", "delete", "analyze", "reindex"];
    begins_with(sql, &keywords) && !is_temporary(sql)
}

fn begins_with(sql: &str, keywords: &[&str]) -> bool {
    tokens(sql)
        .next()
        .is_some_and(|first| first.is_any(keywords))
}

/// Whether this is a CREATE, or begins like `INSERT INTO sqlite_schema`, with which a dump defines
/// a virtual table.
fn defines_object(sql: &str) -> bool {
    let names_schema_table = tokens(sql)
        .take(3)
        .any(|token| token.is_any(&["sqlite_schema", "sqlite_master"]));
    begins_with(sql, &["create"]) || names_schema_table
}

/// Whether this begins like `CREATE TEMP TABLE`, or its first words name an object in `temp.`.
fn is_temporary(sql: &str) -> bool {
    let head: Vec<_> = tokens(sql).take(8).collect();
    let has_keyword = head
        .get(1)
        .is_some_and(|word| word.is_any(&["temp", "temporary"]));
    let has_qualified_name = head
        .windows(2)
        .any(|pair| pair[0].names("temp") && pair[1] == Token::Symbol(b'.'));
    has_keyword || has_qualified_name
}

/// Returns the number of the last migration that a dump's COMMIT names, if it does.
pub(super) fn migration(commit: &str) -> Result<Option<u64>> {
    let Some((_, number)) = commit.split_once(MIGRATION_COMMENT) else {
        return Ok(None);
    };
    number
        .trim_end_matches("*/")
        .trim()
        .parse()
        .map(Some)
        .with_context(|| format!("invalid migration number in {commit:?}"))
}

/// If an import lacks its last migration, says how a dump names that.
pub(super) fn with_advice_for_dump(mut error: ClientError) -> ClientError {
    let failure = error.failure.as_ref();
    let field = failure.and_then(|failure| failure.metadata.get("field"));
    if field.is_some_and(|field| field == "migration") {
        error.message = format!(
            "the dump does not say which of the schema's migrations it has had; end it with \
             `COMMIT {MIGRATION_COMMENT} N */;`, where N is the last one's number, or 0 for none"
        );
    }
    error
}

/// Runs a dump's statements on an empty database. If the file is too large with the cluster's
/// default page size, tries again with large pages.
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
        if let Err(error) = connection.execute(sql, []) {
            let problem = match error {
                // The error's full text would repeat the statement.
                rusqlite::Error::SqlInputError { msg, .. } => msg,
                other => other.to_string(),
            };
            anyhow::bail!(
                "statement {number} of the transaction: {}",
                on_one_line(&problem)
            );
        }
    }
    connection.execute_batch("COMMIT")?;

    let last_insert_rowid = connection.last_insert_rowid();
    Ok(Loaded {
        file: connection.serialize(MAIN_DB)?.to_vec(),
        last_insert_rowid,
    })
}
