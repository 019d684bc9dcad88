//! Keeps this node's copy of the key ring: reads it, gets it from other nodes, and rewrites it
//! after each erasure or rotation.
//!
//! The catalog's leader chooses the key ring of a new cluster. It confirms it only after every node
//! has stored it, so that no acknowledged write depends on a single disk.

use std::sync::Arc;

use cirrus_encryption::KeyRing;
use cirrus_gateway::{OWN_CHANGE_TIMEOUT, Records};
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::internal::v1::{Blank, KeyRingFile, StoredEncryption};
use cirrus_proto::v1::NodeSecurity;
use cirrus_proto::{Failure, feature_level};
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use crate::abandoned_keys::{Attempts, KeyRegistry};
use crate::cluster_keys::ClusterKeys;
use crate::peers::SecurityPeers;
use crate::ring_backup::{RingBackup, RingCopy};
use crate::ring_file::RingFile;
use crate::rotation::add_erasures;
use crate::state::{Credential, FILE_CHECKS, SecurityState};

/// The task that keeps this node's key ring current.
pub(crate) struct KeyRingKeeper {
    file: RingFile,
    backup: RingBackup,
    path: RequestPath,
    records: Arc<Records>,
    nodes: Arc<SecurityPeers>,
    registry: Arc<KeyRegistry>,
    state: Arc<SecurityState>,
    attempts: Attempts,
    /// The entry of the catalog that wakes the task.
    catalog_next: u64,
}

impl KeyRingKeeper {
    // Each argument is a part that the task uses. A struct would only hide the list.
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn new(
        file: RingFile,
        backup: RingBackup,
        path: &RequestPath,
        records: &Arc<Records>,
        nodes: &Arc<SecurityPeers>,
        registry: &Arc<KeyRegistry>,
        state: &Arc<SecurityState>,
    ) -> Self {
        KeyRingKeeper {
            file,
            backup,
            path: path.clone(),
            records: records.clone(),
            nodes: nodes.clone(),
            registry: registry.clone(),
            state: state.clone(),
            attempts: Attempts::default(),
            catalog_next: 0,
        }
    }

    /// Gets the cluster's key ring if the node lacks it, stores it in the file, and tells the
    /// catalog.
    async fn refresh(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + OWN_CHANGE_TIMEOUT;
        let record: StoredEncryption = self.records.record()?;
        let is_foreign =
            |ring: &KeyRing| !record.key_ring_id.is_empty() && ring.id() != record.key_ring_id;
        if self.path.evaluators.rights().keys().held().is_none() {
            self.load_key_ring(&record, deadline).await?;
        }

        let keys = self.path.evaluators.rights().keys();
        match keys.held() {
            Some(ring) if is_foreign(&ring) && ring.version() > 0 => {
                let path = self.file.path().display();
                let own = ring.id();
                let wanted = &record.key_ring_id;
                return Err(Failure::internal(format!(
                    "{path} has key ring {own}, but the cluster uses key ring {wanted}: move the \
                     file aside. If you need this key ring to restore a backup from Cirrus 0.3, \
                     start a new cluster with only this file in its data directory"
                )));
            }
            Some(ring) if !is_foreign(&ring) => {}
            _ if !record.key_ring_id.is_empty() => {
                if !self.fetch_key_ring(&record, deadline).await? {
                    return Err(Failure::internal(format!(
                        "no other node has key ring {}, which this node needs to decrypt data; \
                         start a node that has the key ring",
                        record.key_ring_id
                    )));
                }
            }
            // If a backup is to be restored, one of the nodes has its key ring.
            _ if self.path.cluster.leads_catalog() => {
                if !self.fetch_key_ring(&record, deadline).await? {
                    keys.hold(KeyRing::generate());
                }
            }
            _ => return Ok(()),
        }

        let is_in_force = keys.ring().is_ok();
        let Some(ring) = keys.held() else {
            return Ok(());
        };
        // Until a copy from another cluster is in force, it has that cluster's version, which says
        // nothing about this one's erasures.
        let key_ring_version = if is_in_force { ring.version() } else { 0 };
        let mut contents = self.file.keep(&ring, key_ring_version).await?;
        let mut stored = NodeSecurity {
            key_ring_id: ring.id().to_owned(),
            key_ring_version,
            cluster_key_id: contents.cluster_key_id.clone(),
            warning: self.file.warning().unwrap_or_default(),
            ..NodeSecurity::default()
        };

        if is_in_force {
            let copy = RingCopy {
                file: &contents,
                ring: &ring,
                saved_version: self.saved_version(&record),
            };
            // The catalog must list a key before anything leaves the node under it. If the disk
            // were lost in between, no erasure would destroy the key.
            let is_listed = self.registry.register_cluster_key(&contents).await?;
            let backed_up = if is_listed {
                self.back_up(&copy).await
            } else {
                Ok(())
            };
            stored.has_unsaved_key = self.has_unsaved_key(&copy)?;
            if stored.warning.is_empty() {
                stored.warning = self.backup.warning().unwrap_or_default();
            }

            if !is_listed || backed_up.is_err() {
                // Without an old key to destroy, the node is current although it has no backup.
                if contents.retired_key_ids.is_empty() {
                    self.state.note_key_ring_stored(stored);
                }
                return backed_up;
            }
            self.destroy_old_keys(&mut contents).await?;
        }

        // An erasure waits for this, so it comes after all old keys are destroyed.
        self.state.note_key_ring_stored(stored);
        self.publish_key_ring(&record, &ring, Instant::now() + OWN_CHANGE_TIMEOUT)
            .await
    }

    /// Returns the last version whose cluster key an operator has copied. Returns `None` with a key
    /// service, which needs no copies.
    fn saved_version(&self, record: &StoredEncryption) -> Option<u64> {
        let is_directory = matches!(self.file.keys(), ClusterKeys::Directory(_));
        // The keys with which a cluster begins need no confirmation.
        is_directory.then_some(record.saved_version.max(1))
    }

    /// Whether backups depend on a cluster key of which the operator may have no copy.
    fn has_unsaved_key(&self, copy: &RingCopy<'_>) -> Result<bool, Failure> {
        let version = copy.file.key_ring_version();
        let is_unsaved = copy.saved_version.is_some_and(|saved| saved < version);
        // Earlier versions take no confirmation, and would drop it from the record.
        let level = self.path.cluster.feature_level();
        if !is_unsaved || !level.has_reached(feature_level::SAFE_DEFAULTS) {
            return Ok(false);
        }

        let backups = self.records.backups()?;
        Ok(!backups.key_ring_targets().is_empty() || !backups.earlier_places.is_empty())
    }

    /// Stores the key ring with the backups. Their earlier copies need the old cluster keys.
    async fn back_up(&mut self, copy: &RingCopy<'_>) -> Result<(), Failure> {
        // After a restart, this node's catalog may lack a URL at which the node has a copy.
        if !copy.file.retired_key_ids.is_empty() {
            let deadline = Instant::now() + OWN_CHANGE_TIMEOUT;
            self.records.learn_rights(deadline).await?;
        }
        let backups = self.records.backups()?;
        self.backup.keep(&backups, copy).await
    }

    /// Destroys this node's retired keys and the abandoned keys of others, and tells the catalog.
    async fn destroy_old_keys(&mut self, contents: &mut KeyRingFile) -> Result<(), Failure> {
        self.file.destroy_retired_keys(contents).await?;
        if self.registry.conclude_key_change(contents).await? {
            self.file.forget_retired().await?;
        }
        self.registry
            .destroy_abandoned_keys(self.file.keys(), &mut self.attempts)
            .await
    }

    /// Reads the key ring from the node's file, if there is one. If that fails, asks the others.
    async fn load_key_ring(
        &mut self,
        record: &StoredEncryption,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let unreadable = match self.file.read().await {
            Ok(stored) => {
                if let Some(ring) = stored {
                    self.path.evaluators.rights().keys().hold(ring);
                }
                self.state.note_key_ring_read();
                return Ok(());
            }
            Err(failure) => failure,
        };

        // A directory from before an erasure has a file whose cluster key is gone. The other nodes
        // have a newer key ring.
        let cluster_has_ring = !record.key_ring_id.is_empty();
        if cluster_has_ring && self.fetch_key_ring(record, deadline).await == Ok(true) {
            return Ok(());
        }
        Err(unreadable)
    }

    /// Brings the catalog's encryption record up to date with this node's key ring. In a new
    /// cluster, the catalog's leader first stores the key ring's id, and raises the version from 0
    /// once all nodes have the key ring. Any node then adds the erasures that its key ring has and
    /// the record lacks, such as those of the cluster from which the key ring came.
    async fn publish_key_ring(
        &self,
        known: &StoredEncryption,
        ring: &KeyRing,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let lacks_erasures = |record: &StoredEncryption| {
            ring.generations().any(|(leaf, own)| {
                record
                    .generations
                    .get(&leaf)
                    .is_none_or(|generation| *generation < own)
            })
        };
        let has_it = |node: &NodeSecurity| node.key_ring_id == ring.id();
        let needs_change = if known.version > 0 {
            lacks_erasures(known)
        } else if !self.path.cluster.leads_catalog() {
            false
        } else if known.key_ring_id.is_empty() {
            true
        } else {
            // The key ring comes into force only once every node has stored it.
            let nodes = self.nodes.describe_nodes(0, deadline).await;
            nodes.iter().all(has_it)
        };
        // A node that has just started cannot change the catalog yet. That is no failure, which
        // would be reported as `keys_unavailable`. A later round makes the change.
        if !needs_change || self.path.cluster.check_knows_cluster().is_err() {
            return Ok(());
        }

        let publish = |record: &mut StoredEncryption| {
            if record.key_ring_id.is_empty() {
                record.key_ring_id = ring.id().to_owned();
            } else if known.key_ring_id == ring.id()
                && (record.version == 0 || lacks_erasures(record))
            {
                add_erasures(record, ring.generations());
                record.version += 1;
            }
            Ok(())
        };
        self.records.change_record(deadline, publish).await?;
        Ok(())
    }

    /// Gets the key ring from another node. Returns false if all nodes have answered, and none has
    /// it.
    async fn fetch_key_ring(
        &self,
        record: &StoredEncryption,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let question = Question::FetchKeyRing(Blank {});
        let mut answers = self.nodes.ask_security(question, deadline).await;
        for answer in answers.responses.into_values() {
            if let Some(ring) = answer.key_ring
                && (record.key_ring_id.is_empty() || ring.id == record.key_ring_id)
            {
                self.path
                    .evaluators
                    .rights()
                    .keys()
                    .hold(KeyRing::from_stored(&ring)?);
                return Ok(true);
            }
        }

        match answers.failures.pop_last() {
            Some((_, failure)) => Err(failure),
            None => Ok(false),
        }
    }
}

impl Task for KeyRingKeeper {
    const NAME: &str = "storing the node's key ring";
    const CADENCE: Cadence = FILE_CHECKS;

    async fn run(&mut self) -> Result<Next, Failure> {
        self.catalog_next = self.path.cluster.catalog_next();
        self.refresh().await.map(|()| self.state.next_check())
    }

    async fn wait(&mut self, until: Instant) {
        self.path
            .cluster
            .await_catalog(self.catalog_next, until)
            .await;
    }

    fn report(&mut self, failure: Option<&Failure>, has_changed: bool) {
        if has_changed {
            self.state.set_problem(Credential::KeyRing, failure);
        }
    }
}
