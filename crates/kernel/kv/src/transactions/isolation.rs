//! The view through which one run of a command sees the cluster.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Age, Effect, RemoteRead, ScanAllowance, StoredLock, Table};
use cirrus_proto::merge::{Direction, scan_merged};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

use super::footprint::{is_within, lock_name, only_user};
use super::remote_data::RemoteValue;
use super::wide_scans::{self, NextRead};
use super::{
    Clocks, FOLLOWED_GAP_MAX_MS, Footprint, Needs, RemoteData, lock_name_of_user, locks, read_ahead,
};
use crate::state::encoding::convert_expiry;
use crate::state::isolated::{IsolatedView, Reach, RemoteUse};
use crate::state::per_table::is_empty_range;
use crate::tables::{DatabaseId, database_keys, stash_keys};
use crate::{KeyRange, Scope, ShardHead, View, ViewError, Visit, effect};

/// A run that has met locks on this many users notes no further ones.
const BLOCKED_USERS_MAX: usize = 1024;
/// In place of a user's name, for what concerns all users.
const ALL_USERS: &[u8] = &[];

/// The locks that are in a command's way.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Blocked {
    /// Their transactions, by id.
    pub holders: BTreeMap<u64, Age>,
    /// What the command could not use.
    pub footprint: Footprint,
}

impl Blocked {
    /// Adds the holders of these locks.
    pub fn add_holders<'l>(&mut self, locks: impl IntoIterator<Item = &'l StoredLock>) {
        for lock in locks {
            self.holders
                .insert(lock.transaction_id, lock.age.unwrap_or_default());
        }
    }

    /// Notes a user that the command could not use, or [`ALL_USERS`].
    fn add_user(&mut self, user: &[u8]) {
        // A footprint with a range concerns all users, so it also stands for too many of them.
        if user.is_empty() || self.footprint.users.len() >= BLOCKED_USERS_MAX {
            self.footprint.has_range = true;
        } else {
            self.footprint.users.insert(Bytes::copy_from_slice(user));
        }
    }
}

/// Why a run is discarded.
#[derive(Clone, Debug, PartialEq)]
pub enum Interruption {
    /// It has used data of this shard that is locked.
    Blocked(Blocked),
    /// It has used data of other shards that it has not locked or read yet, or a time that they do
    /// not share.
    Incomplete(Needs),
}

/// Passes reads on to the shard's own state or to [`RemoteData`], and notes the locks that they
/// meet and the data that they miss. A key that is missed reads as absent, so that one run finds
/// many.
pub struct Isolation<'v> {
    local: &'v dyn View,
    lock_buckets: u64,
    /// Whether the replica may store keys that a split has given to another shard.
    may_have_leftovers: bool,
    now_ms: u64,
    shard_slots: SlotRange,
    scope: Scope<'v>,
    /// The user of the request's first key. Most of its keys have this one, and need no further
    /// check.
    home_user: &'v [u8],
    remote: Option<&'v RemoteData>,
    clocks: Clocks,
    has_read_time: Cell<bool>,
    /// How far this shard's time is ahead of a shard that the run has written to, and that will not
    /// follow it; 0 if there is none.
    lead_ms: Cell<u64>,
    is_discarded: Cell<bool>,
    /// See [`Needs::progress`].
    progress: Cell<u64>,
    /// The smallest range with the slots of all other users than `home_user` that the run has used
    /// in this shard.
    neighbour_slots: Cell<Option<SlotRange>>,
    notes: RefCell<Notes>,
}

/// What a run has come across so far.
#[derive(Default)]
struct Notes {
    /// The buckets that it has loaded, without its own transaction's locks.
    buckets: BTreeMap<u8, Vec<StoredLock>>,
    blocked: Blocked,
    needs: Needs,
}

/// The part of a scan that lies in other shards' slots.
#[derive(Clone, Copy)]
struct RemotePart<'u> {
    slots: SlotRange,
    /// The one user that the scan needs there, or [`ALL_USERS`].
    user: &'u [u8],
}

impl<'u> RemotePart<'u> {
    fn of_user(user: &'u [u8]) -> Self {
        RemotePart {
            slots: SlotRange::of_key(user),
            user,
        }
    }

    fn of_slots(first: u32, last: u32) -> Self {
        RemotePart {
            slots: SlotRange { first, last },
            user: ALL_USERS,
        }
    }
}

/// The rest of a scan in some slots, which the transaction has not read yet.
struct Gap<'u> {
    part: RemotePart<'u>,
    range: KeyRange,
    /// Set if the part is for all users.
    allowance: Option<ScanAllowance>,
}

impl<'v> Isolation<'v> {
    /// Creates the view for one run of a request. The shard must have the first key or database of
    /// `scope`.
    #[inline]
    pub fn new(
        local: &'v dyn View,
        head: &ShardHead,
        shard_slots: SlotRange,
        scope: Scope<'v>,
    ) -> Self {
        let home_user = match scope {
            Scope::Keys(first_key, _) => routing_key(first_key),
            _ => &[],
        };

        Isolation {
            local,
            lock_buckets: head.lock_buckets,
            may_have_leftovers: head.own_slots.is_some(),
            now_ms: head.clock_ms,
            shard_slots,
            scope,
            home_user,
            remote: None,
            clocks: Clocks::Shared,
            has_read_time: Cell::new(false),
            lead_ms: Cell::new(0),
            is_discarded: Cell::new(false),
            progress: Cell::new(0),
            neighbour_slots: Cell::new(None),
            notes: RefCell::default(),
        }
    }

    /// Adds what the request's transaction has locked, and how those shards' clocks relate to this
    /// one's.
    #[must_use]
    pub fn with_remote(self, remote: &'v RemoteData, clocks: Clocks) -> Self {
        Isolation {
            remote: Some(remote),
            clocks,
            ..self
        }
    }

    /// Returns why the run is discarded, if it is. What it needs includes all keys and databases
    /// that the request names.
    pub fn take_interruption(&self) -> Option<Interruption> {
        if !self.is_discarded() {
            return None;
        }
        if !self.notes.borrow().blocked.holders.is_empty() {
            return Some(Interruption::Blocked(self.notes.take().blocked));
        }

        self.read_ahead();
        self.miss_named_entries();

        let mut needs = self.notes.take().needs;
        needs.progress = self.progress.get();
        needs.now_ms = self.now_ms;
        Some(Interruption::Incomplete(needs))
    }

    /// Whether the run has stayed within this shard, but would need both shards after a split.
    #[inline]
    pub fn would_be_cut_by_split(&self) -> bool {
        let Some(neighbour_slots) = self.neighbour_slots.get() else {
            return false;
        };
        let Some(halves) = self.shard_slots.halves() else {
            return false;
        };

        // The first key decides where the request runs, even if it is never read.
        let home_slot = self.scope.slots().next().unwrap_or(neighbour_slots);
        let fits_one_half = halves
            .iter()
            .any(|half| half.covers(home_slot) && half.covers(neighbour_slots));
        !fits_one_half && !self.is_across_shards()
    }

    /// Notes that the run uses a user of this shard.
    #[inline]
    fn note_local_user(&self, user: &[u8]) {
        if user != self.home_user {
            self.note_neighbour_slots(SlotRange::of_key(user));
        }
    }

    fn note_neighbour_slots(&self, slots: SlotRange) {
        let before = self.neighbour_slots.get().unwrap_or(slots);
        self.neighbour_slots.set(Some(SlotRange {
            first: before.first.min(slots.first),
            last: before.last.max(slots.last),
        }));
    }

    /// Requests the remote keys that a loop over the request's users is likely to read next, so
    /// that the command needs fewer runs.
    fn read_ahead(&self) {
        let Some(remote) = self.remote else {
            return;
        };

        let users = self.scope.keys().map(|key| routing_key(key));
        let remote_users = users.filter(|user| self.is_remote_user(user));
        let guesses = read_ahead::guess(&self.notes.borrow().needs, remote_users, remote);
        for guess in guesses {
            self.miss_key(guess.table, &guess.key, guess.user);
        }
    }

    /// Requests all remote keys and databases that the request names and that are not fetched yet,
    /// even if this run has not reached them.
    fn miss_named_entries(&self) {
        let miss_if_unknown = |table: Table, key: &[u8], user: &[u8]| {
            if self.is_remote_user(user) && !self.remote_value(table, key, user).is_known() {
                self.miss_key(table, key, user);
            }
        };

        for key in self.scope.keys() {
            miss_if_unknown(Table::Data, key, routing_key(key));
        }
        for database in self.scope.databases() {
            let id = DatabaseId::new(database.dbfile, database.user.clone(), &database.dbname);
            let key = database_keys::entry_key(&id);
            miss_if_unknown(Table::Objects, &key, &lock_name_of_user(&database.user));
        }
    }

    /// Takes the effects that belong to other shards out of a list. Their expiries then refer to
    /// those shards' clocks.
    pub fn take_remote_effects(&self, effects: &mut Vec<Effect>) -> Vec<Effect> {
        effects
            .extract_if(.., |write| self.is_remote(write.table(), &write.key))
            .map(|write| self.on_owners_clock(&write).unwrap_or(write))
            .collect()
    }

    /// Returns the time of the shard that has a key, if its values do not expire by this shard's.
    fn separate_clock_ms(&self, table: Table, key: &[u8]) -> Option<u64> {
        let remote = self.remote?;
        if self.clocks == Clocks::Shared || table != Table::Data {
            return None;
        }

        let user = routing_key(key);
        if !self.is_remote_user(user) {
            return None;
        }
        remote.locked_at_ms(user)
    }

    /// Converts the expiry of another shard's value to this shard's clock, so that the command need
    /// only know that one. Returns `None` if there is nothing to convert.
    fn on_home_clock(&self, table: Table, key: &[u8], stored: &[u8]) -> Option<Bytes> {
        let owners_ms = self.separate_clock_ms(table, key)?;
        convert_expiry(stored, owners_ms, self.now_ms)
    }

    /// The inverse of [`Self::on_home_clock`], for a write.
    fn on_owners_clock(&self, write: &Effect) -> Option<Effect> {
        let owners_ms = self.separate_clock_ms(write.table(), &write.key)?;
        let converted = convert_expiry(effect::value_after(write)?, self.now_ms, owners_ms)?;
        Some(effect::put(write.table(), write.key.clone(), converted))
    }

    /// Returns the transaction's data if its shards' clocks may be too far apart to read the time.
    fn remote_with_separate_clocks(&self) -> Option<&'v RemoteData> {
        let remote = self.remote?;
        let must_check = self.clocks == Clocks::Separate && !remote.ignores_clock_gaps;
        must_check.then_some(remote)
    }

    /// Notes a write to a locked user of another shard, which may not follow this shard's time.
    fn note_remote_write(&self, user: &[u8]) {
        let Some(remote) = self.remote_with_separate_clocks() else {
            return;
        };
        let Some(owners_ms) = remote.locked_at_ms(user) else {
            return;
        };

        let lead_ms = self.now_ms.saturating_sub(owners_ms);
        if lead_ms > FOLLOWED_GAP_MAX_MS {
            self.lead_ms.set(self.lead_ms.get().max(lead_ms));
            self.check_clock_gap();
        }
    }

    /// Discards a run that has read the time across a gap: see [`clocks`](super::clocks).
    fn check_clock_gap(&self) {
        let Some(remote) = self.remote_with_separate_clocks() else {
            return;
        };
        // After a miss, the run may do what no complete one would.
        if !self.has_read_time.get() || self.is_discarded.get() {
            return;
        }

        // This shard has already followed the locks' clocks as far as it can.
        let lag_ms = remote.latest_lock_ms().saturating_sub(self.now_ms);
        let gap_ms = lag_ms.max(self.lead_ms.get());
        if gap_ms > 0 {
            self.is_discarded.set(true);
            self.notes.borrow_mut().needs.clock_gap = Some(Duration::from_millis(gap_ms));
        }
    }

    /// Counts a use of other shards' data, unless the run has missed some before.
    fn note_progress(&self) {
        if !self.is_discarded.get() {
            self.progress.set(self.progress.get() + 1);
        }
    }

    /// Notes that a run of a transaction uses a user of its home shard. With a fixed time, it must
    /// lock that user first: see [`Settling`](super::Settling).
    fn note_home_user(&self, remote: &RemoteData, user: &[u8]) {
        if remote.has_locked(user) || self.is_remote_user(user) {
            return;
        }

        if remote.fixed_time_ms.is_some() {
            self.miss_user(user);
        } else {
            self.notes.borrow_mut().needs.note_home_user(user);
        }
    }

    #[inline]
    fn is_remote_user(&self, user: &[u8]) -> bool {
        // A cluster's only shard need not find out anybody's slot.
        let slots = self.shard_slots;
        user != self.home_user && slots != SlotRange::ALL && !slots.has_key(user)
    }

    fn remote_value(&self, table: Table, key: &[u8], user: &[u8]) -> RemoteValue {
        match self.remote {
            Some(remote) => remote.get(table, key, user),
            None => RemoteValue::Unknown,
        }
    }

    fn has_locked(&self, user: &[u8]) -> bool {
        self.remote.is_some_and(|remote| remote.has_locked(user))
    }

    fn stored_bytes(&self, user: &[u8]) -> u64 {
        self.remote.map_or(0, |remote| remote.stored_bytes(user))
    }

    /// Discards the run, and asks for a lock on a user, unless it is held already.
    fn miss_user(&self, user: &[u8]) {
        self.is_discarded.set(true);
        if !self.has_locked(user) {
            self.notes.borrow_mut().needs.add_user(user);
        }
    }

    /// Like [`Self::miss_user`], and also asks for one of the user's entries.
    fn miss_key(&self, table: Table, key: &[u8], user: &[u8]) {
        self.miss_user(user);
        self.notes.borrow_mut().needs.add_key(table, key);
    }

    /// Discards the run, and asks for the rest of a scan.
    fn miss_range(&self, direction: Direction, table: Table, gap: Gap<'_>) {
        let RemotePart { slots, user } = gap.part;
        self.is_discarded.set(true);
        if user != ALL_USERS {
            self.miss_user(user);
        }

        let read = RemoteRead {
            table: table.into(),
            key: gap.range.start,
            end: Some(gap.range.end),
            reverse: direction.is_reverse(),
            slots: Some(slots),
            user: Bytes::copy_from_slice(user),
            allowance: gap.allowance,
        };
        self.notes.borrow_mut().needs.add_range(read);
    }

    /// Discards the run if a lock in this bucket is in the way, and notes the locks that are.
    fn check_bucket(
        &self,
        bucket: u8,
        user: &[u8],
        is_in_the_way: impl Fn(&StoredLock) -> bool,
    ) -> Result<(), ViewError> {
        if !locks::has_bucket(self.lock_buckets, bucket) {
            return Ok(());
        }

        let notes = &mut *self.notes.borrow_mut();
        let locks = match notes.buckets.entry(bucket) {
            Entry::Occupied(loaded) => loaded.into_mut(),
            Entry::Vacant(absent) => {
                let mut loaded = locks::load(self.local, bucket)
                    .map_err(|failure| ViewError(failure.message))?;
                if let Some(remote) = self.remote {
                    loaded.retain(|lock| lock.transaction_id != remote.transaction_id());
                }
                absent.insert(loaded)
            }
        };
        if !locks.iter().any(&is_in_the_way) {
            return Ok(());
        }

        self.is_discarded.set(true);
        let obstacles = locks.iter().filter(|lock| is_in_the_way(lock));
        notes.blocked.add_holders(obstacles);
        notes.blocked.add_user(user);
        Ok(())
    }

    /// Discards the run if another transaction has locked this user.
    #[inline]
    fn check_user(&self, user: &[u8]) -> Result<(), ViewError> {
        self.note_local_user(user);
        if let Some(remote) = self.remote {
            self.note_home_user(remote, user);
        }
        if self.lock_buckets == 0 {
            return Ok(());
        }
        self.check_bucket(locks::bucket_of(user), user, |lock| {
            lock.users.iter().any(|locked| locked == user)
        })
    }

    /// Discards the run if any user is locked.
    fn check_all_users(&self) -> Result<(), ViewError> {
        self.note_neighbour_slots(self.shard_slots);
        for bucket in 0..locks::RANGE_BUCKET {
            self.check_bucket(bucket, ALL_USERS, |_| true)?;
        }
        Ok(())
    }

    /// Discards the run if a lock keeps it from writing an entry of this shard.
    fn check_local_write(&self, table: Table, key: &[u8], user: &[u8]) -> Result<(), ViewError> {
        self.check_user(user)?;
        self.check_bucket(locks::RANGE_BUCKET, user, |lock| {
            table == Table::Data && locks_range_with(lock, key)
        })
    }

    /// Discards the run if it lacks something that it needs to write an entry of another shard.
    fn check_remote_write(&self, table: Table, key: &[u8], user: &[u8]) {
        if !self.has_locked(user) {
            // A key is fetched together with the lock, since the next run may read it. Other
            // entries are not: a database that has not been fetched looks empty, so this run writes
            // pages that the next one may never read.
            if table == Table::Data {
                self.miss_key(table, key, user);
            } else {
                self.miss_user(user);
            }
            return;
        }

        // The user's quota needs the size of the value that is replaced.
        let needs_old_value = table == Table::Data && self.stored_bytes(user) > 0;
        if needs_old_value && !self.remote_value(table, key, user).is_known() {
            self.miss_key(table, key, user);
        }
        self.note_progress();
        self.note_remote_write(user);
    }

    /// Checks this shard's locks for a scan, and returns what it needs of other shards. `only_user`
    /// is the user of all keys in the scan's range, if there is one.
    fn begin_scan<'u>(
        &self,
        reach: Reach<'u>,
        only_user: Option<&'u [u8]>,
    ) -> Result<Vec<RemotePart<'u>>, ViewError> {
        let sees_whole_shard = matches!(reach, Reach::Shard | Reach::Cluster);
        if sees_whole_shard {
            match only_user {
                Some(user) => self.check_user(user)?,
                None => self.check_all_users()?,
            }
        }

        let mut parts = Vec::new();
        if matches!(reach, Reach::Cluster) && only_user.is_none() {
            parts = self.all_other_slots();
        }
        // A run with a fixed time must lock its range in this shard like that in any other.
        if sees_whole_shard && only_user.is_none() && self.fixed_time_ms().is_some() {
            let own_slots = self.shard_slots;
            parts.push(RemotePart::of_slots(own_slots.first, own_slots.last));
        }

        let named_users = match reach {
            Reach::Users(users) => users,
            Reach::Shard => &[],
            Reach::Cluster => only_user.as_slice(),
        };
        for &user in named_users {
            if only_user.is_some_and(|only_user| only_user != user) {
                continue;
            }
            if self.is_remote_user(user) {
                parts.push(RemotePart::of_user(user));
            } else {
                self.check_user(user)?;
            }
        }

        Ok(parts)
    }

    /// Returns the slots below this shard's and those above them, for all users.
    fn all_other_slots(&self) -> Vec<RemotePart<'static>> {
        let own_slots = self.shard_slots;
        let mut parts = Vec::new();
        if own_slots.first > 0 {
            parts.push(RemotePart::of_slots(0, own_slots.first - 1));
        }
        if own_slots.last < SlotRange::ALL.last {
            parts.push(RemotePart::of_slots(
                own_slots.last + 1,
                SlotRange::ALL.last,
            ));
        }
        parts
    }

    /// Scans this shard's keys, merged with the data fetched for `parts` of other shards, up to the
    /// first key that is not fetched yet. If the visitor wants more, discards the run and requests
    /// the rest. For tables other than `TABLE_DATA`, only the fetched data is visited.
    fn scan_known(
        &self,
        direction: Direction,
        table: Table,
        parts: &[RemotePart<'_>],
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let nothing = RemoteData::default();
        let remote = match self.remote {
            Some(remote) if !parts.is_empty() => remote,
            _ => &nothing,
        };

        // Pairs are visited in order, so the scan cannot go beyond the first gap of any part.
        let gaps = find_gaps(remote, direction, table, parts, start, end);
        let mut known_start = start;
        let mut known_end = end;
        for gap in &gaps {
            match (direction, gap.range.end()) {
                (Direction::Ascending, _) => {
                    let gap_start = &gap.range.start[..];
                    known_end = Some(known_end.map_or(gap_start, |end| end.min(gap_start)));
                }
                (Direction::Descending, Some(gap_end)) => known_start = known_start.max(gap_end),
                // Not even the last key is known.
                (Direction::Descending, None) => known_end = Some(start),
            }
        }

        let mut has_stopped = false;
        if !is_empty_range(known_start, known_end) {
            let scan_local = |visit: Visit<'_>| match table {
                Table::Data => self.scan_local_keys(direction, known_start, known_end, visit),
                _ => Ok(()),
            };
            let remote_values = direction.arrange(remote.values(table, known_start, known_end));
            scan_merged(direction, scan_local, remote_values, &mut |key, stored| {
                if !parts.is_empty() {
                    self.note_progress();
                }
                let converted = self.on_home_clock(table, key, stored);
                let flow = visit(key, converted.as_deref().unwrap_or(stored));
                has_stopped = flow == ControlFlow::Break(());
                flow
            })?;
        }

        // A visitor that has seen enough before the first gap has missed nothing.
        if !has_stopped {
            for gap in gaps {
                self.miss_range(direction, table, gap);
            }
        }
        if !parts.is_empty() {
            self.note_progress();
        }
        Ok(())
    }

    /// Visits this shard's keys. One that a split has given away comes with an empty value.
    fn scan_local_keys(
        &self,
        direction: Direction,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.local
            .scan_in(direction, Table::Data, start, end, &mut |key, stored| {
                let is_leftover = self.may_have_leftovers && !self.shard_slots.has_key(key);
                visit(key, if is_leftover { &[] } else { stored })
            })
    }

    fn scan_stash(
        &self,
        direction: Direction,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if self.is_remote_user(stash_keys::USER) {
            let part = RemotePart::of_user(stash_keys::USER);
            return self.scan_known(direction, Table::Objects, &[part], start, end, visit);
        }

        self.check_user(stash_keys::USER)?;
        self.local
            .scan_in(direction, Table::Objects, start, end, visit)
    }
}

/// Whether one of a lock's ranges has this key.
fn locks_range_with(lock: &StoredLock, key: &[u8]) -> bool {
    lock.ranges
        .iter()
        .any(|range| is_within(key, &range.start, &range.end))
}

/// Returns what must be read next of these parts of a scan of `start <= key < end`. Nothing is
/// unknown before the nearest of these gaps.
fn find_gaps<'u>(
    remote: &RemoteData,
    direction: Direction,
    table: Table,
    parts: &[RemotePart<'u>],
    start: &[u8],
    end: Option<&[u8]>,
) -> Vec<Gap<'u>> {
    if parts.is_empty() {
        return Vec::new();
    }

    let from = direction.first_boundary(start, end);
    let whole = KeyRange::between(start, end);
    let rest = |boundary: &Bytes| whole.clone().rest(direction, boundary.clone());

    let mut gaps = Vec::new();
    let mut of_all_users = Vec::new();
    for &part in parts {
        for unread in remote.unread(direction, table, from, part.slots, part.user) {
            let range = rest(&unread.boundary);
            if range.is_empty() {
                continue;
            }
            if part.user == ALL_USERS {
                of_all_users.push(unread);
            } else {
                gaps.push(Gap {
                    part,
                    range,
                    allowance: None,
                });
            }
        }
    }

    for NextRead { unread, allowance } in wide_scans::next_reads(direction, from, of_all_users) {
        gaps.push(Gap {
            part: RemotePart::of_slots(unread.slots.first, unread.slots.last),
            range: rest(&unread.boundary),
            allowance: Some(allowance),
        });
    }
    gaps
}

impl View for Isolation<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let Some(user) = lock_name(table, key) else {
            return self.local.get(table, key);
        };
        if !self.is_remote_user(&user) {
            self.check_user(&user)?;
            return self.local.get(table, key);
        }

        match self.remote_value(table, key, &user) {
            RemoteValue::Present(stored) => {
                self.note_progress();
                let converted = self.on_home_clock(table, key, &stored);
                return Ok(Some(converted.unwrap_or(stored)));
            }
            RemoteValue::Absent => {
                self.note_progress();
                return Ok(None);
            }
            RemoteValue::Unknown => self.miss_key(table, key, &user),
        }

        // SQLite would keep a page that reads as absent in its cache.
        if table == Table::Objects && database_keys::database_of_page(key).is_some() {
            return Err(ViewError(
                "a page of the database has not been fetched from another shard yet; retry the \
                 request"
                    .to_owned(),
            ));
        }
        Ok(None)
    }

    /// Except for the stash, other tables than `TABLE_DATA` are only scanned in this shard.
    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        match table {
            Table::Data => self.scan_keys(direction, Reach::Cluster, start, end, visit),
            Table::Objects if start.starts_with(&stash_keys::entries_prefix()) => {
                self.scan_stash(direction, start, end, visit)
            }
            _ => self.local.scan_in(direction, table, start, end, visit),
        }
    }
}

impl IsolatedView for Isolation<'_> {
    fn is_discarded(&self) -> bool {
        self.is_discarded.get()
    }

    fn is_across_shards(&self) -> bool {
        self.remote.is_some()
    }

    fn remote_data(&self) -> Option<&RemoteData> {
        self.remote
    }

    fn fixed_time_ms(&self) -> Option<u64> {
        self.remote?.fixed_time_ms
    }

    fn note_time_read(&self) {
        self.has_read_time.set(true);
        self.check_clock_gap();
    }

    fn refusal(&self) -> Option<&Failure> {
        self.remote?.refusal.as_ref()
    }

    fn has_slots(&self, slots: SlotRange) -> bool {
        self.shard_slots.covers(slots)
    }

    fn skip_run(&self) {
        debug_assert!(self.remote.is_none(), "only a first run is skipped");
        self.is_discarded.set(true);
        self.notes.borrow_mut().needs.is_foreseen = true;
    }

    fn remote_use(&self) -> RemoteUse {
        let notes = self.notes.borrow();
        let has_begun_again = self
            .remote
            .is_some_and(|remote| remote.receipts().is_empty());
        if has_begun_again || !notes.blocked.holders.is_empty() {
            return RemoteUse::Unknown;
        }

        let is_named = |user: &[u8]| self.scope.keys().any(|key| routing_key(key) == user);
        let needs = &notes.needs;
        if !self.is_discarded() && self.progress.get() > 0 {
            RemoteUse::AsFetched
        } else if self.is_discarded() && self.remote.is_none() && needs.has_only_entries(is_named) {
            let missed = needs.keys().iter();
            RemoteUse::Missed(missed.map(|one| (one.table, one.key.clone())).collect())
        } else {
            RemoteUse::Other
        }
    }

    fn is_remote(&self, table: Table, key: &[u8]) -> bool {
        lock_name(table, key).is_some_and(|user| self.is_remote_user(&user))
    }

    fn remote_stored_bytes(&self, table: Table, key: &[u8], owner: &[u8]) -> Option<u64> {
        if !self.is_remote(table, key) {
            return None;
        }
        Some(self.stored_bytes(owner))
    }

    fn check_write(&self, table: Table, key: &[u8]) -> Result<(), ViewError> {
        let Some(user) = lock_name(table, key) else {
            return Ok(());
        };

        if self.is_remote_user(&user) {
            self.check_remote_write(table, key, &user);
        } else if self.lock_buckets != 0 || self.remote.is_some() {
            self.check_local_write(table, key, &user)?;
        } else {
            self.note_local_user(&user);
        }
        Ok(())
    }

    fn get_if_known(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if let Some(user) = lock_name(table, key)
            && self.is_remote_user(&user)
        {
            return match self.remote_value(table, key, &user) {
                RemoteValue::Present(value) => Ok(Some(value)),
                RemoteValue::Absent | RemoteValue::Unknown => Ok(None),
            };
        }
        self.local.get(table, key)
    }

    fn scan_keys(
        &self,
        direction: Direction,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if is_empty_range(start, end) {
            return Ok(());
        }

        let parts = self.begin_scan(reach, only_user(start, end))?;
        self.scan_known(direction, Table::Data, &parts, start, end, visit)
    }
}
