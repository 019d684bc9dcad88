//! Runs openraft's own storage tests against this crate's log and state machine.

use std::path::Path;
use std::sync::Arc;

use cirrus_proto::internal::v1 as pb;
use cirrus_storage::{LogConfig, NodeLog, ShardState, SharedResources, StorageConfig};
use futures::TryStreamExt as _;
use openraft::errors::ErrorSource as _;
use openraft::impls::BoxedErrorSource;
use openraft::storage::{
    IOFlushed, RaftLogReader as _, RaftLogStorage as _, RaftStateMachine as _,
};
use openraft::testing::log::{StoreBuilder, Suite};
use prost::Message as _;
use tempfile::TempDir;

use crate::raft::applied_index::AppliedIndex;
use crate::raft::completions::Completions;
use crate::raft::convert::log_id_from_pb;
use crate::raft::log::{LogStore, into_io};
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{Entry, LogId, Payload, ProposalBytes, TypeConfig};

const SHARD: u32 = 1;

/// Creates stores, each in a new directory.
struct Stores(SharedResources);

impl Stores {
    fn open(&self, directory: &Path) -> Result<(LogStore, StateMachine), std::io::Error> {
        // Use small segments, since the suite opens many logs, and each fills its first segment
        // with zeros.
        let config = LogConfig {
            segment_bytes: 256 << 10,
            ..LogConfig::default()
        };
        let log = NodeLog::open(&directory.join("log"), config).map_err(into_io)?;
        let state = Arc::new(ShardState::open(&directory.join("state"), &self.0).map_err(into_io)?);
        let snapshots = directory.join("snapshots");
        std::fs::create_dir_all(&snapshots)?;
        let applied = Arc::new(AppliedIndex::default());
        let log = LogStore::new(
            Arc::new(log).shard(SHARD),
            state.clone(),
            applied.clone(),
            Completions::start(),
        );
        let splits = crate::raft::splits::Splits::new(Box::new(|_| {
            unreachable!("the suite splits nothing")
        }));
        let state_machine = StateMachine::open(
            SHARD,
            state,
            log.clone(),
            snapshots,
            applied,
            Arc::default(),
            splits,
        )?;
        Ok((log, state_machine))
    }
}

fn failed(error: std::io::Error) -> openraft::StorageError<TypeConfig> {
    openraft::StorageError::read(BoxedErrorSource::from_error(&error))
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Stores {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore, StateMachine), openraft::StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().map_err(failed)?;
        let (log, state_machine) = self.open(directory.path()).map_err(failed)?;
        Ok((directory, log, state_machine))
    }
}

fn id(index: u64) -> LogId {
    log_id_from_pb(&pb::LogId { term: 1, index })
}

/// Returns a log with the entries 1 to 9, and its directory.
#[allow(clippy::unwrap_used)]
async fn nine_entries() -> (TempDir, LogStore) {
    let resources = SharedResources::new(StorageConfig::default()).unwrap();
    let (directory, mut log, _) = Stores(resources).build().await.unwrap();
    let entries = (1..=9).map(|index| Entry {
        log_id: id(index),
        payload: openraft::EntryPayload::Blank,
    });
    log.append(entries, IOFlushed::noop()).await.unwrap();
    (directory, log)
}

/// If a majority of the nodes were restarted on older copies of their data, they may have elected a
/// leader that lacks committed entries.
#[tokio::test]
#[allow(clippy::unwrap_used)]
async fn what_was_committed_is_not_given_up_for_a_leader_that_lacks_it() {
    let (_directory, mut log) = nine_entries().await;
    log.save_committed(Some(id(5))).await.unwrap();
    log.truncate_after(Some(id(7))).await.unwrap();
    let error = log
        .truncate_after(Some(id(3)))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("lacks entries 4 to 5"), "{error}");
    log.truncate_after(Some(id(5))).await.unwrap();
}

/// A follower may still need entries that are purged because it was too slow.
#[tokio::test]
#[allow(clippy::unwrap_used)]
async fn a_follower_gets_no_entries_after_a_gap() {
    let (_directory, mut log) = nine_entries().await;
    log.purge(id(5)).await.unwrap();
    assert_eq!(log.limited_get_log_entries(4, 9).await.unwrap(), []);
    assert_eq!(log.limited_get_log_entries(6, 9).await.unwrap().len(), 3);
}

/// Returns the entry with the proposal of this sequence number. Every second index is left for a
/// blank entry.
fn large_proposal(sequence: u64) -> Entry {
    let effect = pb::Effect {
        table: pb::Table::Meta.into(),
        key: format!("key {sequence}").into(),
        change: Some(pb::effect::Change::Put(vec![7; 100 << 10].into())),
    };
    let proposal = pb::Proposal {
        term: 1,
        sequence,
        effects: vec![effect],
        ..Default::default()
    };
    let bytes = ProposalBytes::Loaded(proposal.encode_to_vec().into());
    Entry {
        log_id: id(2 * sequence),
        payload: Payload::Normal(bytes),
    }
}

#[tokio::test]
#[allow(clippy::unwrap_used)]
async fn a_backlog_of_entries_waits_in_the_log_and_is_applied_completely() {
    const PROPOSALS: u64 = 100;
    let resources = SharedResources::new(StorageConfig::default()).unwrap();
    let (_directory, mut log, mut state_machine) = Stores(resources).build().await.unwrap();
    for sequence in 1..=PROPOSALS {
        let blank = Entry {
            log_id: id(2 * sequence - 1),
            payload: Payload::Blank,
        };
        log.append([blank, large_proposal(sequence)], IOFlushed::noop())
            .await
            .unwrap();
    }
    log.save_committed(Some(id(2 * PROPOSALS))).await.unwrap();

    // openraft collects the stream like this.
    let backlog: Vec<Entry> = log
        .entries_stream(1..=2 * PROPOSALS)
        .await
        .try_collect()
        .await
        .unwrap();
    let loaded_bytes = |entry: &Entry| match &entry.payload {
        Payload::Normal(proposal) => proposal.loaded_bytes(),
        _ => 0,
    };
    let in_memory_bytes: usize = backlog.iter().map(loaded_bytes).sum();
    assert!(
        in_memory_bytes <= 2 << 20,
        "{in_memory_bytes} bytes wait in memory"
    );

    // The fence only advances if no proposal is missing.
    let entries = backlog.into_iter().map(|entry| Ok((entry, None)));
    state_machine
        .apply(futures::stream::iter(entries))
        .await
        .unwrap();
    assert_eq!(
        state_machine.positions().applied().fence,
        Some(pb::StoredFence {
            term: 1,
            sequence: PROPOSALS
        })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_and_the_state_machine_pass_openrafts_suite()
-> Result<(), openraft::StorageError<TypeConfig>> {
    let resources =
        SharedResources::new(StorageConfig::default()).map_err(|error| failed(into_io(error)))?;
    Suite::test_all(Stores(resources)).await
}
