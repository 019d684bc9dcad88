#![allow(clippy::unwrap_used)]

use cirrus_kv::transactions::{Blocked, Footprint, Needs};
use cirrus_kv::{Deferral, MemoryView, Preparation, ShardHead, Transaction, WaitLimit};
use cirrus_platform::SystemClock;
use cirrus_proto::internal::v1::{Age, Lock, Unlock};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::PutRequest;
use futures::FutureExt as _;
use proptest::prelude::*;

use super::riders::UNLOCK_PATIENCE;
use super::waiters::GRACE_MIN;
use super::*;
use crate::health::clock::{NodeClock, ShardClock};
use crate::shard::Submitted;
use crate::shard::evaluation::run_preparation;
use crate::shard::mailbox::{Inbox, PipelineId};

const CAPACITY: usize = 256;
const NOTHING: [&str; 0] = [];

/// A scheduler whose executor is the test. Each command is a put: its key is its name, and each
/// byte of its value a lock that it needs.
struct Harness {
    scheduler: Box<Scheduler>,
    mailbox: Mailbox,
    inbox: Inbox,
    handovers: mpsc::UnboundedReceiver<Handover>,
    clients: Vec<Submitted>,
    began: Instant,
}

struct NoWork;

impl Preparation for NoWork {
    fn run(&mut self, _: &Command, _: &mut Transaction<'_>) -> Result<(), Failure> {
        Ok(())
    }
    fn deliver(self: Box<Self>) {}
}

struct KilledWork;

impl Preparation for KilledWork {
    fn run(&mut self, _: &Command, _: &mut Transaction<'_>) -> Result<(), Failure> {
        Err(Failure::new(Reason::SqlKilled, "killed"))
    }
    fn deliver(self: Box<Self>) {}
}

fn put(name: &str, locks: &str) -> Kind {
    Kind::Put(PutRequest {
        key: name.to_owned().into(),
        value: locks.to_owned().into(),
        ..Default::default()
    })
}

impl Harness {
    fn new() -> Self {
        let (mailbox, inbox) = Mailbox::new(CAPACITY);
        let (sender, handovers) = mpsc::unbounded_channel();
        let scheduler = Scheduler::new(1, &mailbox, sender, Arc::new(ContentionMeter::new()));
        Harness {
            scheduler,
            mailbox,
            inbox,
            handovers,
            clients: Vec::new(),
            began: Instant::now(),
        }
    }

    fn submit(&mut self, kind: Kind, adjust: impl FnOnce(&mut Envelope)) {
        let deadline = Instant::now() + Duration::from_secs(3600);
        let (mut envelope, client) = Envelope::new(1, Arc::new(Command::own(kind)), deadline);
        adjust(&mut envelope);
        self.mailbox.submit(envelope).unwrap();
        self.clients.push(client);
    }

    fn write(&mut self, name: &str, locks: &str) {
        self.submit(put(name, locks), |_| {});
    }

    fn write_in(&mut self, pipeline: PipelineId, name: &str, locks: &str) {
        self.submit(put(name, locks), |envelope| {
            envelope.pipeline = Some(pipeline)
        });
    }

    fn begin(&mut self, name: &str, key: &str) -> LocalLock {
        let lock = LocalLock::request(key.to_owned().into(), &self.mailbox);
        self.submit(put(name, ""), |envelope| {
            envelope.acquires = Some(lock.request.clone())
        });
        lock
    }

    fn next(&mut self) -> Option<Box<Envelope>> {
        while let Ok(message) = self.inbox.try_recv() {
            match message {
                Message::Command(envelope) => self.scheduler.push(envelope),
                Message::Event(event) => self.scheduler.handle(*event),
                _ => {}
            }
        }
        self.scheduler.advance();
        self.scheduler
            .set_clock(self.began.elapsed().as_millis() as u64);
        self.scheduler.next(Instant::now())
    }

    fn defer_next(&mut self, deferral: Deferral) {
        let envelope = self.next().unwrap();
        self.scheduler.defer(envelope, deferral);
    }

    /// Evaluates all that may run, and returns the names of the commands that are done.
    fn run(&mut self) -> Vec<String> {
        let mut done = Vec::new();
        while let Some(envelope) = self.next() {
            match &envelope.command.kind {
                Some(Kind::Put(put)) => {
                    let held = put
                        .value
                        .chunks(1)
                        .find(|key| self.scheduler.local_locks().holder(key).is_some());
                    if let Some(key) = held.map(Bytes::copy_from_slice) {
                        self.scheduler.defer(
                            envelope,
                            Deferral::LocalLock {
                                key,
                                limit: WaitLimit::Deadline,
                            },
                        );
                        continue;
                    }
                    done.push(put.key.escape_ascii().to_string());
                }
                Some(Kind::Lock(lock)) => done.push(format!("lock {}", lock.transaction_id)),
                Some(Kind::Unlock(unlock)) if unlock.may_ride => {
                    done.push(format!("unlock {}", unlock.transaction_id));
                }
                _ => {}
            }
            self.scheduler.complete(&envelope, &mut Reply::default());
        }
        done
    }

    fn last_client_has_conflict(&mut self) -> bool {
        let answer = self.clients.last_mut().unwrap().reply.try_recv();
        answer.is_ok_and(
            |result| matches!(result.unwrap().reply.kind, Some(reply::Kind::Locked(locked)) if locked.conflicts),
        )
    }
}

fn lock_on_ada(transaction_id: u64) -> Lock {
    let age = Some(Age {
        began_at_ms: transaction_id,
        tie_breaker: 1,
    });
    Lock {
        transaction_id,
        age,
        users: vec!["ada".into()],
        may_wait: true,
        ..Lock::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_needs_two_locks_runs_before_later_transactions() {
    let mut shard = Harness::new();
    let first_on_a = shard.begin("A", "a");
    let first_on_b = shard.begin("B", "b");
    shard.write("both", "ab");
    let _later = [shard.begin("C", "a"), shard.begin("D", "b")];
    assert_eq!(shard.run(), ["A", "B"]);

    drop(first_on_a);
    assert_eq!(shard.run(), NOTHING);
    drop(first_on_b);
    assert_eq!(shard.run(), ["both", "C", "D"]);
    assert!(shard.scheduler.waiters.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_behind_a_long_transaction_does_not_hold_up_its_other_locks() {
    let mut shard = Harness::new();
    let short = shard.begin("short", "a");
    let long = shard.begin("long", "b");
    shard.write("both", "ab");
    let _next = shard.begin("next", "a");
    assert_eq!(shard.run(), ["short", "long"]);
    assert!(short.is_contended() && !long.is_contended());
    drop(short);
    assert_eq!(shard.run(), NOTHING);

    tokio::time::advance(GRACE_MIN).await;
    assert_eq!(shard.run(), ["next"]);
    assert!(long.is_contended());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_holds_up_its_own_pipeline_and_no_other() {
    let mut shard = Harness::new();
    let pipeline = PipelineId::unique();
    let lock = shard.begin("holder", "a");
    shard.write_in(pipeline, "first", "a");
    shard.write_in(pipeline, "second", "");
    shard.write_in(PipelineId::unique(), "other", "");
    assert_eq!(shard.run(), ["holder", "other"]);

    shard.write_in(pipeline, "third", "");
    drop(lock);
    assert_eq!(shard.run(), ["first", "second", "third"]);
    assert!(shard.scheduler.waiters.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_command_that_waits_for_the_disk_holds_up_only_its_pipeline() {
    let mut shard = Harness::new();
    let pipeline = PipelineId::unique();
    shard.write_in(pipeline, "{ada}cold", "");
    shard.write_in(pipeline, "{ada}next", "");
    shard.write("{ada}other", "");
    shard.defer_next(Deferral::Prefetch(Box::pin(async { 0 })));
    assert_eq!(shard.run(), ["{ada}other"]);
    assert_eq!(shard.mailbox.waiting(), 1);

    shard.scheduler.take_task().unwrap().await;
    assert_eq!(shard.run(), ["{ada}cold", "{ada}next"]);
    assert!(shard.scheduler.waiters.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_prefetch_from_a_disk_that_hangs_ends_with_its_deadline_or_its_leader() {
    for reason in [Reason::DeadlineExceeded, Reason::NotLeader] {
        let mut shard = Harness::new();
        shard.write("cold", "");
        shard.defer_next(Deferral::Prefetch(Box::pin(std::future::pending())));
        let mut prefetch = shard.scheduler.take_task().unwrap();
        assert!((&mut prefetch).now_or_never().is_none());

        match reason {
            Reason::NotLeader => shard.scheduler.reject_all(&not_leader(1)),
            _ => tokio::time::sleep_until(shard.scheduler.due_at().unwrap()).await,
        }
        assert_eq!(shard.run(), NOTHING);
        assert!(prefetch.now_or_never().is_some());
        let outcome = shard.clients.pop().unwrap().outcome().await;
        assert_eq!(outcome.unwrap_err().reason, reason);
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_take_no_room_in_the_mailbox_and_leave_room_for_other_users_waiters() {
    let mut shard = Harness::new();
    let _ada = shard.begin("{ada}begin", "a");
    let bob = shard.begin("{bob}begin", "b");
    for _ in 0..CAPACITY {
        shard.write("ada", "a");
        shard.run();
    }
    assert_eq!(shard.mailbox.waiting(), 0);
    assert_eq!(
        shard
            .clients
            .pop()
            .unwrap()
            .outcome()
            .await
            .unwrap_err()
            .reason,
        Reason::MailboxFull
    );

    shard.write("bob", "b");
    assert_eq!(shard.run(), NOTHING);
    drop(bob);
    assert_eq!(shard.run(), ["bob"]);
}

#[tokio::test(start_paused = true)]
async fn a_waiters_sender_gives_back_its_permit() {
    let mut shard = Harness::new();
    let _lock = shard.begin("holder", "a");
    shard.write("ada", "a");
    let permit = Arc::new(());
    let mut outcome = Box::pin(shard.clients.pop().unwrap().outcome_holding(permit.clone()));
    assert!((&mut outcome).now_or_never().is_none());
    assert_eq!(Arc::strong_count(&permit), 2);

    shard.run();
    assert!((&mut outcome).now_or_never().is_none());
    assert_eq!(Arc::strong_count(&permit), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_dropped_before_its_turn_is_never_held() {
    let mut shard = Harness::new();
    drop(shard.begin("gone", "a"));
    shard.write("ada", "a");
    assert_eq!(shard.run(), ["gone", "ada"]);
}

#[tokio::test(start_paused = true)]
async fn others_pass_a_slow_command_but_its_user_and_pipelines_keep_their_order() {
    let mut shard = Harness::new();
    let pipeline = PipelineId::unique();
    shard.write("{ada}1", "");
    for name in ["{bob}1", "{ada}2", "{eve}1"] {
        shard.write_in(pipeline, name, "");
    }
    shard.write("{bob}2", "");
    shard.defer_next(Deferral::Preparation(Box::new(NoWork)));
    assert_eq!(shard.run(), ["{bob}1", "{bob}2"]);

    let job = shard.scheduler.take_preparation().unwrap();
    shard
        .scheduler
        .handle(Event::Prepared(job.place, Prepared::Done(job.preparation)));
    assert_eq!(shard.run(), ["{ada}1", "{ada}2", "{eve}1"]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_key_without_a_hash_tag_is_not_shown() {
    let mut shard = Harness::new();
    let _lock = shard.begin("holder", "a");
    shard.write("{ada}secret", "a");
    shard.write("secret", "a");
    assert_eq!(shard.run(), ["holder"]);

    let waits = shard.scheduler.lock_waits().into_iter();
    let mut users: Vec<Bytes> = waits.map(|entry| entry.wait.unwrap().user).collect();
    users.sort();
    assert_eq!(users, ["", "ada"]);
}

#[tokio::test(start_paused = true)]
async fn a_command_whose_preparation_is_killed_never_runs_again() {
    let mut shard = Harness::new();
    shard.write("{ada}1", "");
    shard.write("{ada}2", "");
    shard.defer_next(Deferral::Preparation(Box::new(KilledWork)));
    assert_eq!(shard.run(), NOTHING);

    let job = shard.scheduler.take_preparation().unwrap();
    let place = job.place;
    let view = MemoryView::default();
    let clock = ShardClock::new(NodeClock::new(SystemClock::new(|| 0)));
    let prepared = run_preparation(job, &view, ShardHead::default(), &clock, &Limits::DEFAULT);
    shard.scheduler.handle(Event::Prepared(place, prepared));
    assert_eq!(shard.run(), ["{ada}2"]);
}

#[tokio::test(start_paused = true)]
async fn after_its_time_slice_a_user_goes_last() {
    let mut shard = Harness::new();
    for name in ["{ada}1", "{ada}2", "{ada}3", "{bob}1"] {
        shard.write(name, "");
    }
    for _ in 0..2 {
        let envelope = shard.next().unwrap();
        shard.scheduler.charge(&envelope, TIME_SLICE / 2);
    }
    assert_eq!(shard.run(), ["{bob}1", "{ada}3"]);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_keeps_younger_transactions_from_its_users() {
    let mut shard = Harness::new();
    tokio::time::advance(Duration::from_millis(5)).await;
    shard.write("ada", "");
    let blocked = Blocked {
        holders: [(1, Age::default())].into(),
        footprint: Footprint::of_key(b"ada"),
    };
    shard.defer_next(Deferral::UserLocks(blocked));

    shard.submit(Kind::Lock(lock_on_ada(4)), |_| {});
    shard.submit(Kind::Lock(lock_on_ada(6)), |_| {});
    shard.submit(
        Kind::Lock(Lock {
            may_wait: false,
            ..lock_on_ada(7)
        }),
        |_| {},
    );
    assert_eq!(shard.run(), ["lock 4"]);
    assert!(shard.last_client_has_conflict());

    shard.submit(
        Kind::Unlock(Unlock {
            transaction_id: 1,
            ..Unlock::default()
        }),
        |_| {},
    );
    assert_eq!(shard.run(), ["ada", "lock 6"]);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_holds_users_waits_for_a_local_lock_only_briefly() {
    let mut shard = Harness::new();
    let _lock = shard.begin("holder", "a");
    shard.run();
    shard.submit(
        Kind::Lock(Lock {
            may_wait: false,
            ..lock_on_ada(0)
        }),
        |_| {},
    );
    shard.defer_next(Deferral::LocalLock {
        key: "a".into(),
        limit: WaitLimit::Deadline,
    });
    assert!(!shard.last_client_has_conflict());

    tokio::time::advance(GRACE_MIN).await;
    assert_eq!(shard.run(), NOTHING);
    assert!(shard.last_client_has_conflict());
}

#[tokio::test(start_paused = true)]
async fn a_command_keeps_its_place_while_it_locks_other_shards() {
    let mut shard = Harness::new();
    let first = shard.begin("first", "a");
    shard.write("call", "a");
    let _second = shard.begin("second", "a");
    shard.run();
    drop(first);
    shard.defer_next(Deferral::OtherShards {
        needs: Needs::default(),
        home_slot: 0,
    });
    assert_eq!(shard.run(), NOTHING);

    drop(shard.handovers.try_recv().unwrap());
    assert_eq!(shard.run(), ["second"]);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_holds_users_does_not_wait_for_one_that_has_long_been_open() {
    let mut shard = Harness::new();
    let _lock = shard.begin("holder", "a");
    shard.run();
    tokio::time::advance(Duration::from_secs(4)).await;

    shard.submit(
        Kind::Lock(Lock {
            may_wait: false,
            ..lock_on_ada(0)
        }),
        |_| {},
    );
    shard.defer_next(Deferral::LocalLock {
        key: "a".into(),
        limit: WaitLimit::Deadline,
    });
    assert!(shard.last_client_has_conflict());
}

#[tokio::test(start_paused = true)]
async fn arrivals_pass_many_woken_waiters_but_do_not_take_their_locks() {
    let mut shard = Harness::new();
    let lock = shard.begin("holder", "a");
    shard.write("first", "a");
    shard.write("second", "a");
    shard.run();
    tokio::time::advance(Duration::from_secs(4)).await;

    drop(lock);
    let _later = shard.begin("later", "a");
    shard.write("bystander", "");
    let first = shard.next().unwrap();
    shard.scheduler.charge(&first, TIME_SLICE);
    shard.scheduler.finish(&first);
    assert_eq!(shard.run(), ["bystander", "second", "later"]);
}

#[tokio::test(start_paused = true)]
async fn waiters_whose_slice_begins_early_give_up_their_turn_in_the_queue() {
    let queued_turns = |shard: &Harness| {
        let arrivals = shard.scheduler.arrivals.iter();
        arrivals
            .filter(|arrival| matches!(arrival, Arrival::WaitersNextSlice))
            .count()
    };
    let mut shard = Harness::new();
    let lock = shard.begin("holder", "a");
    shard.write("first", "a");
    shard.write("second", "a");
    shard.run();

    drop(lock);
    shard.write("bystander", "");
    shard.write("last", "");
    let first = shard.next().unwrap();
    shard.scheduler.charge(&first, TIME_SLICE);
    shard.scheduler.finish(&first);

    let bystander = shard.next().unwrap();
    assert_eq!(queued_turns(&shard), 1);
    shard.scheduler.charge(&bystander, TIME_SLICE);
    assert_eq!(queued_turns(&shard), 0);
    assert_eq!(shard.run(), ["second", "last"]);
}

#[tokio::test(start_paused = true)]
async fn steps_of_transactions_pass_new_commands_but_do_not_starve_them() {
    let mut shard = Harness::new();
    shard.write("new", "");
    for transaction_id in 0..100 {
        shard.submit(Kind::Lock(lock_on_ada(transaction_id)), |_| {});
    }

    let done = shard.run();
    assert_eq!(done[CONTINUATIONS_IN_A_ROW_MAX], "new");
    assert_eq!(done.len(), 101);
}

#[tokio::test(start_paused = true)]
async fn a_clients_command_that_cannot_be_committed_in_time_is_not_begun() {
    let mut shard = Harness::new();
    for _ in 0..5 {
        shard.scheduler.note_commit(Duration::from_millis(100));
    }

    let deadline = Instant::now() + Duration::from_secs(1);
    shard.submit(put("own", ""), |envelope| envelope.deadline = deadline);
    shard.submit(put("client's", ""), |envelope| {
        let command = Command::of(&Default::default(), put("client's", ""));
        envelope.command = Arc::new(command);
        envelope.deadline = deadline;
    });
    tokio::time::advance(Duration::from_millis(950)).await;

    assert_eq!(shard.run(), ["own"]);
    let failure = shard.clients.pop().unwrap().outcome().await.unwrap_err();
    assert_eq!(failure.reason, Reason::DeadlineExceeded);
    assert!(failure.retry_after.is_some());
}

/// Two clients that run transactions on one lock, back to back.
struct BusyLock {
    key: String,
    holds: Duration,
    queue: VecDeque<LocalLock>,
    held_until: Option<Instant>,
}

/// Returns how long a command that needs all locks waits, if each is held for so many milliseconds
/// at a time. `None`: beyond `bound`.
async fn wait_among_transactions(holds_ms: &[u64], bound: Duration) -> Option<Duration> {
    let mut shard = Harness::new();
    let mut locks = Vec::new();
    for (number, holds_ms) in holds_ms.iter().enumerate() {
        let key = number.to_string();
        let queue = [shard.begin(&key, &key), shard.begin(&key, &key)].into();
        locks.push(BusyLock {
            key,
            holds: Duration::from_millis(*holds_ms),
            queue,
            held_until: None,
        });
    }
    shard.write(
        "all",
        &locks
            .iter()
            .map(|lock| lock.key.as_str())
            .collect::<String>(),
    );

    while shard.began.elapsed() < bound {
        let done = shard.run();
        if done.iter().any(|name| name == "all") {
            return Some(shard.began.elapsed());
        }
        tokio::time::advance(Duration::from_millis(10)).await;

        for lock in locks.iter_mut().filter(|lock| done.contains(&lock.key)) {
            lock.held_until = Some(Instant::now() + lock.holds);
        }
        // Only one ends in each step, so the locks are never all free by chance.
        let held = locks
            .iter_mut()
            .filter(|lock| lock.held_until.is_some_and(|until| until <= Instant::now()));
        if let Some(lock) = held.min_by_key(|lock| lock.held_until) {
            lock.held_until = None;
            lock.queue.pop_front();
            lock.queue.push_back(shard.begin(&lock.key, &lock.key));
        }
    }
    None
}

proptest! {
    #[test]
    fn no_waiter_is_overtaken_without_bound(holds_ms in prop::collection::vec(20..1500u64, 2..5)) {
        let longest = Duration::from_millis(*holds_ms.iter().max().unwrap()).max(GRACE_MIN);
        // Its grace period outlasts any transaction after four of them. Then it waits for one on
        // each lock.
        let bound = longest * (5 + holds_ms.len() as u32);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        prop_assert!(runtime.block_on(wait_among_transactions(&holds_ms, bound)).is_some());
    }
}

fn riding_unlock(transaction_id: u64) -> Kind {
    Kind::Unlock(Unlock {
        transaction_id,
        may_ride: true,
        ..Unlock::default()
    })
}

/// Returns the deferral of a command that has met transaction 1's lock on ada.
fn behind_first_transaction() -> Deferral {
    Deferral::UserLocks(Blocked {
        holders: [(1, Age::default())].into(),
        footprint: Footprint::of_key(b"ada"),
    })
}

#[tokio::test(start_paused = true)]
async fn an_unlock_rides_with_the_next_command_or_leaves_when_its_patience_ends() {
    let mut shard = Harness::new();
    shard.submit(riding_unlock(1), |_| {});
    assert_eq!(shard.run(), NOTHING);
    shard.write("bob", "");
    assert_eq!(shard.run(), ["bob", "unlock 1"]);

    // A Lock may need the same users, so the Unlock goes first.
    shard.submit(riding_unlock(2), |_| {});
    shard.submit(Kind::Lock(lock_on_ada(3)), |_| {});
    assert_eq!(shard.run(), ["unlock 2", "lock 3"]);

    // It also takes effect if its sender has died meanwhile.
    shard.submit(riding_unlock(3), |_| {});
    assert_eq!(shard.run(), NOTHING);
    shard.clients.clear();
    assert_eq!(
        shard.scheduler.due_at(),
        Some(Instant::now() + UNLOCK_PATIENCE)
    );
    tokio::time::advance(UNLOCK_PATIENCE).await;
    assert_eq!(shard.run(), ["unlock 3"]);
    assert_eq!(shard.scheduler.due_at(), None);
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_for_an_unlock_that_rides() {
    let mut shard = Harness::new();
    shard.submit(riding_unlock(1), |_| {});
    shard.write("ada", "");
    shard.defer_next(behind_first_transaction());
    assert_eq!(shard.run(), ["unlock 1", "ada"]);

    shard.write("ada", "");
    shard.defer_next(behind_first_transaction());
    shard.submit(riding_unlock(1), |_| {});
    assert_eq!(shard.run(), ["unlock 1", "ada"]);

    let contention = shard.scheduler.contention.clone();
    shard.submit(riding_unlock(2), |_| {});
    assert_eq!(shard.run(), NOTHING);
    let _read = contention.begin_read_wait();
    assert_eq!(shard.run(), ["unlock 2"]);
}

#[tokio::test(start_paused = true)]
async fn a_commit_passes_its_lock_on_without_waiting_for_its_answer() {
    let mut harness = Harness::new();
    let first = harness.begin("first", "a");
    let _second = harness.begin("second", "a");
    let _third = harness.begin("third", "a");
    assert_eq!(harness.run(), ["first"]);

    harness.submit(put("commit", ""), |envelope| {
        envelope.releases = Some(first.request.clone())
    });
    assert_eq!(harness.run(), ["commit", "second"]);

    // The first holder has nothing left to release.
    drop(first);
    assert_eq!(harness.run(), NOTHING);
}
