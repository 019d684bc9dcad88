//! DROP TABLE on a connection whose foreign keys are only on because libSQL has them on by default.
//!
//! To rebuild a table, a program switches foreign keys off, copies the table, and drops the
//! original. libSQL's native driver takes a new stream after a write, and so loses the pragma. With
//! foreign keys on, the DROP would delete the rows that refer to the table. Nothing ties the new
//! stream to the old one, so no such DROP may change another table.

use std::collections::BTreeMap;

use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::{Failure, Reason};

use crate::schema::alteration::without_foreign_keys;
use crate::sqlite::introspection;
use crate::sqlite::session::Session;
use crate::statement::{ResultSet, Statement};

/// Alembic cuts the name of its copy of a table to this many characters.
const ALEMBIC_NAME_CHARACTERS: usize = 50;

/// Runs a DROP. If it is a step of a known kind of rebuild, it keeps the rows that refer to the
/// table. Otherwise it fails with `SQL_CONSTRAINT` if it would change any of them.
pub(super) fn run(session: &Session<'_>, statement: &Statement) -> Result<ResultSet, Failure> {
    let read_only = false;
    let Some(table) = session.table_dropped_by(&statement.sql)? else {
        return session.run_alone(statement, read_only);
    };

    if is_being_rebuilt(session, &table)? {
        without_foreign_keys(session, || {
            session.run_alone(statement, read_only)?;
            Ok(())
        })?;
        return Ok(ResultSet::default());
    }

    for child in introspection::tables(session, &["table"])? {
        if child != table && would_change(session, &child, &table)? {
            let problem = format!(
                "dropping table {table} would delete or change the rows of {child} that refer to \
                 it; first send PRAGMA foreign_keys = OFF or ON, on the same stream and outside a \
                 transaction"
            );
            return Err(Failure::new(Reason::SqlConstraint, problem));
        }
    }
    session.run_alone(statement, read_only)
}

/// Whether the database has a copy of the table, under the name that Alembic or MikroORM gives it.
fn is_being_rebuilt(session: &Session<'_>, table: &str) -> Result<bool, Failure> {
    let of_alembic: String = format!("_alembic_tmp_{table}")
        .chars()
        .take(ALEMBIC_NAME_CHARACTERS)
        .collect();
    let of_mikro_orm = format!("{table}__temp_alter");

    for copy in [of_alembic, of_mikro_orm] {
        if introspection::has_table(session, &copy)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether deleting all rows of `parent` would delete or change a row of `child`.
fn would_change(session: &Session<'_>, child: &str, parent: &str) -> Result<bool, Failure> {
    // A row refers to another one if none of the key's columns is NULL.
    let mut conditions_by_key: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    for column in introspection::key_columns(session, child)? {
        if column.deletion_changes_child() && column.parent_table.eq_ignore_ascii_case(parent) {
            let conditions = conditions_by_key.entry(column.key_id).or_default();
            conditions.push(format!("{} IS NOT NULL", quoted(&column.name)));
        }
    }

    for conditions in conditions_by_key.values() {
        let query = format!(
            "SELECT 1 FROM main.{} WHERE {} LIMIT 1",
            quoted(child),
            conditions.join(" AND ")
        );
        if session.finds_row(&query, [])? {
            return Ok(true);
        }
    }
    Ok(false)
}
