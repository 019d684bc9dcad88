//! Finds the user who owns an entry of a shard's state, or a request. A key's user is its routing key.

use std::borrow::Cow;

use cirrus_proto::internal::v1::Table;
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
