//! A healthy cluster of simulated nodes with default settings, which a scenario drives step by
//! step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::{Client, ClientConfig};
use cirrus_server::ClusterNode;
use cirrus_tests::node_client::NodeClient;
use tokio::sync::oneshot;

use crate::host::{NodeHost, Process, STEP, Settings, Started};
use crate::network::{CLIENTS, Network, address};
use crate::observer::{self, Observer};
use crate::progress::PATIENCE;
use crate::randomness::Dice;
use crate::time;

/// The ids of the nodes, unless a scenario has more.
pub(super) const NODES: [usize; 3] = [1, 2, 3];
/// How long a node that restarts itself is off. That is longer than a stop takes, so nodes that
/// stop together are also off together.
const RESTART_TIME: Duration = Duration::from_secs(1);

/// A node that has stopped itself, and has not been ready since.
#[derive(Clone, Copy)]
struct Restart {
    id: usize,
    starts_at: Duration,
}

/// The nodes, their network, and one host for all clients. Time passes only in the methods that
/// wait.
pub(super) struct Cluster {
    network: Network,
    observer: Observer,
    nodes: Vec<NodeHost>,
    paused: BTreeSet<usize>,
    restart: Option<Restart>,
    clients: Process,
    shard_count: u32,
    founders: usize,
}

impl Cluster {
    /// Starts the nodes that create the cluster, and waits until they have settled.
    pub(super) fn start(seed: u64, settings: Settings, observer: &Observer) -> Result<Cluster> {
        let mut cluster = Cluster::switched_off(seed, settings, observer)?;
        cluster.start_again(&Vec::from_iter(1..=cluster.founders))?;
        Ok(cluster)
    }

    /// Like [`Cluster::start`], but every message and every fsync takes the shortest time. So the
    /// nodes count as near each other, and chance does not decide how batches form.
    pub(super) fn start_regular(
        seed: u64,
        settings: Settings,
        observer: &Observer,
    ) -> Result<Cluster> {
        let mut cluster = Cluster::switched_off(seed, settings, observer)?;
        cluster.network.make_regular();
        for host in &cluster.nodes {
            host.disk.make_regular();
        }

        cluster.start_again(&Vec::from_iter(1..=cluster.founders))?;
        Ok(cluster)
    }

    fn switched_off(seed: u64, settings: Settings, observer: &Observer) -> Result<Cluster> {
        let cluster = Cluster {
            network: Network::steady(Dice::new(seed, "network")),
            observer: observer.clone(),
            nodes: (1..=settings.nodes)
                .map(|id| NodeHost::new(id, seed, settings.clone()))
                .collect(),
            paused: BTreeSet::new(),
            restart: None,
            clients: Process::start()?,
            shard_count: settings.shards,
            founders: settings.founders(),
        };
        for host in &cluster.nodes {
            host.disk.make_steady();
        }
        Ok(cluster)
    }

    pub(super) fn ids(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &NodeHost> {
        self.nodes.iter()
    }

    pub(super) fn host(&self, id: usize) -> &NodeHost {
        &self.nodes[id - 1]
    }

    pub(super) fn network(&self) -> &Network {
        &self.network
    }

    /// Starts nodes that are off.
    pub(super) fn switch_on(&mut self, ids: &[usize]) -> Result<()> {
        for id in ids {
            self.nodes[id - 1].start(&self.network)?;
        }
        Ok(())
    }

    /// Starts nodes that are off. Waits until all founders are ready, and three of them lead data
    /// shards, if there are that many.
    pub(super) fn start_again(&mut self, ids: &[usize]) -> Result<()> {
        self.switch_on(ids)?;
        let has_settled = |cluster: &Cluster| {
            let leaders: BTreeSet<usize> = (1..=cluster.shard_count)
                .filter_map(|shard_id| cluster.leader_of(shard_id).ok())
                .collect();
            let leaders_min = cluster.shard_count.min(3) as usize;
            let are_ready = (1..=cluster.founders).all(|id| cluster.not_ready(id).is_none());
            leaders.len() >= leaders_min && are_ready
        };
        self.within(
            PATIENCE,
            "all nodes are ready, and each leads a shard",
            has_settled,
        )
    }

    /// Returns a node, if it runs.
    pub(super) fn node(&self, id: usize) -> Option<Arc<ClusterNode>> {
        self.nodes[id - 1].running()
    }

    /// Returns why a node is not ready, or `None` if it is.
    pub(super) fn not_ready(&self, id: usize) -> Option<String> {
        self.nodes[id - 1].not_ready()
    }

    pub(super) fn leads(&self, id: usize, shard_id: u32) -> bool {
        self.node(id)
            .and_then(|node| node.replication().shard(shard_id))
            .is_some_and(|shard| shard.leads())
    }

    /// Returns the highest term of each shard.
    pub(super) fn terms(&self) -> BTreeMap<u32, u64> {
        let mut terms = BTreeMap::new();
        for node in self.hosts().filter_map(NodeHost::running) {
            for (shard_id, shard) in node.replication().shards() {
                let term = terms.entry(shard_id).or_default();
                *term = shard.term().max(*term);
            }
        }
        terms
    }

    pub(super) fn leader_of(&self, shard_id: u32) -> Result<usize> {
        let leader = self.ids().find(|id| self.leads(*id, shard_id));
        leader.with_context(|| format!("shard {shard_id} has no leader"))
    }

    /// Returns the sum of a counter over all nodes.
    pub(super) fn counter(&self, name: &str) -> u64 {
        self.observer.counter(name)
    }

    /// Returns the default settings of a Rust client that knows all nodes.
    pub(super) fn client_config(&self) -> ClientConfig {
        ClientConfig {
            connector: self.network.connector(CLIENTS),
            clock: time::clock(Arc::default()),
            ..ClientConfig::new(NODES.map(address))
        }
    }

    /// Returns a Rust client that knows all nodes.
    pub(super) fn connect(&mut self) -> Result<Client> {
        let config = self.client_config();
        Ok(self.block_on(Client::connect(config))??)
    }

    /// Returns a client that sends each request once, to this node, with this deadline.
    pub(super) fn client(&mut self, id: usize, timeout: Duration) -> Result<NodeClient> {
        let connector = self.network.connector(CLIENTS);
        self.block_on(async move { NodeClient::with_connector(&address(id), timeout, connector) })?
    }

    /// Ends a node's process at once. Its machine refuses connections, or does not answer at all if
    /// it `loses_power`.
    pub(super) fn kill(&mut self, id: usize, loses_power: bool) {
        self.observer.line(&format!("node {id} ends"));
        self.nodes[id - 1].crash(&self.network, loses_power);
    }

    /// Lets other programs take all free space on all disks.
    pub(super) fn fill_disks(&self) {
        self.observer.line("all disks are full");
        self.observer.expect_full_disks();
        for host in &self.nodes {
            host.disk.leave_free(Some(0));
        }
    }

    /// Gives a node that is off an empty disk.
    pub(super) fn wipe(&mut self, id: usize) {
        self.observer.line(&format!("node {id} loses its disk"));
        self.nodes[id - 1].wipe();
    }

    /// Halts a node's process until [`Cluster::resume`]. Its connections stay open.
    pub(super) fn pause(&mut self, id: usize) {
        self.observer.line(&format!("node {id} is paused"));
        self.paused.insert(id);
    }

    /// Lets a paused process go on. Its clock jumps to the present.
    pub(super) fn resume(&mut self, id: usize) {
        self.observer.line(&format!("node {id} is resumed"));
        self.paused.remove(&id);
        let jumps = true;
        self.host(id).run(time::now(), jumps, &self.observer);
    }

    /// Cuts a node off from the other nodes. Clients still reach it.
    pub(super) fn isolate(&mut self, id: usize) {
        self.observer.line(&format!("node {id} is cut off"));
        let others = NODES.into_iter().filter(|other| *other != id);
        self.network.cut(
            others
                .flat_map(|other| [(id, other), (other, id)])
                .collect(),
        );
    }

    /// Sets the nodes' pause for load balancers, from their next start on.
    pub(super) fn set_stop_pause(&mut self, pause: Duration) {
        for host in &mut self.nodes {
            host.stop_pause_ms = pause.as_millis() as u64;
        }
    }

    /// Sets how long the nodes wait for the stop lease, from their next start on.
    pub(super) fn set_stop_wait(&mut self, wait: Duration) {
        for host in &mut self.nodes {
            host.stop_wait_ms = wait.as_millis() as u64;
        }
    }

    /// Asks nodes to stop, all at the same time. Fails unless they all have within `bound`.
    pub(super) fn stop(&mut self, ids: &[usize], bound: Duration) -> Result<()> {
        ids.iter().for_each(|id| self.nodes[id - 1].terminate());
        let are_off =
            |cluster: &Cluster| ids.iter().all(|id| cluster.nodes[id - 1].process.is_none());
        self.within(bound, &format!("nodes {ids:?} have stopped"), are_off)
    }

    /// Runs a future on the clients' host, and lets time pass until it is done.
    pub(super) fn block_on<T: 'static>(
        &mut self,
        future: impl Future<Output = T> + 'static,
    ) -> Result<T> {
        let output = self.spawn(future);
        self.await_output(output)
    }

    /// Starts a future on the clients' host. It runs whenever time passes.
    pub(super) fn spawn<T: 'static>(
        &mut self,
        future: impl Future<Output = T> + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.clients
            .spawn(async move { drop(sender.send(future.await)) });
        receiver
    }

    /// Like [`Cluster::block_on`], but in a node's process.
    pub(super) fn block_on_node<T: 'static>(
        &mut self,
        id: usize,
        future: impl Future<Output = T> + 'static,
    ) -> Result<T> {
        let process = self.host(id).process.as_ref().context("the node is off")?;
        let (sender, receiver) = oneshot::channel();
        process.spawn(async move { drop(sender.send(future.await)) });
        self.await_output(receiver)
    }

    fn await_output<T>(&mut self, mut receiver: oneshot::Receiver<T>) -> Result<T> {
        let deadline = time::now() + PATIENCE;
        loop {
            self.step()?;
            if let Ok(output) = receiver.try_recv() {
                return Ok(output);
            }
            ensure!(
                time::now() < deadline,
                "a client is not done after {PATIENCE:?}"
            );
        }
    }

    /// Lets time pass.
    pub(super) fn run_for(&mut self, duration: Duration) -> Result<()> {
        self.block_on(async move { tokio::time::sleep(duration).await })
    }

    /// Lets time pass until the condition holds, and writes to the trace how long that took. Fails
    /// if it takes longer than `bound`.
    pub(super) fn within(
        &mut self,
        bound: Duration,
        what: &str,
        mut holds: impl FnMut(&Cluster) -> bool,
    ) -> Result<()> {
        let began = time::now();
        while !holds(self) {
            ensure!(time::now() - began < bound, "waited {bound:?} until {what}");
            self.step()?;
        }
        self.check(what, time::now() - began, bound)
    }

    /// Writes a line to the trace.
    pub(super) fn note(&self, text: &str) {
        self.observer.line(text);
    }

    /// Writes to the trace how long something took. Fails if that is longer than `bound`.
    pub(super) fn check(&self, what: &str, took: Duration, bound: Duration) -> Result<()> {
        self.observer
            .line(&format!("{took:?} of at most {bound:?} until {what}"));
        ensure!(
            took <= bound,
            "it took {took:?} until {what}, and may take {bound:?}"
        );
        Ok(())
    }

    fn begin_restart(&mut self, id: usize) -> Result<()> {
        if let Some(other) = self.restart {
            bail!("nodes {} and {id} restart at the same time", other.id);
        }
        self.kill(id, false);
        self.restart = Some(Restart {
            id,
            starts_at: time::now() + RESTART_TIME,
        });
        Ok(())
    }

    fn continue_restart(&mut self) -> Result<()> {
        let Some(Restart { id, starts_at }) = self.restart else {
            return Ok(());
        };
        if self.not_ready(id).is_none() {
            self.restart = None;
        } else if self.nodes[id - 1].process.is_none() && time::now() >= starts_at {
            self.switch_on(&[id])?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        let now = time::now() + STEP;
        for host in &self.nodes {
            if !self.paused.contains(&host.id) {
                host.run(now, false, &self.observer);
            }
        }
        self.clients.run(now, false);
        time::set(now);

        self.continue_restart()?;
        for id in self.ids() {
            match self.nodes[id - 1].started() {
                Started::Stopped => self.kill(id, false),
                Started::Restarting => self.begin_restart(id)?,
                Started::Failed(problem) => bail!("node {id} cannot go on: {problem}"),
                Started::Starting | Started::Runs(_) => {}
            }
        }

        if let Some(failure) = observer::failure() {
            bail!("{failure}");
        }
        Ok(())
    }
}
