//! Builds and starts the parts of this crate.

use std::sync::Arc;

use cirrus_archive::Stores;
use cirrus_gateway::Records;
use cirrus_platform::Disk;
use cirrus_platform::tasks::Tasks;
use cirrus_routing::RequestPath;
use cirrus_timers::Timers;
use parking_lot::Mutex;

use crate::abandoned_keys::KeyRegistry;
use crate::access::AccessControl;
use crate::certificates::Certificates;
use crate::config::SecurityConfig;
use crate::erasure::Erasure;
use crate::key_ring::KeyRingKeeper;
use crate::peers::SecurityPeers;
use crate::ring_backup::RingBackup;
use crate::ring_file::RingFile;
use crate::rotation::KeyRings;
use crate::state::SecurityState;
use crate::usage_meter::{Measuring, UsageMeter};

/// A node's security. It only holds the parts, and none of them depends on it.
pub struct Security {
    config: Arc<SecurityConfig>,
    state: Arc<SecurityState>,
    records: Arc<Records>,
    peers: Arc<SecurityPeers>,
    access: Arc<AccessControl>,
    pub(crate) certificates: Arc<Certificates>,
    key_rings: Arc<KeyRings>,
    erasure: Arc<Erasure>,
    meter: Arc<UsageMeter>,
    /// Set until it is started, if the node encrypts.
    keeper: Mutex<Option<KeyRingKeeper>>,
}

impl Security {
    /// Builds the parts. `disk` has the files that the settings name.
    pub fn new(
        config: &Arc<SecurityConfig>,
        disk: &Arc<dyn Disk>,
        stores: &Stores,
        path: &RequestPath,
        records: Arc<Records>,
        timers: &Arc<Timers>,
    ) -> Arc<Security> {
        let state = SecurityState::new(config, disk, path);
        let meter = UsageMeter::new(path);
        let registry = KeyRegistry::new(disk.clone(), &path.cluster, &records);
        let peers = SecurityPeers::new(path, &records, &state, &meter, &registry);
        let access = AccessControl::new(path, &records, &peers);
        let certificates = Certificates::new(config, path, &records, &peers, &access, &state);
        let key_rings = KeyRings::new(&path.evaluators, &records, &peers, &registry);
        let erasure = Erasure::new(path, &records, &key_rings, timers);
        let keeper = config.encryption.clone().map(|(keys, ring_path)| {
            let file = RingFile::new(
                keys,
                disk.clone(),
                ring_path,
                path.replication.node().incarnation.to_bytes(),
            );
            let backup = RingBackup::new(stores.clone(), path.cluster.node_id());
            KeyRingKeeper::new(file, backup, path, &records, &peers, &registry, &state)
        });
        Arc::new(Security {
            config: config.clone(),
            state,
            records,
            peers,
            access,
            certificates,
            key_rings,
            erasure,
            meter,
            keeper: Mutex::new(keeper),
        })
    }

    /// Starts the tasks that the node's settings need.
    pub fn start(&self, tasks: &Tasks) {
        tasks.start(Measuring(self.meter.clone()));
        self.certificates.start(tasks);
        if let Some(keeper) = self.keeper.lock().take() {
            tasks.start(keeper);
        }
    }

    /// Returns the node's settings.
    #[inline]
    pub fn config(&self) -> &Arc<SecurityConfig> {
        &self.config
    }

    /// Returns the state of this node's certificate and key ring.
    #[inline]
    pub fn state(&self) -> &Arc<SecurityState> {
        &self.state
    }

    /// Returns the catalog's records about rights and secrets.
    #[inline]
    pub fn records(&self) -> &Arc<Records> {
        &self.records
    }

    /// Returns the part that asks and answers other nodes.
    #[inline]
    pub fn peers(&self) -> &Arc<SecurityPeers> {
        &self.peers
    }

    /// Returns the part that changes roles, accounts and quotas.
    #[inline]
    pub fn access(&self) -> &Arc<AccessControl> {
        &self.access
    }

    /// Returns the part that rotates the cluster keys.
    #[inline]
    pub fn key_rings(&self) -> &Arc<KeyRings> {
        &self.key_rings
    }

    /// Returns the part that erases users.
    #[inline]
    pub fn erasure(&self) -> &Arc<Erasure> {
        &self.erasure
    }
}
