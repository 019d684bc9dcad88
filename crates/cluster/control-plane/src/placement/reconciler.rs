//! Takes the steps that bring the shards which this node leads in line with the layout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::ShardHead;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, RequireCatalog, SplitShard};
use cirrus_proto::{Failure, feature_level};
use cirrus_replication::{MemoryView, Replication, Shard, ShardReport, StateView};
use cirrus_routing::{CatalogSnapshot, ClusterView, Router};
use tokio::time::Instant;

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
pub struct Reconciler {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    round: u64,
    connected_since: BTreeMap<u64, Instant>,
    /// The earliest time of the next hand-over, for each shard that this node leads.
    hand_over_from: BTreeMap<u32, Instant>,
    failed: FailedHandOvers,
    /// What the last round was based on, if it found nothing to do.
    at_rest: Option<(u64, NodeObservations)>,
}

impl Reconciler {
    /// Creates the task. It does nothing until it is started.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
    ) -> Self {
        Reconciler {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            round: 0,
            connected_since: BTreeMap::new(),
            hand_over_from: BTreeMap::new(),
            failed: FailedHandOvers::default(),
            at_rest: None,
        }
    }

    fn observe_nodes(&mut self, known: &CatalogSnapshot) -> NodeObservations {
        let own_id = self.cluster.node_id();
        let members = self.cluster.learn_members();
        // Connect even if no shard needs the link. Nodes report their last log records over links,
        // which reveals a node that runs on an older copy of its data.
        let reached = members
            .values()
            .filter(|member| member.node_id != own_id && self.replication.connect(member));
        let since = |id| {
            (
                id,
                self.connected_since
                    .get(&id)
                    .copied()
                    .unwrap_or_else(Instant::now),
            )
        };
        self.connected_since = reached
            .map(|member| member.node_id)
            .chain([own_id])
            .map(since)
            .collect();
        let leaving = known
            .layout
            .nodes
            .iter()
            .filter(|(_, node)| node.state().is_leaving())
            .map(|(id, _)| *id);
        let (paused, paused_aside) = self.failed.paused(Instant::now());
        let is_mutual = |id: u64| id == own_id || self.replication.is_called_by(id);
        NodeObservations {
            own_id,
            members,
            reached: self.connected_since.keys().copied().collect(),
            settled: self
                .connected_since
                .iter()
                .filter(|(id, since)| {
                    since.elapsed() >= LEADER_SETTLE && is_mutual(**id) && !paused.contains(*id)
                })
                .map(|(id, _)| *id)
                .collect(),
            unfit: leaving.chain(self.replication.unfit_to_lead()).collect(),
            links: self.replication.connectivity(),
            paused_aside,
        }
    }

    async fn step_of(
        &self,
        shard: &Shard,
        known: &CatalogSnapshot,
        observations: &NodeObservations,
    ) -> Option<Step> {
        let report = shard.report();
        if let Some(split) = self
            .announced_split(shard, known)
            .filter(|_| !report.is_changing)
        {
            return Some(Step::Split(split));
        }
        let step = next_step(
            shard.id(),
            &report,
            &self.goal(shard.id(), &report, known, observations),
            observations,
        )?;
        // A leader whose catalog lags would undo what an earlier leader has done. Reading the head
        // rarely needs the disk.
        let in_memory = ShardHead::load(&MemoryView::new(shard.state()));
        let head = match in_memory {
            Ok(head) => Ok(head),
            Err(_) => load_head(shard).await,
        };
        match head
            .inspect_err(|failure| tracing::warn!(shard = shard.id(), %failure, "placement: the state is unreadable"))
        {
            Ok(head) if head.catalog_index <= known.read_at => Some(step),
            _ => next_step(shard.id(), &report, &Goal::unchanged(&report), observations),
        }
    }

    /// Returns the running split if it concerns this shard, and the new shard does not exist yet.
    fn announced_split(&self, shard: &Shard, known: &CatalogSnapshot) -> Option<SplitShard> {
        let new_shard_id = known
            .layout
            .running_split()
            .filter(|split| split.shard_id == shard.id())?
            .new_shard_id;
        let map = self
            .router
            .shard_map()
            .ok()
            .filter(|map| map.shard_count() < new_shard_id)?;
        let is_due = shard
            .own_slots()
            .ok()?
            .is_none_or(|own| own.shard_count < new_shard_id)
            && !self.replication.disk().hangs();
        is_due.then(|| SplitShard {
            new_shard_id,
            slots: map.slots_of(shard.id()),
        })
    }

    fn goal(
        &self,
        shard_id: u32,
        report: &ShardReport,
        known: &CatalogSnapshot,
        observations: &NodeObservations,
    ) -> Goal {
        match known.layout.shards.get(&shard_id) {
            Some(wanted) => Goal {
                voters: wanted.voters.iter().copied().collect(),
                leader: Some(wanted.leader),
            },
            None if self.replication.feature_level() < feature_level::LAYOUT => {
                Goal::first_nodes(shard_id, report, observations)
            }
            None => Goal::unchanged(report),
        }
    }
}

impl Task for Reconciler {
    const NAME: &str = "placement";
    const CADENCE: Cadence = Cadence::every_ms(200);

    async fn run(&mut self) -> Result<Next, Failure> {
        let checks_all = self.round.is_multiple_of(SLEEPING_ROUNDS);
        self.round += 1;
        let known = self.cluster.snapshot();
        let observations = self.observe_nodes(&known);
        let mut shards = self.replication.shards();
        shards.retain(|_, shard| shard.leads() && shard.successor().is_none());
        self.hand_over_from
            .retain(|shard_id, _| shards.contains_key(shard_id));
        let is_unchanged = self
            .at_rest
            .as_ref()
            .is_some_and(|(read_at, before)| *read_at == known.read_at && observations == *before);
        shards.retain(|_, shard| !is_unchanged || checks_all || !shard.is_asleep());
        let mut steps = Vec::new();
        let mut has_work = false;
        for (shard_id, shard) in &shards {
            let is_settled = *self
                .hand_over_from
                .entry(*shard_id)
                .or_insert_with(|| Instant::now() + LEADER_SETTLE)
                <= Instant::now();
            let step = self.step_of(shard, &known, &observations).await;
            has_work |= step.is_some();
            steps.extend(
                step.filter(|step| is_settled || !matches!(step, Step::HandOver(_)))
                    .map(|step| (shard, step)),
            );
        }
        self.failed.thin_out(&mut steps);
        let taken = futures::future::join_all(
            steps
                .iter()
                .map(|(shard, step)| take(shard, *step, &known, &observations)),
        )
        .await;
        self.at_rest = (!has_work).then_some((known.read_at, observations));
        for ((shard, step), result) in steps.into_iter().zip(taken) {
            self.failed.note(step, result.is_ok(), Instant::now());
            if let Err(failure) = result {
                tracing::warn!(shard = shard.id(), ?step, %failure, "placement: will try again");
            }
        }
        Ok(Next::Period)
    }
}

/// Gives up soon, since a node whose disk hangs must still hand over its shards.
async fn load_head(shard: &Shard) -> Result<ShardHead, Failure> {
    let state = shard.state().clone();
    let loading = tokio::time::timeout(
        Reconciler::CADENCE.period(),
        threads::spawn_blocking(move || ShardHead::load(&StateView(&state))),
    );
    loading
        .await
        .map_err(Failure::internal)?
        .map_err(Failure::internal)?
}

async fn take(
    shard: &Shard,
    step: Step,
    known: &CatalogSnapshot,
    observations: &NodeObservations,
) -> Result<(), Failure> {
    tracing::info!(shard = shard.id(), ?step, "placement");
    let member = |id| {
        observations
            .members
            .get(&id)
            .cloned()
            .ok_or_else(|| Failure::internal(format!("node {id} is unknown")))
    };
    let follows_layout = matches!(
        step,
        Step::AddLearner(_)
            | Step::Promote(_)
            | Step::Demote { .. }
            | Step::RemoveLearner(_)
            | Step::Split(_)
    );
    if follows_layout && known.layout.version > 0 {
        // Record in the shard on which layout the step is based, for the check in `step_of`.
        let require = Kind::RequireCatalog(RequireCatalog {
            catalog_index: known.read_at,
            ..Default::default()
        });
        shard
            .execute(Command::own(require), Instant::now() + CHANGE_TIMEOUT)
            .await?;
    }
    match step {
        Step::AddLearner(id) => shard.add_learner(member(id)?, CHANGE_TIMEOUT).await,
        Step::CompleteChange => shard.complete_change(CHANGE_TIMEOUT).await,
        Step::Promote(id) => shard.promote(id, CHANGE_TIMEOUT).await,
        Step::Demote { voter, successor } => shard.demote(voter, successor, CHANGE_TIMEOUT).await,
        Step::RemoveLearner(id) => shard.remove_learner(id, CHANGE_TIMEOUT).await,
        Step::RemoveIdleLearners => shard.remove_idle_learners(CHANGE_TIMEOUT).await,
        Step::UpdateNode(id) => shard.update_node(member(id)?, CHANGE_TIMEOUT).await,
        Step::Split(split) => shard
            .execute(
                Command::own(Kind::SplitShard(split)),
                Instant::now() + CHANGE_TIMEOUT,
            )
            .await
            .map(drop),
        Step::HandOver(id) | Step::Resign(id) => shard.transfer_leader(id, HAND_OVER_TIMEOUT).await,
    }
}
