//! The simulated world: lets the hosts run one after the other, and makes things go wrong as
//! planned.

mod backstop;
mod damage;
mod injection;
mod lasting_breakage;
mod majority;
mod service;
mod slow_election;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::ClientConfig;
use cirrus_server::ClusterNode;

use self::injection::{Condition, Later};
use crate::disk::DISK_ERROR;
use crate::faults::{self, Fault};
use crate::host::{Focus, NodeHost, Process, STEP, Settings, Started};
use crate::interference::Interference;
use crate::network::{CLIENTS, Network, address};
use crate::observer::{self, Observer};
use crate::progress::Progress;
use crate::randomness::Dice;
use crate::scenario::{self};
use crate::services::{self, Services};
use crate::time;
use crate::workloads::Site;

/// How often the world looks at the nodes.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a process that failed is down, until somebody or something starts it again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long the cluster may take to begin, and to recover after all faults have ended.
const PATIENCE: Duration = Duration::from_secs(300);

/// A run continues until there were at least this many operations and faults, but not longer than
/// [`LONGEST`] times its planned time.
const OPERATIONS_MIN: usize = 1000;
const FAULTS_MIN: u64 = 5;
const LONGEST: u32 = 10;
/// The same for the runs with a narrow [`Focus`].
const BANK_OPERATIONS_MIN: usize = 60;
const RESTORES_OPERATIONS_MIN: usize = 30;
const NARROW_FAULTS_MIN: u64 = 2;
/// How much longer the faults go on while the operator is not done.
const OPERATOR_OVERTIME: Duration = Duration::from_secs(60);

/// What a run should do.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// How long faults happen.
    pub(crate) lasts: Duration,
    /// The numbers of the faults that happen. `None`: all.
    pub(crate) only: Option<BTreeSet<usize>>,
    pub(crate) focus: Focus,
}

/// What happened in a run.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) violation: Option<String>,
    pub(crate) operations: usize,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    pub(crate) planned: usize,
}

struct World {
    settings: Settings,
    network: Network,
    services: Services,
    observer: Observer,
    nodes: Vec<NodeHost>,
    /// The nodes whose machines exist.
    in_service: BTreeSet<usize>,
    clients: Process,
    progress: Arc<Progress>,
    /// By the time when they are due, and the order in which they were planned.
    later: BTreeMap<(Duration, u64), Later>,
    /// The number of the last step that was planned for later.
    last_step: u64,
    /// The step that ends each condition.
    conditions: BTreeMap<Condition, u64>,
    /// Nodes whose processes are paused.
    paused: BTreeSet<usize>,
    /// Nodes whose processes must catch up with the time that passed while they were paused.
    jumping: BTreeSet<usize>,
    /// Nodes that crash as soon as their disk stops, and whether they lose power.
    doomed: BTreeMap<usize, bool>,
    /// The number of replicas that have lost their data so far.
    lost_replicas: u64,
    /// Nodes whose disk was damaged on purpose, so that they may refuse to start.
    damaged: BTreeSet<usize>,
    /// The node on which a block was damaged, until all its replicas are intact again.
    damaged_block_on: Option<usize>,
    /// Until when the other nodes may believe a node's clock, although it is or was wrong.
    wrong_clocks: BTreeMap<usize, Duration>,
    /// The leader of each shard in each term.
    leaders: BTreeMap<(u32, u64), usize>,
    interference: Interference,
    operations_min: usize,
    faults_min: u64,
    outcome: Outcome,
}

/// Runs a simulation to its end.
pub(crate) fn run(plan: &Plan, observer: &Observer) -> Result<Outcome> {
    let seed = plan.seed;
    let settings = match plan.focus {
        Focus::Everything => Settings::draw(seed),
        Focus::Bank => Settings::draw_for_bank(seed),
        Focus::Restores => Settings::draw_for_restores(seed),
    };
    observer.line(&format!("seed {seed}: {settings:?}"));
    let network = Network::new(Dice::new(seed, "network"));
    network.tap();
    let services = Services::default();
    let (operations_min, faults_min) = match settings.focus {
        Focus::Everything => (OPERATIONS_MIN, FAULTS_MIN),
        Focus::Bank => (BANK_OPERATIONS_MIN, NARROW_FAULTS_MIN),
        Focus::Restores => (RESTORES_OPERATIONS_MIN, NARROW_FAULTS_MIN),
    };
    let nodes = (1..=settings.nodes)
        .map(|id| NodeHost::new(id, seed, settings.clone()).with(&services))
        .collect();
    let mut world = World {
        clients: Process::start()?,
        settings,
        network,
        services,
        observer: observer.clone(),
        nodes,
        in_service: BTreeSet::new(),
        progress: Arc::default(),
        later: BTreeMap::new(),
        last_step: 0,
        conditions: BTreeMap::new(),
        paused: BTreeSet::new(),
        jumping: BTreeSet::new(),
        doomed: BTreeMap::new(),
        lost_replicas: 0,
        damaged: BTreeSet::new(),
        damaged_block_on: None,
        wrong_clocks: BTreeMap::new(),
        leaders: BTreeMap::new(),
        interference: Interference::default(),
        operations_min,
        // With fewer faults, the run should not last longer.
        faults_min: if plan.only.is_none() { faults_min } else { 0 },
        outcome: Outcome::default(),
    };
    if let Err(violation) = world.run(plan) {
        world.outcome.violation = Some(format!("{violation:#}"));
    }
    world.outcome.operations = world.progress.operations.load(Ordering::Relaxed);
    let outcome = std::mem::take(&mut world.outcome);
    // The process ends now, so there is no need to clean up.
    std::mem::forget(world);
    Ok(outcome)
}

impl World {
    /// Starts the cluster, lets the faults happen, and waits for the clients' verdict.
    fn run(&mut self, plan: &Plan) -> Result<()> {
        self.start_founders()?;
        self.start_clients();
        self.run_until("the cluster is ready", PATIENCE, |world| {
            world.progress.is_ready.load(Ordering::Relaxed)
        })?;

        self.run_faults(plan)?;
        self.heal_all()?;
        if self.settings.focus.is_narrow() {
            self.wait_for_disks()?;
        } else {
            self.recover(plan.seed)?;
        }

        self.progress.is_healed.store(true, Ordering::Relaxed);
        self.wait_unlocked()?;
        let patience = PATIENCE * 4 + plan.lasts / 10;
        self.run_until("the clients are done", patience, |world| {
            world.progress.ended.lock().is_some()
        })?;

        let ended = self.progress.ended.lock().take();
        let verdict = ended.context("the clients are done")?;
        verdict.map_err(anyhow::Error::msg)
    }

    /// Starts the nodes with which the cluster begins.
    fn start_founders(&mut self) -> Result<()> {
        let founders = if self.settings.resizes {
            1
        } else {
            self.settings.nodes
        };
        if self.settings.focus.is_narrow() {
            self.nodes.iter().for_each(|host| host.disk.make_steady());
        }
        self.progress.in_service.lock().extend(1..=founders);
        self.progress
            .has_three_nodes
            .store(founders >= 3, Ordering::Relaxed);
        self.follow_operator()
    }

    fn start_clients(&self) {
        let endpoints = (1..=self.settings.nodes).map(address);
        let config = ClientConfig {
            connector: self.network.connector(CLIENTS),
            clock: time::clock(Arc::new(self.settings.clients_ahead_ms.into())),
            timeout: Duration::from_secs(5),
            ..ClientConfig::new(endpoints)
        };
        let site = Site {
            settings: self.settings.clone(),
            progress: self.progress.clone(),
            network: self.network.clone(),
            services: self.services.clone(),
            machines: self.nodes.iter().map(NodeHost::controls).collect(),
        };
        self.clients.spawn(scenario::run(config, site));
    }

    /// Lets one planned fault after the other happen, until the run has tested enough.
    fn run_faults(&mut self, plan: &Plan) -> Result<()> {
        let begins = time::now();
        let ends = begins + plan.lasts;
        let ends_at_latest = begins + plan.lasts * LONGEST;
        let faults = self.plan_faults(plan.seed, begins, ends_at_latest);

        // The plan stands still while the faults are held.
        let mut held_for = Duration::ZERO;
        for (number, fault) in faults.into_iter().enumerate() {
            self.run_until("the next fault", PATIENCE, |world| {
                time::now() >= fault.at + held_for || world.did_enough(ends + held_for)
            })?;
            if self.did_enough(ends + held_for) {
                break;
            }

            self.outcome.planned = number + 1;
            let is_wanted = plan.only.as_ref().is_none_or(|only| only.contains(&number));
            if !is_wanted {
                continue;
            }

            let is_held = self.holds_faults_after(plan.seed, number, &fault.kind);
            self.happen(number, fault);
            if is_held {
                let held_from = time::now();
                self.check_majority_serves()?;
                held_for += time::now() - held_from;
            }
        }
        Ok(())
    }

    /// Returns all faults between two moments, in the order of their times.
    fn plan_faults(&self, seed: u64, from: Duration, to: Duration) -> Vec<Fault> {
        let nodes = self.settings.nodes;
        let focus = self.settings.focus;
        if focus == Focus::Restores {
            return faults::plan_for_restores(seed, nodes, from, to);
        }

        let mut planned = Vec::new();
        if focus == Focus::Everything {
            let mut dice = Dice::new(seed, "faults");
            planned.extend(faults::plan(&mut dice, nodes, from, to));
            planned.extend(faults::plan_damage(seed, nodes, from, to));
            planned.extend(faults::plan_slow_disks(seed, nodes, from, to));
            planned.extend(faults::plan_starvation(seed, nodes, from, to));
            planned.extend(faults::plan_overload(seed, from, to));
        }
        let is_bank_alone = focus == Focus::Bank;
        planned.extend(faults::plan_for_bank(seed, nodes, is_bank_alone, from, to));
        planned.extend(services::plan(seed, &self.settings, from, to));
        planned.sort_by_key(|fault| fault.at);
        planned
    }

    /// Lets all hosts run until no disk hangs.
    fn wait_for_disks(&mut self) -> Result<()> {
        let hang_ends = self.hosts().map(|host| host.disk.hangs_until());
        let all_work_at = hang_ends.max().unwrap_or_default();
        self.run_until("all disks work", PATIENCE, |_| time::now() >= all_work_at)
    }

    /// Lets the cluster recover from the faults while the clients go on.
    fn recover(&mut self, seed: u64) -> Result<()> {
        self.run_until("the operator is done", PATIENCE, World::is_operator_done)?;
        if self.settings.has_poison {
            self.recover_from_poison()?;
        }
        self.run_until("the damaged replica is rebuilt", PATIENCE, |world| {
            world.damaged_block_on.is_none()
        })?;
        self.run_until("all nodes are ready", PATIENCE, World::are_all_ready)?;
        self.observer.line("all nodes are ready again");
        self.check_lasting_breakage(seed)?;
        self.check_slow_election(seed)?;
        self.run_until("the clients have sent enough requests", PATIENCE, |world| {
            world.progress.operations.load(Ordering::Relaxed) >= OPERATIONS_MIN
        })
    }

    /// Whether the run has lasted long enough, and has tested enough.
    fn did_enough(&self, ends: Duration) -> bool {
        let now = time::now();
        if now < ends {
            return false;
        }
        if !self.is_operator_done() && now < ends + OPERATOR_OVERTIME {
            return false;
        }

        let operations = self.progress.operations.load(Ordering::Relaxed);
        let faults: u64 = self.outcome.faults.values().sum();
        operations >= self.operations_min && faults >= self.faults_min
    }

    /// Lets all hosts run until the condition holds.
    fn run_until(
        &mut self,
        what: &str,
        patience: Duration,
        mut holds: impl FnMut(&World) -> bool,
    ) -> Result<()> {
        let deadline = time::now() + patience;
        while !holds(self) {
            if time::now() > deadline {
                bail!("waited {patience:?} until {what}; {}", self.describe());
            }
            if let Some(Err(problem)) = &*self.progress.ended.lock() {
                bail!("{problem}");
            }
            if let Some(failure) = observer::failure() {
                bail!("{failure}");
            }
            self.step()?;

            let is_report_due = time::now().as_millis().is_multiple_of(10_000);
            if is_report_due && !self.are_all_ready() {
                self.observer.line(&self.describe());
            }
        }
        Ok(())
    }

    /// Lets each host run for one [`STEP`], and then does what has become due.
    fn step(&mut self) -> Result<()> {
        let now = time::now() + STEP;
        for host in &self.nodes {
            if !self.paused.contains(&host.id) {
                let jumps = self.jumping.remove(&host.id);
                host.run(now, jumps, &self.observer);
            }
        }
        self.clients.run(now, false);
        time::set(now);

        self.crash_doomed();
        self.interfere();
        while let Some(entry) = self.later.first_entry() {
            let (due_at, number) = *entry.key();
            if due_at > now {
                break;
            }
            let later = entry.remove();
            self.happens_later(number, later)?;
        }

        if now.as_millis().is_multiple_of(LOOK_INTERVAL.as_millis()) {
            self.check_lost_replicas()?;
            self.check_damage_has_not_spread()?;
            self.notice_rebuild();
            for id in 1..=self.nodes.len() {
                self.supervise(id)?;
            }
            self.follow_operator()?;
        }
        Ok(())
    }

    /// Checks that no replica has lost its data since the last call, unless a disk was damaged.
    fn check_lost_replicas(&mut self) -> Result<()> {
        let before = self.lost_replicas;
        self.lost_replicas = self.observer.counter("cirrus_replicas_lost_total");
        let has_damage = !self.damaged.is_empty() || self.damaged_block_on.is_some();
        ensure!(
            self.lost_replicas == before || has_damage,
            "a replica lost its data on a sound disk"
        );
        Ok(())
    }

    /// Checks a node that runs, and starts one again that cannot go on.
    fn supervise(&mut self, id: usize) -> Result<()> {
        let problem = match self.nodes[id - 1].started() {
            Started::Starting => None,
            Started::Restarting => return self.restart(id),
            Started::Failed(problem) => Some(problem),
            Started::Stopped => Some("it stopped without being asked to".to_owned()),
            Started::Runs(node) => {
                self.check_sole_leader(id, &node)?;
                self.notice_repair(id, &node);
                node.replication().failed()
            }
        };

        let has_process = self.nodes[id - 1].process.is_some();
        match problem {
            Some(problem) if has_process => self.restart_failed(id, &problem),
            _ => Ok(()),
        }
    }

    /// Records the terms in which a node leads, and checks that no other node has led in them.
    fn check_sole_leader(&mut self, id: usize, node: &ClusterNode) -> Result<()> {
        for (shard_id, shard) in node.replication().shards() {
            let view = shard.leader().borrow().clone();
            if !view.is_here {
                continue;
            }

            let term = view.term;
            if let Some(&first) = self.leaders.get(&(shard_id, term)) {
                ensure!(
                    first == id,
                    "nodes {first} and {id} both lead shard {shard_id} in term {term}"
                );
                continue;
            }
            self.observer
                .line(&format!("node {id} leads shard {shard_id} in term {term}"));
            self.leaders.insert((shard_id, term), id);
        }
        Ok(())
    }

    /// Removes a node from `damaged` once it is ready and has no lost replicas.
    fn notice_repair(&mut self, id: usize, node: &ClusterNode) {
        if !self.damaged.contains(&id) {
            return;
        }
        // A node may be ready while it still has a damaged replica of a shard that has moved away.
        let is_ready = self.nodes[id - 1].not_ready().is_none();
        if is_ready && node.replication().lost_replicas().is_empty() {
            self.damaged.remove(&id);
        }
    }

    /// Kills a node that has failed, and schedules its restart. Fails the run unless a simulated
    /// disk error or a damaged disk explains the failure.
    fn restart_failed(&mut self, id: usize, problem: &str) -> Result<()> {
        let is_disk_error = problem.contains(DISK_ERROR);
        let is_damaged = self.damaged.contains(&id);
        ensure!(
            is_damaged || is_disk_error,
            "node {id} cannot go on: {problem}"
        );

        self.observer
            .line(&format!("node {id} failed and starts again: {problem}"));
        self.crash(id, false);
        if is_damaged && !is_disk_error {
            // Follow the error's advice: remove the data, so that the other nodes replicate it
            // again.
            self.damaged.remove(&id);
            self.nodes[id - 1].wipe();
        }
        self.do_later(RESTART_DELAY, Later::Start(id));
        Ok(())
    }

    /// Starts a node, unless it runs or is out of service.
    fn start(&mut self, id: usize) -> Result<()> {
        let host = &mut self.nodes[id - 1];
        if host.process.is_none() && self.in_service.contains(&id) {
            host.start(&self.network).context("a runtime")?;
        }
        Ok(())
    }

    /// Ends a node's process at once. Returns whether it had one.
    fn crash(&mut self, id: usize, loses_power: bool) -> bool {
        let runs = self.nodes[id - 1].process.is_some();
        if runs {
            // Name the node in what its tasks log while they are dropped.
            self.observer.run_as(id);
            self.nodes[id - 1].crash(&self.network, loses_power);
            self.observer.process_ended(id);
            self.observer.run_as(CLIENTS);
            self.paused.remove(&id);
            self.jumping.remove(&id);
            self.doomed.remove(&id);
        }
        runs
    }

    fn are_all_ready(&self) -> bool {
        self.hosts().all(|host| host.not_ready().is_none())
    }

    /// Says how each node is, for an error.
    fn describe(&self) -> String {
        let mut parts = Vec::new();
        for host in self.hosts() {
            let state = host.not_ready().unwrap_or("is ready".to_owned());
            parts.push(format!("node {}: {state}", host.id));
        }
        if let Some(goal) = &*self.progress.operator_waits_for.lock() {
            parts.push(format!("the operator waits until {goal}"));
        }
        parts.join("; ")
    }
}
