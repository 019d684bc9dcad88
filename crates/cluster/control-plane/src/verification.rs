//! Compares the replicas of a shard by hashing each at the same log index.
//!
//! This needs an index that no replica has passed yet. On a busy shard, the log grows while the
//! replicas are being asked, so an index beyond the end of the log is chosen. On an idle shard, the
//! index of the last entry is used. If a replica has already passed the index, or does not reach it
//! in time, another index is tried.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::{
    DescribeReplicaResponse, HashReplicaRequest, HashReplicaResponse,
};
use cirrus_proto::v1::{NodeState, ShardStatus, VerifiedReplica, VerifyOutcome, VerifyResponse};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::{Recipient, Replication};
use cirrus_routing::{ClusterView, PeerClient, Router};
use futures::future::join_all;
use tokio::sync::Semaphore;

use crate::status::LocalStatus;

/// Each attempt tries another index.
const RETRY: RetryPolicy = RetryPolicy::linear(Duration::from_millis(100)).with_attempts_max(8);
/// When a caller may ask again while this node hashes another replica.
const BUSY_RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long to watch a shard to measure how fast its log grows.
const WATCH: Duration = Duration::from_millis(100);
/// Time limit for an entry to get from the leader's log to the slowest replica's state.
const APPLY_WAIT: Duration = Duration::from_secs(3);
/// Time limit for hashing a replica.
const HASH_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum time for which [`Verifier::hash_replica`] waits for the requested entry, even if the
/// request allows more.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The status of a shard's replicas.
struct Replicas {
    /// The status of each member's replica, or the reason why it is unknown.
    nodes: BTreeMap<u64, Result<ShardStatus, Failure>>,
    /// The index of the last entry that any replica has applied.
    applied_index: u64,
}

/// Compares the replicas of shards, and describes and hashes those of this node.
pub struct Verifier {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    peers: Arc<PeerClient>,
    status: Arc<LocalStatus>,
    /// Taken while a replica is being hashed, so that only one is hashed at a time.
    hashing: Semaphore,
}

impl Verifier {
    /// Creates a verifier. It compares replicas only on request.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        peers: &Arc<PeerClient>,
        status: &Arc<LocalStatus>,
    ) -> Arc<Self> {
        Arc::new(Verifier {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            peers: peers.clone(),
            status: status.clone(),
            hashing: Semaphore::new(1),
        })
    }

    /// Describes this node's replica of a shard. The answer is empty if there is none.
    pub fn local_replica(&self, shard_id: u32) -> DescribeReplicaResponse {
        let Some(shard) = self.replication.shard(shard_id) else {
            return DescribeReplicaResponse::default();
        };
        let applied = shard.state().applied();
        DescribeReplicaResponse {
            replica: Some(
                self.status.replica_status(
                    &shard,
                    self.router
                        .shard_map()
                        .ok()
                        .and_then(|map| map.slots_of(shard_id)),
                ),
            ),
            applied: applied.log_id,
            membership: Some(applied.membership),
        }
    }

    /// Hashes this node's replica of a shard. A node hashes only one replica at a time. Dropping
    /// the future stops the hashing.
    ///
    /// # Errors
    /// NO_LEADER if there is no replica, TOO_MANY_REQUESTS while another replica is being hashed,
    /// DEADLINE_EXCEEDED if the entry is not applied in time.
    pub async fn hash_replica(
        &self,
        request: HashReplicaRequest,
    ) -> Result<HashReplicaResponse, Failure> {
        let shard = self
            .replication
            .shard(request.shard_id)
            .ok_or_else(|| self.router.elsewhere(request.shard_id))?;
        let _only_one = self.hashing.try_acquire().map_err(|_| {
            Failure::new(
                Reason::TooManyRequests,
                "the node hashes another replica, one at a time",
            )
            .retry_after(BUSY_RETRY_AFTER)
        })?;
        let wait = Duration::from_millis(request.wait_ms).min(WAIT_MAX);
        let hashed = shard
            .hash_state(request.log_index, wait, request.bytes_per_second)
            .await?;
        Ok(HashReplicaResponse {
            log_index: hashed.applied.log_id.map_or(0, |applied| applied.index),
            hash: Bytes::copy_from_slice(&hashed.hash),
            keys: hashed.keys,
            bytes: hashed.bytes,
        })
    }

    /// Compares the replicas of a shard. Each node reads its whole replica, at the given rate.
    /// Dropping the future stops this. Nodes that do not answer are added to `silent`, and nodes in
    /// `silent` are not asked. A caller that verifies all shards with the same map therefore waits
    /// only once for each of these nodes.
    pub async fn verify_shard(
        &self,
        shard_id: u32,
        bytes_per_second: u64,
        silent: &mut BTreeMap<u64, Failure>,
    ) -> VerifyResponse {
        let mut retries = RETRY.start();
        loop {
            let before = self.replicas(shard_id, silent).await;
            tokio::time::sleep(WATCH).await;
            let replicas = self.replicas(shard_id, silent).await;
            let grown = replicas.applied_index.saturating_sub(before.applied_index);
            let log_index = replicas.applied_index + grown * 2 * u64::from(retries.attempt());
            let asked = replicas
                .nodes
                .into_iter()
                .map(|(node_id, status)| async move {
                    let hashed = match status {
                        Ok(_) => {
                            self.hash_replica_of(node_id, shard_id, log_index, bytes_per_second)
                                .await
                        }
                        Err(failure) => Err(failure),
                    };
                    (node_id, hashed)
                });
            let hashed = join_all(asked).await;
            let missed = |hashed: &Result<HashReplicaResponse, Failure>| match hashed {
                Ok(hashed) => hashed.log_index != log_index,
                Err(failure) => matches!(
                    failure.reason,
                    Reason::DeadlineExceeded | Reason::TooManyRequests
                ),
            };
            if !retries.can_retry() || !hashed.iter().any(|(_, hashed)| missed(hashed)) {
                return compare(shard_id, log_index, hashed);
            }
            retries.pause().await;
        }
    }

    async fn hash_replica_of(
        &self,
        node_id: u64,
        shard_id: u32,
        log_index: u64,
        bytes_per_second: u64,
    ) -> Result<HashReplicaResponse, Failure> {
        let wait_ms = APPLY_WAIT.as_millis() as u64;
        let request = HashReplicaRequest {
            shard_id,
            log_index,
            wait_ms,
            bytes_per_second,
        };
        let hashed = async {
            if node_id == self.cluster.node_id() {
                return self.hash_replica(request).await;
            }
            self.peers
                .hash_replica(&self.member(node_id)?, request)
                .await
        };
        tokio::time::timeout(HASH_TIMEOUT, hashed)
            .await
            .unwrap_or_else(|_| {
                let text = format!(
                    "it took longer than {} s; allow more bytes a second",
                    HASH_TIMEOUT.as_secs()
                );
                Err(Failure::new(Reason::OutcomeUnknown, text))
            })
    }

    fn member(&self, node_id: u64) -> Result<Recipient, Failure> {
        let node = self.cluster.members().remove(&node_id);
        node.as_ref().map(Recipient::from).ok_or_else(|| {
            Failure::internal(format!("node {node_id} is not in this node's catalog"))
        })
    }

    /// Asks all nodes except the silent ones for the status of their replicas of a shard.
    async fn replicas(&self, shard_id: u32, silent: &mut BTreeMap<u64, Failure>) -> Replicas {
        let known_silent = &*silent;
        let asked = self
            .cluster
            .members()
            .into_iter()
            .map(|(node_id, node)| async move {
                let described = match known_silent.get(&node_id) {
                    Some(failure) => Err(failure.clone()),
                    None if node_id == self.cluster.node_id() => Ok(self.local_replica(shard_id)),
                    None => self.peers.describe_replica(&(&node).into(), shard_id).await,
                };
                (node_id, described.map(|described| described.replica))
            });
        let answers = join_all(asked).await;
        let failed = answers
            .iter()
            .filter_map(|(node_id, answer)| Some((*node_id, answer.as_ref().err()?.clone())));
        silent.extend(failed);
        let known = || {
            answers
                .iter()
                .filter_map(|(_, answer)| answer.as_ref().ok()?.as_ref())
        };
        let members_of = |status: &ShardStatus| {
            [&status.voters[..], &status.learners, &status.lost_voters].concat()
        };
        // Trust the newest replica. One that has moved away still lists the earlier members.
        let newest = known().max_by_key(|status| (status.applied_index, status.role == "leader"));
        let mut members: BTreeSet<u64> = newest.into_iter().flat_map(members_of).collect();
        if shard_id == CATALOG_SHARD {
            // No shard depends on a dead or drained node. It remains a learner of the catalog only
            // so that it can return.
            let layout = self.cluster.layout();
            let is_spare = |id: &u64| {
                layout
                    .nodes
                    .get(id)
                    .is_some_and(|node| node.state() != NodeState::Active)
                    && newest.is_some_and(|status| status.learners.contains(id))
            };
            members.retain(|id| !(is_spare(id) && silent.contains_key(id)));
        }
        if members.is_empty() {
            members.extend(answers.iter().map(|(node_id, _)| *node_id));
        }
        let applied_index = known()
            .map(|status| status.applied_index)
            .max()
            .unwrap_or(0);
        let mut nodes: BTreeMap<u64, Result<ShardStatus, Failure>> = BTreeMap::new();
        for (node_id, answer) in answers {
            // Skip nodes that are no longer members, since their replicas may never catch up.
            match answer {
                Ok(Some(status)) if members.contains(&node_id) => nodes.insert(node_id, Ok(status)),
                Ok(None) if members.contains(&node_id) => nodes.insert(
                    node_id,
                    Err(Failure::new(
                        Reason::NotReady,
                        "the node has no replica yet",
                    )),
                ),
                Err(failure) if members.contains(&node_id) => nodes.insert(node_id, Err(failure)),
                _ => None,
            };
        }
        for node_id in members {
            let unknown = || Err(Failure::internal("the node is not in this node's catalog"));
            nodes.entry(node_id).or_insert_with(unknown);
        }
        Replicas {
            nodes,
            applied_index,
        }
    }
}

/// Compares the hashes. Some replicas may have been hashed at an entry other than `log_index`.
fn compare(
    shard_id: u32,
    log_index: u64,
    hashed: Vec<(u64, Result<HashReplicaResponse, Failure>)>,
) -> VerifyResponse {
    let mut hashes = BTreeSet::new();
    let mut complete = !hashed.is_empty();
    let replica = |(node_id, hashed): (u64, Result<HashReplicaResponse, Failure>)| {
        let problem = match hashed {
            Ok(HashReplicaResponse {
                log_index: found,
                hash,
                keys,
                bytes,
            }) if found == log_index => {
                hashes.insert(hash.clone());
                return VerifiedReplica {
                    node_id,
                    hash,
                    keys,
                    bytes,
                    problem: String::new(),
                };
            }
            Ok(other) => format!("hashed at entry {} instead of {log_index}", other.log_index),
            Err(failure) => format!("{}: {}", failure.reason.as_str(), failure.message),
        };
        complete = false;
        VerifiedReplica {
            node_id,
            problem,
            ..Default::default()
        }
    };
    let replicas: Vec<VerifiedReplica> = hashed.into_iter().map(replica).collect();
    let outcome = match (hashes.len(), complete) {
        (2.., _) => VerifyOutcome::Different,
        (1, true) => VerifyOutcome::Identical,
        _ => VerifyOutcome::Incomplete,
    };
    let log_index = if hashes.is_empty() { 0 } else { log_index };
    VerifyResponse {
        shard_id,
        outcome: outcome.into(),
        log_index,
        replicas,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashed(log_index: u64, hash: &'static str) -> Result<HashReplicaResponse, Failure> {
        Ok(HashReplicaResponse {
            log_index,
            hash: Bytes::from_static(hash.as_bytes()),
            keys: 1,
            bytes: 2,
        })
    }

    fn down() -> Result<HashReplicaResponse, Failure> {
        Err(Failure::new(Reason::NoLeader, "not reached"))
    }

    #[test]
    fn only_hashes_of_one_entry_are_compared() {
        use VerifyOutcome::{Different, Identical, Incomplete};
        for (replicas, outcome, index, problems) in [
            (
                vec![hashed(7, "a"), hashed(7, "a"), hashed(7, "a")],
                Identical,
                7,
                0,
            ),
            (vec![hashed(7, "a")], Identical, 7, 0),
            (
                vec![hashed(7, "a"), hashed(7, "b"), hashed(7, "a")],
                Different,
                7,
                0,
            ),
            (
                vec![hashed(7, "a"), hashed(7, "a"), down()],
                Incomplete,
                7,
                1,
            ),
            (
                vec![hashed(7, "a"), hashed(7, "b"), down()],
                Different,
                7,
                1,
            ),
            (
                vec![hashed(7, "a"), hashed(8, "b"), hashed(7, "a")],
                Incomplete,
                7,
                1,
            ),
            (vec![down(), hashed(8, "a")], Incomplete, 0, 2),
            (vec![], Incomplete, 0, 0),
        ] {
            let found = compare(3, 7, (1..).zip(replicas.clone()).collect());
            assert_eq!(
                (found.outcome(), found.log_index),
                (outcome, index),
                "{replicas:?}"
            );
            let told = found
                .replicas
                .iter()
                .filter(|replica| !replica.problem.is_empty());
            assert_eq!(told.count(), problems, "{replicas:?}");
        }
    }
}
