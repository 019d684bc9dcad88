//! The simulated machines and their processes.
//!
//! Each process has a tokio runtime of its own, on the thread of the simulation. Its clock is
//! paused, so time only passes when the world lets the process run. When a process dies, its
//! runtime is dropped, and with it everything that the process was doing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use cirrus_platform::Machine;
use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::limits::Limits;
use cirrus_quarantine::Incidents;
use cirrus_security_admin::ClusterKeys;
use cirrus_server::{AfterStop, ClusterNode, NodeConfig, ServerConfig, SimulatedNode};
use cirrus_storage::SimulatedDamage;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::disk::SimulatedDisk;
use crate::network::{CLIENTS, Network, address};
use crate::observer::{self, Observer};
use crate::randomness::Dice;
use crate::services::Services;
use crate::starvation::{Starvation, Turn};
use crate::time;

/// How long each host runs before the next one does. Messages take longer than that.
pub(crate) const STEP: Duration = Duration::from_millis(2);
pub(crate) const DATA_DIR: &str = "/data";
pub(crate) const KEY_RING: &str = "/data/KEYRING";
/// Counts the nodes that have stopped in order to restart.
pub(crate) const RESTARTS_COUNTER: &str = "backstop_restarts";

/// A running process.
pub(crate) struct Process {
    runtime: Runtime,
    tasks: LocalSet,
    /// When the process started, by the world's clock and by the runtime's.
    started: (Duration, Instant),
}

impl Process {
    pub(crate) fn start() -> std::io::Result<Process> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()?;
        let epoch = runtime.block_on(async { Instant::now() });
        Ok(Process {
            runtime,
            tasks: LocalSet::new(),
            started: (time::now(), epoch),
        })
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.spawn_local(task);
    }

    /// Lets the process run until the world's clock shows `until`. Set `jumps` if it did not run
    /// for a while: its clock then jumps first.
    pub(crate) fn run(&self, until: Duration, jumps: bool) {
        let (started, epoch) = self.started;
        time::run_as(Some(self.started));
        self.tasks.block_on(&self.runtime, async {
            let until = epoch + (until - started);
            if jumps {
                let missed = until.saturating_duration_since(Instant::now());
                tokio::time::advance(missed).await;
            }
            tokio::time::sleep_until(until).await;
        });
        time::run_as(None);
    }

    /// Looks at something in the process, by the process's clock.
    fn look<T>(&self, look: impl FnOnce() -> T) -> T {
        let _context = self.runtime.enter();
        look()
    }

    /// Ends the process at once.
    pub(crate) fn kill(self) {
        time::run_as(Some(self.started));
        let Process { runtime, tasks, .. } = self;
        let context = runtime.enter();
        drop(tasks);
        drop(context);
        drop(runtime);
        time::run_as(None);
    }
}

/// What a run tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Focus {
    /// All workloads and all faults.
    Everything,
    /// Transactions across shards. If the run has four nodes, an operator drains one.
    Bank,
    /// Restores of users with their partners, and the undoing of these.
    Restores,
}

impl Focus {
    /// Whether the run is a short one, on machines that are never overloaded.
    pub(crate) fn is_narrow(self) -> bool {
        self != Focus::Everything
    }
}

/// The settings that all nodes of a run share.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) nodes: usize,
    /// How many of them, those with the highest ids, only join when a scenario starts them.
    pub(crate) late_nodes: usize,
    /// Whether the cluster begins with one of its nodes, and an operator adds and removes nodes.
    pub(crate) resizes: bool,
    /// Whether the nodes wait for an operator's request to create the cluster.
    pub(crate) awaits_init: bool,
    pub(crate) replace_after_seconds: u64,
    pub(crate) shards: u32,
    /// How many shards an operator splits while the faults go on.
    pub(crate) splits: u32,
    /// How long a shard keeps replies for clients that do not return, in milliseconds.
    pub(crate) session_idle_ms: u64,
    pub(crate) write_set_bytes: usize,
    pub(crate) call_reply_bytes: usize,
    /// How far the clients' clock is ahead, in milliseconds.
    pub(crate) clients_ahead_ms: i64,
    /// Whether an operator makes backups, which are restored at the end.
    pub(crate) archives: bool,
    pub(crate) encrypts: bool,
    pub(crate) has_roles: bool,
    /// Whether writers of all kinds compete for busy databases.
    pub(crate) has_contention: bool,
    /// Whether a client sends code that crashes its node.
    pub(crate) has_poison: bool,
    /// Whether a majority of the nodes is lost at the end.
    pub(crate) ends_in_disaster: bool,
    pub(crate) focus: Focus,
    pub(crate) scrub_interval_seconds: u64,
    pub(crate) snapshot_log_entries: u64,
    idle_heartbeats: u32,
    keep_log_entries: u64,
    catch_up_log_bytes: u64,
    segment_bytes: usize,
    state_buffer_bytes: usize,
    /// How long the disks take for a block that is not cached.
    read_us: u64,
}

impl Settings {
    /// Returns the settings that a real cluster of three nodes has by default, with one data shard
    /// for each node to lead.
    pub(crate) fn defaults() -> Settings {
        let config = ServerConfig::default();
        let timing = config.replication.timing();
        let storage = config.storage.storage();
        Settings {
            nodes: 3,
            late_nodes: 0,
            resizes: false,
            awaits_init: false,
            replace_after_seconds: 0,
            shards: 3,
            splits: 0,
            session_idle_ms: config.limits.session_idle_ms,
            write_set_bytes: config.limits.write_set_bytes,
            call_reply_bytes: config.limits.call_reply_bytes,
            clients_ahead_ms: 0,
            archives: false,
            encrypts: false,
            has_roles: false,
            has_contention: false,
            has_poison: false,
            ends_in_disaster: false,
            focus: Focus::Everything,
            scrub_interval_seconds: config.storage.scrub_interval_seconds,
            snapshot_log_entries: timing.snapshot_log_entries,
            idle_heartbeats: timing.idle_heartbeats,
            keep_log_entries: timing.keep_log_entries,
            catch_up_log_bytes: timing.catch_up_log_bytes,
            // Smaller than the default, since the simulated disk keeps its files in memory.
            segment_bytes: 256 << 10,
            state_buffer_bytes: storage.state_buffer_bytes,
            read_us: 0,
        }
    }

    /// Returns the number of nodes that create the cluster.
    pub(crate) fn founders(&self) -> usize {
        self.nodes - self.late_nodes
    }

    pub(crate) fn draw(seed: u64) -> Settings {
        let mut dice = Dice::new(seed, "settings");
        let resizes = seed.is_multiple_of(3);
        Settings {
            nodes: if resizes {
                5
            } else {
                dice.one_of(&[1, 3, 3, 3, 3, 3, 5])
            },
            late_nodes: 0,
            resizes,
            awaits_init: resizes || seed % 3 == 1,
            replace_after_seconds: dice.one_of(&[5, 20]),
            shards: dice.within(1..=2) as u32 + u32::from(resizes),
            splits: if seed.is_multiple_of(2) {
                Dice::new(seed, "splits").within(1..=3) as u32
            } else {
                0
            },
            session_idle_ms: dice.one_of(&[10_000, 600_000]),
            write_set_bytes: Limits::DEFAULT.write_set_bytes,
            call_reply_bytes: Limits::DEFAULT.call_reply_bytes,
            clients_ahead_ms: dice.one_of(&[0, 0, 0, 3_600_000, -3_600_000]),
            idle_heartbeats: dice.one_of(&[1, 20]),
            scrub_interval_seconds: Dice::new(seed, "scrub").one_of(&[10, 20]),
            snapshot_log_entries: dice.one_of(&[50, 200, 100_000]),
            keep_log_entries: dice.one_of(&[5, 50, 50_000]),
            catch_up_log_bytes: dice.one_of(&[4 << 10, 2 << 30]),
            segment_bytes: dice.one_of(&[16 << 10, 64 << 10, 256 << 10]),
            state_buffer_bytes: dice.one_of(&[4 << 10, 64 << 10, 2 << 20]),
            read_us: Dice::new(seed, "reads").one_of(&[0, 1_000, 1_000, 10_000]),
            archives: dice.once_in(2),
            encrypts: dice.once_in(3),
            has_roles: dice.once_in(3),
            // Seven shares no factor with the numbers that choose splits and resizing, so all
            // combinations occur.
            has_contention: seed % 7 == 4,
            has_poison: seed % 5 == 2,
            ends_in_disaster: dice.once_in(3),
            focus: Focus::Everything,
        }
    }

    pub(crate) fn draw_for_bank(seed: u64) -> Settings {
        let mut dice = Dice::new(seed, "settings of the bank");
        Settings {
            focus: Focus::Bank,
            nodes: if seed.is_multiple_of(3) { 4 } else { 3 },
            resizes: false,
            awaits_init: false,
            shards: dice.within(2..=3) as u32,
            splits: if seed.is_multiple_of(2) {
                dice.within(1..=2) as u32
            } else {
                0
            },
            archives: dice.once_in(4),
            encrypts: dice.once_in(4),
            has_roles: dice.once_in(8),
            has_contention: false,
            has_poison: false,
            ends_in_disaster: false,
            ..Settings::draw(seed)
        }
    }

    pub(crate) fn draw_for_restores(seed: u64) -> Settings {
        let mut dice = Dice::new(seed, "settings of restores");
        Settings {
            focus: Focus::Restores,
            // A single node takes a third of the processor time, and restores in the same way.
            nodes: if seed.is_multiple_of(5) { 3 } else { 1 },
            shards: dice.within(2..=4) as u32,
            archives: true,
            // With less, a log would not wait for the archive, and leave a gap in it.
            catch_up_log_bytes: Settings::defaults().catch_up_log_bytes,
            has_roles: false,
            ..Settings::draw_for_bank(seed)
        }
    }
}

/// The result of the latest start of a node.
#[derive(Clone, Default)]
pub(crate) enum Started {
    #[default]
    Starting,
    Runs(Arc<ClusterNode>),
    Failed(String),
    /// The node was asked to stop, and has done so.
    Stopped,
    /// The node has stopped itself after users' code has crashed. Its process must be replaced.
    Restarting,
}

/// What an operator can do at a machine.
#[derive(Clone)]
pub(crate) struct Controls {
    pub(crate) disk: SimulatedDisk,
    stall: Arc<Notify>,
}

impl Controls {
    /// Makes the node's replica of the catalog stand still until its process ends. If the node is
    /// off, this holds for its next process.
    pub(crate) fn stall_catalog(&self) {
        self.stall.notify_one();
    }

    /// Withdraws [`Controls::stall_catalog`], unless the replica already stands still.
    pub(crate) fn spare_catalog(&self) {
        self.stall.notified().now_or_never();
    }
}

/// A machine with a node.
pub(crate) struct NodeHost {
    pub(crate) id: usize,
    pub(crate) disk: SimulatedDisk,
    pub(crate) process: Option<Process>,
    pub(crate) starvation: Starvation,
    /// How far the machine's clock is ahead, in milliseconds.
    pub(crate) clock_ahead_ms: Arc<AtomicI64>,
    /// The settings of these names, from the node's next start on.
    pub(crate) stop_wait_ms: u64,
    pub(crate) stop_pause_ms: u64,
    started: Arc<Mutex<Started>>,
    /// Stands for SIGTERM.
    shutdown: Arc<Notify>,
    /// For each shard, the term that the node's voter had reported as durable when the node
    /// crashed.
    durable_terms: BTreeMap<u32, u64>,
    was_wiped: bool,
    services: Services,
    stall: Arc<Notify>,
    settings: Settings,
}

impl NodeHost {
    pub(crate) fn new(id: usize, seed: u64, settings: Settings) -> NodeHost {
        let disk = SimulatedDisk::new(Dice::new(seed, &format!("disk {id}")));
        disk.set_read_time(Duration::from_micros(settings.read_us));
        NodeHost {
            id,
            disk,
            process: None,
            starvation: Starvation::default(),
            clock_ahead_ms: Arc::default(),
            stop_wait_ms: 0,
            stop_pause_ms: 0,
            started: Arc::default(),
            shutdown: Arc::default(),
            durable_terms: BTreeMap::new(),
            was_wiped: false,
            services: Services::default(),
            stall: Arc::default(),
            settings,
        }
    }

    /// Makes the machine use the same services as others.
    pub(crate) fn with(self, services: &Services) -> NodeHost {
        NodeHost {
            services: services.clone(),
            ..self
        }
    }

    pub(crate) fn controls(&self) -> Controls {
        Controls {
            disk: self.disk.clone(),
            stall: self.stall.clone(),
        }
    }

    pub(crate) fn started(&self) -> Started {
        self.started.lock().clone()
    }

    /// Returns the node, if it runs.
    pub(crate) fn running(&self) -> Option<Arc<ClusterNode>> {
        match self.started() {
            Started::Runs(node) => Some(node),
            _ => None,
        }
    }

    /// Returns why the node is not ready, or `None` if it is.
    pub(crate) fn not_ready(&self) -> Option<String> {
        let Some(process) = &self.process else {
            return Some("is off".to_owned());
        };
        match self.started() {
            Started::Starting => Some("starts".to_owned()),
            Started::Failed(problem) => Some(format!("failed: {problem}")),
            Started::Stopped => Some("has stopped".to_owned()),
            Started::Restarting => Some("restarts".to_owned()),
            Started::Runs(node) => process.look(|| node.control().status.not_ready()),
        }
    }

    /// Whether users' code has crashed in the running node, so that it is going to restart.
    pub(crate) fn is_tainted(&self) -> bool {
        let Started::Runs(node) = self.started() else {
            return false;
        };
        node.evaluators()
            .quarantine()
            .tainted()
            .now_or_never()
            .is_some()
    }

    fn incidents(&self) -> Option<Incidents> {
        let Started::Runs(node) = self.started() else {
            return None;
        };
        Some(node.evaluators().quarantine().incidents())
    }

    /// Starts the node's process.
    pub(crate) fn start(&mut self, network: &Network) -> std::io::Result<()> {
        let process = Process::start()?;
        let accepted = network.listen(&address(self.id), self.id);
        let machine = Machine {
            disk: self.disk.mount(),
            connector: network.connector(self.id),
            clock: time::clock(self.clock_ahead_ms.clone()),
        };
        let config = self.config();
        let settings = self.settings.clone();
        let started = Arc::new(Mutex::new(Started::Starting));
        self.started = started.clone();
        self.shutdown = Arc::default();
        let shutdown = self.shutdown.clone();
        let durable_terms = std::mem::take(&mut self.durable_terms);
        let Services { bucket, keys } = self.services.clone();
        let stall = self.stall.clone();

        process.spawn(async move {
            let adjust = |config: &mut NodeConfig| {
                config.stores = bucket.stores();
                config.security.encryption = settings
                    .encrypts
                    .then(|| (ClusterKeys::Service(keys), KEY_RING.into()));
                config.timing.snapshot_log_entries = settings.snapshot_log_entries;
                config.timing.idle_heartbeats = settings.idle_heartbeats;
                config.timing.keep_log_entries = settings.keep_log_entries;
                // A run is much shorter than the default window, whose end it would never reach.
                config.timing.keep_log_ms = 10_000;
                config.timing.catch_up_log_bytes = settings.catch_up_log_bytes;
                config.storage.log.segment_bytes = settings.segment_bytes;
                config.storage.state_buffer_bytes = settings.state_buffer_bytes;
            };
            let ended = match SimulatedNode::start(&config, machine, adjust).await {
                Ok(server) => {
                    check_votes(&server.node, &durable_terms);
                    *started.lock() = Started::Runs(server.node.clone());
                    tokio::task::spawn_local(stall_catalog(server.node.clone(), stall));
                    match server.serve(accepted, shutdown.notified()).await {
                        AfterStop::Exit => Started::Stopped,
                        AfterStop::RestartAfterIncident => {
                            metrics::counter!(RESTARTS_COUNTER).increment(1);
                            Started::Restarting
                        }
                        AfterStop::RestartOnRequest => Started::Restarting,
                    }
                }
                Err(error) => Started::Failed(error.to_string()),
            };
            *started.lock() = ended;
        });
        self.process = Some(process);
        Ok(())
    }

    /// Asks the node to stop, as SIGTERM does. [`NodeHost::started`] tells when it has.
    pub(crate) fn terminate(&self) {
        self.shutdown.notify_one();
    }

    /// Lets the node's process run until the world's clock shows `until`, unless it is starved.
    /// See [`Process::run`].
    pub(crate) fn run(&self, until: Duration, jumps: bool, observer: &Observer) {
        let jumps = match self.starvation.next_turn(until) {
            Turn::Waits => return,
            Turn::Resumes => true,
            Turn::Runs => jumps,
        };
        if let Some(process) = &self.process {
            observer.run_as(self.id);
            time::disk_hangs_until(self.disk.hangs_until());
            process.run(until, jumps);
            time::disk_hangs_until(Duration::ZERO);
            observer.run_as(CLIENTS);
        }
    }

    /// Ends the node's process at once. A power cut also loses what was not synced.
    pub(crate) fn crash(&mut self, network: &Network, loses_power: bool) {
        let Some(process) = self.process.take() else {
            return;
        };
        network.leave(&address(self.id), self.id, !loses_power);
        self.disk.begin_crash();
        if let Started::Runs(node) = self.started() {
            let voters = node
                .replication()
                .shards()
                .into_values()
                .filter(|shard| shard.is_established());
            self.durable_terms = voters
                .map(|shard| (shard.id(), shard.leader().borrow().term))
                .collect();
        }
        *self.started.lock() = Started::Starting;
        observer::set_dying(true);
        process.kill();
        observer::set_dying(false);
        self.disk.end_crash(loses_power);
    }

    /// Makes a block in the running node's replica of a shard unreadable. Returns a description of
    /// the block, or `None` if nothing has changed.
    pub(crate) fn damage_block(&self, shard_id: u32, damage: SimulatedDamage) -> Option<String> {
        let shard = self.running()?.replication().shard(shard_id)?;
        let process = self.process.as_ref()?;
        process.look(|| shard.state().newest().simulate_damage(damage))
    }

    /// Whether the node runs, and none of its replicas is lost or has an unreadable block.
    pub(crate) fn is_intact(&self) -> bool {
        let Some(node) = self.running() else {
            return false;
        };
        let replication = node.replication();
        let mut shards = replication.shards().into_values();
        let has_damage = shards.any(|shard| shard.state().has_simulated_damage());
        !has_damage && replication.lost_replicas().is_empty()
    }

    /// Replaces the disk with an empty one.
    pub(crate) fn wipe(&mut self) {
        self.disk.wipe();
        self.was_wiped = true;
        self.durable_terms.clear();
    }

    fn config(&self) -> ServerConfig {
        let founders = self.settings.founders();
        let mut config = ServerConfig {
            node_id: Some(self.id as u64),
            listen: address(self.id),
            http_listen: format!("node-{}:7180", self.id),
            data_dir: PathBuf::from(DATA_DIR),
            join: (1..=founders).map(address).collect(),
            expect: if self.settings.awaits_init || self.id > founders {
                0
            } else {
                founders as u32
            },
            shards: self.settings.shards,
            stop_wait_ms: self.stop_wait_ms,
            stop_pause_ms: self.stop_pause_ms,
            ..ServerConfig::default()
        };
        // Node 1 founds such a cluster alone. After losing its disk, it joins like the others.
        if self.settings.resizes && self.id == 1 && !self.was_wiped {
            config.join = vec![address(self.id)];
        }
        config.limits.session_idle_ms = self.settings.session_idle_ms;
        config.limits.write_set_bytes = self.settings.write_set_bytes;
        config.limits.call_reply_bytes = self.settings.call_reply_bytes;
        config.storage.disk_reserve_mib = 64;
        config.storage.scrub_interval_seconds = self.settings.scrub_interval_seconds;
        config
    }
}

/// Returns the incidents, if all these nodes run and know the same ones.
pub(crate) fn agreed_incidents<'a>(
    mut hosts: impl Iterator<Item = &'a NodeHost>,
) -> Option<Incidents> {
    let first = hosts.next()?.incidents()?;
    let all_agree = hosts.all(|host| host.incidents().as_ref() == Some(&first));
    all_agree.then_some(first)
}

async fn stall_catalog(node: Arc<ClusterNode>, stall: Arc<Notify>) {
    stall.notified().await;
    if let Some(catalog) = node.replication().shard(CATALOG_SHARD) {
        tracing::info!("the catalog's replica stands still");
        catalog.stop().await;
    }
}

/// Checks that a restarted node remembers its votes. If it did not, it could vote twice in one
/// term, although this rarely happens.
fn check_votes(node: &ClusterNode, durable_terms: &BTreeMap<u32, u64>) {
    for (shard_id, shard) in node.replication().shards() {
        if let Some(&term) = durable_terms.get(&shard_id)
            && shard.term() < term
        {
            observer::fail(format!(
                "a replica of shard {shard_id} forgot its vote in term {term}"
            ));
        }
    }
}
