//! Transactions that share a lock see each other's writes, which are applied in order.

use bytes::Bytes;
use cirrus_kv::transactions::{Inheritance, RemoteData, commits, locks, participant};
use cirrus_kv::{MemoryShard, effect};
use cirrus_proto::internal::v1::{Effect, Lock, Locked, StoredCommit, Table};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::SlotRange;

fn write(key: &'static str) -> Effect {
    effect::put(Table::Data, key.into(), Bytes::new())
}

/// Locks `shop`, and returns the transaction's commit record.
fn lock_shop(shard: &mut MemoryShard, transaction_id: u64) -> StoredCommit {
    let lock = Lock {
        transaction_id,
        users: vec!["shop".into()],
        ..Lock::default()
    };
    let locked = shard.try_run(|transaction| participant::lock(&lock, transaction_id, transaction));
    StoredCommit {
        transaction_id,
        receipts: locked.unwrap().receipt.into_iter().collect(),
        ..StoredCommit::default()
    }
}

fn must_wait(shard: &MemoryShard, commit: &StoredCommit) -> bool {
    let unlock = commits::unlock_of(commit, SlotRange::ALL);
    let held = locks::against_unlock(&shard.view, shard.head.lock_buckets, &unlock);
    !held.unwrap().is_empty()
}

#[test]
fn an_unlock_waits_for_its_predecessors_and_for_no_other_sharer() {
    let mut shard = MemoryShard::starting_at(1, Limits::DEFAULT);
    let [first, mut second, _still_open] = [1, 2, 3].map(|id| lock_shop(&mut shard, id));
    let mut inheritance = Inheritance::default();
    inheritance.add(&first, &[write("shop")]);
    inheritance.order(&mut second);
    assert!(second.depth > first.depth);
    assert!(must_wait(&shard, &second));
    assert!(!must_wait(&shard, &first));

    let unlock = commits::unlock_of(&first, SlotRange::ALL);
    shard
        .try_run(|transaction| participant::unlock(&unlock, |_| Ok(None), transaction))
        .unwrap();
    assert!(!must_wait(&shard, &second));
}

#[test]
fn only_the_writes_to_the_shared_users_are_passed_on() {
    let mut remote = RemoteData::new(1);
    let shared = Locked {
        sharers: vec![1, 2],
        ..Locked::default()
    };
    remote.add(vec!["shop".into()], shared);
    remote.add(vec!["bob".into()], Locked::default());

    let [lock] = remote.shared_locks() else {
        panic!("{remote:?}");
    };
    let writes = [write("{shop}total"), write("{bob}total")];
    assert_eq!(lock.writes_among(&writes), writes[..1]);
}
