//! Tests that requests take effect exactly once: with repeated, reused, acknowledged and expired
//! request ids.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use cirrus_kv::sessions::{self, Admission, OpenSessions, SmallReplies};
use cirrus_kv::{MemoryShard, evaluate, record_of};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Caller, ChangeItem, Command, CommandFailure, Effect, ItemMode, Proposal, Reply, StoredReply,
    StoredSession, SweepExpired, Table, reply,
};
use cirrus_proto::v1::{
    BatchRequest, CallRequest, IncrementRequest, PutRequest, RequestId, WriteOperation,
    write_operation,
};
use proptest::prelude::*;
use prost::Message;

use crate::shard::{Shard, bytes, increment, pairs, put, request_id};

fn incr(client: &str, sequence: u64, acknowledged_below: u64) -> Kind {
    Kind::Increment(IncrementRequest {
        request_id: request_id(client, sequence, acknowledged_below),
        ..increment("n", 1)
    })
}

/// Returns an increment that was first sent at this time.
fn incr_sent_at(client: &str, sequence: u64, sent_at_ms: u64) -> Kind {
    let request_id = request_id(client, sequence, 0).map(|id| RequestId { sent_at_ms, ..id });
    Kind::Increment(IncrementRequest {
        request_id,
        ..increment("n", 1)
    })
}

/// Returns the number of stored replies, and the sequences whose replies the sessions list as
/// stored.
fn kept(shard: &Shard) -> (usize, Vec<u64>) {
    let mut replies = 0;
    let mut sequences = Vec::new();
    for (key, stored) in pairs(&shard.memory.view, Table::Sessions) {
        match key[0] {
            1 => sequences.extend(StoredSession::decode(stored).unwrap().kept_sequences),
            2 => {
                assert_eq!(StoredReply::decode(stored).unwrap().fingerprint.len(), 8);
                replies += 1;
            }
            _ => {}
        }
    }
    (replies, sequences)
}

#[test]
fn a_repeated_request_gets_the_first_reply_and_changes_nothing() {
    let mut shard = Shard::new();
    let first = shard.run(incr("c", 1, 0)).unwrap();
    shard.run(incr("c", 2, 0)).unwrap();
    assert_eq!(shard.run(incr("c", 1, 0)).unwrap(), first);
    assert!(shard.memory.last_effects.is_empty());
    assert_eq!(shard.text("n").as_deref(), Some("2"));
    shard.run(incr("another", 1, 0)).unwrap();
    assert_eq!(
        shard.text("n").as_deref(),
        Some("3"),
        "ids of different clients are different"
    );
}

#[test]
fn what_is_acknowledged_meanwhile_does_not_make_a_request_another_one() {
    let mut shard = Shard::new();
    shard.run(incr("c", 1, 0)).unwrap();
    let first = shard.run(incr("c", 2, 0)).unwrap();
    assert_eq!(shard.run(incr("c", 2, 2)).unwrap(), first);
}

#[test]
fn an_id_with_other_contents_is_refused() {
    let mut shard = Shard::new();
    shard.run(incr("c", 1, 0)).unwrap();
    let other = IncrementRequest {
        request_id: request_id("c", 1, 0),
        ..increment("n", 2)
    };
    assert_eq!(
        shard.reason(Kind::Increment(other)),
        Reason::RequestIdReused
    );
    let other = PutRequest {
        request_id: request_id("c", 1, 0),
        ..put("n", "1")
    };
    assert_eq!(shard.reason(Kind::Put(other)), Reason::RequestIdReused);
    assert_eq!(shard.text("n").as_deref(), Some("1"));
}

#[test]
fn an_acknowledged_reply_is_forgotten_and_its_id_never_evaluated_again() {
    let mut shard = Shard::new();
    for sequence in 1..=3 {
        shard.run(incr("c", sequence, 0)).unwrap();
    }
    shard.run(incr("c", 4, 3)).unwrap();
    assert_eq!(kept(&shard), (2, vec![3, 4]));
    for sequence in [1, 2] {
        assert_eq!(
            shard.reason(incr("c", sequence, 0)),
            Reason::RequestIdExpired
        );
    }
    assert_eq!(shard.text("n").as_deref(), Some("4"));
    assert_eq!(shard.evaluated, 4);
    shard.run(incr("c", 3, 0)).unwrap();
    assert_eq!(shard.evaluated, 4);
}

#[test]
fn a_session_keeps_a_bounded_number_of_replies() {
    let mut shard = Shard::new();
    shard.memory.limits.session_replies = 100;
    for sequence in 1..=100 {
        shard.run(incr("c", sequence, 0)).unwrap();
    }
    assert_eq!(shard.reason(incr("c", 101, 0)), Reason::SessionFull);
    assert_eq!(
        shard.reason(incr("c", 101, 1)),
        Reason::SessionFull,
        "acknowledging nothing frees nothing"
    );
    shard.run(incr("c", 50, 0)).unwrap();
    shard.run(incr("c", 101, 2)).unwrap();
    // One request drops a limited number of replies; a few more requests drop the rest.
    shard.run(incr("c", 102, 102)).unwrap();
    let (after_one, _) = kept(&shard);
    assert!((50..100).contains(&after_one), "{after_one} kept");
    assert_eq!(
        shard.reason(incr("c", 90, 0)),
        Reason::RequestIdExpired,
        "even while its reply is still there"
    );
    for sequence in 103..=120 {
        shard.run(incr("c", sequence, sequence)).unwrap();
    }
    assert_eq!(kept(&shard), (1, vec![120]));
    assert_eq!(shard.text("n").as_deref(), Some("120"));
}

#[test]
fn an_id_stays_unused_until_a_reply_is_remembered() {
    let mut shard = Shard::new();
    shard.run(Kind::Put(put("n", "text"))).unwrap();
    assert_eq!(shard.reason(incr("c", 1, 0)), Reason::NotANumber);
    assert_eq!(shard.memory.view.count(Table::Sessions), 0);
    shard.run(Kind::Put(put("n", "1"))).unwrap();
    shard.run(incr("c", 1, 0)).unwrap();
    assert_eq!(shard.text("n").as_deref(), Some("2"));
}

#[test]
fn a_procedures_own_error_is_remembered_like_any_reply() {
    let mut memory = MemoryShard::default();
    let call = CallRequest {
        procedure: "l.f".into(),
        key: bytes("k"),
        args: vec![],
        request_id: request_id("c", 1, 0),
        ..Default::default()
    };
    let command = Command::own(Kind::Call(call));
    let metadata = HashMap::from([("line".to_owned(), "3".to_owned())]);
    let failure = CommandFailure {
        reason: "PROCEDURE_FAILED".into(),
        message: "no".into(),
        metadata,
    };
    let reply = Reply {
        kind: Some(reply::Kind::Failure(failure)),
    };
    crate::shard::run_alone(&mut memory, &command, |tx| {
        assert_eq!(sessions::admit(tx, &command)?, Admission::New);
        let savepoint = tx.savepoint();
        tx.put(bytes("k"), bytes("half done"), 0, 0)?;
        tx.rollback_to(savepoint);
        sessions::remember(tx, &command, &reply)
    })
    .unwrap();
    assert_eq!(memory.view.count(Table::Data), 0);
    let mut tx = memory.begin();
    assert_eq!(
        sessions::admit(&mut tx, &command).unwrap(),
        Admission::Repeat(Box::new(reply))
    );
}

#[test]
fn a_reply_can_be_remembered_in_another_transaction_than_the_admitting_one() {
    let mut memory = MemoryShard::default();
    let command = Command::own(incr("c", 1, 0));
    let mut tx = memory.begin();
    assert_eq!(sessions::admit(&mut tx, &command).unwrap(), Admission::New);
    let reply = crate::shard::run_alone(&mut memory, &command, |tx| {
        let reply = evaluate(&command, tx)?;
        sessions::remember(tx, &command, &reply)?;
        Ok(reply)
    })
    .unwrap();
    let mut tx = memory.begin();
    assert_eq!(
        sessions::admit(&mut tx, &command).unwrap(),
        Admission::Repeat(Box::new(reply))
    );
}

#[test]
fn a_command_at_the_write_set_limit_succeeds_with_an_id_as_without() {
    let mut shard = Shard::new();
    shard.memory.limits.write_set_bytes = 1024;
    let value = "v".repeat(1000);
    let operations = vec![WriteOperation {
        operation: Some(write_operation::Operation::Put(put("key", &value))),
    }];
    shard
        .run(Kind::Batch(BatchRequest {
            operations,
            request_id: request_id("c", 1, 0),
        }))
        .unwrap();
    assert_eq!(shard.text("key"), Some(value));
}

#[test]
fn a_busy_session_writes_its_idle_index_entry_once_a_minute() {
    let mut shard = Shard::new();
    shard.now_ms = 60_000 * 100;
    let idle_writes = |shard: &Shard| {
        shard
            .memory
            .last_effects
            .iter()
            .filter(|effect| effect.table() == Table::Sessions && effect.key[0] == 3)
            .count()
    };
    shard.run(incr("c", 1, 0)).unwrap();
    assert_eq!(idle_writes(&shard), 1);
    shard.now_ms += 59_999;
    shard.run(incr("c", 2, 0)).unwrap();
    assert_eq!(idle_writes(&shard), 0);
    shard.now_ms += 1;
    shard.run(incr("c", 3, 0)).unwrap();
    assert_eq!(
        idle_writes(&shard),
        2,
        "out of the old minute, into the new one"
    );
    assert_eq!(
        pairs(&shard.memory.view, Table::Sessions)
            .iter()
            .filter(|(key, _)| key[0] == 3)
            .count(),
        1
    );
}

#[test]
fn an_idle_session_is_swept_and_a_busy_one_is_kept() {
    let mut shard = Shard::new();
    shard.run(incr("idle", 1, 0)).unwrap();
    shard.run(incr("busy", 1, 0)).unwrap();
    shard.now_ms += shard.memory.limits.session_idle_ms - 1;
    let first = shard.run(incr("busy", 2, 0)).unwrap();
    assert_eq!(shard.sweep(100).removed, 0, "not idle for long enough");
    shard.now_ms += 60_001;
    assert_eq!(shard.sweep(100).removed, 2, "one reply and one session");
    assert_eq!(kept(&shard), (2, vec![1, 2]));
    assert_eq!(shard.run(incr("busy", 2, 0)).unwrap(), first);
    shard.now_ms += shard.memory.limits.session_idle_ms + 60_000;
    shard.sweep(100);
    assert_eq!(shard.memory.view.count(Table::Sessions), 0);
}

#[test]
fn a_session_swept_in_part_refuses_what_it_forgot() {
    let mut shard = Shard::new();
    for sequence in 1..=5 {
        shard.run(incr("c", sequence, 0)).unwrap();
    }
    shard.now_ms += shard.memory.limits.session_idle_ms + 60_000;
    let outcome = shard.sweep(3);
    assert_eq!((outcome.removed, outcome.more), (3, true));
    assert_eq!(kept(&shard), (2, vec![4, 5]));
    for sequence in 1..=3 {
        assert_eq!(
            shard.reason(incr("c", sequence, 0)),
            Reason::RequestIdExpired
        );
    }
    shard.run(incr("c", 4, 0)).unwrap();
    assert_eq!(shard.evaluated, 6, "five increments and a sweep");
    let rest: Vec<_> = (0..2)
        .map(|_| shard.sweep(2))
        .map(|outcome| (outcome.removed, outcome.more))
        .collect();
    assert_eq!(rest, [(2, true), (1, false)]);
    assert_eq!(shard.memory.view.count(Table::Sessions), 0);
}

#[test]
fn a_copy_that_arrives_after_its_session_was_removed_does_not_run_again() {
    let mut shard = Shard::new();
    let request = incr_sent_at("c", 1, shard.now_ms);
    shard.run(request.clone()).unwrap();
    shard.now_ms += shard.memory.limits.session_idle_ms + 60_000;
    shard.sweep(100);
    assert_eq!(shard.memory.view.count(Table::Sessions), 0);
    assert_eq!(shard.reason(request), Reason::RequestIdExpired);
    assert_eq!(shard.text("n").as_deref(), Some("1"));
}

#[test]
fn a_copy_without_a_time_is_recognised_only_while_its_session_exists() {
    let mut shard = Shard::new();
    shard.run(incr("c", 1, 0)).unwrap();
    shard.now_ms += shard.memory.limits.session_idle_ms;
    shard.run(incr("c", 1, 0)).unwrap();
    assert_eq!(shard.text("n").as_deref(), Some("1"));
    shard.now_ms += 60_000;
    shard.sweep(100);
    shard.run(incr("c", 1, 0)).unwrap();
    assert_eq!(shard.text("n").as_deref(), Some("2"));
}

#[test]
fn a_new_request_may_be_nine_minutes_old_or_a_minute_ahead() {
    let mut shard = Shard::new();
    let now_ms = shard.now_ms;
    for (sequence, sent_at_ms) in (1..).zip([now_ms - 540_000, now_ms + 60_000]) {
        shard.run(incr_sent_at("c", sequence, sent_at_ms)).unwrap();
    }
    for sent_at_ms in [1, now_ms - 540_001, now_ms + 60_001, u64::MAX] {
        let refused = shard.run(incr_sent_at("c", 3, sent_at_ms)).unwrap_err();
        assert_eq!(refused.reason, Reason::RequestIdExpired);
        assert_eq!(refused.metadata["clock_ms"], now_ms.to_string());
        for number in [sent_at_ms, now_ms, 540_000, 60_000] {
            assert!(
                refused.message.contains(&number.to_string()),
                "{number} in {refused}"
            );
        }
    }
    assert_eq!(shard.text("n").as_deref(), Some("2"));
}

#[test]
fn a_client_whose_clock_is_a_day_wrong_can_take_the_time_from_the_refusal() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let mut shard = Shard::new();
    shard.now_ms = 20_000 * DAY_MS;
    for (client, clients_ms) in [
        ("behind", shard.now_ms - DAY_MS),
        ("ahead", shard.now_ms + DAY_MS),
    ] {
        let refused = shard.run(incr_sent_at(client, 1, clients_ms)).unwrap_err();
        assert_eq!(refused.refused_by_clock_ms(), Some(shard.now_ms));
        shard.now_ms += 1_000;
        shard
            .run(incr_sent_at(
                client,
                2,
                refused.refused_by_clock_ms().unwrap(),
            ))
            .unwrap();
    }
    assert_eq!(shard.text("n").as_deref(), Some("2"));
}

#[test]
fn a_kept_reply_is_returned_however_old_the_request_is() {
    let mut shard = Shard::new();
    let request = incr_sent_at("c", 1, shard.now_ms - 540_000);
    let first = shard.run(request.clone()).unwrap();
    // Later requests keep the session alive.
    for sequence in 2..=10 {
        shard.now_ms += shard.memory.limits.session_idle_ms - 1;
        shard.run(incr("c", sequence, 1)).unwrap();
        shard.sweep(100);
    }
    assert_eq!(shard.run(request.clone()).unwrap(), first);
    shard.run(incr("c", 11, 2)).unwrap();
    let acknowledged = shard.run(request).unwrap_err();
    assert_eq!(
        (acknowledged.reason, acknowledged.refused_by_clock_ms()),
        (Reason::RequestIdExpired, None)
    );
    assert_eq!(shard.text("n").as_deref(), Some("11"));
}

#[test]
fn malformed_ids_are_refused() {
    let mut shard = Shard::new();
    let long = "c".repeat(65);
    for (client, sequence, acknowledged_below) in
        [("", 1, 0), (&long[..], 1, 0), ("c", 0, 0), ("c", 1, 2)]
    {
        assert_eq!(
            shard.reason(incr(client, sequence, acknowledged_below)),
            Reason::InvalidField
        );
    }
    shard.run(incr(&"c".repeat(64), 1, 1)).unwrap();
}

proptest! {
    /// Clients send, repeat and acknowledge requests in any order, while the shard sweeps and its
    /// clock advances. Each sequence must change the counter at most once, and always get the same
    /// answer. (200 steps of at most 2.9 s are too short for a session to become idle.)
    #[test]
    fn no_sequence_is_evaluated_twice(
        steps in proptest::collection::vec((0usize..3, 1u64..40, 0u64..40, 0u64..2_900, any::<bool>()), 1..200),
    ) {
        let mut shard = Shard::new();
        shard.memory.limits.session_replies = 8;
        let clients = ["a", "bb", "ccc"];
        let mut answers: BTreeMap<(usize, u64), Reply> = BTreeMap::new();
        for (client, sequence, acknowledged_below, pause_ms, sweep) in steps {
            shard.now_ms += pause_ms;
            let evaluated = shard.evaluated;
            match shard.run(incr(clients[client], sequence, acknowledged_below.min(sequence))) {
                Ok(reply) => {
                    let first = answers.entry((client, sequence)).or_insert_with(|| reply.clone());
                    prop_assert_eq!(first, &reply);
                }
                Err(failure) => {
                    let refused = [Reason::RequestIdExpired, Reason::SessionFull];
                    prop_assert!(refused.contains(&failure.reason), "{}", failure);
                    prop_assert_eq!(shard.evaluated, evaluated);
                }
            }
            if sweep {
                shard.sweep(2);
                shard.evaluated -= 1;
            }
            let (replies, sequences) = kept(&shard);
            prop_assert_eq!(replies, sequences.len());
        }
        prop_assert_eq!(shard.text("n").map(|text| text.parse::<usize>().unwrap()), Some(shard.evaluated));
    }

    /// Copies of requests arrive at any time, and sessions are removed in the meantime. The
    /// clients' clocks are wrong by up to 20 minutes. Each request states when it was first sent,
    /// so it must change the counter at most once.
    #[test]
    fn no_request_that_states_its_time_is_evaluated_twice(
        clocks_ms in proptest::array::uniform3(0u64..2_400_000),
        steps in proptest::collection::vec((0usize..3, 1u64..4, 0u64..400_000, any::<bool>()), 1..100),
    ) {
        let mut shard = Shard::new();
        shard.now_ms = 1_200_000;
        let clients = ["a", "bb", "ccc"];
        let mut requests = BTreeMap::new();
        let mut evaluated = BTreeSet::new();
        for (client, sequence, pause_ms, sweep) in steps {
            shard.now_ms += pause_ms;
            let clients_ms = shard.now_ms - 1_200_000 + clocks_ms[client];
            let first_sent = || incr_sent_at(clients[client], sequence, clients_ms.max(1));
            let request = requests.entry((client, sequence)).or_insert_with(first_sent).clone();
            let before = shard.evaluated;
            if let Err(failure) = shard.run(request) {
                prop_assert_eq!(failure.reason, Reason::RequestIdExpired);
            }
            if shard.evaluated > before {
                prop_assert!(evaluated.insert((client, sequence)), "{} of {} ran twice", sequence, clients[client]);
            }
            if sweep {
                shard.sweep(100);
            }
        }
    }
}

#[test]
fn merged_sessions_remember_requests_whose_replies_are_missing_or_differ() {
    let mut one = Shard::new();
    let mut other = Shard::new();
    let mut merged = Shard::new();
    let first = one.run(incr("c", 1, 0)).unwrap();
    one.run(incr("c", 2, 0)).unwrap();
    other.run(incr("c", 2, 0)).unwrap();
    other.run(incr("c", 3, 0)).unwrap();
    let mut lacking = other.memory.view.table(Table::Sessions).clone();
    lacking.retain(|key, _| !(sessions::is_reply_key(key) && key.ends_with(&[3])));
    merged.memory.view.apply(
        &sessions::merge([one.memory.view.table(Table::Sessions), &lacking], false).unwrap(),
    );
    assert_eq!(merged.run(incr("c", 1, 0)).unwrap(), first);
    assert_eq!(
        [2, 3].map(|sequence| merged.reason(incr("c", sequence, 0))),
        [Reason::RequestIdExpired; 2]
    );
    assert_eq!(merged.evaluated, 0);
}

const INLINE: SmallReplies = SmallReplies::Inline;
const ENCRYPTED: SmallReplies = SmallReplies::OwnRecords;

type Answer = Result<Reply, Reason>;

/// What a batch sends to its clients, and to the log.
#[derive(Default)]
struct Batch {
    answers: Vec<Answer>,
    proposal: Proposal,
}

/// Evaluates commands as one batch, like a shard's executor, and applies their effects.
fn run_batch(memory: &mut MemoryShard, storing: SmallReplies, commands: &[Command]) -> Batch {
    let mut open = OpenSessions::new(storing);

    let mut batch = Batch::default();
    for command in commands {
        let outcome = run_in_batch(memory, &mut open, command, &mut batch.proposal);
        batch
            .answers
            .push(outcome.map_err(|failure| failure.reason));
    }

    let effects = open.close(memory.head.clock_ms);
    memory.view.apply(&effects);
    batch.proposal.effects.extend(effects);

    batch
}

fn run_in_batch(
    memory: &mut MemoryShard,
    open: &mut OpenSessions,
    command: &Command,
    proposal: &mut Proposal,
) -> Result<Reply, cirrus_proto::Failure> {
    let mut transaction = memory.begin();
    transaction.set_open_sessions(open);
    if let Admission::Repeat(reply) = sessions::admit(&mut transaction, command)? {
        return Ok(*reply);
    }
    let reply = evaluate(command, &mut transaction)?;
    sessions::remember(&mut transaction, command, &reply)?;
    let remembered = transaction.take_remembered();
    let (effects, head) = transaction.finish();

    let mut record = record_of(command);
    record.effect_count = effects.len() as u32;
    if let Some(remembered) = remembered {
        record.session_number = open.add(command, remembered);
    }
    proposal.commands.push(record);
    proposal.effects.extend(effects.clone());
    memory.apply(effects, head);
    Ok(reply)
}

/// Creates a shard from the effects of an archived log, as the restore of a cluster does.
fn restore(effects: &[Effect]) -> MemoryShard {
    let mut collected = MemoryShard::default();
    collected.view.apply(effects);

    let mut restored = MemoryShard::default();
    let mut data = effects.to_vec();
    data.retain(|effect| effect.table() != Table::Sessions);
    restored.view.apply(&data);

    let merged = sessions::merge([collected.view.table(Table::Sessions)], false).unwrap();
    restored.view.apply(&merged);
    restored
}

fn session_effects(proposal: &Proposal) -> Vec<&Effect> {
    let effects = proposal.effects.iter();
    effects
        .filter(|effect| effect.table() == Table::Sessions)
        .collect()
}

/// Returns a request of one of six sessions: two client ids, each used by three callers.
fn sent_by(session: usize, sequence: u64, acknowledged_below: u64, delta: i64) -> Command {
    let client = ["c", "cc"][session % 2];
    let kind = Kind::Increment(IncrementRequest {
        request_id: request_id(client, sequence, acknowledged_below),
        ..increment("n", delta)
    });
    match session / 2 {
        0 => Command::own(kind),
        1 => Command::of(&Caller::account("shop"), kind),
        _ => Command::of(&Caller::account("blog"), kind),
    }
}

fn storing() -> impl Strategy<Value = SmallReplies> {
    prop_oneof![2 => Just(ENCRYPTED), 8 => Just(INLINE)]
}

/// Mostly requests, which are often repeated, reused, or acknowledged already, and some sweeps.
fn command() -> impl Strategy<Value = Command> {
    let acknowledged_below = prop_oneof![9 => Just(0u64), 1 => 0u64..30];
    let delta = prop_oneof![9 => Just(1i64), 1 => Just(2i64)];
    let request = (0usize..6, 1u64..30, acknowledged_below, delta).prop_map(
        |(session, sequence, below, delta)| sent_by(session, sequence, below.min(sequence), delta),
    );
    let sweep = Command::own(Kind::SweepExpired(SweepExpired { limit: 1000 }));
    prop_oneof![19 => request, 1 => Just(sweep)]
}

#[test]
fn a_batch_writes_a_busy_session_once_and_deletes_nothing() {
    const BATCH: u64 = 32;
    let mut memory = MemoryShard::default();
    let client = "sixteen bytes id";

    for round in 0..50 {
        // As under load, the batch before this one is still unanswered.
        let first = 1_000_000 + round * BATCH;
        let commands: Vec<Command> = (first..first + BATCH)
            .map(|sequence| Command::own(incr(client, sequence, first - BATCH)))
            .collect();
        let batch = run_batch(&mut memory, INLINE, &commands);
        if round == 0 {
            // This one also writes the entry of the idle index.
            continue;
        }

        let effects = session_effects(&batch.proposal);
        assert_eq!(effects.len(), 1, "round {round}: {effects:?}");
        let bytes_per_request = effects[0].encoded_len() as u64 / BATCH;
        assert!(bytes_per_request <= 48, "{bytes_per_request} bytes");
    }
    assert_eq!(memory.view.count(Table::Sessions), 2);
}

#[test]
fn replies_that_stay_unacknowledged_are_not_copied_without_end() {
    let mut memory = MemoryShard::default();
    let request = |sequence| [Command::own(incr("c", sequence, 0))];
    let first = run_batch(&mut memory, INLINE, &request(1));
    for sequence in 2..=100 {
        run_batch(&mut memory, INLINE, &request(sequence));
    }

    let records = pairs(&memory.view, Table::Sessions);
    let session = StoredSession::decode(records[0].1.clone()).unwrap();
    let inline_count = session.inline_replies.unwrap().fingerprints.len();
    assert!(inline_count <= 20, "{inline_count} replies are inline");
    assert_eq!(session.kept_sequences.len() + inline_count, 100);

    let repeated = run_batch(&mut memory, INLINE, &request(1));
    assert_eq!(repeated.answers, first.answers);
}

#[test]
fn a_cluster_that_encrypts_has_no_reply_in_the_unsealed_record_of_a_session() {
    let mut memory = MemoryShard::default();
    let commands = [1, 2, 3].map(|sequence| Command::own(incr("c", sequence, 0)));
    let proposal = run_batch(&mut memory, ENCRYPTED, &commands).proposal;

    // Only the commands' own effects are sealed.
    let closing_effects = sessions::effects_after(&proposal, commands.len()).unwrap();
    assert!(
        closing_effects
            .iter()
            .all(|effect| !sessions::is_reply_key(&effect.key))
    );

    let records = pairs(&memory.view, Table::Sessions);
    let session = StoredSession::decode(records[0].1.clone()).unwrap();
    assert_eq!(session.inline_replies, None);
    assert_eq!(session.kept_sequences, [1, 2, 3]);
}

#[test]
fn a_sweep_leaves_a_session_that_its_own_batch_has_used() {
    let mut memory = MemoryShard::default();
    let first = run_batch(&mut memory, ENCRYPTED, &[sent_by(0, 1, 0, 1)]);
    memory.advance_to(2 * memory.limits.session_idle_ms);

    let sweep = Command::own(Kind::SweepExpired(SweepExpired { limit: 100 }));
    run_batch(&mut memory, ENCRYPTED, &[sent_by(0, 2, 0, 1), sweep]);
    let repeated = run_batch(&mut memory, ENCRYPTED, &[sent_by(0, 1, 0, 1)]);
    assert_eq!(repeated.answers, first.answers);
}

#[test]
fn a_damaged_session_fails_its_requests_without_a_panic() {
    let mut memory = MemoryShard::default();
    run_batch(&mut memory, INLINE, &[sent_by(0, 1, 0, 1)]);

    let (key, record) = pairs(&memory.view, Table::Sessions).remove(0);
    let mut session = StoredSession::decode(record).unwrap();
    session.inline_replies.as_mut().unwrap().lengths[0] += 1;
    let damaged = cirrus_kv::effect::put(Table::Sessions, key, session.encode_to_vec().into());
    memory.view.apply(&[damaged]);

    let batch = run_batch(&mut memory, INLINE, &[sent_by(0, 2, 0, 1)]);
    assert_eq!(batch.answers, [Err(Reason::Internal)]);
}

proptest! {
    /// The reference has one command in each batch, and a record for each reply.
    #[test]
    fn sessions_give_the_same_answers_however_they_are_stored(
        batches in proptest::collection::vec(
            (
                storing(),
                proptest::collection::vec(command(), 1..12),
                prop_oneof![9 => 0u64..30_000, 1 => 500_000u64..800_000],
            ),
            1..40,
        ),
    ) {
        let mut plain = MemoryShard::default();
        let mut batched = MemoryShard::default();
        plain.limits.session_replies = 12;
        batched.limits.session_replies = 12;

        let mut now_ms = 0;
        for (storing, commands, pause_ms) in batches {
            now_ms += pause_ms;
            plain.advance_to(now_ms);
            batched.advance_to(now_ms);

            let actual = run_batch(&mut batched, storing, &commands).answers;
            for (position, command) in commands.iter().enumerate() {
                let expected = run_batch(&mut plain, ENCRYPTED, std::slice::from_ref(command));
                // A sweep counts records, whose number differs.
                if sessions::request_id(command).is_some() {
                    prop_assert_eq!(&actual[position], &expected.answers[0], "{:?}", command);
                }
            }
        }

        batched.advance_to(now_ms + 2 * batched.limits.session_idle_ms);
        let sweep = Command::own(Kind::SweepExpired(SweepExpired { limit: 1000 }));
        run_batch(&mut batched, INLINE, &[sweep]);
        prop_assert_eq!(batched.view.count(Table::Sessions), 0, "a record was left behind");
    }

    /// A restore may end between any two commands of a proposal. Their retries then get the first
    /// reply if they came before that point, and run if they came after it.
    #[test]
    fn a_restore_knows_exactly_the_requests_whose_effects_it_has(
        storing in storing(),
        ids in proptest::collection::btree_set((1u64..10, 2usize..6), 1..20),
        cut: proptest::sample::Index,
    ) {
        let commands: Vec<Command> = ids
            .into_iter()
            .map(|(sequence, session)| sent_by(session, sequence, 0, 1))
            .collect();
        let original = run_batch(&mut MemoryShard::default(), storing, &commands);

        let restored_count = cut.index(commands.len() + 1);
        let records = &original.proposal.commands[..restored_count];
        let effect_count: u32 = records.iter().map(|record| record.effect_count).sum();
        let mut effects = original.proposal.effects[..effect_count as usize].to_vec();
        effects.extend(sessions::effects_after(&original.proposal, restored_count).unwrap());

        let mut restored = restore(&effects);
        restored.head.revision = restored_count as u64;
        let retried = run_batch(&mut restored, storing, &commands);
        prop_assert_eq!(retried.answers, original.answers);
        prop_assert_eq!(retried.proposal.commands.len(), commands.len() - restored_count);
    }
}

/// Returns a request of a chain that begins with sequence 1. It appends its sequence to a key.
fn chained_append(sequence: u64) -> Kind {
    let change = ChangeItem {
        key: "log".into(),
        mode: ItemMode::Append.into(),
        value: sequence.to_string().into(),
        initial_exptime: Some(0),
        request_id: request_id("c", sequence, 1),
        ..Default::default()
    };
    change.into()
}

proptest! {
    #[test]
    fn a_prefix_of_a_chain_takes_effect_however_its_requests_arrive(
        arrivals in prop::collection::vec(1..=5u64, 0..30),
    ) {
        let mut shard = Shard::new();
        let mut done = 0;
        for sequence in arrivals {
            let outcome = shard.run(chained_append(sequence));
            if sequence > done + 1 {
                prop_assert!(sessions::is_out_of_order(&outcome.unwrap_err()));
            } else {
                prop_assert!(outcome.is_ok());
                done = done.max(sequence);
            }
            prop_assert_eq!(shard.text("log").unwrap_or_default(), &"12345"[..done as usize]);
        }
    }
}
