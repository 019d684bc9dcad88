//! The laws of timers and messages, with random inputs:
//!
//! - What is held does not run, and everything else does, once and in order.
//! - A drop deletes and counts all that it selects, wherever it is interrupted.
//! - A drop neither holds nor deletes what is stored after it began, whatever the clock says.
//! - Full queues do not wait for each other, and stay bounded.
//! - An import stores each timer and message once, however often it is repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::MemoryShard;
use cirrus_kv::timers::Timer;
use cirrus_proto::internal::v1::{
    ChangeUserTimers, ShardTimers, StoredTimerJob, Table, TimerOutcome,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{
    self, ChangeMatchingTimersRequest, ChangeTimersRequest, ImportTimersRequest, ListTimersRequest,
    ListTimersResponse, LuaValue, TimerAction, TimerPause, TimerState,
};
use cirrus_proto::{Failure, Reason};
use cirrus_timer_engine::{self as timers, DueScan, HandlerCall, Holds, NO_DROP};
use proptest::collection::vec;
use proptest::prelude::*;

const USERS: [&str; 4] = ["ada", "bob", "eve", "dan"];
const LIBRARIES: [&str; 2] = ["bank", "shop"];
const HOUR_MS: u64 = 60 * 60 * 1000;

fn call(receiver: &str, library: &str, value: impl Into<LuaValue>) -> HandlerCall {
    HandlerCall {
        procedure: format!("{library}.handle"),
        key: Bytes::from(receiver.to_owned()),
        value: value.into(),
        spared_by: Vec::new(),
    }
}

struct Shard {
    memory: MemoryShard,
    holds: Arc<Holds>,
}

impl Shard {
    fn new() -> Shard {
        Shard {
            memory: MemoryShard::starting_at(1000, Limits::DEFAULT),
            holds: Arc::default(),
        }
    }

    fn send(&mut self, sender: &'static str, call: HandlerCall) -> Result<(), Failure> {
        self.memory
            .try_run(|tx| timers::send(tx, &sender.into(), call))
    }

    fn wait(&mut self, duration_ms: u64) {
        self.memory
            .advance_to(self.memory.head.clock_ms + duration_ms);
    }

    /// Returns what one pass through the due index finds, and advances the head as a worker does.
    fn due(&mut self) -> Vec<Timer> {
        let holds = self.holds.clone();
        self.memory.run(|tx| {
            let mut due = Vec::new();
            if let Some(mut scan) = DueScan::begin(tx.head(), &holds) {
                for (id, _) in scan.next(tx, usize::MAX, &BTreeSet::new()).unwrap() {
                    due.push(Timer::due(tx, &id).unwrap().unwrap());
                }
                timers::advance(tx, &holds).unwrap();
            }
            due
        })
    }

    /// Runs all that can run, with handlers that do nothing. Returns it in that order.
    fn run_all(&mut self) -> Vec<Timer> {
        let mut ran = Vec::new();
        loop {
            let due = self.due();
            if due.is_empty() {
                return ran;
            }
            for timer in due {
                self.memory.try_run(|tx| timer.begin_attempt(tx)).unwrap();
                ran.push(timer);
            }
        }
    }

    fn fail(&mut self, timer: Timer, failure: Failure) -> TimerOutcome {
        self.memory.run(|tx| timers::fail(timer, tx, failure))
    }

    fn fail_all_due(&mut self) {
        for timer in self.due() {
            self.fail(timer, Failure::new(Reason::ProcedureFailed, "poison"));
        }
    }

    fn page(&self, drop_token: u64, request: ListTimersRequest) -> ListTimersResponse {
        let query = ShardTimers {
            request: Some(request),
            slots: None,
            drop_token,
        };
        timers::list(&self.memory.view, &query).unwrap()
    }

    fn list(&self) -> Vec<v1::Timer> {
        let page = self.page(
            NO_DROP,
            ListTimersRequest {
                page_size: 1000,
                with_values: true,
                ..ListTimersRequest::default()
            },
        );
        assert!(page.next_page_token.is_empty());
        page.timers
    }

    fn change(&mut self, action: TimerAction, listed: Vec<v1::Timer>) {
        self.change_for(NO_DROP, action, listed);
    }

    fn change_for(&mut self, drop_token: u64, action: TimerAction, listed: Vec<v1::Timer>) {
        let request = ChangeTimersRequest {
            timers: listed,
            action: action.into(),
        };
        for user in USERS {
            let command = ChangeUserTimers {
                user: user.into(),
                request: Some(request.clone()),
                drop_token,
            };
            self.memory
                .try_run(|tx| timers::change(tx, &command))
                .unwrap();
        }
    }

    fn census(&self) -> v1::TimerHealth {
        timers::census(&self.memory.begin()).unwrap()
    }
}

/// A timer or a message that a test stores. Its value is its position among them.
#[derive(Clone, Debug)]
struct Planned {
    user: &'static str,
    /// `None` for a timer.
    receiver: Option<&'static str>,
    library: &'static str,
}

impl Planned {
    fn store(&self, shard: &mut Shard, number: usize) {
        let receiver = self.receiver.unwrap_or(self.user);
        let call = HandlerCall {
            spared_by: shard.holds.drop_tokens(),
            ..call(receiver, self.library, number as i64)
        };
        if self.receiver.is_some() {
            shard.send(self.user, call).unwrap();
            return;
        }
        let name = Bytes::from(number.to_string());
        shard
            .memory
            .try_run(|tx| timers::set(tx, crate::set_by(self.library), name, 0, call))
            .unwrap();
    }

    fn is_covered_by(&self, pause: &TimerPause) -> bool {
        let is_party = |user: &Bytes| {
            user == self.user || self.receiver.is_some_and(|receiver| user == receiver)
        };
        let has_user = pause.users.is_empty() || pause.users.iter().any(is_party);
        has_user && (pause.procedure.is_empty() || pause.procedure == self.library)
    }

    fn shares_queue_with(&self, other: &Planned) -> bool {
        self.receiver.is_some() && self.receiver == other.receiver && self.user == other.user
    }
}

fn number_of(timer: &Timer) -> usize {
    match timer.call().unwrap().values[0].kind {
        Some(v1::lua_value::Kind::Int64(number)) => number as usize,
        ref other => panic!("{other:?}"),
    }
}

/// Checks that the messages of each queue have run in the order in which they were stored.
fn assert_in_order(ran: &[Timer]) {
    let mut last_numbers = BTreeMap::new();
    for message in ran.iter().filter(|timer| !timer.id.receiver.is_empty()) {
        let queue = (&message.id.user, &message.id.receiver);
        let last = last_numbers.insert(queue, number_of(message));
        assert!(last < Some(number_of(message)), "{message:?} is late");
    }
}

fn sorted_numbers(ran: &[Timer]) -> Vec<usize> {
    let mut numbers: Vec<usize> = ran.iter().map(number_of).collect();
    numbers.sort_unstable();
    numbers
}

fn any_user() -> impl Strategy<Value = &'static str> {
    prop::sample::select(USERS.to_vec())
}

fn any_library() -> impl Strategy<Value = &'static str> {
    prop::sample::select(LIBRARIES.to_vec())
}

fn any_planned() -> impl Strategy<Value = Planned> {
    let receiver = prop::option::weighted(0.8, any_user());
    (any_user(), receiver, any_library()).prop_map(|(user, receiver, library)| Planned {
        user,
        receiver,
        library,
    })
}

fn any_pause() -> impl Strategy<Value = TimerPause> {
    let library = prop::option::of(any_library());
    (vec(any_user(), 0..3), library).prop_map(|(users, library)| TimerPause {
        users: users.into_iter().map(Bytes::from).collect(),
        procedure: library.unwrap_or_default().to_owned(),
        ..TimerPause::default()
    })
}

/// Returns the numbers of the waiting ones that no pause covers, and that are behind none that is.
fn runnable(waiting: &BTreeMap<usize, Planned>, pauses: &[TimerPause]) -> Vec<usize> {
    let mut held: Vec<&Planned> = Vec::new();
    let mut numbers = Vec::new();
    for (number, planned) in waiting {
        let is_paused = pauses.iter().any(|pause| planned.is_covered_by(pause));
        if is_paused || held.iter().any(|other| planned.shares_queue_with(other)) {
            held.push(planned);
        } else {
            numbers.push(*number);
        }
    }
    numbers
}

/// Makes one step of a job with small pages. An interrupted one ends after its page was counted.
fn step(shard: &mut Shard, job: &StoredTimerJob, is_interrupted: bool) -> StoredTimerJob {
    let drop_token = timers::drop_token(job);
    let page = shard.page(
        drop_token,
        ListTimersRequest {
            page_size: 3,
            ..timers::next_page_request(job)
        },
    );
    let step = timers::plan_step(job, page);
    if is_interrupted {
        return step.counted;
    }
    shard.change_for(drop_token, TimerAction::Drop, step.timers.clone());
    step.changed(step.counted.clone())
}

/// Returns a new job that drops everything.
fn drop_of_all(job_id: &str) -> StoredTimerJob {
    StoredTimerJob {
        request: Some(ChangeMatchingTimersRequest {
            job_id: job_id.to_owned(),
            action: TimerAction::Drop.into(),
            ..ChangeMatchingTimersRequest::default()
        }),
        ..StoredTimerJob::default()
    }
}

/// Stores a timer or a message as an import does, with a time of creation from long ago.
fn import_planned(shard: &mut Shard, planned: &Planned, number: usize) {
    let mut old = Shard::new();
    planned.store(&mut old, number);
    let timer = v1::Timer {
        created_at_ms: 1,
        exported_at_ms: 1,
        ..old.list().remove(0)
    };
    let request = ImportTimersRequest {
        timers: vec![timer],
        if_absent: false,
    };

    let holds = shard.holds.clone();
    shard.memory.run(|tx| {
        let before = tx.savepoint();
        assert_eq!(timers::import(tx, &request).unwrap(), 1);
        timers::spare_written_after(tx, before, &holds).unwrap();
    });
}

#[test]
fn a_drop_spares_a_timer_that_is_set_again_after_it_was_listed() {
    let timer = Planned {
        user: "ada",
        receiver: None,
        library: "bank",
    };
    let mut shard = Shard::new();
    timer.store(&mut shard, 0);
    let job = drop_of_all("first");
    shard.holds = Arc::new(Holds::new(&[], std::slice::from_ref(&job)));
    let listed = shard.list();

    timer.store(&mut shard, 0);
    shard.change_for(timers::drop_token(&job), TimerAction::Drop, listed);
    assert_eq!(shard.list().len(), 1);

    // A later drop owes it nothing.
    let later = step(&mut shard, &drop_of_all("second"), false);
    assert_eq!(later.changed, 1);
    assert_eq!(shard.list(), []);
}

proptest! {
    /// The shard's clock stands still, so no time could tell the earlier ones from the later ones.
    #[test]
    fn a_drop_takes_exactly_what_was_stored_before_it_began(
        earlier in vec(any_planned(), 0..20),
        later in vec((any_planned(), any::<bool>(), any::<bool>()), 0..20),
    ) {
        let mut shard = Shard::new();
        for (number, planned) in earlier.iter().enumerate() {
            planned.store(&mut shard, number);
        }
        let mut job = drop_of_all("job");
        let later_numbers = earlier.len()..earlier.len() + later.len();

        let mut ran = Vec::new();
        for (number, (planned, is_imported, makes_step)) in later_numbers.clone().zip(later) {
            shard.holds = Arc::new(Holds::new(&[], std::slice::from_ref(&job)));
            if is_imported {
                import_planned(&mut shard, &planned, number);
            } else {
                planned.store(&mut shard, number);
            }
            if makes_step && !job.is_done {
                job = step(&mut shard, &job, false);
            }

            // Only a message can have to wait, behind one that is going to be dropped.
            ran.extend(shard.run_all());
            let has_run = ran.iter().any(|timer| number_of(timer) == number);
            prop_assert!(has_run || planned.receiver.is_some());
        }
        while !job.is_done {
            job = step(&mut shard, &job, false);
        }

        shard.holds = Arc::default();
        ran.extend(shard.run_all());
        prop_assert_eq!(job.changed, earlier.len() as u64);
        prop_assert_eq!(sorted_numbers(&ran), Vec::from_iter(later_numbers));
        assert_in_order(&ran);
    }

    #[test]
    fn exactly_what_no_pause_holds_runs_once_and_in_order(
        mut rounds in vec((vec(any_planned(), 0..8), vec(any_pause(), 0..3), 0..3_u64), 1..10),
    ) {
        rounds.push((Vec::new(), Vec::new(), 0));
        let mut shard = Shard::new();
        let mut waiting = BTreeMap::new();
        let mut all_ran = Vec::new();
        for (stored, pauses, wait_ms) in rounds {
            for planned in stored {
                let number = waiting.len() + all_ran.len();
                planned.store(&mut shard, number);
                waiting.insert(number, planned);
            }
            shard.holds = Arc::new(Holds::new(&pauses, &[]));
            shard.wait(wait_ms);

            let ran = shard.run_all();
            let expected = runnable(&waiting, &pauses);
            prop_assert_eq!(&sorted_numbers(&ran), &expected);
            waiting.retain(|number, _| !expected.contains(number));
            all_ran.extend(ran);

            // What is held causes no further passes.
            prop_assert!(DueScan::begin(&shard.memory.head, &shard.holds).is_none());
        }
        assert_in_order(&all_ran);
        prop_assert_eq!(shard.memory.view.count(Table::Objects), 0);
    }

    #[test]
    fn an_interrupted_drop_counts_all_that_it_selects_and_lets_none_of_it_run(
        stored in vec(any_planned(), 0..60),
        user in prop::option::of(any_user()),
        library in prop::option::of(any_library()),
        limit in prop_oneof![Just(0), 1..20_u64],
        interruptions in vec(any::<bool>(), 0..20),
    ) {
        let mut shard = Shard::new();
        for (number, planned) in stored.iter().enumerate() {
            planned.store(&mut shard, number);
        }
        let is_selected = |planned: &Planned| {
            user.is_none_or(|user| user == planned.user)
                && library.is_none_or(|library| library == planned.library)
        };
        let selected_count = stored.iter().filter(|planned| is_selected(planned)).count() as u64;

        let mut job = StoredTimerJob {
            request: Some(ChangeMatchingTimersRequest {
                action: TimerAction::Drop.into(),
                user: user.unwrap_or_default().into(),
                procedure: library.unwrap_or_default().to_owned(),
                limit,
                ..ChangeMatchingTimersRequest::default()
            }),
            ..StoredTimerJob::default()
        };
        let mut interruptions = interruptions.into_iter();
        let mut ran = Vec::new();
        while !job.is_done {
            shard.holds = Arc::new(Holds::new(&[], std::slice::from_ref(&job)));
            ran.extend(shard.run_all());
            job = step(&mut shard, &job, interruptions.next().unwrap_or(false));
        }
        prop_assert!(!ran.iter().any(|timer| is_selected(&stored[number_of(timer)])));

        shard.holds = Arc::new(Holds::new(&[], std::slice::from_ref(&job)));
        ran.extend(shard.run_all());
        let dropped_count = if limit == 0 { selected_count } else { selected_count.min(limit) };
        prop_assert_eq!(job.changed, dropped_count);
        prop_assert_eq!(ran.len() as u64, stored.len() as u64 - dropped_count);
        assert_in_order(&ran);
    }

    #[test]
    fn a_repeated_import_stores_each_once_and_in_order(
        stored in vec(any_planned(), 1..40),
        partial_lengths in vec(0..40_usize, 0..4),
    ) {
        let mut old = Shard::new();
        for (number, planned) in stored.iter().enumerate() {
            planned.store(&mut old, number);
        }
        old.fail_all_due();
        let exported = old.list();

        let mut new = Shard::new();
        let mut ran = Vec::new();
        let lengths = partial_lengths.into_iter().chain([exported.len(); 2]);
        for (attempt, length) in lengths.enumerate() {
            for timer in exported.iter().take(length) {
                // Even a later export of the same timers stores none of them again.
                let timer = v1::Timer { exported_at_ms: attempt as u64 + 1, ..timer.clone() };
                timers::check_imported(&timer).unwrap();
                let request = ImportTimersRequest { timers: vec![timer], if_absent: false };
                new.memory.try_run(|tx| timers::import(tx, &request)).unwrap();
            }
            ran.extend(new.run_all());
        }
        prop_assert_eq!(sorted_numbers(&ran), Vec::from_iter(0..stored.len()));
        assert_in_order(&ran);

        // In the cluster that it is from, an export finds everything still there.
        let timers = exported.iter().map(|timer| v1::Timer { exported_at_ms: 1, ..timer.clone() });
        let request = ImportTimersRequest { timers: timers.collect(), if_absent: false };
        prop_assert_eq!(old.memory.try_run(|tx| timers::import(tx, &request)).unwrap(), 0);
    }
}

/// Returns a large message, whose name says how many more times it will be passed on.
fn large(receiver: &str, hops: usize) -> HandlerCall {
    call(receiver, &hops.to_string(), Bytes::from(vec![0; 60_000]))
}

/// Sends large messages until one is refused. Returns how many were accepted.
fn fill(shard: &mut Shard, sender: &'static str, receiver: &str, hops: usize) -> usize {
    let mut count = 0;
    while shard.send(sender, large(receiver, hops)).is_ok() {
        count += 1;
    }
    count
}

/// Runs the handler of a large message, which sends `copies` to `next` if it has hops left. Returns
/// whether it was delivered.
fn pass_on(shard: &mut Shard, message: Timer, next: &str, copies: usize) -> bool {
    let (hops, _) = message.stored.procedure.split_once('.').unwrap();
    let hops: usize = hops.parse().unwrap();
    let handled = shard.memory.try_run(|tx| {
        message.begin_attempt(tx)?;
        if hops > 0 {
            for _ in 0..copies {
                timers::send(tx, &message.id.receiver, large(next, hops - 1))?;
            }
        }
        Ok(())
    });

    let Err(failure) = handled else {
        return true;
    };
    assert_eq!(failure.reason, Reason::TimersFull);
    assert_eq!(shard.fail(message, failure), TimerOutcome::Postponed);
    false
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// Each user passes on to one other, so there is always a cycle, often with queues that feed
    /// it. Some queues get more turns than others.
    #[test]
    fn full_queues_in_any_cycle_deliver_all_that_was_accepted(
        successors in vec(any_user(), USERS.len()),
        copies in 1..3_usize,
        hops in 1..3_usize,
        turns in vec(1..60_usize, USERS.len()),
    ) {
        let index_of = |user: &[u8]| USERS.iter().position(|name| name.as_bytes() == user).unwrap();
        let mut shard = Shard::new();
        let mut accepted = 0;
        for (sender, receiver) in USERS.into_iter().zip(&successors) {
            accepted += fill(&mut shard, sender, receiver, hops);
        }

        let mut delivered = 0;
        while shard.memory.view.count(Table::Objects) > 0 {
            let delivered_before = delivered;
            shard.wait(HOUR_MS);
            for first in shard.due() {
                let next = successors[index_of(&first.id.receiver)];
                for _ in 0..turns[index_of(&first.id.user)] {
                    let Some(message) = Timer::due(&shard.memory.begin(), &first.id).unwrap() else {
                        break;
                    };
                    delivered += usize::from(pass_on(&mut shard, message, next, copies));
                }
            }
            prop_assert!(delivered > delivered_before, "all queues wait for each other");
        }

        let per_accepted: usize = (0..=hops as u32).map(|hop| copies.pow(hop)).sum();
        prop_assert_eq!(delivered, accepted * per_accepted);
    }
}

#[test]
fn a_receiver_that_takes_nothing_stops_those_who_feed_its_queue() {
    let mut shard = Shard::new();
    let mut passed_on = 0;
    let mut capacity = 0;
    for _ in 0..5 {
        capacity = capacity.max(fill(&mut shard, "ada", "bob", 1));
        shard.wait(HOUR_MS);
        while let Some(message) = shard.due().into_iter().find(|due| due.id.user == "ada") {
            passed_on += usize::from(pass_on(&mut shard, message, "eve", 1));
        }
    }
    assert!(
        (capacity..capacity * 5 / 4).contains(&passed_on),
        "{passed_on} are in a queue for {capacity}"
    );
}

#[test]
fn handlers_that_multiply_their_messages_end_at_the_reserve() {
    let mut shard = Shard::new();
    shard.send("ada", large("ada", 100)).unwrap();

    let mut count = 1;
    loop {
        let message = shard.due().remove(0);
        if !pass_on(&mut shard, message, "ada", 11) {
            break;
        }
        count += 10;
        assert!(
            count * 60_000 <= cirrus_kv::timers::RESERVE_FACTOR * cirrus_kv::timers::USER_BYTES_MAX
        );
    }

    shard.wait(HOUR_MS);
    assert_eq!(shard.census().blocked_messages, count);
}

#[test]
fn the_census_counts_what_needs_an_operator_until_it_is_retried_or_dropped() {
    let mut shard = Shard::new();
    for number in 0..5_i64 {
        shard.send("ada", call("bob", "bank", number)).unwrap();
    }
    shard.fail_all_due();
    assert!(shard.memory.head.has_timer_failures);
    assert_eq!(shard.census(), v1::TimerHealth::default());

    shard.wait(HOUR_MS);
    let failing = v1::TimerHealth {
        failing: 1,
        blocked_queues: 1,
        blocked_messages: 5,
        ..v1::TimerHealth::default()
    };
    assert_eq!(shard.census(), failing);

    while shard.list()[0].state() != TimerState::Failed {
        shard.wait(HOUR_MS);
        shard.fail_all_due();
    }
    let listed = shard.list();
    shard.change(TimerAction::Drop, listed[2..4].to_vec());
    let failed = v1::TimerHealth {
        failed: 1,
        failing: 0,
        blocked_messages: 3,
        ..failing
    };
    assert_eq!(shard.census(), failed);

    shard.change(TimerAction::Retry, listed);
    assert_eq!(shard.census(), v1::TimerHealth::default());
    assert_eq!(sorted_numbers(&shard.run_all()), [0, 1, 4]);
}
