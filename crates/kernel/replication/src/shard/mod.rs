//! A shard's replica on this node: its group, its state and its executor.
//!
//! ```text
//! a write:  Shard::submit ─► mailbox ─► executor ─► scheduler ─► batcher ─► the Evaluator ─► the group ─► Submitted::outcome
//! a read:   Shard::read_barrier ─► read_index ─► Shard::view
//! ```

pub(crate) mod batch_time;
pub(crate) mod batcher;
mod catch_up;
mod command_view;
mod damage;
mod divergence;
pub(crate) mod evaluation;
pub(crate) mod evaluator;
pub(crate) mod executor;
mod history;
mod leader_contact;
mod leader_view;
mod leadership;
mod lifecycle;
pub(crate) mod load;
mod loans;
mod lock_waits;
pub(crate) mod mailbox;
mod membership;
mod prefetches;
pub(crate) mod quiescence;
pub(crate) mod read_index;
mod reads;
mod report;
mod runs;
pub(crate) mod scheduler;
mod sealing;
pub(crate) mod sleep;
mod submitted;
mod term;
pub(crate) mod transactions;
mod unlogged;
pub(crate) mod waves;
pub(crate) mod window;
mod writes;
mod written_keys;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cirrus_platform::threads;
use cirrus_proto::internal::v1::{Leadership, OwnSlots};
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{NodeLog, ShardLog, ShardState, create_scratch_directory};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::history::LogTail;
pub use self::leader_view::LeaderView;
pub use self::quiescence::{ArrivalMark, Quiesced, Quiescence, TransactionPermit};
pub use self::report::ShardReport;
pub use self::submitted::Submitted;
pub use self::writes::LockOutcome;
use crate::health::clock::ShardClock;
use crate::raft::applied_index::AppliedIndex;
use crate::raft::completions::Completions;
use crate::raft::elections::Elections;
use crate::raft::group::Group;
use crate::raft::lease::Lease;
use crate::raft::log::LogStore;
use crate::raft::network::NetworkFactory;
use crate::raft::positions::Positions;
use crate::raft::splits::Splits;
use crate::raft::state_hash::ApplyStops;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{AppendRequest, StoredMembership};
use crate::shard::batcher::EvaluatorFactory;
use crate::shard::catch_up::{CatchUp, CaughtUpIndex};
use crate::shard::divergence::Divergence;
use crate::shard::evaluation::Evaluation;
use crate::shard::executor::{Executor, ExecutorMetrics};
use crate::shard::leader_contact::announce;
use crate::shard::load::Load;
use crate::shard::mailbox::{Mailbox, Message};
use crate::shard::read_index::{LedShard, ReadIndex};
use crate::shard::scheduler::Scheduler;
use crate::shard::sleep::Sleep;
use crate::shard::transactions::open::OpenTransactions;
use crate::shard::transactions::{ContentionMeter, Handover};
use crate::shard::unlogged::Confirmer;
use crate::shard::waves::Waves;
use crate::shard::window::Window;
use crate::snapshot::followers::Followers;
use crate::state_view::StateView;
use crate::timing::Timing;
use crate::transport::links::Links;

/// A replica of one shard.
pub struct Shard {
    id: u32,
    replica_id: u64,
    links: Arc<Links>,
    group: Group,
    state: Arc<ShardState>,
    clock: Arc<ShardClock>,
    limits: CurrentLimits,
    mailbox: Mailbox,
    log: ShardLog,
    log_bytes: metrics::Gauge,
    followers: Arc<Followers>,
    lease: Arc<Lease>,
    elections: Arc<Elections>,
    sleep: Arc<Sleep>,
    splits: Arc<Splits>,
    load: Arc<Load>,
    reads: Arc<ReadIndex>,
    waves: Arc<Waves>,
    applied: Arc<AppliedIndex>,
    head: reads::CachedHead,
    loans: loans::Loans,
    positions: Arc<Positions>,
    apply_stops: Arc<ApplyStops>,
    leader: watch::Receiver<LeaderView>,
    caught_up_index: CaughtUpIndex,
    stopping: AtomicBool,
    executor_task: Mutex<Option<JoinHandle<()>>>,
    executor_steps: Arc<AtomicU64>,
    divergence: Divergence,
    open: OpenTransactions,
    quiescence: Quiescence,
    contention: Arc<ContentionMeter>,
}

/// Resources and limits that all replicas of a node share.
pub(crate) struct ShardContext {
    pub(crate) log: Arc<NodeLog>,
    pub(crate) links: Arc<Links>,
    pub(crate) timing: Timing,
    pub(crate) limits: CurrentLimits,
    pub(crate) reads: Arc<ReadIndex>,
    pub(crate) completions: Completions,
    pub(crate) waves: Arc<Waves>,
    /// Limits the number of snapshots that are being sent to followers.
    pub(crate) transfers: Arc<Semaphore>,
    pub(crate) timer_notice: Arc<tokio::sync::Notify>,
    /// Takes the commands that need other shards to the coordinator. Their shards' schedulers bound
    /// their number.
    pub(crate) handovers: mpsc::UnboundedSender<Handover>,
}

/// Starts the tasks that follow a shard's leadership, and returns the leader that they announce.
fn track_leader(
    context: &ShardContext,
    shard_id: u32,
    replica_id: u64,
    group: &Group,
    mailbox: &Mailbox,
    sleep: &Arc<Sleep>,
    elections: &Arc<Elections>,
) -> watch::Receiver<LeaderView> {
    // The leader according to openraft.
    let (elected_sender, elected) = watch::channel(LeaderView::default());
    tokio::spawn(leadership::follow_leadership(
        replica_id,
        group.clone(),
        mailbox.clone(),
        context.links.clone(),
        elections.clone(),
        elected_sender,
    ));

    // The same, unless that leader has become silent.
    let (announced_sender, announced) = watch::channel(LeaderView::default());
    tokio::spawn(announce(
        replica_id,
        group.clone(),
        sleep.clone(),
        elections.clone(),
        context.timing.silence_limits(),
        elected,
        announced_sender,
    ));

    tokio::spawn(leadership::publish(
        shard_id,
        announced.clone(),
        context.links.clone(),
    ));
    announced
}

impl Shard {
    /// Starts a replica with its state, which is already open.
    pub(crate) async fn start(
        context: &ShardContext,
        shard_id: u32,
        state: Arc<ShardState>,
        snapshots: PathBuf,
        make_evaluator: EvaluatorFactory,
        lease: Arc<Lease>,
        splits: Arc<Splits>,
    ) -> Result<Arc<Shard>, Failure> {
        // An fsync here would hold up a thread that carries heartbeats, and each start of a node.
        create_scratch_directory(&**state.disk(), &snapshots)?;

        // The storage, in the form that openraft uses.
        let applied = Arc::new(AppliedIndex::default());
        let apply_stops = Arc::new(ApplyStops::default());
        let log = context.log.shard(shard_id);
        let replica_id = log.replica_id();
        let elections = Elections::new(
            replica_id,
            &context.timing,
            context.log.clone(),
            context.links.peers().clone(),
        );
        let log_store = LogStore::new(
            log.clone(),
            state.clone(),
            applied.clone(),
            context.completions.clone(),
        )
        .reporting_votes_to(elections.clone());
        let state_machine = StateMachine::open(
            shard_id,
            state.clone(),
            log_store.clone(),
            snapshots,
            applied.clone(),
            apply_stops.clone(),
            splits.clone(),
        )
        .map_err(|error| Failure::internal(format!("shard {shard_id}: {error}")))?;
        let positions = state_machine.positions();

        // The Raft group.
        let config = context
            .timing
            .raft_config(shard_id)
            .map_err(|error| Failure::invalid_field("replication", error))?;
        let followers = Followers::new(shard_id, log.clone(), context.transfers.clone());
        let network = NetworkFactory {
            shard_id,
            lease: lease.clone(),
            elections: elections.clone(),
            links: context.links.clone(),
            followers: followers.clone(),
        };
        let group = Group::new(replica_id, config, network, log_store, state_machine)
            .await
            .map_err(|fatal| {
                let cause = lifecycle::describe_fatal(&fatal);
                Failure::internal(format!(
                    "shard {shard_id} does not start: {cause}. Check this node's disk with `cirrus \
                     doctor`. If the data is damaged and the other nodes have a quorum, rebuild \
                     this node from an empty data directory"
                ))
            })?;

        // The executor, and what it shares with the rest of the replica.
        let (mailbox, inbox) = Mailbox::new(context.limits.get().mailbox_commands);
        let clock = ShardClock::new(context.links.peers().clock().clone());
        let sleep = Sleep::new(group.clone(), context.timing.clone());
        let load = Arc::new(Load::default());
        let open = OpenTransactions::default();
        let contention = Arc::new(ContentionMeter::new());
        let scheduler = Scheduler::new(
            shard_id,
            &mailbox,
            context.handovers.clone(),
            contention.clone(),
        );
        let executor = Executor {
            splits: splits.clone(),
            load: load.clone(),
            sleep: sleep.clone(),
            shard_id,
            clock: clock.clone(),
            group: group.clone(),
            state: state.clone(),
            evaluation: Evaluation::new(
                shard_id,
                make_evaluator,
                state.clone(),
                clock.clone(),
                context.limits.clone(),
                open.clone(),
            ),
            mailbox: mailbox.clone(),
            inbox,
            window: Window::new(
                shard_id,
                group.clone(),
                context.links.clone(),
                context.waves.clone(),
            ),
            confirmer: Arc::new(Confirmer {
                shard_id,
                reads: context.reads.clone(),
                followers: followers.clone(),
                applied: applied.clone(),
                mailbox: mailbox.clone(),
            }),
            wakes_at: None,
            epoch: 0,
            timer_notice: context.timer_notice.clone(),
            metrics: ExecutorMetrics::new(shard_id),
            steps: Arc::default(),
        };
        let executor_steps = executor.steps.clone();

        let leader = track_leader(
            context, shard_id, replica_id, &group, &mailbox, &sleep, &elections,
        );
        let catch_up = CatchUp {
            group: group.clone(),
            sleep: sleep.clone(),
            applied: applied.clone(),
            leader: leader.clone(),
        };
        let caught_up_index = catch_up.start();

        // An alert on an increase needs the value before the first failure.
        metrics::counter!("cirrus_group_failures_total", "shard" => shard_id.to_string())
            .increment(0);
        let executor_task = tokio::spawn(executor.run(scheduler));

        Ok(Arc::new(Shard {
            id: shard_id,
            replica_id,
            links: context.links.clone(),
            group,
            state,
            clock,
            limits: context.limits.clone(),
            mailbox,
            positions,
            log,
            log_bytes: metrics::gauge!("cirrus_shard_log_bytes", "shard" => shard_id.to_string()),
            followers,
            lease,
            elections,
            sleep,
            splits,
            load,
            reads: context.reads.clone(),
            waves: context.waves.clone(),
            applied,
            head: Default::default(),
            loans: loans::Loans::default(),
            apply_stops,
            leader,
            caught_up_index,
            stopping: AtomicBool::new(false),
            executor_task: Mutex::new(Some(executor_task)),
            executor_steps,
            divergence: Divergence::default(),
            open,
            quiescence: Quiescence::default(),
            contention,
        }))
    }

    /// Returns the shard's id.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns how many steps the executor has taken, and makes it take another one. The number
    /// thus grows from call to call, unless the executor is stuck. `None` if it has ended.
    pub fn probe_executor(&self) -> Option<u64> {
        if self.mailbox.is_closed() {
            return None;
        }
        let steps = self.executor_steps.load(Ordering::Relaxed);
        self.mailbox.tell(Message::Due);
        Some(steps)
    }

    /// Returns the replica's id within its group, which is never reused.
    pub(crate) fn replica_id(&self) -> u64 {
        self.replica_id
    }

    /// Returns the newest term in which this replica has voted.
    pub fn term(&self) -> u64 {
        self.followers.term()
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn group(&self) -> &Group {
        &self.group
    }

    pub(crate) fn log(&self) -> &ShardLog {
        &self.log
    }

    pub(crate) fn log_bytes(&self) -> &metrics::Gauge {
        &self.log_bytes
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.lease
    }

    pub(crate) fn elections(&self) -> &Arc<Elections> {
        &self.elections
    }

    pub(crate) fn sleep(&self) -> &Sleep {
        &self.sleep
    }

    /// Whether the group is idle, and shared heartbeats keep this replica in touch with it.
    pub fn is_asleep(&self) -> bool {
        self.sleep.is_asleep()
    }

    pub(crate) fn followers(&self) -> &Followers {
        &self.followers
    }

    /// Returns the shard's state, for stale reads, and for reads after a barrier.
    pub fn state(&self) -> &Arc<ShardState> {
        &self.state
    }

    /// Returns the newest state in the form that the engine reads. Each single read or scan is
    /// consistent.
    pub fn view(&self) -> StateView<'_> {
        StateView(&self.state)
    }

    /// Returns the shard's slots, if it has taken part in a split. They only ever shrink, so a
    /// reader checks them after it has read.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn own_slots(&self) -> Result<Option<OwnSlots>, Failure> {
        self.splits.own_slots(&self.state)
    }

    /// Whether this replica still stores data that a split has given to another shard.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn stores_leftovers(&self) -> Result<bool, Failure> {
        let Some(own_slots) = self.own_slots()? else {
            return Ok(false);
        };
        Ok(own_slots.has_leftovers || own_slots.kept_slots != self.state.cleaned_slots())
    }

    /// Returns the time that this replica spends on commands while it leads.
    pub fn load(&self) -> &Load {
        &self.load
    }

    /// Returns the limits on requests.
    pub fn limits(&self) -> cirrus_proto::limits::Limits {
        self.limits.get()
    }

    /// Returns the shard's clock.
    pub fn clock(&self) -> &Arc<ShardClock> {
        &self.clock
    }

    /// Returns the last applied log index plus one; 0 if nothing has been applied.
    pub fn applied_next(&self) -> u64 {
        self.applied.next()
    }

    /// Returns a receiver that contains the current leader and is notified of changes.
    pub fn leader(&self) -> watch::Receiver<LeaderView> {
        self.leader.clone()
    }

    /// Whether this replica leads the shard, as far as it knows.
    pub fn leads(&self) -> bool {
        // Once the group has stopped, nothing updates the view any more.
        self.leader.borrow().is_here && !self.is_stopping()
    }

    /// Whether this replica considers itself the leader, even if it cannot reach a quorum.
    pub(crate) fn believes_to_lead(&self) -> bool {
        self.group.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Keeps this replica from starting elections.
    pub(crate) fn resign(&self) {
        self.sleep.resign();
    }

    pub(crate) fn has_resigned(&self) -> bool {
        self.sleep.has_resigned()
    }

    /// Returns the term in which this replica leads, and the voters that must confirm this. Returns
    /// `None` if the replica does not lead, or has not yet applied everything up to the first entry
    /// of its term.
    pub(crate) fn led(&self) -> Option<LedShard> {
        let term = {
            let view = self.leader.borrow();
            view.is_here.then_some(view.term)?
        };
        Some(LedShard {
            term,
            replica_id: self.replica_id,
            members: self.stored_membership(),
        })
    }

    /// Returns the newest membership that this replica knows. It may not be committed yet.
    pub(crate) fn stored_membership(&self) -> Arc<StoredMembership> {
        let server = self.group.server_metrics();
        server.borrow_watched().membership_config.clone()
    }

    /// Whether this replica's newest vote is for `replica_id` in `term`. A vote counts even while
    /// it is still being saved.
    pub(crate) fn holds_to(&self, replica_id: u64, term: u64) -> bool {
        self.log
            .vote()
            .is_some_and(|vote| vote.term == term && vote.replica_id == replica_id)
    }

    /// Whether this replica may sleep under the idle leader that makes this claim: it is running,
    /// its newest vote is for that leader and term, its log ends where the leader's does, and it
    /// has applied all of it.
    pub(crate) fn rests_at(&self, claim: &Leadership) -> bool {
        if !self.takes_part() || !self.holds_to(claim.replica_id, claim.term) {
            return false;
        }
        let Some(last) = self.log.state().last else {
            return false;
        };
        last.index == claim.last_index && last.index < self.applied_next()
    }

    /// Returns the error that redirects a caller: NOT_LEADER with the leader's address, or
    /// NO_LEADER.
    pub fn elsewhere(&self) -> Failure {
        let view = self.leader.borrow().clone();
        view.redirect(self.id, |node| {
            // The first address is the most likely one.
            self.links.peers().addresses(node).swap_remove(0)
        })
    }

    /// Waits until this replica has applied `index`.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED.
    pub async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        if self.applied_next() > index {
            return Ok(());
        }
        let bound = deadline.saturating_duration_since(Instant::now());
        self.group
            .wait(Some(bound))
            .applied_index_at_least(Some(index), "catch up")
            .await
            .map_err(|error| {
                Failure::new(
                    Reason::DeadlineExceeded,
                    format!(
                        "this node's replica of shard {} is behind, and has not applied entry \
                         {index} in time ({error}); check `cirrus status`",
                        self.id
                    ),
                )
            })?;
        Ok(())
    }

    /// Blocks until this replica has applied `index`. Returns false if the deadline passes first.
    pub fn block_until_applied(&self, index: u64, deadline: Instant) -> bool {
        // In a simulation, nothing would be applied while its only thread waits.
        if threads::are_simulated() {
            return self.applied_next() > index;
        }
        self.applied.wait(index, deadline)
    }

    /// Checks that a leader's append request does not contradict the entries that this replica has
    /// committed. If it does, the replica takes no further part in its group.
    pub(crate) fn check_history(&self, request: &AppendRequest) -> Result<(), String> {
        let Some(committed) = self.log.committed() else {
            return Ok(());
        };

        let verdict = self
            .divergence
            .check(self.id, committed, || self.term(), request);
        if verdict.is_err() {
            self.resign();
        }
        verdict
    }

    /// Whether the replica accepts messages from its peers.
    pub(crate) fn takes_part(&self) -> bool {
        !self.is_stopping() && !self.divergence.is_found()
    }
}
