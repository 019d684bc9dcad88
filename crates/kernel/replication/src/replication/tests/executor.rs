//! Tests the executor of one node without peers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{ShardHead, effect};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::PutRequest;
use futures::future::join_all;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{
    DISCARDED, DiskStall, HALF_WRITTEN, QUICK, REFUSED, SLOW, Settings, TestNode, increment,
    incremented, put, soon, until, value,
};
use crate::raft::state_machine::read_fence;
use crate::raft::types::{ApplyOutcome, Completion, ProposalBytes};
use crate::shard::Shard;
use crate::shard::batch_time::OWN_TIME_TARGET;
use crate::shard::window::IN_FLIGHT_MIN;

#[tokio::test(flavor = "multi_thread")]
async fn commands_see_effects_in_flight_and_are_answered_once_these_are_durable_and_applied() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    let applied_before = shard.applied_next();
    let stall = DiskStall::begin(&node);
    let mut answers = Vec::new();
    for nth in 1..=IN_FLIGHT_MIN {
        let submitted = shard.submit(increment("counter"), soon(), None).unwrap();
        answers.push(tokio::spawn(submitted.outcome()));
        // Submit one command at a time, so that each becomes a separate proposal.
        until("it is evaluated", || node.evaluations.begun() == nth).await;
    }
    assert_eq!(
        (value(&shard, "counter"), shard.applied_next()),
        (None, applied_before),
        "nothing can be applied yet"
    );
    assert!(
        answers.iter().all(|answer| !answer.is_finished()),
        "so nothing may be answered"
    );

    drop(stall);
    for (nth, answer) in answers.into_iter().enumerate() {
        let executed = answer.await.unwrap().unwrap();
        assert_eq!(
            incremented(&executed),
            nth as i64 + 1,
            "evaluated on top of those before it"
        );
        assert!(shard.applied_next() > executed.applied_index);
    }
    assert_eq!(value(&shard, "counter").unwrap(), IN_FLIGHT_MIN.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_waits_while_its_group_restarts_is_not_told_that_the_node_stops() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    let stall = DiskStall::begin(&node);
    let mut in_flight = Vec::new();
    for nth in 1..=IN_FLIGHT_MIN {
        in_flight.push(shard.submit(increment("counter"), soon(), None).unwrap());
        until("it is evaluated", || node.evaluations.begun() == nth).await;
    }

    // A pipeline awaits the outcome itself, without `Shard::execute`.
    let pipelined = shard.submit(increment("counter"), soon(), None).unwrap();
    let waiting = async {
        let result = shard.execute(increment("counter"), soon()).await;
        drop(stall);
        result
    };
    let (single, ()) = futures::join!(waiting, shard.stop());
    let late = shard.execute(increment("counter"), soon()).await;

    for result in [single, pipelined.outcome().await, late] {
        let reason = result.err().map(|failure| failure.reason);
        let is_redirected = matches!(reason, Some(Reason::NoLeader | Reason::NotLeader));
        assert!(is_redirected, "{reason:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_takes_too_long_is_evaluated_anew_on_the_shards_thread() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    let submitted: Vec<_> = (0..3)
        .map(|nth| shard.submit(put(SLOW, nth.to_string()), soon(), None))
        .collect();
    for submitted in submitted {
        submitted.unwrap().outcome().await.unwrap();
    }
    assert_eq!(
        value(&shard, SLOW).unwrap(),
        "2",
        "in the order in which they came"
    );
    assert_eq!(
        value(&shard, HALF_WRITTEN),
        None,
        "what was given up leaves nothing"
    );
    assert_eq!(node.evaluations.begun(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_comes_after_its_effects_are_readable() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    join_all((0..200).map(|nth| {
        let shard = shard.clone();
        async move {
            let key = format!("key{nth}");
            shard.execute(put(key.clone(), "v"), soon()).await.unwrap();
            assert_eq!(value(&shard, &key).unwrap(), "v");
        }
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_wait_together_share_an_entry_and_keep_their_order() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    node.evaluations.hold();
    let mut submitted = vec![shard.submit(increment("counter"), soon(), None).unwrap()];
    until("the executor is busy", || node.evaluations.begun() == 1).await;
    submitted.extend((0..200).map(|_| shard.submit(increment("counter"), soon(), None).unwrap()));
    let released = Instant::now();
    node.evaluations.release();
    until("all are evaluated", || node.evaluations.begun() == 201).await;
    // A batch also ends when its time is up.
    let timed_out = released.elapsed().div_duration_f64(OWN_TIME_TARGET) as usize;

    let mut entries = BTreeSet::new();
    for (nth, submitted) in submitted.into_iter().enumerate() {
        let executed = submitted.outcome().await.unwrap();
        assert_eq!(incremented(&executed), nth as i64 + 1);
        entries.insert(executed.applied_index);
    }
    assert!(
        entries.len() <= 2 + timed_out,
        "201 commands in entries {entries:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_leaves_nothing_and_its_neighbours_take_effect() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    node.evaluations.hold();
    let keys = ["first", "before", REFUSED, DISCARDED, "after"];
    let submitted = keys.map(|key| shard.submit(put(key, "v"), soon(), None).unwrap());
    node.evaluations.release();

    let [first, before, refused, discarded, after] = submitted.map(|submitted| submitted.outcome());
    assert_eq!(refused.await.unwrap_err().reason, Reason::ProcedureFailed);
    assert_eq!(discarded.await.unwrap_err().reason, Reason::ChangeRefused);
    for succeeded in [first, before, after] {
        succeeded.await.unwrap();
    }
    for key in ["first", "before", "after"] {
        assert_eq!(value(&shard, key).unwrap(), "v", "{key}");
    }
    assert_eq!(value(&shard, HALF_WRITTEN), None);
}

#[test]
fn no_state_stays_open_after_a_runtime_that_ends_during_a_batch() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (state, evaluations) = runtime.block_on(async {
        let node = TestNode::lead_alone(Settings::default()).await;
        let shard = node.shard();
        node.evaluations.hold();
        let _submitted = shard.submit(put("key", "v"), soon(), None).unwrap();
        until("the executor is busy", || node.evaluations.begun() == 1).await;
        (Arc::downgrade(shard.state()), node.evaluations.clone())
    });

    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(200));
        evaluations.release();
    });
    drop(runtime);
    assert_eq!(state.strong_count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_shard_requires_of_the_catalog_is_kept_without_other_effects() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    for (asked, expected) in [(7, 7), (5, 7), (9, 9)] {
        let kind = pb::command::Kind::RequireCatalog(pb::RequireCatalog {
            catalog_index: asked,
            ..Default::default()
        });
        shard.execute(pb::Command::own(kind), soon()).await.unwrap();
        let kept = ShardHead::load(&shard.view()).unwrap();
        assert_eq!(kept.catalog_index, expected, "a later leader must know it");
        assert_eq!(
            shard.head_in_memory(),
            Some(kept),
            "a read must not get the head from before the command"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_mailbox_refuses_at_once_and_takes_commands_again_once_it_has_room() {
    let limits = Limits {
        mailbox_commands: 8,
        ..Limits::DEFAULT
    };
    let node = TestNode::lead_alone(Settings {
        limits,
        ..Settings::default()
    })
    .await;
    let shard = node.shard();
    node.evaluations.hold();
    let mut submitted = vec![shard.submit(increment("counter"), soon(), None).unwrap()];
    until("the executor is busy", || node.evaluations.begun() == 1).await;
    let failure = loop {
        match shard.submit(increment("counter"), soon(), None) {
            Ok(waiting) => submitted.push(waiting),
            Err(failure) => break failure,
        }
    };
    assert_eq!(failure.reason, Reason::MailboxFull);
    assert!(failure.retry_after.is_some());
    let accepted = submitted.len();
    assert_eq!(accepted, 6, "one user gets three quarters");
    assert_eq!(failure.metadata["limit"], "6");

    node.evaluations.release();
    for submitted in submitted {
        submitted.outcome().await.unwrap();
    }
    let last = shard.execute(increment("counter"), soon()).await.unwrap();
    assert_eq!(
        incremented(&last),
        accepted as i64 + 1,
        "the refused one did not count"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_whose_deadline_passed_while_it_waited_is_never_evaluated() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    node.evaluations.hold();
    let first = shard.submit(increment("counter"), soon(), None).unwrap();
    until("the executor is busy", || node.evaluations.begun() == 1).await;
    let deadline = Instant::now() + Duration::from_millis(20);
    // The client of `impatient` gives up at the deadline. `forgotten` is still in the mailbox when
    // the deadline passes.
    let impatient = shard.execute(increment("counter"), deadline).await;
    let forgotten = shard.submit(increment("counter"), deadline, None).unwrap();
    let last = shard.submit(increment("counter"), soon(), None).unwrap();
    tokio::time::sleep_until(deadline).await;
    node.evaluations.release();

    assert_eq!(impatient.unwrap_err().reason, Reason::DeadlineExceeded);
    assert_eq!(incremented(&first.outcome().await.unwrap()), 1);
    assert_eq!(incremented(&last.outcome().await.unwrap()), 2);
    assert_eq!(
        forgotten.outcome().await.unwrap_err().reason,
        Reason::DeadlineExceeded
    );
    assert_eq!(node.evaluations.begun(), 2);
    assert_eq!(value(&shard, "counter").unwrap(), "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_acknowledged_survives_a_stop_without_a_flush() {
    let mut node = TestNode::lead_alone(Settings::default()).await;
    for restarts in 0..2 {
        let shard = node.shard();
        let writes = join_all((0..100).map(|_| shard.execute(increment("counter"), soon()))).await;
        let last = writes
            .iter()
            .map(|write| incremented(write.as_ref().unwrap()))
            .max();
        assert_eq!(
            last,
            Some(100 * (restarts + 1)),
            "it went on from what it had"
        );
        let term = shard.report().term;
        let applied = shard.applied_next();
        drop(shard);

        node = node.crash_and_restart().await;
        node.until_it_leads().await;
        let shard = node.shard();
        assert_eq!(
            value(&shard, "counter").unwrap(),
            format!("{}", 100 * (restarts + 1))
        );
        assert!(shard.applied_next() > applied);
        assert!(
            shard.report().term > term,
            "a restarted leader does not go on in its old term"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_that_does_not_follow_the_last_one_in_its_own_term_is_skipped() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    shard.execute(put("key", "sound"), soon()).await.unwrap();
    let fence = read_fence(shard.state()).unwrap();
    assert_eq!(
        fence,
        pb::StoredFence {
            term: shard.report().term,
            sequence: 1
        }
    );

    let skipped = [
        (fence.term, fence.sequence, "a repeat"),
        (
            fence.term,
            fence.sequence + 2,
            "its predecessor was rejected",
        ),
        (
            fence.term - 1,
            fence.sequence + 1,
            "evaluated in an earlier term",
        ),
        (fence.term + 1, 1, "evaluated in a term that has not come"),
    ];
    for (term, sequence, why) in skipped {
        assert_eq!(
            propose(&shard, term, sequence).await,
            ApplyOutcome::Skipped,
            "{why}"
        );
        assert_eq!(value(&shard, "key").unwrap(), "sound", "{why}");
        assert_eq!(read_fence(shard.state()).unwrap(), fence, "{why}");
    }

    // This proposal is valid and takes the next sequence number, but does not come from the
    // executor. The executor's own next proposal is therefore skipped.
    assert_eq!(
        propose(&shard, fence.term, fence.sequence + 1).await,
        ApplyOutcome::Applied
    );
    assert_eq!(value(&shard, "key").unwrap(), "crafted");
    let void = shard.execute(put("key", "void"), soon()).await.unwrap_err();
    assert!(
        matches!(void.reason, Reason::NotLeader | Reason::NoLeader),
        "{void}"
    );
    assert_eq!(value(&shard, "key").unwrap(), "crafted");
    // After the skipped proposal, the executor starts again from the applied state.
    shard
        .execute(put("key", "sound again"), soon())
        .await
        .unwrap();
    assert_eq!(value(&shard, "key").unwrap(), "sound again");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_evaluator_outlives_a_proposal_that_has_failed() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    shard.execute(put("key", "first"), soon()).await.unwrap();
    let made_before = node.evaluations.evaluators_made();

    // This takes the sequence number of the executor's next proposal.
    let fence = read_fence(shard.state()).unwrap();
    propose(&shard, fence.term, fence.sequence + 1).await;
    shard.execute(put("key", "void"), soon()).await.unwrap_err();

    // The executor learns of the failure after the client does. Until then, puts are evaluated on
    // top of it. They may even succeed, since the crafted proposal has left no gap in the sequence.
    let deadline = soon();
    while node.evaluations.evaluators_made() == made_before {
        let outcome = shard.execute(put("key", "next"), soon()).await;
        assert!(
            tokio::time::Instant::now() < deadline,
            "the old evaluator stays: {outcome:?}"
        );
    }
    shard.execute(put("key", "last"), soon()).await.unwrap();
    assert_eq!(node.evaluations.evaluators_made(), made_before + 1);
}

/// Passes a proposal directly to Raft, bypassing the executor. It stores "crafted" under "key".
async fn propose(shard: &Shard, term: u64, sequence: u64) -> ApplyOutcome {
    let stored = pb::StoredValue {
        version: 1,
        value: "crafted".into(),
        ..Default::default()
    };
    let put = effect::put(pb::Table::Data, "key".into(), stored.encode_to_vec().into());
    let proposal = pb::Proposal {
        term,
        sequence,
        effects: vec![put],
        ..Default::default()
    };
    let (sender, receiver) = oneshot::channel();
    let completion = Completion::new(move |result| drop(sender.send(result)));
    let write = shard
        .group()
        .write(ProposalBytes::Loaded(proposal.encode_to_vec().into()))
        .responder(completion);
    write.await.unwrap();
    receiver.await.unwrap().unwrap().unwrap().data
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_needs_the_disk_leaves_the_runtimes_thread() {
    let node = TestNode::lead_alone(Settings::default()).await;
    // A put reads the old value only if the shard has values that expire.
    let first = PutRequest {
        key: QUICK.into(),
        value: "first".into(),
        ttl_ms: 3_600_000,
        ..PutRequest::default()
    };
    node.shard()
        .execute(pb::Command::own(pb::command::Kind::Put(first)), soon())
        .await
        .unwrap();
    assert_eq!(node.evaluations.begun(), 1, "everything is in memory");
    node.shard().state().flush().unwrap();
    let node = node.crash_and_restart().await;
    node.until_it_leads().await;
    node.shard()
        .execute(put(QUICK, "second"), soon())
        .await
        .unwrap();
    assert_eq!(
        node.evaluations.begun(),
        2,
        "the old value is only on disk, so the shard's thread takes over"
    );
    assert_eq!(value(&node.shard(), QUICK).unwrap(), "second");
}
