//! Takes the steps that bring the shards which this node leads in line with the layout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::ShardHead;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, RequireCatalog, SplitShard};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{MemoryView, Node, Quiesced, Replication, Shard, ShardReport};
use cirrus_routing::{ClusterSnapshot, RequestPath};
use tokio::time::Instant;

use super::failed_splits::FailedSplits;
use super::hand_overs::FailedHandOvers;
use crate::planning::steps::{Goal, NodeObservations, Step, next_step};

/// While nothing changes, a sleeping shard is only checked at one of this many rounds.
const SLEEPING_ROUNDS: u64 = 10;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a leadership transfer may block a shard's writes.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shard keeps its leader before the leadership is handed over to the preferred leader.
const LEADER_SETTLE: Duration = Duration::from_secs(3);

/// The task that adds, moves and replaces replicas, and moves leadership, in the shards that this
/// node leads.
pub(crate) struct Reconciler {
    path: RequestPath,
    round: u64,
    connected_since: BTreeMap<u64, Instant>,
    /// The earliest time of the next hand-over, for each shard that this node leads.
    hand_over_from: BTreeMap<u32, Instant>,
    failed: FailedHandOvers,
    failed_splits: FailedSplits,
    /// What the last round was based on, if it found nothing to do.
    at_rest: Option<RoundInputs>,
}

/// What a round is based on, apart from the shards' reports.
struct RoundInputs {
    /// The index at which the catalog was read.
    read_at: u64,
    observations: NodeObservations,
}

impl Reconciler {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(path: &RequestPath) -> Self {
        Reconciler {
            path: path.clone(),
            round: 0,
            connected_since: BTreeMap::new(),
            hand_over_from: BTreeMap::new(),
            failed: FailedHandOvers::default(),
            failed_splits: FailedSplits::default(),
            at_rest: None,
        }
    }

    /// Connects to all members, and returns what this node then knows about them.
    fn observe_nodes(&mut self, catalog: &ClusterSnapshot) -> NodeObservations {
        let members = self.path.cluster.learn_members();
        self.connect_to(&members);

        let mut unfit = self.path.replication.unfit_to_lead();
        for (node_id, node) in &catalog.layout.nodes {
            if node.state().is_leaving() {
                unfit.insert(*node_id);
            }
        }

        let now = Instant::now();
        NodeObservations {
            own_id: self.path.cluster.node_id(),
            members,
            reached: self.connected_since.keys().copied().collect(),
            settled: self.settled_nodes(now),
            unfit,
            links: self.path.replication.connectivity(),
            paused_aside: self.failed.paused_aside(now),
        }
    }

    /// Opens the links to the members, and notes since when each link has been working.
    fn connect_to(&mut self, members: &BTreeMap<u64, Node>) {
        let own_id = self.path.cluster.node_id();
        let mut reached = vec![own_id];
        // Connect even if no shard needs the link. Nodes report their last log records over links,
        // which reveals a node that runs on an older copy of its data.
        for member in members.values() {
            if member.node_id != own_id && self.path.replication.connect(member) {
                reached.push(member.node_id);
            }
        }

        // A node that has lost its disk may lead a shard before it has the catalog again. It then
        // knows no members, but must still be able to hand over to that shard's voters.
        for node_id in self.path.replication.linked_nodes() {
            if !members.contains_key(&node_id) {
                reached.push(node_id);
            }
        }

        let previous = std::mem::take(&mut self.connected_since);
        for node_id in reached {
            let since = previous.get(&node_id).copied().unwrap_or_else(Instant::now);
            self.connected_since.insert(node_id, since);
        }
    }

    /// Returns the nodes for [`NodeObservations::settled`].
    fn settled_nodes(&self, now: Instant) -> BTreeSet<u64> {
        let own_id = self.path.cluster.node_id();
        let paused = self.failed.paused(now);

        let mut settled = BTreeSet::new();
        for (&node_id, since) in &self.connected_since {
            if since.elapsed() < LEADER_SETTLE || paused.contains(&node_id) {
                continue;
            }
            if node_id == own_id || self.path.replication.is_called_by(node_id) {
                settled.insert(node_id);
            }
        }
        settled
    }

    /// Returns the shards that this node leads. While nothing changes, most rounds leave out those
    /// that sleep.
    fn shards_to_check(
        &mut self,
        catalog: &ClusterSnapshot,
        observations: &NodeObservations,
    ) -> BTreeMap<u32, Arc<Shard>> {
        let checks_all = self.round.is_multiple_of(SLEEPING_ROUNDS);
        self.round += 1;

        let mut shards = self.path.replication.shards();
        shards.retain(|_, shard| shard.leads() && shard.successor().is_none());
        self.hand_over_from
            .retain(|shard_id, _| shards.contains_key(shard_id));
        self.failed_splits
            .retain_led(|shard_id| shards.contains_key(&shard_id));

        let is_unchanged = self.at_rest.as_ref().is_some_and(|last| {
            last.read_at == catalog.read_at && last.observations == *observations
        });
        if is_unchanged && !checks_all {
            shards.retain(|_, shard| !shard.is_asleep());
        }
        shards
    }

    /// Whether this node has led a shard for [`LEADER_SETTLE`], counted from the first call.
    fn may_hand_over(&mut self, shard_id: u32) -> bool {
        let now = Instant::now();
        let earliest = self.hand_over_from.entry(shard_id);
        *earliest.or_insert(now + LEADER_SETTLE) <= now
    }

    /// Returns a shard's next step; `None` if there is nothing to do now.
    async fn step_of(
        &self,
        shard: &Shard,
        catalog: &ClusterSnapshot,
        observations: &NodeObservations,
    ) -> Option<Step> {
        let report = shard.report();
        if let Some(split) = self.announced_split(shard, catalog)
            && !report.is_changing
            && !self.failed_splits.is_pausing(shard.id(), Instant::now())
        {
            return Some(Step::Split(split));
        }

        let goal = Self::goal(shard.id(), &report, catalog);
        let step = next_step(shard.id(), &report, &goal, observations)?;

        // A leader whose catalog lags would undo what an earlier leader has done. So unless the
        // catalog is known to be new enough, the shard stays on its nodes.
        match load_head(shard).await {
            Ok(head) if head.catalog_index <= catalog.read_at => return Some(step),
            Ok(_) => {}
            Err(failure) => {
                tracing::warn!(
                    shard = shard.id(),
                    %failure,
                    "cannot read the shard's metadata, so the shard's replicas are not moved for \
                     now"
                );
            }
        }
        next_step(shard.id(), &report, &Goal::unchanged(&report), observations)
    }

    /// Returns the running split if it concerns this shard, and the new shard does not exist yet.
    fn announced_split(&self, shard: &Shard, catalog: &ClusterSnapshot) -> Option<SplitShard> {
        let split = catalog.layout.running_split()?;
        if split.shard_id != shard.id() {
            return None;
        }

        // The id of the new shard is the number of shards after the split.
        let new_shard_id = split.new_shard_id;
        let map = self.path.router.shard_map().ok()?;
        if map.shard_count() >= new_shard_id {
            return None;
        }
        let slots = shard.own_slots().ok()?;
        let is_applied = slots.is_some_and(|slots| slots.shard_count >= new_shard_id);
        if is_applied || self.path.replication.disk().hangs() {
            return None;
        }

        Some(SplitShard {
            new_shard_id,
            slots: map.slots_of(shard.id()),
        })
    }

    /// Returns the voters and the leader that a shard should have. A shard that is not in the
    /// layout yet keeps its voters.
    fn goal(shard_id: u32, report: &ShardReport, catalog: &ClusterSnapshot) -> Goal {
        match catalog.layout.shards.get(&shard_id) {
            Some(wanted) => Goal {
                voters: wanted.voters.iter().copied().collect(),
                leader: Some(wanted.leader),
            },
            None => Goal::unchanged(report),
        }
    }
}

impl Task for Reconciler {
    const NAME: &str = "rebalancing the shards";
    const CADENCE: Cadence = Cadence::every_ms(200);

    async fn run(&mut self) -> Result<Next, Failure> {
        let catalog = self.path.cluster.snapshot();
        let observations = self.observe_nodes(&catalog);
        let shards = self.shards_to_check(&catalog, &observations);

        let mut steps = Vec::new();
        let mut has_work = false;
        for (shard_id, shard) in &shards {
            let may_hand_over = self.may_hand_over(*shard_id);
            let Some(step) = self.step_of(shard, &catalog, &observations).await else {
                continue;
            };
            // A hand-over that has to wait is work, too, so that the next round checks it again.
            has_work = true;
            if may_hand_over || !matches!(step, Step::HandOver(_)) {
                steps.push((shard, step));
            }
        }
        self.failed.thin_out(&mut steps);

        let mut taking = Vec::new();
        for (shard, step) in &steps {
            taking.push(take_step(
                &self.path.replication,
                shard,
                *step,
                &catalog,
                &observations,
            ));
        }
        let outcomes = futures::future::join_all(taking).await;

        for ((shard, step), outcome) in steps.into_iter().zip(outcomes) {
            let Err(failure) = outcome else {
                self.failed.note_success(step);
                self.failed_splits.note_success(shard.id(), step);
                continue;
            };
            let now = Instant::now();
            self.failed.note_failure(step, now);
            self.failed_splits.note_failure(shard.id(), step, now);
            tracing::warn!(
                shard = shard.id(),
                ?step,
                %failure,
                "a step in rebalancing or splitting the shard failed, and is retried \
                 automatically; act only if `cirrus status` shows a warning"
            );
        }
        self.at_rest = (!has_work).then_some(RoundInputs {
            read_at: catalog.read_at,
            observations,
        });
        Ok(Next::Period)
    }
}

/// Reads a shard's head, which rarely needs the disk. Gives up soon, since a node whose disk hangs
/// must still hand over its shards.
async fn load_head(shard: &Shard) -> Result<ShardHead, Failure> {
    let in_memory = ShardHead::load(&MemoryView::new(shard.state()));
    if in_memory.is_ok() {
        return in_memory;
    }

    let loading = shard.read_state(ShardHead::load);
    tokio::time::timeout(Reconciler::CADENCE.period(), loading)
        .await
        .map_err(Failure::internal)?
}

/// Quiesces a shard before a step that would abort its open transactions. A leader with broken
/// links ([`Step::Resign`]) does not wait, since requests may be failing until it has left.
async fn quiesce_for(
    replication: &Replication,
    shard: &Shard,
    step: Step,
    observations: &NodeObservations,
) -> Result<Option<Quiesced>, Failure> {
    if !matches!(step, Step::HandOver(_) | Step::Split(_)) {
        return Ok(None);
    }
    let quiesced = shard.quiesce(replication.disk()).await;
    let Step::HandOver(node_id) = step else {
        return Ok(Some(quiesced));
    };

    // A hand-over to a node that has gone in the meantime would stall the shard's writes.
    if !replication.is_connected(node_id) {
        let text = format!(
            "node {node_id} is no longer reachable, so it cannot become the shard's leader; check \
             `cirrus status`"
        );
        return Err(Failure::new(Reason::NoLeader, text));
    }
    // One that has begun to stop in the meantime may already have handed over its own shards.
    let was_fit = !observations.unfit.contains(&node_id);
    if was_fit && replication.unfit_to_lead().contains(&node_id) {
        let text = format!(
            "node {node_id} is stopping or unhealthy, so it cannot become the shard's leader; \
             check `cirrus status`"
        );
        return Err(Failure::new(Reason::NoLeader, text));
    }
    Ok(Some(quiesced))
}

async fn take_step(
    replication: &Replication,
    shard: &Shard,
    step: Step,
    catalog: &ClusterSnapshot,
    observations: &NodeObservations,
) -> Result<(), Failure> {
    tracing::info!(shard = shard.id(), ?step, "placement");
    let member = |id| {
        observations.members.get(&id).cloned().ok_or_else(|| {
            Failure::internal(format!(
                "node {id} is not a known member of the cluster; check `cirrus status`"
            ))
        })
    };

    let follows_layout = matches!(
        step,
        Step::AddLearner(_)
            | Step::Promote(_)
            | Step::Demote { .. }
            | Step::RemoveLearner(_)
            | Step::Split(_)
    );
    let has_layout = catalog.layout.version > 0;
    if follows_layout && has_layout {
        // Record in the shard on which layout the step is based, for the check in `step_of`.
        let require = Kind::RequireCatalog(RequireCatalog {
            catalog_index: catalog.read_at,
            ..Default::default()
        });
        shard
            .execute(Command::own(require), Instant::now() + CHANGE_TIMEOUT)
            .await?;
    }

    let _quiesced = quiesce_for(replication, shard, step, observations).await?;
    match step {
        Step::AddLearner(id) => shard.add_learner(member(id)?, CHANGE_TIMEOUT).await,
        Step::CompleteChange => shard.complete_change(CHANGE_TIMEOUT).await,
        Step::Promote(id) => shard.promote(id, CHANGE_TIMEOUT).await,
        Step::Demote { voter, successor } => shard.demote(voter, successor, CHANGE_TIMEOUT).await,
        Step::RemoveLearner(id) => shard.remove_learner(id, CHANGE_TIMEOUT).await,
        Step::RemoveIdleLearners => shard.remove_idle_learners(CHANGE_TIMEOUT).await,
        Step::UpdateNode(id) => shard.update_node(member(id)?, CHANGE_TIMEOUT).await,
        Step::Split(split) => {
            let command = Command::own(Kind::SplitShard(split));
            let deadline = Instant::now() + CHANGE_TIMEOUT;
            shard.execute(command, deadline).await?;
            Ok(())
        }
        Step::HandOver(id) | Step::Resign(id) => shard.transfer_leader(id, HAND_OVER_TIMEOUT).await,
    }
}
