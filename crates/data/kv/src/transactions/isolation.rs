//! The view through which one run of a command sees the cluster.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Age, Effect, RemoteRead, StoredLock, Table};
use cirrus_proto::merge::scan_merged;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

use super::footprint::{is_within, lock_name, only_user};
use super::{Footprint, Needs, RemoteData, lock_name_of_user, locks, read_ahead};
use crate::state::isolated::{IsolatedView, Reach, Replay};
use crate::state::per_table::is_empty_range;
use crate::tables::{DatabaseId, database_keys, stash_keys};
use crate::{Scope, ShardHead, View, ViewError, Visit};

/// A run that has met locks on this many users notes no further ones.
const BLOCKED_USERS_MAX: usize = 1024;

/// Where a shard ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// The shard's slots.
    pub slots: SlotRange,
    /// Whether the cluster's feature level allows transactions across shards. If not, a scan sees
    /// only this shard.
    pub is_open: bool,
}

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
        self.holders.extend(
            locks
                .into_iter()
                .map(|lock| (lock.transaction_id, lock.age.unwrap_or_default())),
        );
    }
}

/// Why a run is discarded.
#[derive(Clone, Debug, PartialEq)]
pub enum Interruption {
    /// It has used data of this shard that is locked.
    Blocked(Blocked),
    /// It has used data of other shards that it has not locked or read yet.
    Incomplete(Needs),
}

/// Passes reads on to the shard's own state or to [`RemoteData`], and notes the locks that they
/// meet and the data that they miss. A key that is missed reads as absent, so that one run finds
/// many.
pub struct Isolation<'v> {
    local: &'v dyn View,
    buckets: u64,
    has_leftovers: bool,
    now_ms: u64,
    boundary: Boundary,
    scope: Scope<'v>,
    /// The user of the request's first key. Most of its keys have this one, and need no further
    /// check.
    home_user: &'v [u8],
    remote: Option<&'v RemoteData>,
    is_discarded: Cell<bool>,
    notes: RefCell<Notes>,
}

#[derive(Default)]
struct Notes {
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
        boundary: Boundary,
        scope: Scope<'v>,
    ) -> Self {
        Isolation {
            local,
            buckets: head.lock_buckets,
            has_leftovers: head.own_slots.is_some_and(|own| own.has_leftovers),
            now_ms: head.clock_ms,
            boundary,
            scope,
            home_user: if let Scope::Keys(key, _) = scope {
                routing_key(key)
            } else {
                &[]
            },
            remote: None,
            is_discarded: Cell::new(false),
            notes: RefCell::default(),
        }
    }

    /// Adds what the request's transaction has locked.
    #[must_use]
    pub fn with_remote(self, remote: &'v RemoteData) -> Self {
        Isolation {
            remote: Some(remote),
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
        let databases = self.scope.databases().map(|named| {
            let id = DatabaseId::new(named.dbfile, named.user.clone(), &named.dbname);
            (
                Table::Objects,
                database_keys::entry_key(&id).into(),
                lock_name_of_user(&named.user),
            )
        });
        let keys = self
            .scope
            .keys()
            .map(|key| (Table::Data, key.clone(), routing_key(key).into()));
        for (table, key, user) in keys.chain(databases) {
            if self.is_remote_user(&user) && self.known(table, &key, &user).is_none() {
                self.miss(&user, Some((table, &key)));
            }
        }
        let mut needs = self.notes.take().needs;
        needs.now_ms = self.now_ms;
        Some(Interruption::Incomplete(needs))
    }

    /// Adds what a loop over the request's users is likely to need next.
    fn read_ahead(&self) {
        let users = self
            .scope
            .keys()
            .map(|key| routing_key(key))
            .filter(|user| self.is_remote_user(user));
        let guesses = self
            .remote
            .map(|remote| read_ahead::guess(&self.notes.borrow().needs, users, remote));
        for (table, key, user) in guesses.into_iter().flatten() {
            self.miss(user, Some((table, &key)));
        }
    }

    /// Takes the effects that belong to other shards out of a list.
    pub fn take_remote_effects(&self, effects: &mut Vec<Effect>) -> Vec<Effect> {
        effects
            .extract_if(.., |effect| self.is_remote(effect.table(), &effect.key))
            .collect()
    }

    #[inline]
    fn is_remote_user(&self, user: &[u8]) -> bool {
        user != self.home_user && !self.boundary.slots.has_key(user)
    }

    fn known(&self, table: Table, key: &[u8], user: &[u8]) -> Option<Option<Bytes>> {
        self.remote?.get(table, key, user)
    }

    fn has_locked(&self, user: &[u8]) -> bool {
        self.remote.is_some_and(|remote| remote.has_locked(user))
    }

    fn miss(&self, user: &[u8], entry: Option<(Table, &[u8])>) {
        self.is_discarded.set(true);
        let needs = &mut self.notes.borrow_mut().needs;
        if !self.has_locked(user) {
            needs.add_user(user);
        }
        if let Some((table, key)) = entry {
            needs.add_key(table, key);
        }
    }

    /// Notes the locks in a bucket that are in the way.
    fn check_bucket(
        &self,
        bucket: u8,
        user: &[u8],
        blocks: impl Fn(&StoredLock) -> bool,
    ) -> Result<(), ViewError> {
        if self.buckets >> bucket & 1 == 0 {
            return Ok(());
        }
        let Notes {
            buckets, blocked, ..
        } = &mut *self.notes.borrow_mut();
        let locks = match buckets.entry(bucket) {
            Entry::Occupied(loaded) => loaded.into_mut(),
            Entry::Vacant(absent) => absent.insert(
                locks::load(self.local, bucket).map_err(|failure| ViewError(failure.message))?,
            ),
        };
        if locks.iter().any(&blocks) {
            self.is_discarded.set(true);
            blocked.add_holders(locks.iter().filter(|lock| blocks(lock)));
            match user.is_empty() || blocked.footprint.users.len() >= BLOCKED_USERS_MAX {
                true => blocked.footprint.has_range = true,
                false => drop(blocked.footprint.users.insert(Bytes::copy_from_slice(user))),
            }
        }
        Ok(())
    }

    #[inline]
    fn check_user(&self, user: &[u8]) -> Result<(), ViewError> {
        if self.buckets == 0 {
            return Ok(());
        }
        self.check_bucket(locks::bucket_of(user), user, |lock| {
            lock.users.iter().any(|locked| locked == user)
        })
    }

    /// Checks this shard's locks for a scan. Returns the slots of other shards that it needs, each
    /// with the one user that it needs there, or with an empty name.
    fn begin_scan<'u>(
        &self,
        reach: Reach<'u>,
        only: Option<&'u [u8]>,
    ) -> Result<Vec<(SlotRange, &'u [u8])>, ViewError> {
        let mut elsewhere = Vec::new();
        let mut users = match (reach, only) {
            (Reach::Users(users) | Reach::Shard(users), _) => users.to_vec(),
            (Reach::Cluster, _) => Vec::from_iter(only),
        };
        users.retain(|user| only.is_none_or(|only| only == *user));
        match (reach, only) {
            (Reach::Users(_), _) => {}
            (_, Some(user)) => self.check_user(user)?,
            (_, None) => (0..locks::RANGES)
                .try_for_each(|bucket| self.check_bucket(bucket, &[], |_| true))?,
        }
        if let (Reach::Cluster, None, SlotRange { first, last }) =
            (reach, only, self.boundary.slots)
        {
            let below = first
                .checked_sub(1)
                .map(|last| SlotRange { first: 0, last });
            let above = (last < SlotRange::ALL.last).then_some(SlotRange {
                first: last + 1,
                ..SlotRange::ALL
            });
            elsewhere.extend(below.into_iter().chain(above).map(|slots| (slots, &[][..])));
        }
        for user in users {
            match self.is_remote_user(user) {
                true => elsewhere.push((SlotRange::of_key(user), user)),
                false => self.check_user(user)?,
            }
        }
        Ok(if self.boundary.is_open {
            elsewhere
        } else {
            Vec::new()
        })
    }

    /// Visits the pairs as far as they are known for all these slots, and notes the rest as missed.
    /// Of this shard, it only visits keys.
    fn scan_known(
        &self,
        table: Table,
        elsewhere: Vec<(SlotRange, &[u8])>,
        (start, end): (&[u8], Option<&[u8]>),
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let none = RemoteData::default();
        let remote = self
            .remote
            .filter(|_| !elsewhere.is_empty())
            .unwrap_or(&none);
        let unknown = elsewhere.into_iter().filter_map(|(slots, user)| {
            let key = remote
                .first_unknown(table, start, slots, user)
                .filter(|key| end.is_none_or(|end| &key[..] < end))?;
            Some((key, slots, user))
        });
        let unknown: Vec<_> = unknown.collect();
        let known_end = unknown.iter().map(|(key, ..)| &key[..]).min().or(end);
        let mut has_stopped = false;
        if !is_empty_range(start, known_end) {
            let local = |visit: Visit<'_>| {
                if table != Table::Data {
                    return Ok(());
                }
                self.local
                    .scan(Table::Data, start, known_end, &mut |key, stored| {
                        visit(
                            key,
                            if self.has_leftovers && !self.boundary.slots.has_key(key) {
                                &[]
                            } else {
                                stored
                            },
                        )
                    })
            };
            scan_merged(
                local,
                remote.values(table, start, known_end),
                &mut |key, stored| {
                    let flow = visit(key, stored);
                    has_stopped = flow == ControlFlow::Break(());
                    flow
                },
            )?;
        }
        for (key, slots, user) in unknown.iter().filter(|_| !has_stopped) {
            self.is_discarded.set(true);
            if !user.is_empty() {
                self.miss(user, None);
            }
            self.notes.borrow_mut().needs.add_range(RemoteRead {
                table: table.into(),
                key: key.clone(),
                end: Some(Bytes::copy_from_slice(end.unwrap_or_default())),
                slots: Some(*slots),
                user: Bytes::copy_from_slice(user),
            });
        }
        Ok(())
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
        if let Some(known) = self.known(table, key, &user) {
            return Ok(known);
        }
        self.miss(&user, Some((table, key)));
        // SQLite would keep a page that reads as absent in its cache.
        match table == Table::Objects && database_keys::database_of_page(key).is_some() {
            true => Err(ViewError("the page is in another shard".to_owned())),
            false => Ok(None),
        }
    }

    /// Except for the stash, other tables than `TABLE_DATA` are only scanned in this shard.
    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        match table {
            Table::Data => self.scan_keys(Reach::Cluster, start, end, visit),
            Table::Objects if start.starts_with(&stash_keys::entries_prefix()) => {
                if self.is_remote_user(stash_keys::USER) {
                    let elsewhere = vec![(SlotRange::of_key(stash_keys::USER), stash_keys::USER)];
                    return self.scan_known(table, elsewhere, (start, end), visit);
                }
                self.check_user(stash_keys::USER)?;
                self.local.scan(table, start, end, visit)
            }
            _ => self.local.scan(table, start, end, visit),
        }
    }
}

impl IsolatedView for Isolation<'_> {
    fn is_discarded(&self) -> bool {
        self.is_discarded.get()
    }

    fn replay(&self) -> Option<Replay> {
        self.remote.map(|remote| remote.replay)
    }

    fn refusal(&self) -> Option<&Failure> {
        self.remote?.refusal.as_ref()
    }

    fn has_other_shards(&self) -> bool {
        self.boundary.is_open && self.boundary.slots != SlotRange::ALL
    }

    fn is_remote(&self, table: Table, key: &[u8]) -> bool {
        lock_name(table, key).is_some_and(|user| self.is_remote_user(&user))
    }

    fn remote_stored_bytes(&self, table: Table, key: &[u8], owner: &[u8]) -> Option<u64> {
        self.is_remote(table, key)
            .then(|| self.remote.map_or(0, |remote| remote.stored_bytes(owner)))
    }

    fn check_write(&self, table: Table, key: &[u8]) -> Result<(), ViewError> {
        let Some(user) = lock_name(table, key) else {
            return Ok(());
        };
        if self.is_remote_user(&user) {
            if !self.has_locked(&user) {
                // The next run may read the key. A database that read as absent writes pages that
                // it would never read.
                self.miss(&user, Some((table, key)).filter(|_| table == Table::Data));
            } else if table == Table::Data
                && self
                    .remote
                    .is_some_and(|remote| remote.stored_bytes(&user) > 0)
                && self.known(table, key, &user).is_none()
            {
                // The user's quota needs the size of the value that is replaced.
                self.miss(&user, Some((table, key)));
            }
        } else if self.buckets != 0 {
            self.check_user(&user)?;
            let has_key = |lock: &StoredLock| {
                lock.ranges
                    .iter()
                    .any(|range| is_within(key, &range.start, &range.end))
            };
            self.check_bucket(locks::RANGES, &user, |lock| {
                table == Table::Data && has_key(lock)
            })?;
        }
        Ok(())
    }

    fn get_if_known(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match lock_name(table, key).filter(|user| self.is_remote_user(user)) {
            Some(user) => Ok(self.known(table, key, &user).flatten()),
            None => self.local.get(table, key),
        }
    }

    fn scan_keys(
        &self,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if is_empty_range(start, end) {
            return Ok(());
        }
        let elsewhere = self.begin_scan(reach, only_user(start, end))?;
        self.scan_known(Table::Data, elsewhere, (start, end), visit)
    }
}
