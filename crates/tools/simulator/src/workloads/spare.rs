//! A new cluster into which a backup is restored. It runs in the clients' process, so the run's
//! faults do not reach it. It has faults of its own while it restores.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use cirrus_client::{Client, ClientConfig, ClientError};
use cirrus_platform::Machine;
use cirrus_proto::Failure;
use cirrus_proto::v1::RestoreRequest;
use cirrus_security_admin::ClusterKeys;
use cirrus_server::{ClusterNode, NodeConfig, ServerConfig, SimulatedNode};
use cirrus_tests::wait::within;
use tokio::sync::oneshot;

use super::Site;
use super::key_ring::KeyRingCopy;
use crate::disk::SimulatedDisk;
use crate::host::{DATA_DIR, KEY_RING};
use crate::network::CLIENTS;
use crate::progress::PATIENCE;
use crate::randomness::Dice;
use crate::services::{Bucket, Outage};
use crate::time;

/// An outage that is longer than a restore's retries, so that it ends an attempt.
const OUTAGE: Duration = Duration::from_secs(25);
const FOREVER: Duration = Duration::from_secs(3600);
/// For a restore with all its faults.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A small restore sends the store about this many requests.
const REQUESTS_PER_RESTORE: u64 = 60;

thread_local! {
    /// The number of the last spare node's host. It is above those of all nodes.
    static LAST_HOST: Cell<usize> = const { Cell::new(100) };
}

/// Dropping it stops the nodes.
pub(super) struct Spare {
    pub(super) client: Client,
    site: Site,
    bucket: Arc<Bucket>,
    nodes: Vec<SpareNode>,
}

struct SpareNode {
    host: usize,
    node: Arc<ClusterNode>,
    _running: oneshot::Sender<()>,
}

fn address(host: usize) -> String {
    format!("spare-{host}:7100")
}

impl Spare {
    /// Starts a cluster that has nothing but this bucket, the key service, and maybe a copy of the
    /// key ring.
    pub(super) async fn start(
        site: &Site,
        bucket: Arc<Bucket>,
        copy: Option<&KeyRingCopy>,
    ) -> Result<Spare> {
        // A single node takes a third of the processor time.
        let node_count = if rand::random_ratio(1, 4) { 3 } else { 1 };
        let first_host = LAST_HOST.get() + 1;
        let hosts = first_host..first_host + node_count;
        LAST_HOST.set(hosts.end - 1);
        let addresses: Vec<String> = hosts.clone().map(address).collect();

        let shards = rand::random_range(1..=3);
        let mut nodes = Vec::new();
        for (node_id, host) in (1..).zip(hosts) {
            let mut config = ServerConfig {
                listen: address(host),
                http_listen: format!("spare-{host}:7180"),
                data_dir: DATA_DIR.into(),
                shards,
                stop_wait_ms: 0,
                ..ServerConfig::default()
            };
            config.storage.disk_reserve_mib = 64;
            if node_count > 1 {
                config.node_id = Some(node_id);
                config.join.clone_from(&addresses);
                config.expect = node_count as u32;
            }
            let own_copy = copy.filter(|_| node_id == 1);
            nodes.push(SpareNode::start(site, host, &config, &bucket, own_copy).await?);
        }

        let config = ClientConfig {
            connector: site.network.connector(CLIENTS),
            clock: time::clock(Arc::default()),
            ..ClientConfig::new(addresses)
        };
        let client = within(PATIENCE, "a new cluster is ready", async || {
            match nodes
                .iter()
                .find_map(|spare| spare.node.control().status.not_ready())
            {
                Some(why) => bail!("{why}"),
                None => Ok(Client::connect(config.clone()).await?),
            }
        })
        .await?;
        Ok(Spare {
            client: client.with_timeout(PATIENCE),
            site: site.clone(),
            bucket,
            nodes,
        })
    }

    /// Restores a backup while the store fails one request in five. At some point, the client
    /// leaves, and either the catalog's leader is lost or the store is down for a while.
    pub(super) async fn restore(&self, request: RestoreRequest) -> Result<()> {
        self.bucket.fail(Outage::Unreliable, FOREVER);
        let request = RestoreRequest {
            job_id: rand::random_range(1..=u64::MAX),
            // The spare cluster checks no rights, so that the checks can read everything.
            without_access_control: true,
            ..request
        };

        tokio::select! {
            biased;
            () = self.until_midway() => {}
            restored = self.send_until_restored(&request) => return restored,
        }
        let lost_host = self.cause_fault();
        metrics::counter!("operator_interrupted_restores").increment(1);

        // Nobody follows the restore now, so the cluster must finish it by itself.
        let survivor = self
            .nodes
            .iter()
            .find(|spare| Some(spare.host) != lost_host);
        let cluster = survivor.context("a node is left")?.node.cluster();
        within(
            RESTORE_TIMEOUT,
            "the restore ends by itself",
            async || match cluster.layout().restore() {
                Some(job) if job.is_active() => bail!("{job:?}"),
                _ => Ok(()),
            },
        )
        .await?;

        // The former leader returns, and must not undo anything.
        self.site.network.cut(BTreeSet::new());
        self.send_until_restored(&request).await
    }

    /// Returns at a random point of the restore, or never if the restore is too short.
    async fn until_midway(&self) {
        let is_running = || {
            self.nodes[0]
                .node
                .cluster()
                .layout()
                .unfinished_restore()
                .is_some()
        };
        while !is_running() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let midway = self.bucket.request_count() + rand::random_range(0..=REQUESTS_PER_RESTORE);
        while self.bucket.request_count() < midway {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Cuts the catalog's leader off, and returns its host. In a cluster of one node, takes the
    /// store down instead.
    fn cause_fault(&self) -> Option<usize> {
        let leader = self
            .nodes
            .iter()
            .find(|spare| spare.node.cluster().leads_catalog());
        let Some(leader) = leader.filter(|_| self.nodes.len() > 1) else {
            self.bucket.fail(Outage::Refuses, OUTAGE);
            return None;
        };
        let others = self.nodes.iter().filter(|other| other.host != leader.host);
        let cuts = others.map(|other| (leader.host, other.host));
        self.site.network.cut(cuts.collect());
        Some(leader.host)
    }

    /// Sends the request until it has an answer. Its id makes that safe.
    async fn send_until_restored(&self, request: &RestoreRequest) -> Result<()> {
        let outcome = within(
            RESTORE_TIMEOUT,
            "the restore has an outcome",
            async || match self.client.admin().restore(request.clone(), |_| {}).await {
                Err(error) if !is_final(&error) => Err(error.into()),
                outcome => Ok(outcome),
            },
        );
        outcome.await??;
        Ok(())
    }
}

fn is_final(error: &ClientError) -> bool {
    error.failure.as_ref().is_some_and(Failure::is_permanent)
}

impl SpareNode {
    async fn start(
        site: &Site,
        host: usize,
        config: &ServerConfig,
        bucket: &Arc<Bucket>,
        copy: Option<&KeyRingCopy>,
    ) -> Result<SpareNode> {
        let disk = SimulatedDisk::new(Dice::new(rand::random(), "spare"));
        disk.make_steady();
        let disk = disk.mount();
        if let Some(copy) = copy {
            cirrus_storage::create_directory(&*disk, Path::new(DATA_DIR))?;
            cirrus_storage::replace_file(&*disk, Path::new(KEY_RING), &copy.file)?;
        }

        let adjust = |config: &mut NodeConfig| {
            config.stores = bucket.stores();
            config.storage.log.segment_bytes = 256 << 10;
            let keys = ClusterKeys::Service(site.services.keys.clone());
            config.security.encryption = site.settings.encrypts.then(|| (keys, KEY_RING.into()));
        };
        let machine = Machine {
            disk,
            connector: site.network.connector(host),
            clock: time::clock(Arc::default()),
        };
        let server = SimulatedNode::start(config, machine, adjust).await?;

        let accepted = site.network.listen(&config.listen, host);
        let node = server.node.clone();
        let (running, dropped) = oneshot::channel();
        tokio::task::spawn_local(server.serve(accepted, async { drop(dropped.await) }));
        Ok(SpareNode {
            host,
            node,
            _running: running,
        })
    }
}
