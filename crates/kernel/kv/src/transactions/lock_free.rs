//! What a read across shards has fetched without locks, and how it finds out whether that is still
//! current.
//!
//! Invariant: an entry that is applied after a Fetch has begun, and that changes anything in its
//! answer, makes the next Validate fail. Values are not compared, since a key that was created and
//! deleted again would look unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Fetched, KeyRange, Lock, LogId, Table, Validate};
use cirrus_proto::v1::SlotRange;

use super::footprint::{is_within, lock_name};
use super::{Footprint, Needs, RemoteData};

/// A read is given up once this many of its runs have stalled. One or two may only seem to, since
/// SQLite does not ask again for the pages that it has kept.
const STALLS_MAX: usize = 3;

/// The users and ranges of keys whose data a read has fetched from one shard.
#[derive(Debug, Default)]
pub struct WatchedData {
    users: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
}

impl WatchedData {
    /// Returns what a Validate asks about.
    pub fn of(validate: &Validate) -> WatchedData {
        WatchedData {
            users: validate.users.iter().cloned().collect(),
            ranges: validate.ranges.clone(),
        }
    }

    /// Whether an effect writes to one of the users, or into one of the ranges.
    pub fn is_changed_by(&self, effect: &Effect) -> bool {
        let table = effect.table();
        if lock_name(table, &effect.key).is_some_and(|user| self.users.contains(&user[..])) {
            return true;
        }

        let has_key = |range: &KeyRange| is_within(&effect.key, &range.start, &range.end);
        table == Table::Data && self.ranges.iter().any(has_key)
    }
}

/// One shard from which a read has fetched data.
struct Source {
    /// The shard's slots at the first Fetch. After a split, a Validate for them fails.
    slots: Option<SlotRange>,
    watched: WatchedData,
    /// The entry after which all of the data is known to have been current.
    since: Option<LogId>,
}

/// All that a read has fetched from other shards.
#[derive(Default)]
pub struct FetchedData {
    remote: Arc<RemoteData>,
    sources: BTreeMap<u32, Source>,
}

impl FetchedData {
    /// Adds a shard's answer to the reads of `wanted`, which says what a transaction would lock.
    pub fn add(&mut self, shard_id: u32, wanted: Lock, fetched: Fetched) {
        // An earlier entry stays, since the data that was fetched before is only as new as that.
        let source = self.sources.entry(shard_id).or_insert_with(|| Source {
            slots: wanted.slots,
            watched: WatchedData::default(),
            since: fetched.applied,
        });
        let footprint = Footprint::of_reads(&wanted.reads);
        source.watched.users.extend(footprint.users);
        source.watched.ranges.extend(wanted.ranges);

        let data = fetched.data.unwrap_or_default();
        Arc::make_mut(&mut self.remote).add(wanted.users, data);
    }

    /// Returns the data. It is only of one moment once all shards have validated it.
    pub fn remote(&self) -> &Arc<RemoteData> {
        &self.remote
    }

    /// Returns the question for each of these shards.
    pub fn validations(&self) -> Vec<(u32, Validate)> {
        let mut validations = Vec::new();
        for (shard_id, source) in &self.sources {
            let validate = Validate {
                slots: source.slots,
                users: source.watched.users.iter().cloned().collect(),
                ranges: source.watched.ranges.clone(),
                since: source.since,
            };
            validations.push((*shard_id, validate));
        }
        validations
    }

    /// Notes that a shard's data was unchanged up to this entry, so that the next Validate need not
    /// look at earlier ones.
    pub fn note_unchanged(&mut self, shard_id: u32, applied: Option<LogId>) {
        if let Some(source) = self.sources.get_mut(&shard_id) {
            source.since = applied;
        }
    }
}

/// Notices a read whose keys do not settle, for example because they are made from the time. Only a
/// transaction can bring that to an end: see [`Settling`](super::Settling).
#[derive(Debug, Default)]
pub struct Stalls {
    best_progress: u64,
    count: usize,
}

impl Stalls {
    /// Notes a discarded run. It has stalled if it needs new keys although it has got no further
    /// than an earlier one.
    pub fn note_discarded_run(&mut self, needs: &Needs) {
        if needs.progress <= self.best_progress && needs.has_users_or_keys() {
            self.count += 1;
        }
        self.best_progress = self.best_progress.max(needs.progress);
    }

    /// Whether further runs without locks are unlikely to help.
    pub fn are_too_many(&self) -> bool {
        self.count >= STALLS_MAX
    }
}
