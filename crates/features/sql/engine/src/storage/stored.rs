//! Reads and writes the stored form of a database: its pages, and its entry, which records its
//! size, versions and times.

use bytes::Bytes;
use cirrus_kv::Transaction;
pub use cirrus_kv::tables::database_keys::decode_entry;
use cirrus_kv::tables::database_pages::PageKeys;
use cirrus_proto::internal::v1::{DatabaseStage, StoredDatabase, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use prost::Message;

use crate::DatabaseId;
use crate::sqlite::file::Written;
use crate::sqlite::running::Reads;
use crate::storage::keys::entry_key;
use crate::storage::page;

/// What a request has changed in the stored database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// Whether the database is new.
    pub created: bool,
    /// Number of pages that were written or removed.
    pub pages: usize,
    /// Size of the written keys and values, including the entry, in bytes.
    pub bytes: usize,
}

/// Returns the database's entry, even if the database is being imported or removed.
pub(crate) fn entry(reads: &dyn Reads, id: &DatabaseId) -> Result<Option<StoredDatabase>, Failure> {
    let Some(stored) = reads.get(&entry_key(id))? else {
        return Ok(None);
    };
    Ok(Some(decode_entry(&stored)?))
}

/// Returns the entry of a usable database; `None` if it does not exist.
pub(crate) fn live_entry(
    reads: &dyn Reads,
    id: &DatabaseId,
) -> Result<Option<StoredDatabase>, Failure> {
    let Some(entry) = entry(reads, id)? else {
        return Ok(None);
    };
    let doing = match entry.stage() {
        DatabaseStage::Unspecified | DatabaseStage::Live => return Ok(Some(entry)),
        DatabaseStage::Importing => "imported",
        DatabaseStage::Removing => "removed",
    };
    Err(Failure::new(
        Reason::DatabaseBusy,
        format!("the database is being {doing}; retry when that has finished"),
    ))
}

/// Returns the entry for a database that does not exist yet.
pub(crate) fn new_entry(limits: &SqlLimits) -> StoredDatabase {
    StoredDatabase {
        page_bytes: limits.page_bytes as u32,
        strict_quotes: true,
        ..StoredDatabase::default()
    }
}

/// Returns the size of a database as a file, in bytes.
pub(crate) fn size_bytes(entry: &StoredDatabase) -> usize {
    entry.page_count as usize * entry.page_bytes as usize
}

/// Fails with `INVALID_FIELD` unless SQLite supports pages of this size.
pub(crate) fn check_page_size(bytes: usize) -> Result<(), Failure> {
    if bytes.is_power_of_two() && (512..=65_536).contains(&bytes) {
        return Ok(());
    }
    let problem = format!("must be a power of two from 512 to 65536, not {bytes}");
    Err(Failure::invalid_field("page_bytes", problem))
}

pub(crate) fn not_found(id: &DatabaseId) -> Failure {
    let user = String::from_utf8_lossy(&id.user);
    let dbfile = match id.dbfile {
        0 => String::new(),
        number => format!(" in dbfile {number}"),
    };
    Failure::new(
        Reason::DatabaseNotFound,
        format!(
            "there is no database {:?} of user {user:?}{dbfile}; check the names with `cirrus sql \
             list`",
            id.dbname
        ),
    )
}

/// Returns a new generation: a random number, so that no earlier state of any database has the same
/// one.
pub(crate) fn new_generation() -> u64 {
    // 0 is the generation of a database that does not exist yet.
    rand::random::<u64>().max(1)
}

/// Stores a request's result: the pages that differ from the stored ones, and `entry` with updated
/// sizes and times. Writes nothing if neither has changed. Returns the database's generation, and
/// what was stored. A new generation is random, unless one is given. If more than rows may have
/// changed, `entry.schema_generation` must be 0, and is then renewed together with the generation.
///
/// Fails with `WRITE_SET_TOO_LARGE`, in which case it writes nothing.
pub(crate) fn store(
    transaction: &mut Transaction<'_>,
    id: &DatabaseId,
    before: Option<&StoredDatabase>,
    mut entry: StoredDatabase,
    written: &Written,
    generation: Option<u64>,
) -> Result<(u64, Stored), Failure> {
    // A merge may have moved pages since the request has read its entry.
    entry.delta = before.and_then(|before| before.delta.clone());
    entry.is_from_merge = before.is_some_and(|before| before.is_from_merge);

    let stored_count = before.map_or(0, |before| before.page_count);
    let keys = PageKeys::new(id, &entry);
    let mut changes = changed_pages(transaction, &keys, stored_count, written)?;
    let pages = changes.writes.len();

    entry.page_count = written.page_count;
    // A statement such as CREATE TABLE IF NOT EXISTS may have changed nothing after all.
    if pages == 0 {
        entry.schema_generation = before.map_or(0, |before| before.schema_generation);
    }
    if pages == 0 && is_unchanged(&entry, before) {
        return Ok((entry.generation, Stored::default()));
    }

    let created = before.is_none();
    if pages > 0 || created {
        entry.generation = generation.unwrap_or_else(new_generation);
    }
    if pages > 0 && entry.schema_generation == 0 {
        entry.schema_generation = entry.generation;
    }
    if created {
        entry.created_at_ms = transaction.now_ms();
        entry.set_stage(DatabaseStage::Live);
        transaction.note_new_database(id.slot());
    }
    changes.add_entry(id, &mut entry, transaction.now_ms());

    let stored = Stored {
        created,
        pages,
        bytes: changes.bytes,
    };
    changes.write(transaction)?;
    Ok((entry.generation, stored))
}

/// Returns the writes of the pages that differ from the stored ones, and the removals of those
/// after the new end. `stored_count` is the number of stored pages.
fn changed_pages(
    transaction: &Transaction<'_>,
    keys: &PageKeys,
    stored_count: u32,
    written: &Written,
) -> Result<Changes, Failure> {
    let mut changes = Changes::default();
    for (&number, page) in &written.pages {
        let key = keys.key(number);
        let old = match written.stored.get(&number) {
            Some(stored) => Some(stored.clone()),
            None if number <= stored_count => transaction.read(Table::Objects, &key)?,
            None => None,
        };
        let new = page::encode(page);
        if old.as_ref() != Some(&new) {
            changes.add(key, old.as_ref(), Some(new));
        }
    }

    for number in written.page_count + 1..=stored_count {
        changes.add_removal(transaction, keys.key(number))?;
    }
    Ok(changes)
}

/// Whether an entry equals the stored one or, if there is none, that of a database which does not
/// exist yet.
fn is_unchanged(entry: &StoredDatabase, before: Option<&StoredDatabase>) -> bool {
    if let Some(before) = before {
        return entry == before;
    }
    let missing = StoredDatabase {
        page_bytes: entry.page_bytes,
        strict_quotes: entry.strict_quotes,
        ..StoredDatabase::default()
    };
    *entry == missing
}

/// Writes that take effect either all together or not at all.
#[derive(Default)]
pub(crate) struct Changes {
    writes: Vec<(Bytes, Option<Bytes>)>,
    /// Size of the keys and values, in bytes.
    bytes: usize,
    /// How much the size of the stored values grows, in bytes. Negative if it shrinks.
    stored_bytes: i64,
}

impl Changes {
    /// Adds a write that replaces the value `old` with `new`. `None` means that there is no value.
    pub(crate) fn add(&mut self, key: Bytes, old: Option<&Bytes>, new: Option<Bytes>) {
        let old_bytes = old.map_or(0, Bytes::len);
        let new_bytes = new.as_ref().map_or(0, Bytes::len);
        self.bytes += key.len() + new_bytes;
        self.stored_bytes += new_bytes as i64 - old_bytes as i64;
        self.writes.push((key, new));
    }

    /// Adds the removal of a page, which is read for its size.
    pub(crate) fn add_removal(
        &mut self,
        transaction: &Transaction<'_>,
        key: Bytes,
    ) -> Result<(), Failure> {
        let old = transaction.read(Table::Objects, &key)?;
        self.add(key, old.as_ref(), None);
        Ok(())
    }

    /// Updates the entry's stored size and time of change, and adds its write. This must come after
    /// all pages.
    pub(crate) fn add_entry(&mut self, id: &DatabaseId, entry: &mut StoredDatabase, now_ms: u64) {
        entry.stored_bytes = entry.stored_bytes.saturating_add_signed(self.stored_bytes);
        entry.changed_at_ms = now_ms;
        entry.is_from_merge = false;

        let encoded = Bytes::from(entry.encode_to_vec());
        self.add(entry_key(id).into(), None, Some(encoded));
    }

    pub(crate) fn write(self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        // Use a savepoint only if a write may fail, since a savepoint makes the write set keep
        // older writes to the same keys.
        let fits =
            transaction.write_set_bytes() + self.bytes <= transaction.limits().write_set_bytes;
        let savepoint = (!fits).then(|| transaction.savepoint());

        for (key, value) in self.writes {
            let outcome = match value {
                Some(value) => transaction.write(Table::Objects, key, value),
                None => transaction.remove(Table::Objects, key),
            };
            if let Err(failure) = outcome {
                if let Some(savepoint) = savepoint {
                    transaction.rollback_to(savepoint);
                }
                return Err(failure);
            }
        }
        Ok(())
    }
}
