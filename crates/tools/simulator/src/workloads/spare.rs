//! A new cluster of one node, into which a backup is restored. It runs in the clients' process, and
//! no fault reaches it.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail};
use cirrus_archive::Stores;
use cirrus_client::{Client, ClientConfig};
use cirrus_node::NodeConfig;
use cirrus_platform::Machine;
use cirrus_security_admin::ClusterKeys;
use cirrus_server::{ServerConfig, SimulatedNode};
use cirrus_tests::wait::within;
use tokio::sync::oneshot;

use super::Site;
use super::key_ring::KeyRingCopy;
use crate::disk::SimulatedDisk;
use crate::host::{DATA_DIR, KEY_RING};
use crate::network::CLIENTS;
use crate::progress::PATIENCE;
use crate::randomness::Dice;
use crate::time;

thread_local! {
    /// The number of the last spare's host. It is above those of all nodes.
    static LAST_HOST: Cell<usize> = const { Cell::new(100) };
}

/// Dropping it stops the node.
pub(super) struct Spare {
    pub(super) client: Client,
    _running: oneshot::Sender<()>,
}

impl Spare {
    /// Starts a node that sees these stores, and has nothing but the copy of the key ring.
    pub(super) async fn start(
        site: &Site,
        stores: Stores,
        copy: Option<&KeyRingCopy>,
    ) -> Result<Spare> {
        let host = LAST_HOST.get() + 1;
        LAST_HOST.set(host);
        let address = format!("spare-{host}:7100");

        let disk = SimulatedDisk::new(Dice::new(rand::random(), "spare"));
        disk.make_steady();
        let disk = disk.mount();
        let clock = time::clock(Arc::default());
        if let Some(copy) = copy {
            cirrus_storage::create_directory(&*disk, Path::new(DATA_DIR))?;
            cirrus_storage::replace_file(&*disk, Path::new(KEY_RING), &copy.file)?;
        }

        let mut config = ServerConfig {
            listen: address.clone(),
            http_listen: format!("spare-{host}:7180"),
            data_dir: DATA_DIR.into(),
            shards: rand::random_range(1..=3),
            ..ServerConfig::default()
        };
        config.storage.disk_reserve_mib = 64;
        let adjust = |config: &mut NodeConfig| {
            config.stores = stores;
            config.storage.log.segment_bytes = 256 << 10;
            config.security.encryption = copy.map(|_| {
                (
                    ClusterKeys::Service(site.services.keys.clone()),
                    KEY_RING.into(),
                )
            });
        };

        let machine = Machine {
            disk,
            connector: site.network.connector(host),
            clock: clock.clone(),
        };
        let server = SimulatedNode::start(&config, machine, adjust).await?;
        let accepted = site.network.listen(&address, host);
        let node = server.node.clone();
        let (running, dropped) = oneshot::channel();
        tokio::task::spawn_local(server.serve(accepted, async { drop(dropped.await) }));

        let config = ClientConfig {
            connector: site.network.connector(CLIENTS),
            clock,
            ..ClientConfig::new([address])
        };
        let client = within(
            PATIENCE,
            "a new cluster with the saved key ring is ready",
            async || match node.status().not_ready() {
                Some(why) => bail!("{why}"),
                None => Ok(Client::connect(config.clone()).await?),
            },
        );
        Ok(Spare {
            client: client.await?.with_timeout(PATIENCE),
            _running: running,
        })
    }
}
