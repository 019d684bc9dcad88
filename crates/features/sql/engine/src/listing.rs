//! Lists and describes databases.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::View;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredDatabase, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::SlotRange;

use crate::sqlite::running::Committed;
use crate::statement::Cell;
use crate::storage::keys::{database_of_entry, entries_prefix, entry_key, past};
use crate::storage::stored::{decode_entry, live_entry, not_found, size_bytes};
use crate::{DatabaseId, Databases, Request, Statement, is_live};

/// Maximum number of databases that are examined for one page of a list, whether or not they match
/// the filter.
const ENTRIES_EXAMINED_MAX: usize = 20_000;

/// Information about a database, from its entry in `TABLE_OBJECTS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseInfo {
    /// The database.
    pub id: DatabaseId,
    /// Size of the database file in an export, in bytes.
    pub bytes: u64,
    /// Size of its pages in the shard's state before compression, in bytes.
    pub stored_bytes: u64,
    /// When it was created, in Unix milliseconds.
    pub created_at_ms: u64,
    /// When it last changed, in Unix milliseconds.
    pub changed_at_ms: u64,
    /// The database's schema version; 0 if it has none.
    pub schema_version: u64,
    /// The number of the last migration that the database has had.
    pub migration: u64,
    /// The last failed upgrade. It is removed when an upgrade succeeds.
    pub upgrade_failure: Option<UpgradeFailure>,
    /// Whether the database is being imported or removed.
    pub busy: bool,
}

/// The reason why a database does not have its schema's version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeFailure {
    /// The version to which the database should have been upgraded.
    pub schema_version: u64,
    /// The failed step, such as "migration 3" or "column addrbook.phone".
    pub step: String,
    /// SQLite's message.
    pub message: String,
    /// When the upgrade failed, in Unix milliseconds.
    pub failed_at_ms: u64,
}

/// A database's tables, indexes, views and triggers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The database's name, size, times and versions.
    pub info: DatabaseInfo,
    /// Its tables, indexes, views and triggers, in the order of their creation.
    pub objects: Vec<SchemaObject>,
}

/// One object of a database's schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaObject {
    /// "table", "index", "view" or "trigger".
    pub kind: String,
    /// Its name.
    pub name: String,
    /// The table or view to which it belongs.
    pub table: String,
    /// The statement that creates it. Empty for an index that belongs to a constraint.
    pub sql: String,
}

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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListPage {
    /// The databases, sorted by dbfile, user and dbname. The list may be empty even if there is a
    /// next page.
    pub databases: Vec<DatabaseInfo>,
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

fn info(id: DatabaseId, entry: &StoredDatabase) -> DatabaseInfo {
    DatabaseInfo {
        id,
        bytes: size_bytes(entry) as u64,
        stored_bytes: entry.stored_bytes,
        created_at_ms: entry.created_at_ms,
        changed_at_ms: entry.changed_at_ms,
        schema_version: entry.schema_version,
        migration: entry.migration,
        upgrade_failure: entry.schema_failure.as_ref().map(|failure| UpgradeFailure {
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
    pub fn describe(&mut self, view: &dyn View, id: &DatabaseId) -> Result<Description, Failure> {
        id.check(self.limits())?;
        let entry = live_entry(&Committed(view), id)?.ok_or_else(|| not_found(id))?;

        let statements = [Statement::new(
            "SELECT type, name, tbl_name, coalesce(sql, '') FROM sqlite_schema ORDER BY rowid",
        )];
        // The query does not use the current time, so any will do.
        let mut results = self.query(view, entry.changed_at_ms, Request::new(id, &statements))?;
        let rows = results.swap_remove(0).rows;

        Ok(Description {
            info: info(id.clone(), &entry),
            objects: rows.into_iter().filter_map(schema_object).collect(),
        })
    }
}

/// Converts a row of the query in [`Databases::describe`].
fn schema_object(row: Vec<Cell>) -> Option<SchemaObject> {
    let text = |cell: Cell| match cell {
        Cell::Text(text) => text,
        _ => String::new(),
    };
    let [kind, name, table, sql] = row.try_into().ok()?;
    Some(SchemaObject {
        kind: text(kind),
        name: text(name),
        table: text(table),
        sql: text(sql),
    })
}
