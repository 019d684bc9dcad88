//! Reads and writes the stored form of a database: its pages, and its entry, which records its
//! size, versions and times.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{DatabaseStage, StoredDatabase, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use prost::Message;

use crate::DatabaseId;
use crate::sqlite::file::Written;
use crate::sqlite::running::Reads;
use crate::storage::keys::{entry_key, page_key, page_prefix};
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
    reads
        .get(&entry_key(id))?
        .map(|stored| decode_entry(&stored))
        .transpose()
}

/// Decodes a database's entry.
pub fn decode_entry(stored: &[u8]) -> Result<StoredDatabase, Failure> {
    StoredDatabase::decode(stored).map_err(|error| {
        Failure::internal(format!(
            "the entry of a database cannot be decoded: {error}"
        ))
    })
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
        format!("the database is being {doing}"),
    ))
}

/// Returns the entry for a database that does not exist yet.
pub(crate) fn new_entry(limits: &SqlLimits) -> StoredDatabase {
    StoredDatabase {
        page_bytes: limits.page_bytes as u32,
        ..StoredDatabase::default()
    }
}

/// Returns the size of a database as a file, in bytes.
pub(crate) fn size_bytes(entry: &StoredDatabase) -> usize {
    entry.page_count as usize * entry.page_bytes as usize
}

pub(crate) fn not_found(id: &DatabaseId) -> Failure {
    let user = String::from_utf8_lossy(&id.user);
    Failure::new(
        Reason::DatabaseNotFound,
        format!(
            "there is no database {:?} of user {user:?} in dbfile {}",
            id.dbname, id.dbfile
        ),
    )
}

/// Returns a new generation: a random number, so that no earlier state of any database has the same
/// one.
pub(crate) fn new_generation() -> u64 {
    rand::random::<u64>().max(1)
}

/// Stores a request's result: the pages that differ from the stored ones, and `entry` with updated
/// sizes and times. Writes nothing if neither has changed. Returns the database's generation, and
/// what was stored. A new generation is random, unless one is given.
///
/// Fails with `WRITE_SET_TOO_LARGE`, in which case it writes nothing.
pub(crate) fn store(
    transaction: &mut Transaction<'_>,
    id: &DatabaseId,
    before: Option<&StoredDatabase>,
    mut entry: StoredDatabase,
    (written, generation): (&Written, Option<u64>),
) -> Result<(u64, Stored), Failure> {
    let stored_count = before.map_or(0, |before| before.page_count);
    let prefix = page_prefix(id, entry.page_set);
    let mut changes = Changes::default();
    for (&number, page) in &written.pages {
        let key = page_key(&prefix, number);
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
        let key = page_key(&prefix, number);
        let old = transaction.read(Table::Objects, &key)?;
        changes.add(key, old.as_ref(), None);
    }
    entry.page_count = written.page_count;
    let pages = changes.writes.len();
    let same_entry = match before {
        Some(before) => *before == entry,
        None => {
            entry
                == StoredDatabase {
                    page_bytes: entry.page_bytes,
                    ..StoredDatabase::default()
                }
        }
    };
    if pages == 0 && same_entry {
        return Ok((entry.generation, Stored::default()));
    }
    if pages > 0 || before.is_none() {
        entry.generation = generation.unwrap_or_else(new_generation);
    }
    entry.stored_bytes = entry
        .stored_bytes
        .saturating_add_signed(changes.stored_bytes);
    entry.changed_at_ms = transaction.now_ms();
    if before.is_none() {
        entry.created_at_ms = transaction.now_ms();
        entry.set_stage(DatabaseStage::Live);
        transaction.note_new_database(id.slot());
    }
    let generation = entry.generation;
    changes.add(
        entry_key(id).into(),
        None,
        Some(entry.encode_to_vec().into()),
    );
    let bytes = changes.bytes;
    changes.write(transaction)?;
    Ok((
        generation,
        Stored {
            created: before.is_none(),
            pages,
            bytes,
        },
    ))
}

/// Writes that take effect either all together or not at all.
#[derive(Default)]
pub(crate) struct Changes {
    writes: Vec<(Bytes, Option<Bytes>)>,
    /// Size of the keys and values, in bytes.
    bytes: usize,
    stored_bytes: i64,
}

impl Changes {
    pub(crate) fn add(&mut self, key: Bytes, old: Option<&Bytes>, new: Option<Bytes>) {
        let old_bytes = old.map_or(0, Bytes::len);
        let new_bytes = new.as_ref().map_or(0, Bytes::len);
        self.bytes += key.len() + new_bytes;
        self.stored_bytes += new_bytes as i64 - old_bytes as i64;
        self.writes.push((key, new));
    }

    /// Returns how much the size of the stored values grows, in bytes. Negative if it shrinks.
    pub(crate) fn stored_bytes(&self) -> i64 {
        self.stored_bytes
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
