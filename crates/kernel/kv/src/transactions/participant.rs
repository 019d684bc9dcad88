//! Evaluates Lock, Unlock and Fetch, in a shard that takes part in another shard's request.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Effect, Fetch, Lock, LockReceipt, Locked, LockedUser, RemoteRead, StoredDatabase, StoredLock,
    Table, Unlock,
};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use super::footprint::lock_name;
use super::{locks, wide_scans};
use crate::tables::collection_keys::PageSet;
use crate::tables::database_keys::{database_of_entry, database_of_page, entry_key};
use crate::tables::database_pages::PageKeys;
use crate::tables::owner_of;
use crate::{Transaction, effect, restoring};

/// A database's entry comes with this much of its first pages, in bytes.
const FIRST_PAGES_BYTES: usize = 64 << 10;
/// A database's page comes with the others in its block, which has this many bytes of the file.
/// Blocks do not overlap, so the order in which a query reads its pages does not matter.
const DATABASE_BLOCK_BYTES: u32 = 256 << 10;
/// A collection's page comes with the others in its block of this many.
const COLLECTION_PAGES: u64 = 64;
/// A range without an allowance ends once it has this many bytes. Any range ends once the read has
/// looked at that many.
const RANGE_BYTES: usize = 512 << 10;
const VISITED_BYTES_MAX: usize = 16 << 20;

/// Stores a lock, and reads what it asks for, as far as `read_bytes_max` allows. The caller has
/// checked that no other lock is in the way, and fills in what is known about the users.
pub fn lock(
    command: &Lock,
    token: u64,
    transaction: &mut Transaction<'_>,
) -> Result<Locked, Failure> {
    let now_ms = transaction.now_ms();
    let stored = StoredLock {
        transaction_id: command.transaction_id,
        token,
        age: command.age,
        home_slot: command.home_slot,
        locked_at_ms: now_ms,
        users: command.users.clone(),
        ranges: command.ranges.clone(),
    };
    let buckets = locks::add(transaction, stored)?;

    let mut answer = read(&command.reads, command.read_bytes_max, transaction)?;
    answer.users = users_concerned(&command.users, &answer);
    answer.catalog_index = transaction.head().catalog_index;
    // A Lock that only reads more of what is locked already leaves nothing to release.
    if buckets != 0 {
        answer.receipt = Some(LockReceipt {
            slots: command.slots,
            token,
            buckets,
            locked_at_ms: now_ms,
        });
    }
    Ok(answer)
}

/// Reads what a query asks for, as far as `read_bytes_max` allows, and locks nothing. The caller
/// fills in what is known about the users.
pub fn fetch(query: &Fetch, transaction: &Transaction<'_>) -> Result<Locked, Failure> {
    let mut answer = read(&query.reads, query.read_bytes_max, transaction)?;
    answer.users = users_concerned(&[], &answer);
    Ok(answer)
}

/// Does the reads in order, until the answer is full.
fn read(
    reads: &[RemoteRead],
    bytes_max: u64,
    transaction: &Transaction<'_>,
) -> Result<Locked, Failure> {
    let mut reader = Reader {
        transaction,
        answer: Locked::default(),
        bytes_left: bytes_max as usize,
        visited_bytes: 0,
    };
    for read in reads {
        if reader.is_full() {
            break;
        }
        // A read with an end is a range; one without is a single key.
        if read.end.is_some() {
            reader.read_range(read)?;
        } else {
            reader.read_key(read)?;
        }
    }

    Ok(Locked {
        revision: transaction.head().revision,
        clock_ms: transaction.now_ms(),
        ..reader.answer
    })
}

/// Returns the users that were locked, and the owners of the keys that were found or are missing.
/// Only their names are filled in.
fn users_concerned(locked_users: &[Bytes], answer: &Locked) -> Vec<LockedUser> {
    let mut names: BTreeSet<Bytes> = locked_users.iter().cloned().collect();
    let mut add_owner = |table: Table, key: &[u8]| {
        if let Some(owner) = owner_of(table, key, false) {
            names.insert(Bytes::from(owner.into_owned()));
        }
    };
    for read in &answer.reads {
        if read.end.is_none() {
            add_owner(read.table(), &read.key);
        }
    }
    for entry in &answer.entries {
        add_owner(entry.table(), &entry.key);
    }

    let users = names.into_iter().map(|name| LockedUser {
        name,
        ..LockedUser::default()
    });
    users.collect()
}

/// Fills in the entries and the reads of a Lock's answer.
struct Reader<'t, 'v> {
    transaction: &'t Transaction<'v>,
    answer: Locked,
    /// The room that is left in the answer.
    bytes_left: usize,
    /// The size of all that its scans have looked at, whether it was wanted or not.
    visited_bytes: usize,
}

impl Reader<'_, '_> {
    fn is_full(&self) -> bool {
        self.bytes_left == 0 || self.visited_bytes >= VISITED_BYTES_MAX
    }

    fn add_entry(&mut self, table: Table, key: Bytes, value: Bytes) {
        self.bytes_left = self.bytes_left.saturating_sub(key.len() + value.len());
        self.answer.entries.push(effect::put(table, key, value));
    }

    fn read_key(&mut self, read: &RemoteRead) -> Result<(), Failure> {
        let table = read.table();
        let Some(value) = self.transaction.read(table, &read.key)? else {
            // The answer lists the single keys that are missing among its reads.
            self.answer.reads.push(read.clone());
            return Ok(());
        };

        self.add_entry(table, read.key.clone(), value.clone());
        if table == Table::Objects {
            self.read_related_pages(&read.key, value)?;
        }
        Ok(())
    }

    /// Adds the pages that come with an entry of `TABLE_OBJECTS`. Each page that the transaction
    /// missed later would cost it another run.
    fn read_related_pages(&mut self, key: &[u8], value: Bytes) -> Result<(), Failure> {
        if let Some((set, Some(number))) = PageSet::parse(key) {
            return self.read_range(&block_of_page(&set, number));
        }

        if let Some(id) = database_of_entry(key) {
            let entry = StoredDatabase::decode(value).map_err(Failure::internal)?;
            let keys = PageKeys::new(&id, &entry);
            return self.read_database_pages(&keys, 1..=entry.page_count, FIRST_PAGES_BYTES);
        }

        if let Some(id) = database_of_page(key)
            && let Some(number) = key.last_chunk()
            && let Some(stored) = self.transaction.read(Table::Objects, &entry_key(&id))?
        {
            let entry = StoredDatabase::decode(stored).map_err(Failure::internal)?;
            let numbers = rest_of_block(&entry, u32::from_be_bytes(*number));
            let keys = PageKeys::new(&id, &entry);
            return self.read_database_pages(&keys, numbers, DATABASE_BLOCK_BYTES as usize);
        }
        Ok(())
    }

    /// Adds pages until one is missing, or they have reached this size.
    fn read_database_pages(
        &mut self,
        keys: &PageKeys,
        numbers: impl IntoIterator<Item = u32>,
        bytes: usize,
    ) -> Result<(), Failure> {
        let bytes_left_at_end = self.bytes_left.saturating_sub(bytes);
        for number in numbers {
            if self.bytes_left <= bytes_left_at_end {
                break;
            }
            let key = keys.key(number);
            let Some(page) = self.transaction.read(Table::Objects, &key)? else {
                break;
            };
            self.add_entry(Table::Objects, key, page);
        }
        Ok(())
    }

    /// Adds a range's entries, and the range itself as far as it was read.
    fn read_range(&mut self, read: &RemoteRead) -> Result<(), Failure> {
        let transaction = self.transaction;
        let table = read.table();
        let end = read.end.as_deref().filter(|end| !end.is_empty());
        let bytes_max = self.bytes_left.min(RANGE_BYTES);

        let mut sent_bytes = 0;
        let mut covered = RemoteRead {
            allowance: None,
            ..read.clone()
        };
        let direction = Direction::from_reverse(read.reverse);
        transaction.scan_table_in(direction, table, &read.key, end, &mut |key, stored| {
            let pair_bytes = key.len() + stored.len();
            let wants_pair = is_wanted(read, table, key);
            let has_room = match &read.allowance {
                Some(allowance) => {
                    !wants_pair || wide_scans::allows(allowance, read, key, sent_bytes + pair_bytes)
                }
                None => sent_bytes < bytes_max,
            };
            if !has_room || self.visited_bytes >= VISITED_BYTES_MAX {
                let boundary = direction.boundary_before(key);
                match direction {
                    Direction::Ascending => covered.end = Some(boundary),
                    Direction::Descending => covered.key = boundary,
                }
                return ControlFlow::Break(());
            }

            self.visited_bytes += pair_bytes;
            if wants_pair {
                sent_bytes += pair_bytes;
                let value = Bytes::copy_from_slice(stored);
                self.add_entry(table, Bytes::copy_from_slice(key), value);
            }
            ControlFlow::Continue(())
        })?;

        self.answer.reads.push(covered);
        Ok(())
    }
}

/// Returns the numbers of the other pages in the block of a database's page. The nearest come
/// first, since the answer may not have room for all.
fn rest_of_block(entry: &StoredDatabase, number: u32) -> Vec<u32> {
    let block_pages = (DATABASE_BLOCK_BYTES / entry.page_bytes.max(1)).max(1);

    // The numbers of pages begin with 1.
    let pages_before = number.saturating_sub(1) / block_pages * block_pages;
    let last = pages_before
        .saturating_add(block_pages)
        .min(entry.page_count);

    let mut numbers: Vec<u32> = (pages_before + 1..=last).collect();
    numbers.retain(|other| *other != number);
    numbers.sort_by_key(|other| other.abs_diff(number));
    numbers
}

/// Returns the read of a collection's page together with the others in its block.
fn block_of_page(set: &PageSet, number: u64) -> RemoteRead {
    let first = number - number % COLLECTION_PAGES;
    RemoteRead {
        table: Table::Objects.into(),
        key: set.page_key(first),
        end: Some(set.page_key(first.saturating_add(COLLECTION_PAGES))),
        slots: Some(SlotRange::of_key(&set.user)),
        user: Bytes::copy_from_slice(&set.user),
        reverse: false,
        allowance: None,
    }
}

/// Whether a key within a range belongs to the range's user, if it has one, and to its slots.
fn is_wanted(range: &RemoteRead, table: Table, key: &[u8]) -> bool {
    let Some(user) = lock_name(table, key) else {
        return false;
    };
    let is_of_user = range.user.is_empty() || *user == *range.user;
    is_of_user && range.slots.is_some_and(|slots| slots.has_key(&user))
}

/// Drops a transaction's locks, and applies its writes if it has locked with one of the command's
/// tokens. `open` unseals a write, and returns `None` if its user was erased.
pub fn unlock(
    command: &Unlock,
    open: impl Fn(&Effect) -> Result<Option<Effect>, Failure>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let tokens = locks::remove(transaction, command.transaction_id, command.buckets)?;

    // A late copy of a Lock gets another token, so that the writes are not applied again when its
    // lock is released.
    let has_token = tokens.iter().any(|token| command.tokens.contains(token));
    if !has_token {
        return Ok(());
    }

    for sealed in &command.writes {
        if let Some(write) = open(sealed)? {
            apply(&write, transaction)?;
        }
    }
    Ok(())
}

/// Applies a write that another shard has committed. It keeps its version, and no limit applies.
fn apply(write: &Effect, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    // The restore of a user must notice changed keys and new databases, as after a local write.
    if write.table() == Table::Data {
        transaction.note_change(&write.key)?;
    } else if let Some(id) = database_of_entry(&write.key)
        && transaction.head().guard.is_some()
        && transaction.read(write.table(), &write.key)?.is_none()
    {
        transaction.note_new_database(id.slot());
    }

    // Even the deletion of a missing key is logged, as it would be in the home shard. Otherwise the
    // logs would look as if a recovery had lost this part of the transaction.
    restoring::write_evaluated(write, transaction)
}
