//! Makes a cluster go on after some shards have lost the majority of their replicas for good.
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
    ArchiveEnd, BackupTarget, LogId, LostNodes, Membership, StoredLayout, Survivor, VoterSet,
};
use cirrus_proto::v1::{RecoverRequest, RecoverResponse, ShardRecovery};
use cirrus_proto::{CATALOG_SHARD, Failure, refused};
use cirrus_replication::Recipient;
use cirrus_routing::RequestPath;
use futures::future::BoxFuture;
use tokio::time::Instant;

use self::peers::RecoveryPeers;
use self::reconciliation::{Heads, SecurityRecovery};
use crate::placement::layout_editor::{EditMode, LayoutEditor};
use crate::wording::{listed, named_shards};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);
const RETRY: RetryPolicy = RetryPolicy::fixed(PAUSE);

/// The surviving replicas of each shard, each with the id of its node.
type SurvivorsByShard = BTreeMap<u32, Vec<(u64, Survivor)>>;

/// A shard without a majority.
struct Broken {
    shard_id: u32,
    /// `None` if no replica has survived.
    best: Option<BestReplica>,
}

/// The most complete surviving replica of a shard.
struct BestReplica {
    node_id: u64,
    survivor: Survivor,
    /// The members with which the shard goes on.
    members: Membership,
}

impl Broken {
    /// Describes the shard for the operator.
    fn describe(&self, archive_end: &ArchiveEnd) -> ShardRecovery {
        let mut recovery = ShardRecovery {
            shard_id: self.shard_id,
            ..ShardRecovery::default()
        };
        let mut last_index = 0;
        if let Some(best) = &self.best {
            recovery.node_id = best.node_id;
            recovery.last_change_at_ms = best.survivor.clock_ms;
            last_index = best.survivor.last_log_id.map_or(0, |last| last.index);
        }

        let archived = archive_end.shards.get(&self.shard_id);
        recovery.archive_is_ahead = archived.is_some_and(|end| end.index > last_index);
        recovery
    }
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
        let without_survivor = self.broken.iter().filter(|shard| shard.best.is_none());
        let shard_ids: Vec<u32> = without_survivor.map(|shard| shard.shard_id).collect();
        if shard_ids.is_empty() {
            return Ok(());
        }
        let shards = named_shards(&shard_ids);
        Err(refused(format!(
            "no replica of {shards} has survived: start one of the lost nodes, or restore a backup"
        )))
    }

    /// Notes the last entry and the voters of the most complete of the catalog's replicas.
    fn note_catalog(&mut self, replicas: &[(u64, Survivor)]) {
        let survivors = replicas.iter().map(|(_, survivor)| survivor);
        let Some(best) = survivors.max_by_key(|survivor| log_position(survivor)) else {
            return;
        };
        self.catalog_index = best.last_log_id.map_or(0, |last| last.index);

        let Some(members) = &best.membership else {
            return;
        };
        for voters in &members.configurations {
            let replica_ids = voters.replica_ids.iter();
            let nodes = replica_ids.filter_map(|id| members.nodes.get(id));
            self.catalog_voters.extend(nodes.map(|node| node.node_id));
        }
    }

    /// Whether an earlier recovery has begun, and is not complete.
    fn shows_interruption(&self, layout: &StoredLayout) -> bool {
        if layout.is_recovering() {
            return true;
        }

        // Until the layout records the recovery, only the catalog's voters show that its first step
        // was taken: they lack half of those in the layout, or more.
        let Some(catalog) = layout.shards.get(&CATALOG_SHARD) else {
            return false;
        };
        // The layout lists the destination of a move before it votes.
        let arriving = catalog.moving.as_ref().map(|moving| moving.to_node_id);
        let mut voters = catalog.voters.clone();
        voters.retain(|id| Some(*id) != arriving);

        let dropped = voters
            .iter()
            .filter(|id| self.silent.contains(id) && !self.catalog_voters.contains(id))
            .count();
        dropped > 0 && 2 * dropped >= voters.len()
    }
}

/// Checks whether a shard has lost its majority and, if so, chooses the replica and the members
/// with which it continues. Returns `None` if a majority of its voters has survived. `survivors`
/// has each replica with the id of its node.
fn assess(shard_id: u32, survivors: &[(u64, Survivor)]) -> Option<Broken> {
    // Among equal logs, the last leader wins. Only a leader notices that it has no majority. Its
    // followers still hear from it.
    let most_complete = survivors
        .iter()
        .filter(|(_, survivor)| is_member(survivor))
        .max_by_key(|(_, survivor)| (log_position(survivor), survivor.was_leader));
    let Some((node_id, survivor)) = most_complete else {
        return Some(Broken {
            shard_id,
            best: None,
        });
    };

    let mut members = survivor.membership.clone().unwrap_or_default();
    members
        .nodes
        .retain(|replica_id, node| has_survived(*replica_id, node.node_id, survivors));
    if has_majority(&members) {
        return None;
    }

    // The surviving voters stay voters. The best replica votes even if it was a learner.
    let mut replica_ids: Vec<u64> = members.nodes.keys().copied().collect();
    replica_ids.retain(|id| *id == survivor.replica_id || is_voter(&members, *id));
    members.configurations = vec![VoterSet { replica_ids }];

    let best = BestReplica {
        node_id: *node_id,
        survivor: survivor.clone(),
        members,
    };
    Some(Broken {
        shard_id,
        best: Some(best),
    })
}

/// Returns the term and the index of a replica's last entry, which tell how complete its log is.
fn log_position(survivor: &Survivor) -> Option<(u64, u64)> {
    let LogId { term, index } = survivor.last_log_id?;
    Some((term, index))
}

/// Whether a replica's own log lists it as a member. That of an empty replica does not.
fn is_member(survivor: &Survivor) -> bool {
    let members = survivor.membership.as_ref();
    members.is_some_and(|members| members.nodes.contains_key(&survivor.replica_id))
}

fn has_survived(replica_id: u64, node_id: u64, survivors: &[(u64, Survivor)]) -> bool {
    survivors
        .iter()
        .any(|(holder_id, survivor)| *holder_id == node_id && survivor.replica_id == replica_id)
}

/// Whether the replicas that are left in `members.nodes` are a majority in each set of voters.
fn has_majority(members: &Membership) -> bool {
    members.configurations.iter().all(|voters| {
        let replica_ids = &voters.replica_ids;
        let left = replica_ids
            .iter()
            .filter(|id| members.nodes.contains_key(id));
        2 * left.count() > replica_ids.len()
    })
}

fn is_voter(members: &Membership, replica_id: u64) -> bool {
    let mut voter_sets = members.configurations.iter();
    voter_sets.any(|voters| voters.replica_ids.contains(&replica_id))
}

/// Returns the nodes that the survivors' memberships name, except for those in `known_ids`.
fn unknown_members(
    shards: &SurvivorsByShard,
    known_ids: &BTreeSet<u64>,
) -> BTreeMap<u64, Recipient> {
    let survivors = shards.values().flatten();
    let memberships = survivors.filter_map(|(_, survivor)| survivor.membership.as_ref());

    let mut unknown = BTreeMap::new();
    for node in memberships.flat_map(|members| members.nodes.values()) {
        if !known_ids.contains(&node.node_id) {
            let recipient = Recipient {
                node_id: node.node_id,
                address: node.address.as_str().into(),
            };
            unknown.insert(node.node_id, recipient);
        }
    }
    unknown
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
    security: Arc<dyn SecurityRecovery>,
    archive: Arc<dyn ArchiveProbe>,
    path: RequestPath,
    editor: Arc<LayoutEditor>,
    survivors: Arc<RecoveryPeers>,
}

impl Recovery {
    /// Creates the service. A recovery begins only when an operator asks for it.
    pub fn new(
        security: Arc<dyn SecurityRecovery>,
        archive: Arc<dyn ArchiveProbe>,
        path: &RequestPath,
        editor: &Arc<LayoutEditor>,
        survivors: &Arc<RecoveryPeers>,
    ) -> Arc<Self> {
        Arc::new(Recovery {
            security,
            archive,
            path: path.clone(),
            editor: editor.clone(),
            survivors: survivors.clone(),
        })
    }

    /// Reports which shards have no majority. If the request accepts the loss of data, also removes
    /// the lost nodes, and makes these shards continue with their surviving replicas.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the consent does not match the cluster's state, or a shard has no
    /// survivor; NO_LEADER, DEADLINE_EXCEEDED.
    pub async fn recover(
        &self,
        request: RecoverRequest,
        deadline: Instant,
    ) -> Result<RecoverResponse, Failure> {
        self.path.cluster.check_knows_cluster()?;
        let found = self.find_broken().await;
        let response = self.describe_recovery(&found).await;
        let has_work = !found.broken.is_empty() || response.was_interrupted;
        if !request.accept_data_loss || !has_work {
            return Ok(response);
        }
        self.check_lost_nodes(request.lost_node_ids, &found.silent)?;
        found.check_all_survived()?;

        // The catalog goes first, so that the lost nodes are removed before any data shard goes on.
        let recoveries_before = self.path.cluster.layout().recoveries();
        self.force(&found, |shard_id| shard_id == CATALOG_SHARD, deadline)
            .await?;
        let lost = LostNodes {
            node_ids: found.silent.clone(),
            catalog_is_behind: response.catalog_is_behind,
            rights_are_behind: response.rights_are_behind,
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
            .await_nodes(deadline, |answer| answer.recoveries > recoveries_before)
            .await;

        self.finish_with_retries(deadline).await?;
        self.path.cluster.check_not_restoring(None)?;
        Ok(response)
    }

    /// Checks that the operator has named exactly the silent nodes, and that none of them runs.
    fn check_lost_nodes(&self, mut named: Vec<u64>, silent: &[u64]) -> Result<(), Failure> {
        // An interrupted recovery may have removed some of the named nodes already.
        let layout = self.path.cluster.layout();
        named.retain(|id| !layout.removed_node_ids.contains(id) || silent.contains(id));
        named.sort_unstable();
        if named != silent {
            let expected = if silent.is_empty() {
                "none".to_owned()
            } else {
                listed(silent)
            };
            return Err(refused(format!(
                "--lost must list exactly the nodes that do not answer, which are: {expected}"
            )));
        }

        let links = self.path.replication.connectivity();
        for node_id in named {
            // Only a node that runs can have a broken link.
            let has_broken_link = !links.cut_off_from(node_id).is_empty();
            if self.path.replication.can_call(node_id) || has_broken_link {
                return Err(refused(format!(
                    "node {node_id} is running, so the node cannot be declared lost; check `cirrus \
                     status`, and stop the node or repair its network first"
                )));
            }
        }
        Ok(())
    }

    /// Repeats the last steps until they work. Any of them may have to wait for an election or for
    /// the catalog, and a shard that gets a leader may still apply a split.
    async fn finish_with_retries(&self, deadline: Instant) -> Result<(), Failure> {
        let mut retries = RETRY.with_margin(ANSWER_TIMEOUT).start_until(deadline);
        while let Err(failure) = self.finish_recovery(deadline).await {
            if !retries.can_retry() {
                let message = format!(
                    "the recovery is not complete; run `cirrus recover` again. {}",
                    failure.message
                );
                return Err(Failure { message, ..failure });
            }
            retries.pause().await;
        }
        Ok(())
    }

    /// Makes the data shards go on, and agree with the catalog. Each step may be repeated.
    async fn finish_recovery(&self, deadline: Instant) -> Result<(), Failure> {
        let found = self.find_broken().await;
        if let Some(node_id) = found.silent.first() {
            return Err(refused(format!(
                "node {node_id} does not answer; start the node, or add it to --lost"
            )));
        }
        found.check_all_survived()?;
        self.force(&found, |_| true, deadline).await?;
        self.adopt_splits(&found.heads).await?;
        self.check_slots().await?;
        self.security.repeat_lost_erasures().await?;
        self.replace_required_indexes(deadline).await?;

        self.editor
            .change_layout(EditMode::Store, deadline, |draft| {
                let recovery = draft.layout.branch_mut().running_recovery.take();
                if recovery.is_some() {
                    draft.events.push("the recovery is complete".to_owned());
                }
                Ok(())
            })
            .await
    }

    /// Asks all nodes for their replicas, and finds the shards that have no majority.
    async fn find_broken(&self) -> Findings {
        let mut found = Findings::default();
        let mut shards = self.collect_survivors(&mut found).await;
        found.silent.sort_unstable();

        // A shard that no node has reported is broken, too. The data shards may know of splits that
        // the catalog has lost.
        let shard_count = self
            .path
            .router
            .shard_count()
            .max(found.heads.shard_count());
        for shard_id in CATALOG_SHARD..=shard_count {
            shards.entry(shard_id).or_default();
        }

        found.note_catalog(&shards[&CATALOG_SHARD]);
        found.broken = shards
            .iter()
            .filter_map(|(shard_id, survivors)| assess(*shard_id, survivors))
            .collect();
        found
    }

    /// Asks the catalog's nodes, and then those that only the shards' memberships know. Notes in
    /// `found` which of them answer, and what their replicas know.
    async fn collect_survivors(&self, found: &mut Findings) -> SurvivorsByShard {
        let mut shards = SurvivorsByShard::new();
        // Old memberships may still name removed nodes, which are not asked.
        let mut known_ids =
            BTreeSet::from_iter(self.path.cluster.layout().removed_node_ids.clone());
        let mut to_ask = self.survivors.recipients();
        while !to_ask.is_empty() {
            known_ids.extend(to_ask.keys());
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            let answers = self
                .survivors
                .describe_nodes(to_ask.clone(), deadline)
                .await;

            found.silent.extend(answers.failures.keys());
            for (node_id, answer) in answers.responses {
                if let Some(recipient) = to_ask.remove(&node_id) {
                    found.answering.insert(node_id, recipient);
                }
                for survivor in answer.survivors {
                    found.heads.add(&survivor);
                    let survivors = shards.entry(survivor.shard_id).or_default();
                    survivors.push((node_id, survivor));
                }
            }
            to_ask = unknown_members(&shards, &known_ids);
        }
        shards
    }

    /// Tells the operator what a recovery would do, and what may be lost.
    async fn describe_recovery(&self, found: &Findings) -> RecoverResponse {
        let mut response = RecoverResponse {
            lost_node_ids: found.silent.clone(),
            ..RecoverResponse::default()
        };

        let mut archive_end = ArchiveEnd::default();
        let archive = self.path.cluster.backups().archive().cloned();
        if let Some(target) = archive {
            match self.read_archive_end(&target).await {
                Ok(end) => archive_end = end,
                Err(problem) => response.archive_problem = problem,
            }
            response.archive_url = target.url;
        }
        for shard in &found.broken {
            response.shards.push(shard.describe(&archive_end));
        }

        // The catalog has lost entries if the data shards know of later ones than its last.
        let layout = self.path.cluster.layout();
        response.was_interrupted = found.shows_interruption(&layout);
        if response.was_interrupted || !found.broken.is_empty() {
            response.catalog_is_behind = found.catalog_index < found.heads.catalog_index;
            response.rights_are_behind = found.catalog_index < found.heads.security_index;
        }

        // What an interrupted recovery has found still holds, although the catalog has grown since.
        if let Some(branch) = &layout.branch
            && let Some(earlier) = &branch.running_recovery
        {
            response.catalog_is_behind |= earlier.catalog_is_behind;
            response.rights_are_behind |= earlier.rights_are_behind;
        }
        response
    }

    /// Returns how far the archive reaches, or the reason why that is unknown.
    async fn read_archive_end(&self, target: &BackupTarget) -> Result<ArchiveEnd, String> {
        match tokio::time::timeout(ANSWER_TIMEOUT, self.archive.end(target)).await {
            Ok(Ok(end)) => Ok(end.unwrap_or_default()),
            Ok(Err(failure)) => Err(failure.message),
            Err(_) => Err(format!("no answer in {} s", ANSWER_TIMEOUT.as_secs())),
        }
    }

    /// Forces a new membership, which has only the surviving replicas, on each shard that has lost
    /// its majority and whose id `is_wanted` accepts.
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
            let no_survivor = || {
                refused(format!(
                    "no replica of shard {shard_id} has survived: start one of the lost nodes, or \
                     restore a backup"
                ))
            };
            let best = best.as_ref().ok_or_else(no_survivor)?;
            let node = found.answering.get(&best.node_id).ok_or_else(no_survivor)?;

            let request = Kind::ForceMembers(best.members.clone());
            self.survivors
                .ask_survivor(node, *shard_id, request, deadline)
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::MemberNode;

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
        let best = assess(1, survivors)?.best.unwrap();
        let mut members = best.members;
        members.configurations[0].replica_ids.sort_unstable();
        Some((best.node_id, members.configurations.remove(0).replica_ids))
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
