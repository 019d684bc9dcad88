//! The bytes that users have stored in the shards that this node leads.
//!
//! No replica stores these sums, since every write would have to read the old value. The leader
//! measures them now and then, and adds what users with a quota write in between. A new leader
//! knows nothing until it has measured, so a user can exceed a quota by a little.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_auth::Policy;
use cirrus_encryption::plain_bytes;
use cirrus_kv::{Savepoint, Transaction};
use cirrus_proto::cipher::is_sealed;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use parking_lot::Mutex;

use cirrus_kv::tables::collection_keys::{PageSet, RECORDS};
use cirrus_kv::tables::database_keys::{
    UNUSED_SETS, database_of_entry, page_prefix, set_of_record,
};
use cirrus_kv::tables::{self, owner_of};
use cirrus_proto::internal::v1::Table;

/// Maximum number of users whose sums are kept for one shard. Above it, the smaller half is
/// dropped.
const USERS_MAX: usize = 100_000;

type Sums = HashMap<Bytes, u64>;

/// The sums by shard and user.
#[derive(Default)]
pub struct StoredBytes(Mutex<HashMap<u32, Sums>>);

fn add(sums: &mut Sums, user: &[u8], bytes: i64) {
    if let Some(sum) = sums.get_mut(user) {
        *sum = sum.saturating_add_signed(bytes);
        return;
    }
    if sums.len() >= USERS_MAX {
        let mut sizes: Vec<u64> = sums.values().copied().collect();
        let median = *sizes.select_nth_unstable(USERS_MAX / 2).1;
        sums.retain(|_, sum| *sum > median);
    }
    sums.insert(
        Bytes::copy_from_slice(user),
        0u64.saturating_add_signed(bytes),
    );
}

impl StoredBytes {
    /// Reads a whole replica. Blocks the calling thread.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn measure(&self, shard: &Shard) -> Result<(), Failure> {
        let pinned = shard.state().pin();
        let mut sums = Sums::new();
        let snapshot = pinned.snapshot();
        let cipher = shard.state().cipher();
        let sealer = cipher.and_then(|cipher| cipher.sealer());
        // Pages that are being staged, or that wait for their deletion, must not take a user above
        // its quota.
        let mut unused = HashSet::new();
        let mut note_set = |key: &[u8], _: &[u8]| {
            unused.extend(set_of_record(key).map(|(id, set)| page_prefix(&id, set)));
            ControlFlow::Continue(())
        };
        snapshot
            .scan(
                Table::Objects,
                &[UNUSED_SETS],
                Some(&[UNUSED_SETS + 1]),
                &mut note_set,
            )
            .map_err(Failure::internal)?;
        for table in tables::with_user_data() {
            // An erasure that was interrupted leaves entries behind, which the name's next holder
            // can neither see nor delete.
            let is_erased = |user: &[u8], key: &[u8], stored: &[u8]| {
                sealer
                    .as_ref()
                    .is_some_and(|sealer| is_sealed(stored) && sealer.generation_of(user).is_some())
                    && cipher
                        .is_some_and(|cipher| matches!(cipher.open(table, key, stored), Ok(None)))
            };
            let mut visit = |key: &[u8], stored: &[u8]| {
                let is_unused = table == Table::Objects
                    && key
                        .split_last_chunk::<4>()
                        .is_some_and(|(prefix, _)| unused.contains(prefix));
                if let Some(user) = owner_of(table, key, true)
                    .filter(|user| !is_unused && !is_erased(user, key, stored))
                {
                    add(&mut sums, &user, (key.len() + plain_bytes(stored)) as i64);
                }
                ControlFlow::Continue(())
            };
            snapshot
                .scan_once(table, &[], &mut visit)
                .map_err(Failure::internal)?;
        }
        self.0.lock().insert(shard.id(), sums);
        Ok(())
    }

    /// Drops the sum of a user who was erased.
    pub(crate) fn forget(&self, shard_id: u32, user: &[u8]) {
        self.0
            .lock()
            .entry(shard_id)
            .and_modify(|sums| _ = sums.remove(user));
    }

    /// Drops the sums of the shards that this node no longer leads.
    pub fn retain(&self, leads: impl Fn(u32) -> bool) {
        self.0.lock().retain(|shard_id, _| leads(*shard_id));
    }

    /// Visits all sums, with their shards.
    pub fn visit(&self, mut visit: impl FnMut(u32, &Bytes, u64)) {
        for (shard_id, sums) in &*self.0.lock() {
            sums.iter()
                .for_each(|(user, bytes)| visit(*shard_id, user, *bytes));
        }
    }

    /// Returns what a user has stored, as far as it is known.
    pub(crate) fn of_user(&self, shard_id: u32, user: &[u8]) -> u64 {
        self.0
            .lock()
            .get(&shard_id)
            .and_then(|sums| sums.get(user))
            .copied()
            .unwrap_or(0)
    }

    /// Fails if a user's data cannot grow by so many bytes within a quota. Counts nothing.
    pub(crate) fn check_growth(
        &self,
        shard_id: u32,
        user: &[u8],
        growth: i64,
        limit: u64,
    ) -> Result<(), Failure> {
        check_quota(user, self.of_user(shard_id, user), growth, limit)
    }

    /// Counts what a command has written. Fails if that takes a user above its quota, but never if
    /// the user's data shrinks. The users of other shards are only checked, since their own shards
    /// count the writes.
    pub(crate) fn count(
        &self,
        shard_id: u32,
        policy: &Policy,
        transaction: &Transaction<'_>,
        since: Savepoint,
    ) -> Result<(), Failure> {
        let changes = changes(policy, transaction, since)?;
        let mut shards = self.0.lock();
        let sums = shards.entry(shard_id).or_default();
        for (
            user,
            Change {
                limit,
                growth,
                stored_elsewhere,
            },
        ) in &changes
        {
            let stored = stored_elsewhere.or_else(|| sums.get(&user[..]).copied());
            check_quota(user, stored.unwrap_or(0), *growth, *limit)?;
        }
        let own = changes
            .iter()
            .filter(|(_, change)| change.stored_elsewhere.is_none());
        own.for_each(|(user, change)| add(sums, user, change.growth));
        Ok(())
    }

    /// Counts the collections' pages that a sweep has freed. Those of databases have stopped
    /// counting when they were replaced.
    pub(crate) fn count_swept(
        &self,
        shard_id: u32,
        policy: &Policy,
        transaction: &Transaction<'_>,
        since: Savepoint,
    ) -> Result<(), Failure> {
        for (key, _) in transaction
            .written_after(since, Table::Objects)
            .filter(|_| policy.has_byte_quotas())
        {
            if let (Some((set, Some(_))), Some(page)) = (
                PageSet::parse(key),
                transaction.read_before(Table::Objects, key)?,
            ) {
                add(
                    self.0.lock().entry(shard_id).or_default(),
                    &set.user,
                    -((key.len() + page.len()) as i64),
                );
            }
        }
        Ok(())
    }

    /// Counts the writes of another shard's transaction, which has checked the quotas.
    pub(crate) fn count_committed(
        &self,
        shard_id: u32,
        policy: &Policy,
        transaction: &Transaction<'_>,
        since: Savepoint,
    ) -> Result<(), Failure> {
        for (user, change) in changes(policy, transaction, since)? {
            add(
                self.0.lock().entry(shard_id).or_default(),
                &user,
                change.growth,
            );
        }
        Ok(())
    }
}

fn check_quota(user: &[u8], stored: u64, growth: i64, limit: u64) -> Result<(), Failure> {
    let actual = stored.saturating_add_signed(growth);
    if growth <= 0 || actual <= limit {
        return Ok(());
    }
    let text = format!(
        "user {} would store {actual} bytes, above its quota of {limit}",
        user.escape_ascii()
    );
    let failure = Failure::new(Reason::StorageQuotaExceeded, text).with("quota", "stored_bytes");
    Err(failure.with("limit", limit).with("actual", actual))
}

/// What a command does to a user with a quota, in bytes.
struct Change {
    limit: u64,
    growth: i64,
    /// What the user has stored, if it belongs to another shard.
    stored_elsewhere: Option<u64>,
}

fn changes(
    policy: &Policy,
    transaction: &Transaction<'_>,
    since: Savepoint,
) -> Result<BTreeMap<Vec<u8>, Change>, Failure> {
    let mut changes = BTreeMap::new();
    for table in tables::with_user_data() {
        for (key, stored) in transaction.written_after(since, table) {
            // Deleting a collection leaves a record, which must not count as growth.
            let is_record = table == Table::Objects && key.first() == Some(&RECORDS);
            let Some(user) = owner_of(table, key, true).filter(|_| !is_record) else {
                continue;
            };
            let Some(quota) = policy.quota(&user).filter(|quota| quota.stored_bytes > 0) else {
                continue;
            };
            let size = |stored: Option<&Bytes>| {
                stored.map_or(0, |stored| (key.len() + stored.len()) as i64)
            };
            let before = transaction.read_before(table, key)?;
            let switched = if table == Table::Objects {
                growth_by_switch(key, before.as_ref(), stored)?
            } else {
                None
            };
            let growth = switched.unwrap_or(size(stored) - size(before.as_ref()));
            let stored_elsewhere = transaction.remote_stored_bytes(table, key, &user);
            let unchanged = Change {
                limit: quota.stored_bytes,
                growth: 0,
                stored_elsewhere,
            };
            changes.entry(user.into_owned()).or_insert(unchanged).growth += growth;
        }
    }
    Ok(changes)
}

/// If a database's entry switches to staged pages, returns by how many bytes the database grows.
fn growth_by_switch(
    key: &[u8],
    before: Option<&Bytes>,
    after: Option<&Bytes>,
) -> Result<Option<i64>, Failure> {
    let Some(after) = after.filter(|_| database_of_entry(key).is_some()) else {
        return Ok(None);
    };
    let entries = [
        cirrus_sql::decode_entry(before.map_or(&[], |stored| stored))?,
        cirrus_sql::decode_entry(after)?,
    ];
    let [before, after] = entries
        .each_ref()
        .map(|entry| entry.stored_bytes as i64 + i64::from(entry.page_count) * key.len() as i64);
    Ok((entries[0].page_set != entries[1].page_set).then_some(after - before))
}
