//! The bytes that users have stored in the shards that this node leads.
//!
//! No replica stores these sums, since every write would have to read the old value. The leader
//! measures them now and then, and adds what users with a quota write in between. A new leader
//! knows nothing until it has measured, so a user can exceed a quota by a little.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_auth::Policy;
use cirrus_encryption::plain_bytes;
use cirrus_kv::tables::collection_keys::{PageSet, RECORDS};
use cirrus_kv::tables::database_keys::{
    UNUSED_SETS, database_of_entry, database_of_page, decode_entry, entry_key, page_prefix,
    set_of_record, set_record_key,
};
use cirrus_kv::tables::database_pages::uses_page;
use cirrus_kv::tables::{self, owner_of, timer_keys};
use cirrus_kv::users::{UserView, has_data, is_part_of_request};
use cirrus_kv::{Savepoint, ShardHead, Transaction, View, backfill_marks, timers};
use cirrus_proto::cipher::is_sealed;
use cirrus_proto::internal::v1::{StoredDatabase, StoredValue, Table};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::CallRequest;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Shard, SnapshotView};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;

/// Maximum number of users whose sums are kept for one shard. Above it, the smaller half is
/// dropped.
const USERS_MAX: usize = 100_000;

/// The set of pages with which each new database begins.
const FIRST_SET: u64 = 0;

type Sums = HashMap<Bytes, u64>;

/// The shards are spread over this many locks.
const PARTITIONS: usize = 32;

/// The sums by shard and user.
#[derive(Default)]
pub struct StoredBytes([Mutex<HashMap<u32, Sums>>; PARTITIONS]);

/// Adds to a user's sum, which never falls below 0.
fn add(sums: &mut Sums, user: &[u8], bytes: i64) {
    if let Some(sum) = sums.get_mut(user) {
        *sum = sum.saturating_add_signed(bytes);
        return;
    }

    if sums.len() >= USERS_MAX {
        drop_smaller_half(sums);
    }
    let sum = 0u64.saturating_add_signed(bytes);
    sums.insert(Bytes::copy_from_slice(user), sum);
}

/// Makes room in a full map.
fn drop_smaller_half(sums: &mut Sums) {
    let mut sizes: Vec<u64> = sums.values().copied().collect();
    let (_, &mut median, _) = sizes.select_nth_unstable(USERS_MAX / 2);
    sums.retain(|_, sum| *sum > median);
}

/// The pages of databases that are being staged, or that wait for their deletion. These must not
/// take a user above its quota.
struct UnusedPages {
    /// By the prefix of their pages: the sets that have a record, and those beside a delta.
    sets: HashMap<Vec<u8>, SetAndOwner>,
}

struct SetAndOwner {
    set: u64,
    /// The database's entry. That of a missing database has no pages.
    owner: StoredDatabase,
}

impl UnusedPages {
    fn find(view: &dyn View) -> Result<UnusedPages, Failure> {
        let mut records = Vec::new();
        let mut note_set = |key: &[u8], _: &[u8]| {
            records.extend(set_of_record(key));
            ControlFlow::Continue(())
        };
        view.scan(
            Table::Objects,
            &[UNUSED_SETS],
            Some(&[UNUSED_SETS + 1]),
            &mut note_set,
        )?;

        let mut sets = HashMap::new();
        for (id, recorded_set) in records {
            let stored_entry = view.get(Table::Objects, &entry_key(&id))?;
            let owner = decode_entry(&stored_entry.unwrap_or_default())?;

            // A delta hides some pages of the database's own set.
            for set in [recorded_set, owner.page_set] {
                let owner = owner.clone();
                sets.insert(page_prefix(&id, set), SetAndOwner { set, owner });
            }
        }
        Ok(UnusedPages { sets })
    }

    fn contain(&self, table: Table, key: &[u8]) -> bool {
        if table != Table::Objects {
            return false;
        }
        let Some((prefix, number)) = key.split_last_chunk() else {
            return false;
        };
        self.sets
            .get(prefix)
            .is_some_and(|found| !uses_page(&found.owner, found.set, u32::from_be_bytes(*number)))
    }
}

/// Whether a stored object is a page of a deleted database, which no longer counts. A new database
/// with the same name overwrites such pages, and must pay for them.
fn awaits_sweep(key: &[u8], transaction: &Transaction<'_>) -> Result<bool, Failure> {
    let (Some(id), Some((prefix, number))) = (database_of_page(key), key.split_last_chunk()) else {
        return Ok(false);
    };
    let record_key = set_record_key(&id, FIRST_SET);
    if prefix != page_prefix(&id, FIRST_SET)
        || transaction
            .read_before(Table::Objects, &record_key)?
            .is_none()
    {
        return Ok(false);
    }

    let stored_entry = transaction.read_before(Table::Objects, &entry_key(&id))?;
    let entry = decode_entry(&stored_entry.unwrap_or_default())?;
    Ok(!uses_page(&entry, FIRST_SET, u32::from_be_bytes(*number)))
}

/// Returns the same sum for one user as [`StoredBytes::measure`] does.
fn bytes_of_user(view: &dyn View, head: &ShardHead, user: &[u8]) -> Result<u64, Failure> {
    let view = UserView::new(view, head, user);
    let unused_pages = UnusedPages::find(&view)?;

    let mut sum = 0;
    let mut outcome = Ok(());
    for table in tables::with_user_data() {
        view.scan(table, &[], None, &mut |key, stored| {
            let is_own = owner_of(table, key, true).as_deref() == Some(user);
            if is_own && !unused_pages.contain(table, key) {
                match bytes_with_indexes(table, key, stored) {
                    Ok(bytes) => sum += bytes as u64,
                    Err(failure) => outcome = Err(failure),
                }
            }
            ControlFlow::Continue(())
        })?;
    }
    outcome.map(|()| sum)
}

/// Returns an entry's size. The indexes of timers are not sorted by users, so their entries count
/// together with the timers.
fn bytes_with_indexes(table: Table, key: &[u8], stored: &[u8]) -> Result<usize, Failure> {
    let mut bytes = key.len() + stored.len();
    if !timer_keys::is_timer_entry(table, key) {
        return Ok(bytes);
    }
    if !key.starts_with(&[timer_keys::RECORDS]) {
        return Ok(0);
    }

    let record = Bytes::copy_from_slice(stored);
    for (index_key, summary) in timers::restore::index_entries(key, Some(&record))? {
        bytes += index_key.len() + summary.len();
    }
    Ok(bytes)
}

impl StoredBytes {
    /// Locks the partition that has a shard's sums.
    fn lock(&self, shard_id: u32) -> MutexGuard<'_, HashMap<u32, Sums>> {
        self.0[shard_id as usize % PARTITIONS].lock()
    }

    /// Replaces a shard's sums, by reading its whole replica. Blocks the calling thread.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn measure(&self, shard: &Shard) -> Result<(), Failure> {
        let pinned = shard.state().pin();
        let mut sums = Sums::new();
        let cipher = shard.state().cipher();
        let view = SnapshotView::new(shard.state(), &pinned);
        let sealer = cipher.and_then(|cipher| cipher.sealer());

        let unused_pages = UnusedPages::find(&view)?;
        let snapshot = view.snapshot();

        // An interrupted erasure leaves entries behind. They must not count for a new user with the
        // same name, who can neither see nor delete them.
        let is_erased = |user: &[u8], table: Table, key: &[u8], stored: &[u8]| {
            let (Some(cipher), Some(sealer)) = (cipher, &sealer) else {
                return false;
            };
            let may_be_erased = is_sealed(stored) && sealer.generation_of(user).is_some();
            may_be_erased && matches!(cipher.open(table, key, stored), Ok(None))
        };

        for table in tables::with_user_data() {
            let mut count_entry = |key: &[u8], stored: &[u8]| {
                if let Some(user) = owner_of(table, key, true)
                    && !unused_pages.contain(table, key)
                    && !is_erased(&user, table, key, stored)
                {
                    add(&mut sums, &user, (key.len() + plain_bytes(stored)) as i64);
                }
                ControlFlow::Continue(())
            };
            snapshot
                .scan_once(table, &[], &mut count_entry)
                .map_err(Failure::internal)?;
        }

        self.lock(shard.id()).insert(shard.id(), sums);
        Ok(())
    }

    /// Like [`Self::measure`], but reads only these users' data, if the shard has its tag index.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn measure_users(&self, shard: &Shard, users: &[Bytes]) -> Result<(), Failure> {
        let head = ShardHead::load(&shard.view())?;
        if !head.has_tag_index() {
            return self.measure(shard);
        }

        let pinned = shard.state().pin();
        for user in users {
            let view = SnapshotView::new(shard.state(), &pinned);
            let bytes = bytes_of_user(&view, &head, user)?;

            let mut shards = self.lock(shard.id());
            let sums = shards.entry(shard.id()).or_default();
            sums.remove(user);
            add(sums, user, bytes as i64);
        }
        Ok(())
    }

    /// Drops the sum of a user who was erased.
    pub(crate) fn forget(&self, shard_id: u32, user: &[u8]) {
        if let Some(sums) = self.lock(shard_id).get_mut(&shard_id) {
            sums.remove(user);
        }
    }

    /// Drops the sums of the shards that this node no longer leads.
    pub fn retain(&self, leads: impl Fn(u32) -> bool) {
        for partition in &self.0 {
            partition.lock().retain(|shard_id, _| leads(*shard_id));
        }
    }

    /// Visits all sums, with their shards.
    pub fn visit(&self, mut visit: impl FnMut(u32, &Bytes, u64)) {
        for partition in &self.0 {
            for (shard_id, sums) in &*partition.lock() {
                for (user, bytes) in sums {
                    visit(*shard_id, user, *bytes);
                }
            }
        }
    }

    /// Returns what a user has stored, as far as it is known.
    pub(crate) fn of_user(&self, shard_id: u32, user: &[u8]) -> u64 {
        self.lock(shard_id)
            .get(&shard_id)
            .and_then(|sums| sums.get(user))
            .copied()
            .unwrap_or(0)
    }

    /// Fails if a user's data cannot grow by so many bytes within a quota. Counts nothing.
    pub fn check_growth(
        &self,
        shard_id: u32,
        user: &[u8],
        growth: i64,
        limit: u64,
    ) -> Result<(), Failure> {
        check_quota(user, self.of_user(shard_id, user), growth, limit)
    }

    /// Fails if writes would take a user above its quota, but never if the user's data shrinks.
    /// Counts nothing.
    pub fn check(&self, shard_id: u32, growth: &Growth) -> Result<(), Failure> {
        for (user, change) in &growth.by_user {
            let stored = match change.stored_elsewhere {
                Some(stored) => stored,
                None => self.of_user(shard_id, user),
            };
            check_quota(user, stored, change.checked_growth, change.limit)?;
        }
        Ok(())
    }

    /// Fails if a guest's call has stored the first data of a user whom she has named, and who
    /// would get the default quota. Otherwise each name that she invents would give her more room.
    pub(crate) fn check_guest_call(
        &self,
        shard_id: u32,
        policy: &Policy,
        guest: &[u8],
        call: &CallRequest,
        growth: &Growth,
        transaction: &Transaction<'_>,
    ) -> Result<(), Failure> {
        let may_be_invented = |user: &&[u8]| {
            let has_default_quota = policy
                .quota(user)
                .is_some_and(|quota| quota.user.is_empty());
            *user != guest && has_default_quota && self.of_user(shard_id, user) == 0
        };
        let keys = std::iter::once(&call.key).chain(&call.more_keys);
        let users = keys.map(|key| routing_key(key));
        let unknown: BTreeSet<&[u8]> = users.filter(may_be_invented).collect();
        if unknown.is_empty() {
            return Ok(());
        }

        for (user, change) in &growth.by_user {
            if change.growth <= 0 || !unknown.contains(&user[..]) {
                continue;
            }
            let exists = match change.stored_elsewhere {
                Some(stored) => stored > 0,
                // A new leader has no sums yet, and a full map drops the small ones.
                None => has_data(user, transaction)?,
            };
            if !exists {
                return Err(unknown_workspace(user));
            }
        }
        Ok(())
    }

    /// Counts writes that have passed all checks. The users of other shards are left out, since
    /// their own shards count the writes.
    pub(crate) fn count(&self, shard_id: u32, growth: &Growth) {
        let mut shards = self.lock(shard_id);
        let sums = shards.entry(shard_id).or_default();
        for (user, change) in &growth.by_user {
            if change.stored_elsewhere.is_none() {
                add(sums, user, change.growth);
            }
        }
    }

    /// Subtracts the pages of collections that a sweep has freed from their users' stored bytes.
    /// Pages of databases were already subtracted when they were replaced.
    pub(crate) fn count_swept(
        &self,
        shard_id: u32,
        policy: &Policy,
        transaction: &Transaction<'_>,
        since: Savepoint,
    ) -> Result<(), Failure> {
        if !policy.has_byte_quotas() {
            return Ok(());
        }

        for (key, _) in transaction.written_after(since, Table::Objects) {
            let Some(page) = transaction.read_before(Table::Objects, key)? else {
                continue;
            };
            // A key without a page's number is that of the set's record.
            if let Some((set, Some(_page_number))) = PageSet::parse(key) {
                let freed_bytes = (key.len() + page.len()) as i64;
                let mut shards = self.lock(shard_id);
                add(shards.entry(shard_id).or_default(), &set.user, -freed_bytes);
            }
        }
        Ok(())
    }
}

/// Fails if a user's data grows, and is then above the limit.
fn check_quota(user: &[u8], stored: u64, growth: i64, limit: u64) -> Result<(), Failure> {
    let actual = stored.saturating_add_signed(growth);
    if growth <= 0 || actual <= limit {
        return Ok(());
    }

    let text = format!(
        "user {} would store {actual} bytes, above its quota of {limit}; delete data, or ask an \
         administrator to raise the quota",
        user.escape_ascii()
    );
    let failure = Failure::new(Reason::StorageQuotaExceeded, text).with("quota", "stored_bytes");
    Err(failure.with("limit", limit).with("actual", actual))
}

/// Only end users get this failure, so its advice is for them.
fn unknown_workspace(user: &[u8]) -> Failure {
    let text = format!(
        "workspace {} is not known to have any data, and an end user cannot create a workspace; \
         check the name, or ask the service to create the workspace",
        user.escape_ascii()
    );
    Failure::new(Reason::StorageQuotaExceeded, text).with("quota", "stored_bytes")
}

/// What a command does to the users who have a quota of stored bytes.
pub struct Growth {
    by_user: BTreeMap<Vec<u8>, Change>,
}

/// What a command does to a user with a quota, in bytes.
struct Change {
    limit: u64,
    growth: i64,
    /// The growth without the [exempt](is_exempt) writes.
    checked_growth: i64,
    /// What the user has stored, if it belongs to another shard.
    stored_elsewhere: Option<u64>,
}

/// Returns by how much the writes since a savepoint change the data of each user who has a quota of
/// stored bytes.
pub fn growth_since(
    policy: &Policy,
    transaction: &Transaction<'_>,
    since: Savepoint,
) -> Result<Growth, Failure> {
    let mut changes = BTreeMap::new();
    for table in tables::with_user_data() {
        for (key, stored) in transaction.written_after(since, table) {
            // Deleting a collection leaves a record, which must not count as growth.
            if table == Table::Objects && key.first() == Some(&RECORDS) {
                continue;
            }
            let Some(user) = owner_of(table, key, true) else {
                continue;
            };
            let quota = match policy.quota(&user) {
                // A quota of 0 bytes means no limit.
                Some(quota) if quota.stored_bytes > 0 => quota,
                _ => continue,
            };

            let mut before = transaction.read_before(table, key)?;
            if table == Table::Objects && before.is_some() && awaits_sweep(key, transaction)? {
                before = None;
            }
            let mut growth = growth_by_write(table, key, before.as_ref(), stored)?;
            if table == Table::Objects
                && stored.is_none()
                && let Some(removed) = &before
            {
                growth -= retired_bytes(key, removed, transaction)?;
            }

            let is_exempt = is_exempt(&user, table, key, before, stored, transaction)?;
            let stored_elsewhere = transaction.remote_stored_bytes(table, key, &user);
            let unchanged = Change {
                limit: quota.stored_bytes,
                growth: 0,
                checked_growth: 0,
                stored_elsewhere,
            };
            let change = changes.entry(user.into_owned()).or_insert(unchanged);
            change.growth += growth;
            if !is_exempt {
                change.checked_growth += growth;
            }
        }
    }
    Ok(Growth { by_user: changes })
}

/// Whether no quota may refuse a write, since it is a way to get rid of data: it requests its
/// user's deletion, or only sets a key's TTL. Repeating either takes no more room. A backfill's
/// mark is exempt, too, or else no backfill could get past a user who is at the quota.
fn is_exempt(
    user: &[u8],
    table: Table,
    key: &[u8],
    before: Option<Bytes>,
    after: Option<&Bytes>,
    transaction: &Transaction<'_>,
) -> Result<bool, Failure> {
    if timer_keys::is_timer_entry(table, key) {
        if let Some(after) = after
            && backfill_marks::is_part_of_mark(key, after)?
        {
            return Ok(true);
        }
        return Ok(is_part_of_request(user, key, transaction));
    }
    let (Table::Data, Some(before), Some(after)) = (table, before, after) else {
        return Ok(false);
    };

    let old = StoredValue::decode(before).map_err(Failure::internal)?;
    let new = StoredValue::decode(after.clone()).map_err(Failure::internal)?;
    Ok(new.expires_at_ms != 0 && new.value == old.value && new.collection == old.collection)
}

/// Returns by how many bytes one write lets its user's data grow.
fn growth_by_write(
    table: Table,
    key: &[u8],
    before: Option<&Bytes>,
    after: Option<&Bytes>,
) -> Result<i64, Failure> {
    if table == Table::Objects
        && let Some(growth) = growth_by_switch(key, before, after)?
    {
        return Ok(growth);
    }

    let size = |value: Option<&Bytes>| value.map_or(0, |value| (key.len() + value.len()) as i64);
    Ok(size(after) - size(before))
}

/// If a database's entry switches to staged pages, returns by how many bytes the database grows.
fn growth_by_switch(
    key: &[u8],
    before: Option<&Bytes>,
    after: Option<&Bytes>,
) -> Result<Option<i64>, Failure> {
    let Some(after) = after else {
        return Ok(None);
    };
    if database_of_entry(key).is_none() {
        return Ok(None);
    }

    // A database that did not exist counts as an empty one.
    let old_entry = decode_entry(before.map_or(&[], |stored| stored))?;
    let new_entry = decode_entry(after)?;

    let growth = pages_bytes(key, &new_entry) - pages_bytes(key, &old_entry);
    let delta_set = |entry: &StoredDatabase| entry.delta.as_ref().map(|delta| delta.page_set);
    let has_new_delta = new_entry.delta.is_some() && delta_set(&new_entry) != delta_set(&old_entry);
    let has_switched = old_entry.page_set != new_entry.page_set || has_new_delta;
    Ok(has_switched.then_some(growth))
}

/// If a removed object is a database's entry, returns the size of the pages that are left to the
/// sweep.
fn retired_bytes(
    key: &[u8],
    removed: &[u8],
    transaction: &Transaction<'_>,
) -> Result<i64, Failure> {
    let Some(id) = database_of_entry(key) else {
        return Ok(0);
    };
    let entry = decode_entry(removed)?;
    if !transaction.has_written(Table::Objects, &set_record_key(&id, entry.page_set)) {
        return Ok(0);
    }
    Ok(pages_bytes(key, &entry))
}

/// Returns the size of a database's pages. The entry's key stands in for that of each page.
fn pages_bytes(entry_key: &[u8], entry: &StoredDatabase) -> i64 {
    entry.stored_bytes as i64 + i64::from(entry.page_count) * entry_key.len() as i64
}
