//! Lists and describes databases.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::View;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredDatabase, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SlotRange, SqlDatabase, SqlDatabaseInfo, SqlDescribeResponse, SqlSchemaObject,
    SqlUpgradeFailure,
};

use crate::sqlite::running::Committed;
use crate::statement::Cell;
use crate::storage::keys::{database_of_entry, entries_prefix, entry_key, past};
use crate::storage::stored::{decode_entry, live_entry, not_found, size_bytes};
use crate::{DatabaseId, Databases, Request, Statement, is_live};

/// Maximum number of databases that are examined for one page of a list, whether or not they match
/// the filter.
const ENTRIES_EXAMINED_MAX: usize = 20_000;

/// Selects the databases to list.
#[derive(Clone, Debug, Default)]
pub struct ListFilter {
    /// List only databases in this dbfile.
    pub dbfile: Option<u32>,
    /// List only databases of users whose names begin with these bytes.
    pub user_prefix: Bytes,
    /// List only databases with this dbname.
    pub dbname: Option<String>,
    /// List only databases in these slots.
    pub slots: Option<SlotRange>,
}

/// A page of a list.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListPage {
    /// The databases, sorted by dbfile, user and dbname. The list may be empty even if there is a
    /// next page.
    pub databases: Vec<SqlDatabaseInfo>,
    /// The next page begins after this database. `None`: this is the last page.
    pub next: Option<DatabaseId>,
}

impl ListFilter {
    fn matches(&self, id: &DatabaseId) -> bool {
        let has_dbfile = self.dbfile.is_none_or(|dbfile| id.dbfile == dbfile);
        let has_user = id.user.starts_with(&self.user_prefix);
        let has_dbname = self.dbname.as_ref().is_none_or(|name| id.dbname == *name);
        if !(has_dbfile && has_user && has_dbname) {
            return false;
        }
        self.slots
            .is_none_or(|slots| slots.covers(SlotRange::of_user(&id.user)))
    }
}

/// Lists the shard's databases that come after `after`. Returns at most `count_max` databases, and
/// never more than the configured limit.
pub fn list(
    view: &dyn View,
    filter: &ListFilter,
    after: Option<&DatabaseId>,
    count_max: usize,
    limits: &SqlLimits,
) -> Result<ListPage, Failure> {
    let prefix = entries_prefix(filter.dbfile, &filter.user_prefix);
    let end = past(&prefix);
    let start = match after {
        // With a zero byte appended, a key becomes the first one after itself.
        Some(id) => prefix.max([&entry_key(id)[..], &[0]].concat()),
        None => prefix,
    };
    let count_max = count_max.min(limits.list_databases).max(1);

    let mut page = ListPage::default();
    let mut examined = 0;
    let mut outcome = Ok(());
    view.scan(Table::Objects, &start, Some(&end), &mut |key, stored| {
        let id = match add_if_matching(&mut page, filter, key, stored) {
            Ok(id) => id,
            Err(failure) => {
                outcome = Err(failure);
                return ControlFlow::Break(());
            }
        };

        examined += 1;
        if page.databases.len() == count_max || examined == ENTRIES_EXAMINED_MAX {
            page.next = Some(id);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;

    outcome?;
    Ok(page)
}

/// Adds the database with this entry to the page, if it matches the filter. Returns its id in
/// either case.
fn add_if_matching(
    page: &mut ListPage,
    filter: &ListFilter,
    key: &[u8],
    stored: &[u8],
) -> Result<DatabaseId, Failure> {
    let Some(id) = database_of_entry(key) else {
        return Err(Failure::bug("a stored database record has a malformed key"));
    };
    if filter.matches(&id) {
        let entry = decode_entry(stored)?;
        page.databases.push(info(id.clone(), &entry));
    }
    Ok(id)
}

fn info(id: DatabaseId, entry: &StoredDatabase) -> SqlDatabaseInfo {
    SqlDatabaseInfo {
        database: Some(SqlDatabase {
            dbfile: id.dbfile,
            user: id.user,
            dbname: id.dbname,
        }),
        size_bytes: size_bytes(entry) as u64,
        stored_bytes: entry.stored_bytes,
        created_at_ms: entry.created_at_ms,
        changed_at_ms: entry.changed_at_ms,
        schema_version: entry.schema_version,
        migration: entry.migration,
        upgrade_failure: entry
            .schema_failure
            .as_ref()
            .map(|failure| SqlUpgradeFailure {
                schema_version: failure.schema_version,
                step: failure.step.clone(),
                message: failure.message.clone(),
                failed_at_ms: failure.failed_at_ms,
            }),
        busy: !is_live(entry),
    }
}

impl Databases {
    /// Returns a database's tables, indexes, views and triggers. Fails with `DATABASE_NOT_FOUND`.
    pub fn describe(
        &mut self,
        view: &dyn View,
        id: &DatabaseId,
    ) -> Result<SqlDescribeResponse, Failure> {
        id.check(self.limits())?;
        let entry = live_entry(&Committed(view), id)?.ok_or_else(|| not_found(id))?;

        let statements = [Statement::new(
            "SELECT type, name, tbl_name, coalesce(sql, '') FROM sqlite_schema ORDER BY rowid",
        )];
        // The query does not use the current time, so any will do.
        let mut results = self.query(view, entry.changed_at_ms, Request::new(id, &statements))?;
        let rows = results.swap_remove(0).rows;

        Ok(SqlDescribeResponse {
            info: Some(info(id.clone(), &entry)),
            objects: rows.into_iter().filter_map(schema_object).collect(),
        })
    }
}

/// Converts a row of the query in [`Databases::describe`].
fn schema_object(row: Vec<Cell>) -> Option<SqlSchemaObject> {
    let text = |cell: Cell| match cell {
        Cell::Text(text) => text,
        _ => String::new(),
    };
    let [kind, name, table, sql] = row.try_into().ok()?;
    Some(SqlSchemaObject {
        kind: text(kind),
        name: text(name),
        table: text(table),
        sql: text(sql),
    })
}
