//! Tests transactions across shards, on shards in memory. The test itself plays the coordinator.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::tables::{DatabaseId, database_keys};
use cirrus_kv::transactions::forecasts::{CallKind, Forecasts};
use cirrus_kv::transactions::{
    Clocks, FOLLOWED_GAP_MAX_MS, FetchedData, Footprint, Interruption, Isolation, Reach,
    RemoteData, WatchedData, commits, locks, participant,
};
use cirrus_kv::{MemoryShard, Scope, ShardHead, Transaction, effect, footprint_of_query};
use cirrus_proto::internal::v1::{
    CommandRecord, Effect, Fetch, Fetched, KeyRange, Lock, LockReceipt, Locked, Query, ShardTimers,
    StoredCommit, StoredDatabase, Table, Unlock, query,
};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::{CallRequest, ListTimersRequest, ReadConsistency, SlotRange};
use cirrus_proto::{SHARDS_MAX, ShardMap};
use proptest::prelude::*;
use prost::Message as _;

const HOME: u32 = 1;
const ID: u64 = 7;

struct Cluster {
    map: ShardMap,
    shards: BTreeMap<u32, MemoryShard>,
    last_token: u64,
    /// Small, so that scans need several rounds.
    read_bytes_max: u64,
    clocks: Clocks,
}

impl Cluster {
    fn new(shard_count: u32) -> Cluster {
        let map = ShardMap::even(shard_count);
        let shards = map
            .shards()
            .map(|(id, _)| (id, MemoryShard::default()))
            .collect();
        Cluster {
            map,
            shards,
            last_token: 0,
            read_bytes_max: 40,
            clocks: Clocks::Shared,
        }
    }

    fn user_in(&self, shard_id: u32) -> Bytes {
        (0..)
            .map(|number| Bytes::from(format!("u{number}")))
            .find(|user| self.map.shard_of(user) == shard_id)
            .unwrap()
    }

    fn change<T>(&mut self, shard_id: u32, change: impl FnOnce(&mut Transaction<'_>) -> T) -> T {
        self.shards.get_mut(&shard_id).unwrap().run(change)
    }

    fn lock(&mut self, shard_id: u32, lock: Lock) -> Locked {
        self.last_token += 1;
        let token = self.last_token;
        let lock = Lock {
            transaction_id: ID,
            read_bytes_max: self.read_bytes_max,
            ..lock
        };
        self.change(shard_id, |tx| participant::lock(&lock, token, tx).unwrap())
    }

    fn unlock(&mut self, shard_id: u32, unlock: &Unlock) {
        self.change(shard_id, |tx| {
            participant::unlock(unlock, |write| Ok(Some(write.clone())), tx).unwrap()
        });
    }

    /// Runs `body` once. Applies its own shard's effects, and returns the others.
    fn run<T>(
        &mut self,
        shard_id: u32,
        remote: &RemoteData,
        body: impl Fn(&mut Transaction<'_>) -> T,
    ) -> Result<(T, Vec<Effect>), Box<Interruption>> {
        let shard_slots = self.map.slots_of(shard_id).unwrap();
        let shard = self.shards.get_mut(&shard_id).unwrap();
        let isolation = Isolation::new(&shard.view, &shard.head, shard_slots, Scope::Shard)
            .with_remote(remote, self.clocks);
        let raised = ShardHead {
            revision: shard.head.revision.max(remote.revision()),
            ..shard.head
        };
        let mut tx = Transaction::isolated(&isolation, raised, &shard.limits);
        let result = body(&mut tx);
        if let Some(interruption) = isolation.take_interruption() {
            return Err(Box::new(interruption));
        }
        let (mut effects, head) = tx.finish();
        let writes = isolation.take_remote_effects(&mut effects);
        drop(isolation);
        shard.apply(effects, head);
        Ok((result, writes))
    }

    /// Runs `body` until it misses nothing, and leaves its locks in place.
    fn commit<T>(&mut self, body: impl Fn(&mut Transaction<'_>) -> T) -> (T, StoredCommit) {
        let mut remote = RemoteData::default();
        for _ in 0..1000 {
            match self.run(HOME, &remote, &body) {
                Ok((result, writes)) => {
                    let receipts = remote.receipts().to_vec();
                    return (
                        result,
                        StoredCommit {
                            transaction_id: ID,
                            receipts,
                            writes,
                            ..StoredCommit::default()
                        },
                    );
                }
                Err(interruption) => {
                    let Interruption::Incomplete(needs) = *interruption else {
                        panic!("{interruption:?}");
                    };
                    for (shard_id, lock) in needs.by_shard(&self.map) {
                        remote.add(lock.users.clone(), self.lock(shard_id, lock));
                    }
                }
            }
        }
        panic!("the transaction does not settle");
    }

    fn transact<T>(&mut self, body: impl Fn(&mut Transaction<'_>) -> T) -> T {
        let (result, commit) = self.commit(body);
        for (shard_id, slots) in self.map.clone().shards() {
            self.unlock(shard_id, &commits::unlock_of(&commit, slots));
        }
        assert!(
            self.shards
                .values()
                .all(|shard| shard.head.lock_buckets == 0)
        );
        result
    }

    fn is_blocked(&mut self, shard_id: u32, body: impl Fn(&mut Transaction<'_>)) -> bool {
        self.run(shard_id, &RemoteData::default(), body)
            .is_err_and(|interruption| matches!(*interruption, Interruption::Blocked(_)))
    }
}

fn put(tx: &mut Transaction<'_>, key: &[u8], value: &'static str) -> u64 {
    tx.put(Bytes::copy_from_slice(key), value.into(), 0, 0)
        .unwrap()
}

fn scan(
    tx: &Transaction<'_>,
    direction: Direction,
    reach: Reach<'_>,
    start: &[u8],
    end: Option<&[u8]>,
    count: usize,
) -> Vec<(Bytes, Bytes)> {
    let mut pairs = Vec::new();
    let mut visit = |key: &[u8], value: Option<cirrus_kv::Value>| {
        pairs.extend(value.map(|value| (Bytes::copy_from_slice(key), value.value)));
        if pairs.len() < count {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    tx.scan_within(direction, reach, start, end, &mut visit)
        .unwrap();
    pairs
}

#[derive(Clone, Debug)]
enum Step {
    Put(String, u64),
    Delete(String),
    /// Reads a key, and copies its value to the key that it names.
    Follow(String),
    Scan(String, Option<String>, usize, Direction),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = || "[a-d]{1,2}|\\{[a-c]\\}[a-b]?";
    let step = prop_oneof![
        3 => (key(), prop_oneof![Just(0), Just(5000)]).prop_map(|(key, expiry)| Step::Put(key, expiry)),
        1 => key().prop_map(Step::Delete),
        1 => key().prop_map(Step::Follow),
        2 => (key(), proptest::option::of(key()), 1..30usize, any::<bool>())
            .prop_map(|(start, end, count, reverse)| Step::Scan(start, end, count, Direction::from_reverse(reverse))),
    ];
    proptest::collection::vec(step, 1..10)
}

fn take(steps: &[Step], tx: &mut Transaction<'_>) -> Vec<(Bytes, Bytes)> {
    let mut seen = Vec::new();
    for step in steps {
        match step.clone() {
            Step::Put(key, expiry) => {
                _ = tx
                    .put(key.clone().into(), format!("{key}b").into(), expiry, 0)
                    .unwrap()
            }
            Step::Delete(key) => seen.extend(
                tx.delete(key.as_bytes())
                    .unwrap()
                    .map(|old| (key.into(), old.value)),
            ),
            Step::Follow(key) => {
                if let Some(found) = tx.get(key.as_bytes()).unwrap() {
                    tx.put(found.value, key.into(), 0, 0).unwrap();
                }
            }
            Step::Scan(start, end, count, direction) => {
                seen.extend(scan(
                    tx,
                    direction,
                    Reach::Cluster,
                    start.as_bytes(),
                    end.as_deref().map(str::as_bytes),
                    count,
                ));
            }
        }
    }
    seen
}

proptest! {
    #[test]
    fn five_shards_give_what_one_gives(transactions in proptest::collection::vec(steps(), 1..8)) {
        let mut one = Cluster::new(1);
        let mut five = Cluster::new(5);
        for steps in transactions.iter().chain([&vec![Step::Scan(String::new(), None, usize::MAX, Direction::Descending)]]) {
            prop_assert_eq!(five.transact(|tx| take(steps, tx)), one.transact(|tx| take(steps, tx)));
        }
        let expiring = |cluster: &Cluster| cluster.shards.values().map(|shard| shard.head.expiring_values).sum::<u64>();
        prop_assert_eq!(expiring(&five), expiring(&one));
    }
}

#[test]
fn a_late_copy_of_a_lock_does_not_apply_the_writes_again() {
    let mut cluster = Cluster::new(2);
    let bob = cluster.user_in(2);
    let ((), commit) = cluster.commit(|tx| _ = put(tx, &bob, "old"));
    let unlock = commits::unlock_of(&commit, SlotRange::ALL);
    cluster.unlock(2, &unlock);
    cluster.change(2, |tx| put(tx, &bob, "new"));
    cluster.lock(
        2,
        Lock {
            users: vec![bob.clone()],
            ..Lock::default()
        },
    );
    cluster.unlock(2, &unlock);
    assert_eq!(
        cluster.change(2, |tx| (
            tx.get(&bob).unwrap().unwrap().value,
            tx.head().lock_buckets
        )),
        ("new".into(), 0)
    );
}

#[test]
fn a_keys_versions_rise_whichever_shard_writes_it() {
    let mut cluster = Cluster::new(2);
    let ada = cluster.user_in(1);
    let bob = cluster.user_in(2);
    let first = (0..5)
        .map(|_| cluster.change(2, |tx| put(tx, &bob, "1")))
        .max()
        .unwrap();
    let second = cluster.transact(|tx| put(tx, &bob, "2"));
    assert_eq!(
        cluster.change(2, |tx| tx.get(&bob).unwrap().unwrap().version),
        second
    );
    (0..50).for_each(|_| _ = cluster.change(1, |tx| put(tx, &ada, "3")));
    let third = cluster.transact(|tx| put(tx, &bob, "4"));
    assert!(first < second && second < third && third < cluster.change(2, |tx| put(tx, &bob, "5")));
}

#[test]
fn a_lock_on_a_user_blocks_all_uses_of_its_keys_and_no_others() {
    let mut cluster = Cluster::new(1);
    cluster.lock(
        1,
        Lock {
            users: vec!["bob".into()],
            ..Lock::default()
        },
    );
    assert!(cluster.is_blocked(1, |tx| _ = put(tx, b"x{bob}", "blind")));
    assert!(cluster.is_blocked(1, |tx| drop(tx.get(b"bob"))));
    assert!(
        cluster.is_blocked(1, |tx| drop(scan(
            tx,
            Direction::Ascending,
            Reach::Cluster,
            b"a",
            Some(b"b"),
            1
        ))),
        "a{{bob}} may be on its way"
    );
    assert!(!cluster.is_blocked(1, |tx| _ = put(tx, b"{ada}", "free")));
    assert!(!cluster.is_blocked(1, |tx| drop(scan(
        tx,
        Direction::Ascending,
        Reach::Cluster,
        b"{ada}",
        Some(b"{ada|"),
        1
    ))));
    assert!(!cluster.is_blocked(1, |tx| drop(scan(
        tx,
        Direction::Ascending,
        Reach::Users(&[b"ada"]),
        b"",
        None,
        1
    ))));
}

#[test]
fn a_lock_on_a_range_blocks_writes_into_it_and_locks_on_users() {
    let mut cluster = Cluster::new(1);
    cluster.lock(
        1,
        Lock {
            ranges: vec![KeyRange {
                start: "b".into(),
                end: "c".into(),
            }],
            ..Lock::default()
        },
    );
    assert!(cluster.is_blocked(1, |tx| _ = put(tx, b"b1", "new")));
    assert!(!cluster.is_blocked(1, |tx| drop((tx.get(b"b1"), put(tx, b"c", "outside")))));
    let shard = &cluster.shards[&1];
    let holders = |id, footprint| {
        locks::against_lock(&shard.view, shard.head.lock_buckets, id, &footprint)
            .unwrap()
            .len()
    };
    let user = || Footprint::of_key(b"z");
    assert_eq!(
        [
            holders(8, user()),
            holders(ID, user()),
            holders(8, Footprint::everything())
        ],
        [1, 0, 0]
    );
}

#[test]
fn a_scan_of_one_user_locks_only_that_user() {
    let mut cluster = Cluster::new(4);
    let bob = cluster.user_in(3);
    cluster.change(3, |tx| put(tx, &bob, "1"));
    let (pairs, _) = cluster.commit(|tx| {
        scan(
            tx,
            Direction::Ascending,
            Reach::Users(&[&bob]),
            b"",
            None,
            10,
        )
    });
    assert_eq!(pairs, [(bob.clone(), "1".into())]);
    let all = cluster
        .shards
        .values()
        .flat_map(|shard| locks::all(&shard.view, shard.head.lock_buckets).unwrap());
    assert_eq!(
        all.map(|lock| (lock.users, lock.ranges))
            .collect::<Vec<_>>(),
        [(vec![bob], vec![])]
    );
}

proptest! {
    #[test]
    fn a_run_knows_whether_it_would_need_another_shard_after_a_split(
        home_key in "[a-d]{1,2}",
        steps in steps(),
    ) {
        let home_key = Bytes::from(home_key);
        let scope = Scope::Keys(&home_key, &[]);
        let shard = MemoryShard::default();
        let run_within = |shard_slots| {
            let isolation = Isolation::new(&shard.view, &shard.head, shard_slots, scope);
            take(&steps, &mut Transaction::isolated(&isolation, shard.head, &shard.limits));
            isolation
        };

        let halves = SlotRange::ALL.halves().unwrap();
        let home_half = halves.into_iter().find(|half| half.has_key(&home_key)).unwrap();
        prop_assert_eq!(
            run_within(SlotRange::ALL).would_be_cut_by_split(),
            run_within(home_half).take_interruption().is_some()
        );
    }
}

#[test]
fn a_run_with_a_fixed_time_locks_what_it_uses_at_home_and_passes_its_own_locks() {
    let mut cluster = Cluster::new(1);
    let ada = cluster.user_in(HOME);
    let body = |tx: &mut Transaction<'_>| {
        put(tx, &ada, "paid");
        scan(
            tx,
            Direction::Ascending,
            Reach::Cluster,
            b"a",
            Some(b"b"),
            10,
        );
    };
    let mut remote = RemoteData::new(ID);
    remote.fixed_time_ms = Some(1);

    let Interruption::Incomplete(needs) = *cluster.run(HOME, &remote, body).unwrap_err() else {
        panic!("nobody holds a lock");
    };
    let lock = needs.by_shard(&cluster.map).remove(&HOME).unwrap();
    assert_eq!(lock.users, std::slice::from_ref(&ada));
    assert_eq!(lock.ranges.len(), 1);

    let users = lock.users.clone();
    remote.add(users, cluster.lock(HOME, lock));
    assert!(cluster.is_blocked(HOME, body));
    cluster.run(HOME, &remote, body).unwrap();
}

/// What a run does, besides reading a user of another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimedStep {
    ReadTime,
    WriteAtHome,
    WriteElsewhere,
}

/// Runs the steps with a lock on a user of another shard, whose clock is this far ahead of the home
/// shard's. Returns the gap for which the run is discarded, in milliseconds.
fn refused_gap_ms(ahead_ms: i64, steps: &[TimedStep]) -> Option<u64> {
    const HOME_MS: u64 = 1_000_000;
    const OTHER: u32 = HOME + 1;

    let mut cluster = Cluster::new(2);
    cluster.clocks = Clocks::Separate;
    cluster.shards.get_mut(&HOME).unwrap().head.clock_ms = HOME_MS;
    cluster.shards.get_mut(&OTHER).unwrap().head.clock_ms = HOME_MS.saturating_add_signed(ahead_ms);

    let ada = cluster.user_in(HOME);
    let bob = cluster.user_in(OTHER);
    let body = |tx: &mut Transaction<'_>| {
        tx.get(&bob).unwrap();
        for step in steps {
            match step {
                TimedStep::ReadTime => tx.note_time_read(),
                TimedStep::WriteAtHome => {
                    put(tx, &ada, "stamp");
                }
                TimedStep::WriteElsewhere => {
                    put(tx, &bob, "stamp");
                }
            }
        }
    };

    let mut remote = RemoteData::new(ID);
    let Interruption::Incomplete(needs) = *cluster.run(HOME, &remote, body).unwrap_err() else {
        panic!("nobody holds a lock");
    };
    let lock = needs.by_shard(&cluster.map).remove(&OTHER).unwrap();
    remote.add(lock.users.clone(), cluster.lock(OTHER, lock));

    let Interruption::Incomplete(needs) = *cluster.run(HOME, &remote, body).err()? else {
        panic!("nobody else holds a lock");
    };
    Some(needs.clock_gap.unwrap().as_millis() as u64)
}

proptest! {
    #[test]
    fn a_run_is_only_refused_if_its_time_could_go_backwards(
        ahead_ms in -5000_i64..5000,
        steps in prop::collection::vec(
            prop::sample::select(vec![TimedStep::ReadTime, TimedStep::WriteAtHome, TimedStep::WriteElsewhere]),
            0..4,
        ),
    ) {
        let gap_ms = ahead_ms.unsigned_abs();
        let sees_future = ahead_ms > 0;
        let leaves_future = gap_ms > FOLLOWED_GAP_MAX_MS && steps.contains(&TimedStep::WriteElsewhere);
        let is_refused = steps.contains(&TimedStep::ReadTime) && (sees_future || leaves_future);

        prop_assert_eq!(refused_gap_ms(ahead_ms, &steps), is_refused.then_some(gap_ms));
    }
}

#[test]
fn an_unlock_logs_every_write_of_its_commit_even_if_it_changes_nothing() {
    let mut cluster = Cluster::new(2);
    let user = cluster.user_in(2);
    let (_, commit) = cluster.commit(|tx| {
        put(tx, &user, "for a moment");
        tx.delete(&user).unwrap();
    });
    assert_eq!(commit.writes.len(), 1, "{commit:?}");

    let slots = cluster.map.slots_of(2).unwrap();
    cluster.unlock(2, &commits::unlock_of(&commit, slots));
    let logged = &cluster.shards[&2].last_effects;
    assert!(logged.contains(&commit.writes[0]), "{logged:?}");
}

#[test]
fn an_unlock_names_the_users_of_all_shards_or_none() {
    let writes_to = |users: &[Bytes]| -> Vec<Effect> {
        let delete = |user: &Bytes| effect::delete(Table::Data, user.clone());
        users.iter().map(delete).collect()
    };
    let named_users = |at_home: &[Bytes], elsewhere: &[Bytes], shard_count: u32| {
        let receipt = |(_, slots)| LockReceipt {
            slots: Some(slots),
            ..LockReceipt::default()
        };
        let receipts: Vec<_> = ShardMap::even(shard_count).shards().map(receipt).collect();
        let writes = writes_to(elsewhere);
        let record = CommandRecord::default();
        let origin = commits::origin_of(&record, &writes_to(at_home), &writes, &receipts);
        let commit = StoredCommit {
            origin: Some(origin),
            writes,
            ..StoredCommit::default()
        };
        let unlock = commits::unlock_of(&commit, SlotRange { first: 0, last: 9 });
        unlock.origin.unwrap().written_users
    };

    // Each name has 1 KiB.
    let users: Vec<Bytes> = (0..65)
        .map(|number| format!("{number:01024}").into())
        .collect();
    assert_eq!(named_users(&users[..10], &users[5..64], 64), &users[..64]);
    assert!(named_users(&users[..10], &users[10..], 2).is_empty());
    assert!(named_users(&users[..10], &users[5..64], 65).is_empty());
}

/// The size of the database whose pages are read, and of the blocks in which they travel.
const PAGE_COUNT: u32 = 1000;
const BLOCK_PAGES: u32 = 256;

/// Reads pages of another shard's database, up to the first that is missed, as SQLite does. Returns
/// the number of rounds.
fn rounds_for_pages(numbers: &[u32]) -> u64 {
    let mut cluster = Cluster::new(2);
    cluster.read_bytes_max = 8 << 20;
    let id = DatabaseId::new(0, cluster.user_in(2), "desk");
    let prefix = database_keys::page_prefix(&id, 0);

    cluster.change(2, |tx| {
        let entry = StoredDatabase {
            page_count: PAGE_COUNT,
            page_bytes: 1024,
            ..StoredDatabase::default()
        };
        let key = database_keys::entry_key(&id).into();
        tx.write(Table::Objects, key, entry.encode_to_vec().into())
            .unwrap();
        for number in 1..=PAGE_COUNT {
            let key = database_keys::page_key(&prefix, number);
            tx.write(Table::Objects, key, "page".into()).unwrap();
        }
    });

    cluster.transact(|tx| {
        for number in numbers {
            let key = database_keys::page_key(&prefix, *number);
            if tx.read(Table::Objects, &key).is_err() {
                break;
            }
        }
    });
    cluster.last_token
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn pages_cost_one_round_for_each_block_in_whatever_order_they_are_read(
        mut numbers in prop::collection::vec(1..=PAGE_COUNT, 1..60),
    ) {
        let blocks: BTreeSet<u32> = numbers.iter().map(|number| (number - 1) / BLOCK_PAGES).collect();
        prop_assert_eq!(rounds_for_pages(&numbers), blocks.len() as u64);

        numbers.sort_unstable();
        numbers.reverse();
        prop_assert_eq!(rounds_for_pages(&numbers), blocks.len() as u64);
    }
}

/// What a call of two keys uses of its second user.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Habit {
    NamedKey,
    Balance,
    OtherEntry,
    Nothing,
}

/// How often a procedure has run, and how many rounds of locks its call has needed.
#[derive(Debug, Default, PartialEq)]
struct Effort {
    runs: usize,
    rounds: usize,
}

/// Appends to the key that the habit names, and returns its new value.
fn act(habit: Habit, user: &Bytes, tx: &mut Transaction<'_>) -> Option<Bytes> {
    let key: Bytes = match habit {
        Habit::NamedKey => user.clone(),
        Habit::Balance => [b"{", &user[..], b"}balance"].concat().into(),
        Habit::OtherEntry => [b"other{", &user[..], b"}"].concat().into(),
        Habit::Nothing => return None,
    };
    let old = tx.get(&key).unwrap().unwrap_or_default().value;
    let new = Bytes::from([&old[..], b"x"].concat());
    tx.put(key, new.clone(), 0, 0).unwrap();
    Some(new)
}

/// Makes a call as the evaluator and the coordinator do. Its second key is the user with this
/// number among those of shard 2.
fn call(
    cluster: &mut Cluster,
    forecasts: &mut Forecasts,
    habit: Habit,
    user_number: usize,
) -> (Option<Bytes>, Effort) {
    let names = (0..).map(|number| Bytes::from(format!("u{number}")));
    let mut users = names.filter(|user| cluster.map.shard_of(user) == 2);
    let user = users.nth(user_number).unwrap();
    let request = CallRequest {
        key: cluster.user_in(HOME),
        more_keys: vec![user.clone()],
        ..CallRequest::default()
    };
    let shard_slots = cluster.map.slots_of(HOME).unwrap();

    let mut effort = Effort::default();
    let mut remote = RemoteData::new(ID);
    loop {
        let home = &cluster.shards[&HOME];
        let scope = Scope::Keys(&request.key, &request.more_keys);
        let mut isolation = Isolation::new(&home.view, &home.head, shard_slots, scope);
        if effort.rounds > 0 {
            isolation = isolation.with_remote(&remote, Clocks::Shared);
        }
        let mut tx = Transaction::isolated(&isolation, home.head, &home.limits);

        let kind = CallKind::of(&request, &tx).unwrap();
        forecasts.skip_if_foreseen(kind, &request, &tx).unwrap();
        let mut answer = None;
        if !tx.is_discarded() {
            effort.runs += 1;
            answer = act(habit, &user, &mut tx);
            forecasts.learn(kind, &request, &tx);
        }

        let (writes, _) = tx.finish();
        let interruption = isolation.take_interruption();
        drop(isolation);
        let Some(Interruption::Incomplete(needs)) = interruption else {
            let commit = StoredCommit {
                transaction_id: ID,
                receipts: remote.receipts().to_vec(),
                writes,
                ..StoredCommit::default()
            };
            cluster.unlock(2, &commits::unlock_of(&commit, SlotRange::ALL));
            return (answer, effort);
        };

        effort.rounds += 1;
        let lock = needs.by_shard(&cluster.map).remove(&2).unwrap();
        remote.add(lock.users.clone(), cluster.lock(2, lock));
    }
}

fn two_shards_with_room() -> Cluster {
    Cluster {
        read_bytes_max: 1 << 20,
        ..Cluster::new(2)
    }
}

#[test]
fn a_procedure_with_a_habit_runs_once_and_needs_one_round() {
    for habit in [Habit::NamedKey, Habit::Balance] {
        let mut cluster = two_shards_with_room();
        let mut forecasts = Forecasts::default();
        for number in 0..10 {
            let (_, effort) = call(&mut cluster, &mut forecasts, habit, number);
            let runs = if number < 4 { 2 } else { 1 };
            assert_eq!(effort, Effort { runs, rounds: 1 }, "call {number}");
        }

        // One needless lock is enough to end the forecast.
        for rounds in [1, 0] {
            let (_, effort) = call(&mut cluster, &mut forecasts, Habit::Nothing, 0);
            assert_eq!(effort, Effort { runs: 1, rounds });
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_forecast_changes_no_answer_and_costs_one_round_at_most(
        phases in prop::collection::vec(
            (
                prop::sample::select(vec![Habit::NamedKey, Habit::Balance, Habit::OtherEntry, Habit::Nothing]),
                prop::collection::vec(0..3_usize, 1..8),
            ),
            1..6,
        ),
    ) {
        let mut with_forecasts = two_shards_with_room();
        let mut without = two_shards_with_room();
        let mut forecasts = Forecasts::default();
        for (habit, user_numbers) in phases {
            for number in user_numbers {
                let (answer, effort) = call(&mut with_forecasts, &mut forecasts, habit, number);
                let (expected, usual) = call(&mut without, &mut Forecasts::default(), habit, number);
                prop_assert_eq!(answer, expected);
                prop_assert!(effort.runs <= usual.runs && effort.rounds <= usual.rounds + 1);
            }
        }
    }
}

/// Runs `body` on data that is fetched without locks, until it misses nothing.
fn read_without_locks<T>(
    cluster: &mut Cluster,
    body: impl Fn(&mut Transaction<'_>) -> T,
) -> (T, FetchedData) {
    let mut fetched = FetchedData::default();
    loop {
        let needs = match cluster
            .run(HOME, fetched.remote(), &body)
            .map_err(|boxed| *boxed)
        {
            Ok((result, _)) => return (result, fetched),
            Err(Interruption::Incomplete(needs)) => needs,
            Err(blocked) => panic!("{blocked:?}"),
        };

        for (shard_id, wanted) in needs.by_shard(&cluster.map) {
            let fetch = Fetch {
                slots: wanted.slots,
                reads: wanted.reads.clone(),
                read_bytes_max: cluster.read_bytes_max,
            };
            let data = participant::fetch(&fetch, &cluster.shards[&shard_id].begin()).unwrap();
            let answer = Fetched {
                data: Some(data),
                applied: None,
            };
            fetched.add(shard_id, wanted, answer);
        }
    }
}

/// Like [`take`], but only reads the keys that the steps name.
fn look(steps: &[Step], tx: &Transaction<'_>) -> Vec<(Bytes, Bytes)> {
    let mut seen = Vec::new();
    for step in steps {
        match step {
            Step::Put(key, _) | Step::Delete(key) | Step::Follow(key) => {
                let found = tx.get(key.as_bytes()).unwrap();
                seen.extend(found.map(|found| (key.clone().into(), found.value)));
            }
            Step::Scan(start, end, count, direction) => {
                let end = end.as_deref().map(str::as_bytes);
                seen.extend(scan(
                    tx,
                    *direction,
                    Reach::Cluster,
                    start.as_bytes(),
                    end,
                    *count,
                ));
            }
        }
    }
    seen
}

proptest! {
    #[test]
    fn a_read_without_locks_gives_what_a_transaction_gives_until_its_validation_fails(
        filling in steps(),
        reading in steps(),
        changed_key in "[a-d]{1,2}|\\{[a-c]\\}[a-b]?",
    ) {
        let mut cluster = Cluster::new(5);
        cluster.transact(|tx| take(&filling, tx));
        let (seen, fetched) = read_without_locks(&mut cluster, |tx| look(&reading, tx));
        prop_assert_eq!(&seen, &cluster.transact(|tx| look(&reading, tx)));

        // The home shard needs no validation, since it is read from a snapshot.
        let shard_id = cluster.map.shard_of(changed_key.as_bytes());
        cluster.change(shard_id, |tx| put(tx, changed_key.as_bytes(), "changed"));
        let effects = cluster.shards[&shard_id].last_effects.clone();
        let is_noticed = fetched.validations().iter().any(|(asked_id, validate)| {
            let watched = WatchedData::of(validate);
            *asked_id == shard_id && effects.iter().any(|effect| watched.is_changed_by(effect))
        });
        if shard_id != HOME && !is_noticed {
            prop_assert_eq!(seen, cluster.transact(|tx| look(&reading, tx)));
        }
    }
}

#[test]
fn a_reverse_scan_fetches_other_shards_from_their_ends_in_many_rounds() {
    let mut cluster = Cluster::new(5);
    let keys: Vec<Bytes> = (0..60)
        .map(|number| format!("k{number:02}").into())
        .collect();
    // Together, the values are several times as large as the shards' first shares.
    let value = Bytes::from(vec![b'x'; 64 << 10]);
    for key in &keys {
        let shard_id = cluster.map.shard_of(key);
        cluster.change(shard_id, |tx| {
            tx.put(key.clone(), value.clone(), 0, 0).unwrap()
        });
    }

    let mut fetched_bytes = Vec::new();
    for count in [1, keys.len()] {
        let (pairs, fetched) = read_without_locks(&mut cluster, |tx| {
            scan(tx, Direction::Descending, Reach::Cluster, b"", None, count)
        });
        assert!(
            pairs
                .iter()
                .map(|(key, _)| key)
                .eq(keys.iter().rev().take(count))
        );
        fetched_bytes.push(fetched.remote().bytes());
    }
    assert!(fetched_bytes[0] < fetched_bytes[1] / 2, "{fetched_bytes:?}");
}

/// Fills a cluster with 16 MiB or 20,000 keys. Neighbouring keys belong to the same user, and so to
/// the same shard. Returns the keys in their order.
fn fill_with_users(cluster: &mut Cluster, keys_per_user: usize, value_bytes: usize) -> Vec<Bytes> {
    let value = Bytes::from(vec![b'x'; value_bytes]);
    let key_count = ((16 << 20) / value_bytes).min(20_000);

    let mut keys = Vec::new();
    for number in 0..key_count {
        let key = Bytes::from(format!("{{u{:05}}}{number:05}", number / keys_per_user));
        let shard_id = cluster.map.shard_of(&key);
        cluster.change(shard_id, |tx| {
            tx.put(key.clone(), value.clone(), 0, 0).unwrap()
        });
        keys.push(key);
    }
    keys
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_page_of_a_scan_takes_a_few_runs_and_megabytes_with_any_number_of_shards(
        shard_count in prop_oneof![2..=SHARDS_MAX, 2..=16u32, Just(SHARDS_MAX)],
        keys_per_user in (0..12u32).prop_map(|exponent| 1usize << exponent),
        value_bytes in (6..=20u32).prop_map(|exponent| 1usize << exponent),
        reverse in any::<bool>(),
    ) {
        let mut cluster = Cluster::new(shard_count);
        cluster.read_bytes_max = 64 << 10;
        let mut keys = fill_with_users(&mut cluster, keys_per_user, value_bytes);
        if reverse {
            keys.reverse();
        }
        keys.truncate(((1 << 20) / value_bytes).min(1000));

        let runs = Cell::new(0);
        let (pairs, fetched) = read_without_locks(&mut cluster, |tx| {
            runs.set(runs.get() + 1);
            assert!(runs.get() <= 12, "the scan takes too many runs");
            scan(tx, Direction::from_reverse(reverse), Reach::Cluster, b"", None, keys.len())
        });

        prop_assert!(pairs.iter().map(|(key, _)| key).eq(&keys));
        let fetched_bytes = fetched.remote().bytes();
        prop_assert!(fetched_bytes <= 8 << 20, "{} bytes", fetched_bytes);
    }
}

#[test]
fn a_transaction_scans_and_writes_in_all_shards_of_the_largest_cluster() {
    let mut cluster = Cluster::new(SHARDS_MAX);
    // No value fits into a shard's share.
    let keys = fill_with_users(&mut cluster, 1, 4096);

    let deleted = cluster.transact(|tx| {
        let pairs = scan(tx, Direction::Ascending, Reach::Cluster, b"", None, 1000);
        for (key, _) in &pairs {
            tx.delete(key).unwrap();
        }
        pairs.len()
    });
    assert_eq!(deleted, 1000);

    let first = cluster.transact(|tx| scan(tx, Direction::Ascending, Reach::Cluster, b"", None, 1));
    assert_eq!(first[0].0, keys[1000]);
}

#[test]
fn a_round_of_many_scans_does_not_grow_with_the_shards() {
    let mut cluster = Cluster::new(SHARDS_MAX);
    let interrupted = cluster.run(HOME, &RemoteData::default(), |tx| {
        for number in 0..1000 {
            let start = format!("k{number}");
            scan(
                tx,
                Direction::Ascending,
                Reach::Cluster,
                start.as_bytes(),
                None,
                1,
            );
        }
    });
    let Interruption::Incomplete(needs) = *interrupted.unwrap_err() else {
        panic!("nothing is locked");
    };

    let locks = needs.by_shard(&cluster.map);
    let read_count: usize = locks.values().map(|lock| lock.reads.len()).sum();
    assert!((1000..20_000).contains(&read_count), "{read_count} reads");
}

#[test]
fn a_list_of_messages_waits_for_the_locks_of_their_senders() {
    let footprint_of_list = |user: &'static str| {
        let list = ShardTimers {
            request: Some(ListTimersRequest {
                user: user.into(),
                ..ListTimersRequest::default()
            }),
            ..ShardTimers::default()
        };
        let kind: query::Kind = list.into();
        footprint_of_query(&Query::own(kind, ReadConsistency::Linearizable))
    };

    assert_eq!(footprint_of_list("ada"), Some(Footprint::of_key(b"ada")));
    assert_eq!(footprint_of_list(""), Some(Footprint::everything()));
}

#[test]
fn a_lock_tells_which_catalog_its_shard_requires() {
    let mut cluster = Cluster::new(2);
    cluster.change(2, |tx| tx.require_catalog(42));

    let mut remote = RemoteData::default();
    remote.add(Vec::new(), cluster.lock(2, Lock::default()));
    remote.add(Vec::new(), cluster.lock(HOME, Lock::default()));
    assert_eq!(remote.catalog_index(), 42);
}
