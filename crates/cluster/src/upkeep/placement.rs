//! Takes the steps that bring the shards which this node leads in line with the layout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::ShardHead;
use cirrus_machine::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, RequireCatalog, SplitShard};
use cirrus_proto::{Failure, feature_level};
use cirrus_replication::{MemoryView, Shard, ShardReport, StateView};
use tokio::time::Instant;

use super::hand_overs::FailedHandOvers;
use super::layout::KnownLayout;
use crate::node::ClusterNode;
use crate::planning::steps::{Goal, Step, Surroundings, next_step};

const TICK: Duration = Duration::from_millis(200);
/// While nothing changes, a sleeping shard is only checked at one of this many ticks.
const SLEEPING_TICKS: u64 = 10;
const CHANGE_BOUND: Duration = Duration::from_secs(5);
/// Maximum time for which a leadership transfer may block a shard's writes.
const HAND_OVER_BOUND: Duration = Duration::from_secs(1);
/// How long a shard keeps its leader before the leadership is handed over to the preferred leader.
const LEADER_SETTLE: Duration = Duration::from_secs(3);

/// Adds, moves and replaces replicas, and moves leadership, in the shards that this node leads. Runs until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    let mut connected_since = BTreeMap::new();
    // The earliest time of the next hand-over, for each shard that this node leads.
    let mut hand_over_from: BTreeMap<u32, Instant> = BTreeMap::new();
    let mut failed = FailedHandOvers::default();
    // What the last tick was based on, if it found nothing to do.
    let mut at_rest = None;
    for tick in 0..u64::MAX {
        tokio::time::sleep(TICK).await;
        let known = node.layout.read().clone();
        let around = look_around(&node, &known, &mut connected_since, &failed);
        let mut shards = node.replication.shards();
        shards.retain(|_, shard| shard.leads() && shard.successor().is_none());
        hand_over_from.retain(|shard_id, _| shards.contains_key(shard_id));
        let is_unchanged = at_rest.is_some_and(|(read_at, before)| read_at == known.read_at && around == before);
        shards.retain(|_, shard| !is_unchanged || tick.is_multiple_of(SLEEPING_TICKS) || !shard.is_asleep());
        let (mut steps, mut has_work) = (Vec::new(), false);
        for (shard_id, shard) in &shards {
            let is_settled =
                *hand_over_from.entry(*shard_id).or_insert_with(|| Instant::now() + LEADER_SETTLE) <= Instant::now();
            let step = step_of(&node, shard, &known, &around).await;
            has_work |= step.is_some();
            steps
                .extend(step.filter(|step| is_settled || !matches!(step, Step::HandOver(_))).map(|step| (shard, step)));
        }
        failed.thin_out(&mut steps);
        let taken =
            futures::future::join_all(steps.iter().map(|(shard, step)| take(shard, *step, &known, &around))).await;
        at_rest = (!has_work).then_some((known.read_at, around));
        for ((shard, step), result) in steps.into_iter().zip(taken) {
            failed.note(step, result.is_ok(), Instant::now());
            if let Err(failure) = result {
                tracing::warn!(shard = shard.id(), ?step, %failure, "placement: will try again");
            }
        }
    }
}

fn look_around(
    node: &ClusterNode,
    known: &KnownLayout,
    connected_since: &mut BTreeMap<u64, Instant>,
    failed: &FailedHandOvers,
) -> Surroundings {
    let (own_id, members) = (node.config.node_id, node.learn_members());
    // Connect even if no shard needs the link. Nodes report their last log records over links, which reveals a node that runs on an older
    // copy of its data.
    let reached = members.values().filter(|member| member.node_id != own_id && node.replication.connect(member));
    let since = |id| (id, connected_since.get(&id).copied().unwrap_or_else(Instant::now));
    *connected_since = reached.map(|member| member.node_id).chain([own_id]).map(since).collect();
    let leaving = known.layout.nodes.iter().filter(|(_, node)| node.state().is_leaving()).map(|(id, _)| *id);
    let (paused, paused_aside) = failed.paused(Instant::now());
    let is_mutual = |id: u64| id == own_id || node.replication.is_called_by(id);
    Surroundings {
        own_id,
        members,
        reached: connected_since.keys().copied().collect(),
        settled: connected_since
            .iter()
            .filter(|(id, since)| since.elapsed() >= LEADER_SETTLE && is_mutual(**id) && !paused.contains(*id))
            .map(|(id, _)| *id)
            .collect(),
        unfit: leaving.chain(node.replication.unfit_to_lead()).collect(),
        links: node.replication.connectivity(),
        paused_aside,
    }
}

async fn step_of(node: &ClusterNode, shard: &Shard, known: &KnownLayout, around: &Surroundings) -> Option<Step> {
    let report = shard.report();
    if let Some(split) = announced_split(node, shard, known).filter(|_| !report.is_changing) {
        return Some(Step::Split(split));
    }
    let step = next_step(shard.id(), &report, &goal(node, shard.id(), &report, known, around), around)?;
    // A leader whose catalog lags would undo what an earlier leader has done. Reading the head rarely needs the disk.
    let in_memory = ShardHead::load(&MemoryView::new(shard.state()));
    let head = match in_memory {
        Ok(head) => Ok(head),
        Err(_) => load_head(shard).await,
    };
    match head.inspect_err(|failure| tracing::warn!(shard = shard.id(), %failure, "placement: the state is unreadable"))
    {
        Ok(head) if head.catalog_index <= known.read_at => Some(step),
        _ => next_step(shard.id(), &report, &Goal::unchanged(&report), around),
    }
}

/// Gives up soon, since a node whose disk hangs must still hand over its shards.
async fn load_head(shard: &Shard) -> Result<ShardHead, Failure> {
    let state = shard.state().clone();
    let loading = tokio::time::timeout(TICK, threads::spawn_blocking(move || ShardHead::load(&StateView(&state))));
    loading.await.map_err(Failure::internal)?.map_err(Failure::internal)?
}

/// Returns the running split if it concerns this shard, and the new shard does not exist yet.
fn announced_split(node: &ClusterNode, shard: &Shard, known: &KnownLayout) -> Option<SplitShard> {
    let new_shard_id = known.layout.running_split().filter(|split| split.shard_id == shard.id())?.new_shard_id;
    let map = node.shard_map().ok().filter(|map| map.shard_count() < new_shard_id)?;
    let is_due =
        shard.own_slots().ok()?.is_none_or(|own| own.shard_count < new_shard_id) && !node.replication.disk().hangs();
    is_due.then(|| SplitShard { new_shard_id, slots: map.slots_of(shard.id()) })
}

fn goal(node: &ClusterNode, shard_id: u32, report: &ShardReport, known: &KnownLayout, around: &Surroundings) -> Goal {
    match known.layout.shards.get(&shard_id) {
        Some(wanted) => Goal { voters: wanted.voters.iter().copied().collect(), leader: Some(wanted.leader) },
        None if node.replication.feature_level() < feature_level::LAYOUT => Goal::first_nodes(shard_id, report, around),
        None => Goal::unchanged(report),
    }
}

async fn take(shard: &Shard, step: Step, known: &KnownLayout, around: &Surroundings) -> Result<(), Failure> {
    tracing::info!(shard = shard.id(), ?step, "placement");
    let member =
        |id| around.members.get(&id).cloned().ok_or_else(|| Failure::internal(format!("node {id} is unknown")));
    let follows_layout = matches!(
        step,
        Step::AddLearner(_) | Step::Promote(_) | Step::Demote { .. } | Step::RemoveLearner(_) | Step::Split(_)
    );
    if follows_layout && known.layout.version > 0 {
        // Record in the shard on which layout the step is based, for the check in `step_of`.
        let require = Kind::RequireCatalog(RequireCatalog { catalog_index: known.read_at, ..Default::default() });
        shard.execute(Command::own(require), Instant::now() + CHANGE_BOUND).await?;
    }
    match step {
        Step::AddLearner(id) => shard.add_learner(member(id)?, CHANGE_BOUND).await,
        Step::CompleteChange => shard.complete_change(CHANGE_BOUND).await,
        Step::Promote(id) => shard.promote(id, CHANGE_BOUND).await,
        Step::Demote { voter, successor } => shard.demote(voter, successor, CHANGE_BOUND).await,
        Step::RemoveLearner(id) => shard.remove_learner(id, CHANGE_BOUND).await,
        Step::RemoveIdleLearners => shard.remove_idle_learners(CHANGE_BOUND).await,
        Step::UpdateNode(id) => shard.update_node(member(id)?, CHANGE_BOUND).await,
        Step::Split(split) => {
            shard.execute(Command::own(Kind::SplitShard(split)), Instant::now() + CHANGE_BOUND).await.map(drop)
        }
        Step::HandOver(id) | Step::Resign(id) => shard.transfer_leader(id, HAND_OVER_BOUND).await,
    }
}
