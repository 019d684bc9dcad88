//! Makes a cluster go on after some shards have lost the majority of their replicas for good
//! ([decision 49](../../../../../docs/decisions/0049-a-recovery-begins-a-new-branch.md)).
//!
//! 1. If the catalog has no majority, its most complete survivor makes the survivors its only
//!    members.
//! 2. The catalog removes the lost nodes, so that they cannot return, and stops the archive, whose
//!    log indexes may now be used again.
//! 3. Once all nodes know that, the data shards follow, like the catalog.
//! 4. The catalog and the data shards are made to agree (`reconciliation`), and every shard takes a
//!    write.

pub(crate) mod peers;
pub(crate) mod reconciliation;
pub(crate) mod restore_lock;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::recovery_request::Kind;
use cirrus_proto::internal::v1::{
    ArchiveEnd, BackupTarget, Blank, LostNodes, Membership, ShardLayout, Survivor, VoterSet,
};
use cirrus_proto::v1::{RecoverRequest, RecoverResponse, ShardRecovery};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::{Recipient, Replication};
use cirrus_routing::{ClusterView, Router};
use futures::future::BoxFuture;
use tokio::time::Instant;

use self::peers::RecoveryPeers;
use self::reconciliation::{Heads, Reconciliation};
use crate::placement::layout_editor::LayoutEditor;
use crate::wording::{listed, named_shards};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);
const RETRY: RetryPolicy = RetryPolicy::fixed(PAUSE);

/// A shard without a majority.
struct Broken {
    shard_id: u32,
    /// The node with the most complete replica, that replica, and the members with which it goes
    /// on.
    best: Option<(u64, Survivor, Membership)>,
}

/// What the nodes that answer have.
#[derive(Default)]
struct Findings {
    /// The nodes that do not answer, in ascending order.
    silent: Vec<u64>,
    /// The others.
    answering: BTreeMap<u64, Recipient>,
    /// The shards that have no majority without the silent nodes.
    broken: Vec<Broken>,
    /// The last entry in the best replica of the catalog, and the nodes that vote in it.
    catalog_index: u64,
    catalog_voters: BTreeSet<u64>,
    heads: Heads,
}

impl Findings {
    fn check_all_survived(&self) -> Result<(), Failure> {
        let gone = self.broken.iter().filter(|shard| shard.best.is_none());
        let gone: Vec<u32> = gone.map(|shard| shard.shard_id).collect();
        if gone.is_empty() {
            return Ok(());
        }
        let shards = named_shards(&gone);
        Err(refused(format!(
            "no replica of {shards} has survived: start one of the lost nodes, or restore a backup"
        )))
    }
}

/// Returns how a shard can go on; `None` if a majority of its voters has survived. `survivors` has
/// each replica with its node.
fn assess(shard_id: u32, survivors: &[(u64, Survivor)]) -> Option<Broken> {
    // Only a leader notices that it has no majority. Its followers still hear from it.
    let position = |(_, survivor): &&(u64, Survivor)| {
        (
            survivor.last_log_id.map(|last| (last.term, last.index)),
            survivor.was_leader,
        )
    };
    let is_member = |(_, survivor): &&(u64, Survivor)| {
        survivor
            .membership
            .as_ref()
            .is_some_and(|members| members.nodes.contains_key(&survivor.replica_id))
    };
    let Some((node_id, best)) = survivors.iter().filter(is_member).max_by_key(position) else {
        return Some(Broken {
            shard_id,
            best: None,
        });
    };
    let mut members = best.membership.clone().unwrap_or_default();
    members.nodes.retain(|id, node| {
        survivors
            .iter()
            .any(|(node_id, survivor)| (survivor.replica_id, *node_id) == (*id, node.node_id))
    });
    let surviving = |voters: &VoterSet| {
        voters
            .replica_ids
            .iter()
            .filter(|id| members.nodes.contains_key(id))
            .count()
    };
    if members
        .configurations
        .iter()
        .all(|voters| 2 * surviving(voters) > voters.replica_ids.len())
    {
        return None;
    }
    let votes = |id: &u64| {
        *id == best.replica_id
            || members
                .configurations
                .iter()
                .any(|voters| voters.replica_ids.contains(id))
    };
    members.configurations = vec![VoterSet {
        replica_ids: members.nodes.keys().copied().filter(votes).collect(),
    }];
    Some(Broken {
        shard_id,
        best: Some((*node_id, best.clone(), members)),
    })
}

fn refused(text: String) -> Failure {
    Failure::new(Reason::ChangeRefused, text)
}

/// What a recovery needs to know about the cluster's archive.
pub trait ArchiveProbe: Send + Sync {
    /// Reads how far an archive reaches; `None` if it does not say yet.
    fn end<'p>(
        &'p self,
        target: &'p BackupTarget,
    ) -> BoxFuture<'p, Result<Option<ArchiveEnd>, Failure>>;
}

/// Serves an operator's request to go on with a minority of the nodes.
pub struct Recovery {
    steps: Arc<Reconciliation>,
    archive: Arc<dyn ArchiveProbe>,
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    editor: Arc<LayoutEditor>,
    survivors: Arc<RecoveryPeers>,
}

impl Recovery {
    /// Creates the service. A recovery begins only when an operator asks for it.
    pub fn new(
        steps: Arc<Reconciliation>,
        archive: Arc<dyn ArchiveProbe>,
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        editor: &Arc<LayoutEditor>,
        survivors: &Arc<RecoveryPeers>,
    ) -> Arc<Self> {
        Arc::new(Recovery {
            steps,
            archive,
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            editor: editor.clone(),
            survivors: survivors.clone(),
        })
    }

    /// Reports which shards have no majority and, with consent, makes them go on.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the consent does not match the cluster's state, or a shard has no
    /// survivor; NO_LEADER, DEADLINE_EXCEEDED.
    pub async fn recover(
        &self,
        request: RecoverRequest,
        deadline: Instant,
    ) -> Result<RecoverResponse, Failure> {
        self.cluster.check_has_history()?;
        let found = self.find_broken().await;
        let response = self.describe_recovery(&found).await;
        let lost_node_ids = found.silent.clone();
        if !request.accept_data_loss || (found.broken.is_empty() && !response.was_interrupted) {
            return Ok(response);
        }
        let mut named = request.lost_node_ids;
        // An interrupted recovery may have removed them already.
        named.retain(|node_id| {
            !self.cluster.layout().removed_node_ids.contains(node_id)
                || lost_node_ids.contains(node_id)
        });
        named.sort_unstable();
        if named != lost_node_ids {
            let silent = if lost_node_ids.is_empty() {
                "none".to_owned()
            } else {
                listed(&lost_node_ids)
            };
            return Err(refused(format!(
                "the lost nodes must be exactly those that do not answer: {silent}"
            )));
        }
        let links = self.replication.connectivity();
        let runs = |id: u64| self.replication.can_call(id) || !links.cut_off_from(id).is_empty();
        if let Some(node_id) = named.iter().find(|id| runs(**id)) {
            return Err(refused(format!("node {node_id} is running")));
        }
        found.check_all_survived()?;
        let recoveries = self.cluster.layout().recoveries();
        self.force(&found, |shard_id| shard_id == CATALOG_SHARD, deadline)
            .await?;
        let RecoverResponse {
            catalog_is_behind,
            rights_are_behind,
            ..
        } = response;
        let lost = LostNodes {
            node_ids: lost_node_ids,
            catalog_is_behind,
            rights_are_behind,
        };
        let give_up_nodes = || {
            self.survivors
                .ask_catalog_leader(Kind::GiveUp(lost.clone()))
        };
        RETRY
            .start_until(deadline)
            .run(give_up_nodes, |failure| !failure.is_permanent())
            .await?;
        self.survivors
            .await_nodes(deadline, |answer| answer.recoveries > recoveries)
            .await;
        // Any step may have to wait for an election or for the catalog, and a shard that gets a
        // leader may still apply a split.
        let mut retries = RETRY.with_margin(ANSWER_TIMEOUT).start_until(deadline);
        while let Err(failure) = self.finish_recovery(deadline).await {
            if !retries.can_retry() {
                let message = format!(
                    "the recovery is not complete: run it again. {}",
                    failure.message
                );
                return Err(Failure { message, ..failure });
            }
            retries.pause().await;
        }
        self.cluster.check_not_restoring(None)?;
        Ok(response)
    }

    /// Makes the data shards go on, and agree with the catalog. Each step may be repeated.
    async fn finish_recovery(&self, deadline: Instant) -> Result<(), Failure> {
        let found = self.find_broken().await;
        let steps = &self.steps;
        if let Some(node_id) = found.silent.first() {
            return Err(refused(format!("node {node_id} does not answer")));
        }
        found.check_all_survived()?;
        self.force(&found, |_| true, deadline).await?;
        steps.adopt_splits(&found.heads).await?;
        steps.check_slots().await?;
        steps.repeat_erasures().await?;
        steps.replace_fences(deadline).await?;
        self.editor
            .change_layout(false, deadline, |draft| {
                let was_recovering = draft.layout.branch_mut().running_recovery.take().is_some();
                draft
                    .events
                    .extend(was_recovering.then(|| "the recovery is complete".to_owned()));
                Ok(())
            })
            .await
    }

    /// Asks the catalog's nodes, and then those that only the shards' memberships know.
    async fn find_broken(&self) -> Findings {
        let mut found = Findings::default();
        let mut shards = BTreeMap::<u32, Vec<(u64, Survivor)>>::new();
        let mut asked: BTreeSet<u64> = self
            .cluster
            .layout()
            .removed_node_ids
            .iter()
            .copied()
            .collect();
        let mut next = self.survivors.recipients();
        while !next.is_empty() {
            asked.extend(next.keys());
            let question = Kind::DescribeNode(Blank {});
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            for (node_id, answer) in self
                .survivors
                .ask_each(next.clone(), question, deadline)
                .await
            {
                let Ok(answer) = answer else {
                    found.silent.push(node_id);
                    continue;
                };
                found.answering.extend(next.remove_entry(&node_id));
                for survivor in answer.survivors {
                    found.heads.add(&survivor);
                    shards
                        .entry(survivor.shard_id)
                        .or_default()
                        .push((node_id, survivor));
                }
            }
            let memberships = shards
                .values()
                .flatten()
                .filter_map(|(_, survivor)| survivor.membership.as_ref());
            let unknown = memberships.flat_map(|members| members.nodes.values());
            let unknown = unknown.filter(|node| !asked.contains(&node.node_id));
            next = unknown
                .map(|node| {
                    (
                        node.node_id,
                        Recipient {
                            node_id: node.node_id,
                            address: node.address.as_str().into(),
                        },
                    )
                })
                .collect();
        }
        for shard_id in 0..=self.router.shard_count().max(found.heads.shard_count()) {
            shards.entry(shard_id).or_default();
        }
        let catalogs = shards[&CATALOG_SHARD].iter().map(|(_, survivor)| survivor);
        if let Some(best) =
            catalogs.max_by_key(|survivor| survivor.last_log_id.map(|last| (last.term, last.index)))
        {
            found.catalog_index = best.last_log_id.map_or(0, |last| last.index);
            let members = best.membership.clone().unwrap_or_default();
            let voters = members
                .configurations
                .iter()
                .flat_map(|voters| &voters.replica_ids);
            found.catalog_voters = voters
                .filter_map(|id| members.nodes.get(id))
                .map(|node| node.node_id)
                .collect();
        }
        found.silent.sort_unstable();
        found.broken = shards
            .iter()
            .filter_map(|(shard_id, survivors)| assess(*shard_id, survivors))
            .collect();
        found
    }

    async fn describe_recovery(&self, found: &Findings) -> RecoverResponse {
        let target = self.cluster.backups().archive().cloned();
        let reading = async {
            let Some(target) = &target else {
                return Ok(None);
            };
            self.archive.end(target).await
        };
        let (end, archive_problem) = match tokio::time::timeout(ANSWER_TIMEOUT, reading).await {
            Ok(Ok(end)) => (end.unwrap_or_default(), String::new()),
            Ok(Err(failure)) => (ArchiveEnd::default(), failure.message),
            Err(_) => (
                ArchiveEnd::default(),
                format!("no answer in {} s", ANSWER_TIMEOUT.as_secs()),
            ),
        };
        let describe = |Broken { shard_id, best }: &Broken| {
            let (node_id, survivor, _) = best.clone().unwrap_or_default();
            let archive_is_ahead = end
                .shards
                .get(shard_id)
                .is_some_and(|end| end.index > survivor.last_log_id.map_or(0, |last| last.index));
            ShardRecovery {
                shard_id: *shard_id,
                node_id,
                last_change_at_ms: survivor.clock_ms,
                archive_is_ahead,
            }
        };
        let archive_url = target.map(|target| target.url).unwrap_or_default();
        // Until the layout records the recovery, only the catalog's voters show that its first step
        // was taken.
        let layout = self.cluster.layout();
        let ShardLayout {
            mut voters, moving, ..
        } = layout
            .shards
            .get(&CATALOG_SHARD)
            .cloned()
            .unwrap_or_default();
        voters.retain(|id| {
            moving
                .as_ref()
                .is_none_or(|moving| moving.to_node_id != *id)
        });
        let is_dropped =
            |id: &&u64| found.silent.contains(id) && !found.catalog_voters.contains(id);
        let dropped = voters.iter().filter(is_dropped).count();
        let was_interrupted =
            layout.is_recovering() || (dropped > 0 && 2 * dropped >= voters.len());
        let earlier = layout
            .branch
            .as_ref()
            .and_then(|branch| branch.running_recovery.clone())
            .unwrap_or_default();
        let is_lost = |index: u64| {
            (was_interrupted || !found.broken.is_empty()) && found.catalog_index < index
        };
        RecoverResponse {
            lost_node_ids: found.silent.clone(),
            shards: found.broken.iter().map(describe).collect(),
            archive_url,
            archive_problem,
            was_interrupted,
            catalog_is_behind: earlier.catalog_is_behind || is_lost(found.heads.catalog_index),
            rights_are_behind: earlier.rights_are_behind || is_lost(found.heads.security_index),
            torn: None,
        }
    }

    /// Makes the broken shards that are wanted go on with their survivors.
    async fn force(
        &self,
        found: &Findings,
        is_wanted: fn(u32) -> bool,
        deadline: Instant,
    ) -> Result<(), Failure> {
        for Broken { shard_id, best } in &found.broken {
            if !is_wanted(*shard_id) {
                continue;
            }
            let best = best
                .as_ref()
                .and_then(|(node_id, _, members)| Some((found.answering.get(node_id)?, members)));
            let (node, members) = best
                .ok_or_else(|| refused(format!("no replica of shard {shard_id} has survived")))?;
            self.survivors
                .ask_survivor(
                    node,
                    *shard_id,
                    Kind::ForceMembers(members.clone()),
                    deadline,
                )
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{LogId, MemberNode};

    use super::*;

    /// Replica N is on node N. Node 6 has a learner.
    fn survivor(id: u64, (term, index): (u64, u64), voters: &[&[u64]]) -> (u64, Survivor) {
        let nodes = (1..=6)
            .map(|node_id| {
                (
                    node_id,
                    MemberNode {
                        node_id,
                        ..Default::default()
                    },
                )
            })
            .collect();
        let configurations = voters
            .iter()
            .map(|ids| VoterSet {
                replica_ids: ids.to_vec(),
            })
            .collect();
        let last_log_id = Some(LogId { term, index });
        let membership = Some(Membership {
            configurations,
            nodes,
        });
        (
            id,
            Survivor {
                replica_id: id,
                last_log_id,
                membership,
                ..Default::default()
            },
        )
    }

    fn new_voters(survivors: &[(u64, Survivor)]) -> Option<(u64, Vec<u64>)> {
        let (node_id, _, mut members) = assess(1, survivors)?.best.unwrap();
        members.configurations[0].replica_ids.sort_unstable();
        Some((node_id, members.configurations.remove(0).replica_ids))
    }

    #[test]
    fn the_most_complete_survivor_goes_on_unless_a_majority_is_left() {
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let joint: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4]];
        let one = survivor(1, (2, 90), five);
        let two = survivor(2, (3, 80), five);
        assert_eq!(
            new_voters(&[one.clone(), two.clone(), survivor(3, (1, 1), five)]),
            None
        );
        assert_eq!(
            new_voters(&[one.clone(), two.clone(), survivor(6, (1, 1), five)]),
            Some((2, vec![1, 2]))
        );
        assert_eq!(
            new_voters(&[one, survivor(6, (4, 99), five)]),
            Some((6, vec![1, 6]))
        );
        assert_eq!(
            new_voters(&[survivor(1, (3, 81), joint), two]),
            Some((1, vec![1, 2]))
        );
        assert!(
            assess(1, &[(1, Survivor::default())])
                .unwrap()
                .best
                .is_none(),
            "an empty replica is no survivor"
        );
    }
}
