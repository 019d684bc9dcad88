//! Begins to drain or remove a node, unless that would endanger data.

use cirrus_proto::internal::v1::{LostNodes, RestorePhase, ShardLayout, StoredBranch};
use cirrus_proto::v1::NodeState;
use cirrus_proto::{Failure, counted, refused};

use super::{Draft, NO_NODE};
use crate::recovery::restore_lock::NO_TOKEN;
use crate::wording::listed;

/// Far more versions of one schema, or schedules, than a cluster ever has.
const LOST_NUMBERS_MAX: u64 = 1_000_000;

/// An operator's request to move everything off a node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Departure {
    pub(crate) node_id: u64,
    /// Whether the node is removed afterwards.
    pub(crate) is_final: bool,
    pub(crate) accept_fewer_replicas: bool,
    /// The node that should get its replicas, or [`NO_NODE`].
    pub(crate) replacement_node_id: u64,
}

impl Draft {
    /// Marks the node as leaving. Repeating the request changes nothing. After a failure, the draft
    /// must be dropped.
    pub(crate) fn depart(&mut self, departure: Departure) -> Result<(), Failure> {
        let Departure {
            node_id,
            is_final,
            replacement_node_id,
            ..
        } = departure;
        if is_final && self.layout.removed_node_ids.contains(&node_id) {
            return Ok(());
        }
        self.check_member("node_id", node_id)?;
        if replacement_node_id != NO_NODE {
            self.check_replacement(node_id, replacement_node_id)?;
            self.set_replacement(node_id, replacement_node_id);
        }

        let was_leaving = self.state(node_id).is_leaving();
        let replicas_before = self.layout.replicas_wanted();
        if is_final {
            self.set_state(node_id, NodeState::Removing, "is being removed");
        } else if !was_leaving {
            self.set_state(node_id, NodeState::Draining, "is being drained");
        }

        // A node that was leaving already has been checked before.
        if was_leaving {
            return Ok(());
        }
        self.check_departure(departure, replicas_before)
    }

    fn check_replacement(&self, node_id: u64, replacement_id: u64) -> Result<(), Failure> {
        if let Err(failure) = self.check_member("replacement_node_id", replacement_id) {
            let message = format!(
                "{}. Add the new node first with `cirrus cluster add`",
                failure.message
            );
            return Err(Failure { message, ..failure });
        }

        let is_usable = self.is_active(replacement_id) && self.works(replacement_id);
        if replacement_id == node_id || !is_usable {
            return Err(refused(format!(
                "node {replacement_id} cannot replace node {node_id}: the replacement must be \
                 another node that is active and running"
            )));
        }
        Ok(())
    }

    fn set_replacement(&mut self, node_id: u64, replacement_id: u64) {
        if let Some(node) = self.layout.nodes.get_mut(&node_id) {
            node.replacement_node_id = replacement_id;
        }
    }

    /// Makes a leaving node active again.
    pub(crate) fn stay(&mut self, node_id: u64) -> Result<(), Failure> {
        self.check_member("node_id", node_id)?;
        if self.state(node_id).is_leaving() {
            self.set_replacement(node_id, NO_NODE);
            self.set_state(node_id, NodeState::Active, "is active again");
        }
        Ok(())
    }

    /// The first half of a recovery: takes all replicas from the lost nodes, and begins a new
    /// branch of the history. The catalog then stops all backups.
    pub(crate) fn give_up(&mut self, lost: &LostNodes) {
        let lost_ids = &lost.node_ids;
        for node_id in lost_ids {
            self.set_state(*node_id, NodeState::Removing, "is lost");
        }

        // Somebody must stay, even if the only survivors were being drained.
        let mut survivors: Vec<u64> = self.layout.nodes.keys().copied().collect();
        survivors.retain(|id| !lost_ids.contains(id));
        if self.layout.staying_nodes() == 0 {
            for node_id in &survivors {
                self.set_state(*node_id, NodeState::Active, "is active again");
            }
        }

        for shard in self.layout.shards.values_mut() {
            take_from_lost_nodes(shard, lost_ids, survivors.first().copied());
        }
        // The data shards may have made these splits, or others with the same ids.
        self.cancel_splits();

        let branch = self.layout.branch_mut();
        branch.running_recovery = Some(lost.clone());
        // Skip the numbers that the catalog's lost entries may have given to schema versions and
        // schedules. If one were reused, a database with the lost version would skip its upgrade,
        // and a new schedule would continue at the tick of a lost one.
        if lost.catalog_is_behind {
            branch.number_floor += LOST_NUMBERS_MAX;
        }
        branch.recoveries = branch.recoveries.saturating_add(1);
        // The shards may have lost data that an unfinished restore counts as loaded.
        restart_restore(branch);
        self.events.push(
            "an operator has recovered the cluster from a minority; acknowledged writes may be \
             lost"
                .to_owned(),
        );
    }

    /// The second step of a recovery, after `give_up`: removes the lost nodes from the layout for
    /// good.
    pub(crate) fn remove_given_up(&mut self, node_ids: &[u64]) {
        for node_id in node_ids {
            if self.layout.removed_node_ids.contains(node_id) {
                continue;
            }
            self.layout.nodes.remove(node_id);
            self.layout.removed_node_ids.push(*node_id);
            self.events.push(format!("node {node_id} was removed"));
        }
    }

    fn check_member(&self, field: &str, node_id: u64) -> Result<(), Failure> {
        if self.layout.nodes.contains_key(&node_id) {
            return Ok(());
        }
        let nodes = listed(&self.layout.nodes.keys().copied().collect::<Vec<_>>());
        Err(Failure::invalid_field(
            field,
            format!("node {node_id} is not in the cluster; its nodes are {nodes}"),
        ))
    }

    /// Checks that the data is safe without a node that this draft already marks as leaving.
    /// `replicas_before` is the number of replicas that each shard should have with it.
    fn check_departure(&self, departure: Departure, replicas_before: usize) -> Result<(), Failure> {
        let node_id = departure.node_id;
        let replicas = self.layout.replicas_wanted();
        if replicas == 0 {
            return Err(refused(format!(
                "node {node_id} is the last active node, so all data would be lost without it; \
                 add another node first"
            )));
        }
        if let Some(leaderless) = self.leaderless() {
            return Err(refused(format!(
                "{leaderless}, so node {node_id} may have the only copy of some writes. Start the \
                 missing nodes first"
            )));
        }
        if replicas < replicas_before && !departure.accept_fewer_replicas {
            let risk = if replicas < 3 {
                ", and would stop if one more node failed"
            } else {
                ""
            };
            return Err(refused(format!(
                "without node {node_id}, every shard would have {} instead of \
                 {replicas_before}{risk}. Add a node first (`cirrus cluster add`), or use \
                 --accept-fewer-replicas",
                counted(replicas, "replica")
            )));
        }

        match self.forecast().end.stranded_on(node_id) {
            Some(problem) => Err(refused(problem)),
            None => Ok(()),
        }
    }
}

/// Removes the lost nodes from a shard's voters, its move and its leadership. A shard that is left
/// without voters gets the node `fallback`.
fn take_from_lost_nodes(shard: &mut ShardLayout, lost_ids: &[u64], fallback: Option<u64>) {
    shard.voters.retain(|id| !lost_ids.contains(id));
    if shard.voters.is_empty()
        && let Some(node_id) = fallback
    {
        shard.voters.push(node_id);
    }

    if let Some(moving) = &shard.moving
        && (lost_ids.contains(&moving.from_node_id) || lost_ids.contains(&moving.to_node_id))
    {
        shard.moving = None;
    }
    if !shard.voters.contains(&shard.leader) {
        shard.leader = shard.voters.first().copied().unwrap_or(NO_NODE);
    }
}

/// Makes an unfinished restore begin again, under another token.
fn restart_restore(branch: &mut StoredBranch) {
    let is_closed = branch.restore_token != NO_TOKEN;
    let Some(job) = branch.restore.as_mut().filter(|_| is_closed) else {
        return;
    };
    branch.restore_token = branch.restore_token.wrapping_add(1).max(NO_TOKEN + 1);

    // Until this check has passed, nothing is loaded, and any data is that of clients.
    if job.phase() != RestorePhase::CheckingEmpty {
        job.set_phase(RestorePhase::Clearing);
    }
    job.loaded_chunk_count = 0;
    job.read_bytes = 0;
    job.loaded_indexes.clear();
    job.cut.clear();
}
