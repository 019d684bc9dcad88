//! Finds the user who owns an entry of a shard's state, or a request. A key's user is its routing key.

use std::borrow::Cow;

use cirrus_proto::internal::v1::{Command, Query, Table, query};
use cirrus_proto::routing::routing_key;

/// Returns the owner of a value, of a database's entry and, if `with_pages` is set, of a page.
pub fn owner_of(table: Table, key: &[u8], with_pages: bool) -> Option<Cow<'_, [u8]>> {
    match table {
        Table::Data => Some(routing_key(key).into()),
        Table::Sql => {
            let id = cirrus_sql::database_of_entry(key)
                .or_else(|| cirrus_sql::database_of_page(key).filter(|_| with_pages))?;
            Some(Vec::from(id.user).into())
        }
        _ => None,
    }
}

/// Returns the user of a command's first key or database; empty if it has neither.
pub(crate) fn user_of_command(command: &Command) -> &[u8] {
    let of_database = || cirrus_engine::databases(command).next().map(|database| &database.user[..]);
    cirrus_engine::routing_key(command).or_else(of_database).unwrap_or_default()
}

/// Returns the user of a query; empty if it concerns many.
pub(crate) fn user_of_query(query: &Query) -> &[u8] {
    let database = match &query.kind {
        Some(query::Kind::Get(request)) => return routing_key(&request.key),
        Some(query::Kind::Call(request)) => return routing_key(&request.key),
        Some(query::Kind::SqlQuery(request)) => &request.database,
        Some(query::Kind::SqlDescribe(request)) => &request.database,
        _ => &None,
    };
    database.as_ref().map_or(&[], |database| &database.user)
}
