//! Tests the batches that only read, and so get no log entry.

use cirrus_proto::v1::{GetRequest, TransactOperation, TransactRequest};
use cirrus_proto::v1::{transact_operation, transact_result};

use super::*;
use crate::shard::mailbox::PipelineId;

/// Returns a client's command that only reads a key.
fn read(key: &'static str) -> Command {
    let get = transact_operation::Operation::Get(GetRequest {
        key: key.into(),
        ..GetRequest::default()
    });
    let request = TransactRequest {
        success: vec![TransactOperation {
            operation: Some(get),
        }],
        ..TransactRequest::default()
    };
    Command::of(&pb::Caller::default(), Kind::Transact(request))
}

fn found(executed: &Executed) -> &[u8] {
    if let Some(reply::Kind::Transact(response)) = &executed.reply.kind
        && let Some(transact_result::Result::Get(found)) = &response.results[0].result
    {
        return &found.value;
    }
    panic!("{executed:?}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_only_reads_writes_no_entry_unless_it_is_in_a_pipeline() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    let written = shard.execute(put("key", "1"), soon()).await.unwrap();

    for _ in 0..10 {
        let executed = shard.execute(read("key"), soon()).await.unwrap();
        assert_eq!(found(&executed), b"1");
        assert_eq!(executed.applied_index, written.applied_index);
    }

    let submitted = shard.submit(read("key"), soon(), Some(PipelineId::unique()));
    let executed = submitted.unwrap().outcome().await.unwrap();
    assert_eq!(executed.applied_index, written.applied_index + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_effects_in_flight_is_answered_once_they_are_applied() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    let stall = DiskStall::begin(&node);
    let writing = shard.submit(put("key", "1"), soon(), None).unwrap();
    until("the put is evaluated", || node.evaluations.begun() == 1).await;
    let reading = tokio::spawn(shard.submit(read("key"), soon(), None).unwrap().outcome());
    until("the read is evaluated", || node.evaluations.begun() == 2).await;

    // A quorum's confirmation is not enough.
    for _ in 0..100 {
        shard.read_barrier(soon()).await.unwrap();
    }
    assert!(!reading.is_finished());

    drop(stall);
    let executed = reading.await.unwrap().unwrap();
    let written = writing.outcome().await.unwrap();
    assert_eq!(found(&executed), b"1");
    assert_eq!(executed.applied_index, written.applied_index);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_an_earlier_term_is_refused_even_if_its_node_leads_again() {
    let cluster = Cluster::start(3, Settings::default()).await;
    let node = &cluster.0[0];
    cluster.transfer_to(node.id).await;
    node.until_it_leads().await;

    node.evaluations.hold();
    let reading = node.shard().submit(read("key"), soon(), None).unwrap();
    until("the read has begun", || node.evaluations.begun() == 1).await;
    cluster.transfer_to(2).await;
    cluster.transfer_to(node.id).await;
    node.until_it_leads().await;
    node.evaluations.release();

    let failure = reading.outcome().await.unwrap_err();
    assert_eq!(failure.reason, Reason::NotLeader);
}
