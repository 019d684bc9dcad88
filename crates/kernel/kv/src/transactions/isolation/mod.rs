//! The view through which one run of a command sees the cluster.

mod expiry_times;
mod lock_checks;
mod scans;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Age, Effect, StoredLock, Table};
use cirrus_proto::merge::Direction;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

use super::footprint::{lock_name, only_user};
use super::remote_data::RemoteValue;
use super::{
    Clocks, FOLLOWED_GAP_MAX_MS, Footprint, Needs, RemoteData, lock_name_of_user, read_ahead,
};
use crate::state::isolated::{IsolatedView, Reach, RemoteUse};
use crate::state::per_table::is_empty_range;
use crate::tables::{DatabaseId, database_keys, stash_keys};
use crate::{Scope, ShardHead, View, ViewError, Visit};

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

    fn remote_data(&self) -> Option<&RemoteData> {
        self.remote
    }

    fn note_time_read(&self) {
        self.has_read_time.set(true);
        self.check_clock_gap();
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
