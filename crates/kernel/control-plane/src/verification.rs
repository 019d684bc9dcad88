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
use cirrus_replication::{Node, Recipient};
use cirrus_routing::{Answers, RequestPath, ask_all};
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

/// Each node's answer about its replica of a shard: the replica's status, or `None` if it has none.
type Descriptions = Answers<Option<ShardStatus>>;

/// Compares the replicas of shards, and describes and hashes those of this node.
pub struct Verifier {
    path: RequestPath,
    status: Arc<LocalStatus>,
    /// Taken while a replica is being hashed, so that only one is hashed at a time.
    hashing: Semaphore,
}

impl Verifier {
    /// Creates a verifier. It compares replicas only on request.
    pub fn new(path: &RequestPath, status: &Arc<LocalStatus>) -> Arc<Self> {
        Arc::new(Verifier {
            path: path.clone(),
            status: status.clone(),
            hashing: Semaphore::new(1),
        })
    }

    /// Describes this node's replica of a shard. The answer is empty if there is none.
    pub fn local_replica(&self, shard_id: u32) -> DescribeReplicaResponse {
        let Some(shard) = self.path.replication.shard(shard_id) else {
            return DescribeReplicaResponse::default();
        };
        let applied = shard.state().applied();
        let map = self.path.router.shard_map().ok();
        let slots = map.and_then(|map| map.slots_of(shard_id));
        DescribeReplicaResponse {
            replica: Some(self.status.replica_status(&shard, slots)),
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
        let shard = self.path.router.local_replica(request.shard_id)?;
        let _only_one = self.hashing.try_acquire().map_err(|_| {
            Failure::new(
                Reason::TooManyRequests,
                "the node is already verifying another replica; retry later",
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
            let before = self.describe_replicas(shard_id, silent).await;
            tokio::time::sleep(WATCH).await;
            let after = self.describe_replicas(shard_id, silent).await;

            // Aim beyond the end of a growing log, and further with each attempt.
            let applied_index = highest_applied_index(&after);
            let growth = applied_index.saturating_sub(highest_applied_index(&before));
            let log_index = applied_index + growth * 2 * u64::from(retries.attempt());
            let request = HashReplicaRequest {
                shard_id,
                log_index,
                wait_ms: APPLY_WAIT.as_millis() as u64,
                bytes_per_second,
            };

            // Nodes that are no longer members are left out, since their replicas may never catch
            // up.
            let mut hashing = Vec::new();
            for node_id in self.members_to_verify(shard_id, &after, silent) {
                let hashed = self.hash_replica_of(node_id, &after, request);
                hashing.push(async move { (node_id, hashed.await) });
            }
            let hashes = join_all(hashing).await;

            let is_worth_retrying = hashes
                .iter()
                .any(|(_, hashed)| has_missed_index(hashed, log_index));
            if !retries.can_retry() || !is_worth_retrying {
                return compare(shard_id, log_index, hashes);
            }
            retries.pause().await;
        }
    }

    /// Asks a node, which may be this one, to hash the replica that it has described.
    async fn hash_replica_of(
        &self,
        node_id: u64,
        descriptions: &Descriptions,
        request: HashReplicaRequest,
    ) -> Result<HashReplicaResponse, Failure> {
        check_has_replica(node_id, descriptions)?;

        let hashing = async {
            if node_id == self.path.cluster.node_id() {
                return self.hash_replica(request).await;
            }
            let node = self.member(node_id)?;
            self.path.peers.hash_replica(&node, request).await
        };

        let Ok(hashed) = tokio::time::timeout(HASH_TIMEOUT, hashing).await else {
            let seconds = HASH_TIMEOUT.as_secs();
            let text =
                format!("verifying the replica took longer than {seconds} s; raise --rate-mib");
            return Err(Failure::new(Reason::OutcomeUnknown, text));
        };
        hashed
    }

    fn member(&self, node_id: u64) -> Result<Recipient, Failure> {
        let node = self.path.cluster.members().remove(&node_id);
        node.as_ref().map(Recipient::from).ok_or_else(|| {
            Failure::internal(format!(
                "node {node_id} is not in this node's member list, and may have just joined or \
                 left the cluster; retry the command"
            ))
        })
    }

    /// Asks all nodes about their replicas of a shard. A silent node's earlier failure stands in
    /// for its answer. Nodes that do not answer are added to `silent`.
    async fn describe_replicas(
        &self,
        shard_id: u32,
        silent: &mut BTreeMap<u64, Failure>,
    ) -> Descriptions {
        let silent_before = &*silent;
        let ask = |node: Node| async move {
            let node_id = node.node_id;
            let answer = match silent_before.get(&node_id) {
                Some(failure) => Err(failure.clone()),
                None if node_id == self.path.cluster.node_id() => Ok(self.local_replica(shard_id)),
                None => {
                    self.path
                        .peers
                        .describe_replica(&(&node).into(), shard_id)
                        .await
                }
            };
            answer.map(|answer| answer.replica)
        };
        let descriptions = ask_all(self.path.cluster.members(), ask).await;

        silent.extend(descriptions.failures.clone());
        descriptions
    }

    /// Returns the nodes that should have a replica of a shard; all nodes if no replica names any.
    fn members_to_verify(
        &self,
        shard_id: u32,
        descriptions: &Descriptions,
        silent: &BTreeMap<u64, Failure>,
    ) -> BTreeSet<u64> {
        // Trust the newest replica. One that has moved away still lists the earlier members.
        let newest = statuses(descriptions)
            .max_by_key(|status| (status.applied_index, status.role == "leader"));

        let mut members = BTreeSet::<u64>::new();
        if let Some(newest) = newest {
            members.extend(&newest.voters);
            members.extend(&newest.learners);
            members.extend(&newest.lost_voters);

            if shard_id == CATALOG_SHARD {
                // No shard depends on a dead or drained node. It remains a learner of the catalog
                // only so that it can return.
                let layout = self.path.cluster.layout();
                for node_id in &newest.learners {
                    let node = layout.nodes.get(node_id);
                    let is_inactive = node.is_some_and(|node| node.state() != NodeState::Active);
                    if is_inactive && silent.contains_key(node_id) {
                        members.remove(node_id);
                    }
                }
            }
        }

        if members.is_empty() {
            members.extend(descriptions.responses.keys());
            members.extend(descriptions.failures.keys());
        }
        members
    }
}

/// Returns the status of each replica that was described.
fn statuses(descriptions: &Descriptions) -> impl Iterator<Item = &ShardStatus> {
    descriptions.responses.values().flatten()
}

/// Returns the index of the last entry that any replica has applied.
fn highest_applied_index(descriptions: &Descriptions) -> u64 {
    let indexes = statuses(descriptions).map(|status| status.applied_index);
    indexes.max().unwrap_or(0)
}

/// Checks that a node has described a replica.
fn check_has_replica(node_id: u64, descriptions: &Descriptions) -> Result<(), Failure> {
    if let Some(failure) = descriptions.failures.get(&node_id) {
        return Err(failure.clone());
    }

    match descriptions.responses.get(&node_id) {
        Some(Some(_)) => Ok(()),
        Some(None) => Err(Failure::new(
            Reason::NotReady,
            "the node has no replica of this shard yet; retry when the shard has been copied to \
             the node",
        )),
        None => Err(Failure::internal(
            "the node is not a known member of the cluster, and may have just joined or left; \
             retry the command",
        )),
    }
}

/// Whether a replica had passed `log_index`, did not reach it in time, or was on a node that was
/// busy with another hash. Another attempt may then succeed.
fn has_missed_index(hashed: &Result<HashReplicaResponse, Failure>, log_index: u64) -> bool {
    match hashed {
        Ok(hashed) => hashed.log_index != log_index,
        Err(failure) => matches!(
            failure.reason,
            Reason::DeadlineExceeded | Reason::TooManyRequests
        ),
    }
}

/// Compares the hashes. Some replicas may have been hashed at an entry other than `log_index`.
fn compare(
    shard_id: u32,
    log_index: u64,
    hashes: Vec<(u64, Result<HashReplicaResponse, Failure>)>,
) -> VerifyResponse {
    let mut replicas = Vec::new();
    let mut distinct_hashes = BTreeSet::new();
    let mut is_complete = true;
    for (node_id, hashed) in hashes {
        let replica = verified_replica(node_id, hashed, log_index);
        if replica.problem.is_empty() {
            distinct_hashes.insert(replica.hash.clone());
        } else {
            is_complete = false;
        }
        replicas.push(replica);
    }

    let outcome = match distinct_hashes.len() {
        2.. => VerifyOutcome::Different,
        1 if is_complete => VerifyOutcome::Identical,
        _ => VerifyOutcome::Incomplete,
    };
    let is_any_hashed = !distinct_hashes.is_empty();
    VerifyResponse {
        shard_id,
        outcome: outcome.into(),
        log_index: if is_any_hashed { log_index } else { 0 },
        replicas,
    }
}

/// Reports a replica's hash at `log_index`, or the problem that there is none.
fn verified_replica(
    node_id: u64,
    hashed: Result<HashReplicaResponse, Failure>,
    log_index: u64,
) -> VerifiedReplica {
    let problem = match hashed {
        Ok(hashed) if hashed.log_index == log_index => {
            return VerifiedReplica {
                node_id,
                hash: hashed.hash,
                keys: hashed.keys,
                bytes: hashed.bytes,
                problem: String::new(),
            };
        }
        Ok(other) => format!(
            "the replica's checksum was computed at log entry {} instead of {log_index}, and \
             cannot be compared; retry the command",
            other.log_index
        ),
        Err(failure) => format!("{}: {}", failure.reason.as_str(), failure.message),
    };
    VerifiedReplica {
        node_id,
        problem,
        ..Default::default()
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
