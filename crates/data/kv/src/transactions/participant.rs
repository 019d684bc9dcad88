//! Evaluates Lock and Release, in a shard that takes part in another shard's transaction.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Effect, Lock, LockReceipt, Locked, LockedUser, Release, RemoteRead, StoredDatabase, StoredLock,
    Table,
};
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use super::footprint::lock_name;
use super::locks;
use crate::tables::collection_keys::PageSet;
use crate::tables::database_keys::{database_of_entry, database_of_page, page_key, page_prefix};
use crate::tables::owner_of;
use crate::{Transaction, effect, restoring};

/// A database's entry comes with this much of its first pages, in bytes, and a page with this much
/// of the following ones.
const FIRST_PAGES_BYTES: usize = 64 << 10;
const NEXT_PAGES_BYTES: usize = 256 << 10;
/// A collection's page comes with the others in its block of this many.
const COLLECTION_PAGES: u64 = 64;
/// A range ends once it has this many bytes, or the read has looked at that many.
const RANGE_BYTES: usize = 512 << 10;
const VISITED_BYTES_MAX: usize = 16 << 20;

/// Stores a lock, and reads what it asks for, as far as `read_bytes_max` allows. The caller has
/// checked that no other lock is in the way, and fills in what is known about the users.
pub fn lock(command: &Lock, token: u64, tx: &mut Transaction<'_>) -> Result<Locked, Failure> {
    let stored = StoredLock {
        transaction_id: command.transaction_id,
        token,
        age: command.age,
        home_slot: command.home_slot,
        locked_at_ms: tx.now_ms(),
        users: command.users.clone(),
        ranges: command.ranges.clone(),
    };
    let buckets = locks::add(tx, stored)?;
    let mut reader = Reader {
        tx,
        answer: Locked::default(),
        bytes_left: command.read_bytes_max as usize,
        visited: 0,
    };
    for read in &command.reads {
        if reader.is_full() {
            break;
        }
        if read.end.is_some() {
            reader.range(read)?
        } else {
            reader.key(read)?
        }
    }
    let Reader { answer, .. } = reader;
    let owners = answer
        .reads
        .iter()
        .filter(|read| read.end.is_none())
        .map(|read| (read.table(), &read.key));
    let owners = owners.chain(
        answer
            .entries
            .iter()
            .map(|entry| (entry.table(), &entry.key)),
    );
    let owners = owners
        .filter_map(|(table, key)| Some(Bytes::from(owner_of(table, key, false)?.into_owned())));
    let names: BTreeSet<Bytes> = command.users.iter().cloned().chain(owners).collect();
    Ok(Locked {
        receipt: (buckets != 0).then_some(LockReceipt {
            slots: command.slots,
            token,
            buckets,
            locked_at_ms: tx.now_ms(),
        }),
        revision: tx.head().revision,
        clock_ms: tx.now_ms(),
        users: names
            .into_iter()
            .map(|name| LockedUser {
                name,
                ..LockedUser::default()
            })
            .collect(),
        ..answer
    })
}

struct Reader<'t, 'v> {
    tx: &'t Transaction<'v>,
    answer: Locked,
    bytes_left: usize,
    visited: usize,
}

impl Reader<'_, '_> {
    fn is_full(&self) -> bool {
        self.bytes_left == 0 || self.visited >= VISITED_BYTES_MAX
    }

    fn add(&mut self, table: Table, key: Bytes, value: Bytes) {
        self.bytes_left = self.bytes_left.saturating_sub(key.len() + value.len());
        self.answer.entries.push(effect::put(table, key, value));
    }

    fn key(&mut self, read: &RemoteRead) -> Result<(), Failure> {
        let table = read.table();
        let key = &read.key;
        let Some(value) = self.tx.read(table, key)? else {
            self.answer.reads.push(read.clone());
            return Ok(());
        };
        self.add(table, key.clone(), value.clone());
        if table != Table::Objects {
            return Ok(());
        }
        if let Some((set, Some(number))) = PageSet::parse(key) {
            let first = number - number % COLLECTION_PAGES;
            let end = Some(set.page_key(first.saturating_add(COLLECTION_PAGES)));
            let slots = Some(SlotRange::of_key(&set.user));
            let user = Bytes::copy_from_slice(&set.user);
            return self.range(&RemoteRead {
                key: set.page_key(first),
                end,
                slots,
                user,
                table: read.table,
            });
        }
        if let Some(id) = database_of_entry(key) {
            let entry = StoredDatabase::decode(value).map_err(Failure::internal)?;
            return self.pages(
                &page_prefix(&id, entry.page_set),
                1..=entry.page_count,
                FIRST_PAGES_BYTES,
            );
        }
        match key
            .split_last_chunk()
            .filter(|_| database_of_page(key).is_some())
        {
            Some((prefix, number)) => self.pages(
                prefix,
                u32::from_be_bytes(*number).saturating_add(1)..=u32::MAX,
                NEXT_PAGES_BYTES,
            ),
            None => Ok(()),
        }
    }

    fn pages(
        &mut self,
        prefix: &[u8],
        numbers: std::ops::RangeInclusive<u32>,
        bytes: usize,
    ) -> Result<(), Failure> {
        let until = self.bytes_left.saturating_sub(bytes);
        for key in numbers.map(|number| page_key(prefix, number)) {
            if self.bytes_left <= until {
                break;
            }
            let Some(page) = self.tx.read(Table::Objects, &key)? else {
                break;
            };
            self.add(Table::Objects, key, page);
        }
        Ok(())
    }

    fn range(&mut self, read: &RemoteRead) -> Result<(), Failure> {
        let tx = self.tx;
        let until = self.bytes_left.saturating_sub(RANGE_BYTES);
        let mut reached = read.clone();
        let table = read.table();
        tx.scan_table(
            table,
            &read.key,
            read.end.as_deref().filter(|end| !end.is_empty()),
            &mut |key, stored| {
                if self.bytes_left <= until || self.is_full() {
                    reached.end = Some(Bytes::copy_from_slice(key));
                    return ControlFlow::Break(());
                }
                self.visited += key.len() + stored.len();
                let is_wanted = |user: &[u8]| {
                    (read.user.is_empty() || user == read.user)
                        && read.slots.is_some_and(|slots| slots.has_key(user))
                };
                if lock_name(table, key).is_some_and(|user| is_wanted(&user)) {
                    self.add(
                        table,
                        Bytes::copy_from_slice(key),
                        Bytes::copy_from_slice(stored),
                    );
                }
                ControlFlow::Continue(())
            },
        )?;
        self.answer.reads.push(reached);
        Ok(())
    }
}

/// Drops a transaction's locks, and applies its writes if it has locked with one of the command's
/// tokens. `open` unseals a write, and returns `None` if its user was erased.
pub fn release(
    command: &Release,
    open: impl Fn(&Effect) -> Result<Option<Effect>, Failure>,
    tx: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let tokens = locks::remove(tx, command.transaction_id, command.buckets)?;
    if tokens.iter().any(|token| command.tokens.contains(token)) {
        for write in &command.writes {
            open(write)?.map_or(Ok(()), |write| apply(&write, tx))?;
        }
    }
    Ok(())
}

/// Applies a write that another shard has committed. It keeps its version, and no limit applies.
fn apply(write: &Effect, tx: &mut Transaction<'_>) -> Result<(), Failure> {
    if write.table() == Table::Data {
        tx.note_change(&write.key)?;
    } else if let Some(id) = database_of_entry(&write.key).filter(|_| tx.head().guard.is_some())
        && tx.read(write.table(), &write.key)?.is_none()
    {
        tx.note_new_database(id.slot());
    }
    restoring::load(write, tx)
}
