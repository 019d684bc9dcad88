//! Gives a user the timers and messages of a past moment.
//!
//! The user's *entries* are all that [`timer_keys`](crate::tables::timer_keys) stores under the
//! user's name: records, queues, sums and the marks of imports. They fitted each other at that
//! moment, so they return exactly as they were. Only the indexes are built again, since these are
//! not sorted by users.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, RestoredTimers, StoredTimerUsage, Table};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::import_marks;
use super::record::{Timer, decode};
use crate::tables::database_keys::past;
use crate::tables::timer_keys::{id_of_record, usage_key, user_prefix};
use crate::users::deletion_request_key;
use crate::{MemoryView, Transaction, effect};

/// Up to this size, all entries are sent, whether they differ or not. Clients may then keep
/// changing the user's timers during the restore.
const ALL_ENTRIES_BYTES_MAX: usize = 1 << 20;

/// A user's entries, by their keys.
pub type Entries = BTreeMap<Bytes, Bytes>;

/// Returns a user's entries in a part of a shard's state.
pub fn entries_of(view: &MemoryView, user: &[u8]) -> Entries {
    let start = Bytes::from(user_prefix(user));
    let end = Bytes::from(past(&start));
    let pairs = view.table(Table::Objects).range(start..end);
    pairs
        .map(|(key, stored)| (key.clone(), stored.clone()))
        .collect()
}

/// Returns the entries that a user gets back from its past. A requested deletion is left out, since
/// it would undo the restore at once.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn restorable_entries(past: &MemoryView, user: &[u8]) -> Result<Entries, Failure> {
    let mut entries = entries_of(past, user);
    let request_key = deletion_request_key(user);
    let Some(record) = entries.remove(&request_key) else {
        return Ok(entries);
    };
    let request_bytes = timer_in(&request_key, &record)?.map_or(0, |request| request.bytes());

    let stored_usage = entries.remove(&usage_key(user));
    let mut usage: StoredTimerUsage = decode(stored_usage.unwrap_or_default())?;
    usage.count = usage.count.saturating_sub(1);
    usage.bytes = usage.bytes.saturating_sub(request_bytes);
    if usage.count > 0 {
        entries.insert(usage_key(user), usage.encode_to_vec().into());
    }
    Ok(entries)
}

/// Returns the timer or the message that an entry stores; `None` for other entries.
///
/// # Errors
/// INTERNAL if the record is unreadable.
pub fn timer_in(key: &[u8], stored: &Bytes) -> Result<Option<Timer>, Failure> {
    let Some(id) = id_of_record(key) else {
        return Ok(None);
    };
    let stored = decode(stored.clone())?;
    Ok(Some(Timer { id, stored }))
}

/// How a user's present entries differ from the desired ones.
pub struct Difference<'e> {
    present: &'e Entries,
    desired: &'e Entries,
    /// The effects that turn the former into the latter.
    changes: Vec<Effect>,
}

impl<'e> Difference<'e> {
    /// Compares the entries.
    pub fn between(present: &'e Entries, desired: &'e Entries) -> Self {
        Difference {
            present,
            desired,
            changes: differences(present, desired),
        }
    }

    /// Returns the size of what [`replace`] writes to the indexes, at most, in bytes.
    ///
    /// # Errors
    /// INTERNAL if a record is unreadable.
    pub fn index_bytes(&self) -> Result<usize, Failure> {
        let mut bytes = 0;
        for change in &self.changes {
            for (key, _) in index_entries(&change.key, self.present.get(&change.key))? {
                bytes += key.len();
            }
            for (key, value) in index_entries(&change.key, effect::value_after(change))? {
                bytes += key.len() + value.len();
            }
        }
        Ok(bytes)
    }

    /// Returns the entries that a later restore sends to undo this one. `None` stands for a
    /// deletion.
    pub fn undo_entries(&self) -> Vec<(&Bytes, Option<&Bytes>)> {
        let keys: Vec<&Bytes> = if are_sent_whole(self.present) {
            self.present.keys().collect()
        } else {
            self.changes.iter().map(|change| &change.key).collect()
        };
        keys.into_iter()
            .map(|key| (key, self.present.get(key)))
            .collect()
    }

    /// Returns what [`replace`] needs to turn the present entries into the desired ones.
    pub fn into_replacement(self) -> RestoredTimers {
        if are_sent_whole(self.desired) {
            return RestoredTimers {
                entries: differences(&Entries::new(), self.desired),
                checksum: Bytes::new(),
            };
        }
        RestoredTimers {
            entries: self.changes,
            checksum: checksum(self.desired),
        }
    }
}

fn are_sent_whole(entries: &Entries) -> bool {
    let sizes = entries.iter().map(|(key, stored)| key.len() + stored.len());
    sizes.sum::<usize>() <= ALL_ENTRIES_BYTES_MAX
}

/// Returns the effects that turn some entries into others.
fn differences(from: &Entries, to: &Entries) -> Vec<Effect> {
    let mut effects = Vec::new();
    for key in from.keys() {
        if !to.contains_key(key) {
            effects.push(effect::delete(Table::Objects, key.clone()));
        }
    }
    for (key, stored) in to {
        if from.get(key) != Some(stored) {
            effects.push(effect::put(Table::Objects, key.clone(), stored.clone()));
        }
    }
    effects
}

fn checksum(entries: &Entries) -> Bytes {
    let mut hasher = Sha256::new();
    for (key, stored) in entries {
        for bytes in [key, stored] {
            hasher.update((bytes.len() as u64).to_be_bytes());
            hasher.update(bytes);
        }
    }
    Bytes::copy_from_slice(&hasher.finalize())
}

/// Replaces a user's timers and messages. Always writes something, so that the log has the restore
/// even if it changes nothing.
///
/// # Errors
/// CONDITION_FAILED if `restored` has only differences, and the user's timers have changed since
/// these were found. INVALID_FIELD for another user's entry, WRITE_SET_TOO_LARGE. The transaction
/// must then be dropped.
pub fn replace(
    user: &[u8],
    restored: &RestoredTimers,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let prefix = user_prefix(user);
    let present = read_entries(&prefix, transaction)?;
    let desired = desired_entries(&prefix, &present, restored)?;

    // The old index entries go first, since a new one may have the same key.
    let changes = differences(&present, &desired);
    for change in &changes {
        for (key, _) in index_entries(&change.key, present.get(&change.key))? {
            transaction.write_unlimited(Table::Objects, key, None);
        }
    }
    for change in &changes {
        let stored = effect::value_after(change);
        for (key, value) in index_entries(&change.key, stored)? {
            transaction.write_unlimited(Table::Objects, key, Some(value));
        }
        transaction.write_unlimited(Table::Objects, change.key.clone(), stored.cloned());
    }

    // Unlike the writes above, this one checks the size of the write set, and the user's lock.
    let usage_key = usage_key(user);
    let usage = desired.get(&usage_key).cloned();
    transaction.write_within_limit(Table::Objects, usage_key, usage)
}

fn read_entries(prefix: &[u8], transaction: &Transaction<'_>) -> Result<Entries, Failure> {
    let mut entries = Entries::new();
    let end = past(prefix);
    transaction.scan_table(Table::Objects, prefix, Some(&end), &mut |key, stored| {
        entries.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(stored));
        ControlFlow::Continue(())
    })?;
    Ok(entries)
}

/// Returns all entries that the user with this prefix has after the restore.
fn desired_entries(
    prefix: &[u8],
    present: &Entries,
    restored: &RestoredTimers,
) -> Result<Entries, Failure> {
    let has_only_differences = !restored.checksum.is_empty();
    let mut desired = if has_only_differences {
        present.clone()
    } else {
        Entries::new()
    };

    for entry in &restored.entries {
        if !entry.key.starts_with(prefix) {
            return Err(Failure::invalid_internal_field(
                "timers",
                "must belong to the user that is being restored",
            ));
        }
        match effect::value_after(entry) {
            Some(stored) => desired.insert(entry.key.clone(), stored.clone()),
            None => desired.remove(&entry.key),
        };
    }

    if has_only_differences && checksum(&desired) != restored.checksum {
        return Err(Failure::new(
            Reason::ConditionFailed,
            "the user's timers changed concurrently during the restore; retry the restore",
        ));
    }
    Ok(desired)
}

/// Returns what the indexes have for an entry. Only timers, messages and marks are in them.
///
/// # Errors
/// INTERNAL if the record is unreadable.
pub fn index_entries(key: &[u8], stored: Option<&Bytes>) -> Result<Vec<(Bytes, Bytes)>, Failure> {
    let Some(stored) = stored else {
        return Ok(Vec::new());
    };
    if let Some(index_key) = import_marks::index_key_of(key, stored)? {
        return Ok(vec![(index_key, Bytes::new())]);
    }
    match timer_in(key, stored)? {
        Some(timer) => Ok(timer.index_entries()),
        None => Ok(Vec::new()),
    }
}
