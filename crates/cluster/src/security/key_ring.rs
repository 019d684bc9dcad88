//! Keeps this node's copy of the key ring: reads it, gets it from other nodes, and rewrites it after each erasure or rotation.
//!
//! The catalog's leader chooses the key ring of a new cluster. It confirms it only after every node has stored it, so that no acknowledged
//! write depends on a single disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cirrus_encryption::{KeyRing, unwrap, wrap};
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::internal::v1::{Blank, KeyRingFile, StoredEncryption, StoredKeyRing};
use cirrus_proto::v1::NodeSecurity;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{seal, unseal};
use prost::Message as _;
use tokio::time::Instant;

use super::abandoned_keys::Attempts;
use super::cluster_keys::{on_disk, store};
use super::erasure::add_erasures;
use super::{ClusterKeys, UPKEEP_BOUND};
use crate::node::ClusterNode;

const CONTEXT: &[u8] = b"key ring";

/// The node's file.
pub(super) struct RingFile {
    keys: ClusterKeys,
    path: PathBuf,
    /// What the file should contain; `None` if there is no file yet.
    contents: Option<KeyRingFile>,
    /// Whether the disk has these contents.
    is_stored: bool,
    /// The key ring in them, if this node has wrapped it and can open it.
    wrapped: Option<Arc<KeyRing>>,
    attempts: Attempts,
    /// When the node last checked that its cluster key still exists.
    checked_at: Instant,
}

impl RingFile {
    pub(super) fn new(keys: ClusterKeys, path: PathBuf) -> RingFile {
        RingFile {
            keys,
            path,
            contents: None,
            is_stored: true,
            wrapped: None,
            attempts: Attempts::default(),
            checked_at: Instant::now(),
        }
    }
}

impl ClusterNode {
    pub(super) async fn tend_key_ring(&self, file: &mut RingFile) -> Result<(), Failure> {
        let (keys, deadline) = (self.evaluators.rights().keys(), Instant::now() + UPKEEP_BOUND);
        let record: StoredEncryption = self.record()?;
        let is_foreign = |ring: &KeyRing| !record.key_ring_id.is_empty() && ring.id() != record.key_ring_id;
        if keys.held().is_none() {
            // A directory from before an erasure has a file whose cluster key is gone. The other nodes have a newer key ring.
            let read = self.read_key_ring(file).await;
            self.security.has_read_key_ring.fetch_or(read.is_ok(), Ordering::Release);
            if let Err(unreadable) = read
                && (record.key_ring_id.is_empty() || self.fetch_key_ring(&record, deadline).await != Ok(true))
            {
                return Err(unreadable);
            }
        }
        match keys.held() {
            Some(ring) if is_foreign(&ring) && ring.version() > 0 => {
                let (path, own, wanted) = (file.path.display(), ring.id(), &record.key_ring_id);
                return Err(Failure::internal(format!(
                    "{path} has key ring {own}, but the cluster has {wanted}: move the file aside. To restore a backup with it, begin a new \
                     cluster with only this file in its data directory"
                )));
            }
            Some(ring) if !is_foreign(&ring) => {}
            _ if !record.key_ring_id.is_empty() => {
                if !self.fetch_key_ring(&record, deadline).await? {
                    return Err(Failure::internal(format!("no other node has key ring {}", record.key_ring_id)));
                }
            }
            // If a backup is to be restored, one of the nodes has its key ring.
            _ if self.leads_catalog() => {
                if !self.fetch_key_ring(&record, deadline).await? {
                    keys.hold(KeyRing::generate());
                }
            }
            _ => return Ok(()),
        }
        let is_in_force = keys.ring().is_ok();
        let Some(ring) = keys.held() else { return Ok(()) };
        // Until a copy from another cluster is in force, it has that cluster's version, which says nothing about this one's erasures.
        let key_ring_version = if is_in_force { ring.version() } else { 0 };
        self.check_cluster_key(file).await;
        let contents = self.write_key_ring(file, &ring).await?;
        if is_in_force {
            self.register_cluster_key(&file.keys, &contents, key_ring_version).await?;
            self.destroy_abandoned_keys(&file.keys, &mut file.attempts).await?;
        }
        // An erasure waits for this, so it comes after all old keys are destroyed.
        *self.security.stored_ring.lock() = NodeSecurity {
            key_ring_id: ring.id().to_owned(),
            key_ring_version,
            cluster_key_id: contents.cluster_key_id,
            ..NodeSecurity::default()
        };
        self.publish_key_ring(&record, &ring, Instant::now() + UPKEEP_BOUND).await
    }

    /// If somebody has destroyed the cluster key, only this process still has the key ring, so it must write it again.
    async fn check_cluster_key(&self, file: &mut RingFile) {
        let Some(contents) = file.contents.as_ref().filter(|_| file.checked_at.elapsed() >= file.keys.check_interval())
        else {
            return;
        };
        if let Err(failure) = file.keys.get(&self.config.machine.disk, &contents.cluster_key_id).await {
            tracing::warn!(%failure, "cannot get the cluster key, and makes a new one: copy the key ring again");
            file.wrapped = None;
        }
        file.checked_at = Instant::now();
    }

    /// Returns the key ring for another node. As long as this node cannot read its file, it does not know whether it has one.
    pub(super) fn share_key_ring(&self) -> Result<Option<StoredKeyRing>, Failure> {
        let (keys, has_read) =
            (self.evaluators.rights().keys(), self.security.has_read_key_ring.load(Ordering::Acquire));
        match keys.held() {
            None if keys.encrypts() && !has_read => {
                let text =
                    format!("waits for node {} to open its key ring. {}", self.config.node_id, self.security_problem());
                Err(Failure::new(Reason::NotReady, text))
            }
            held => Ok(held.map(|ring| ring.to_stored())),
        }
    }

    /// Stores in the catalog what it lacks: the key ring's id, that all nodes have it, or the erasures of the cluster from which it came.
    async fn publish_key_ring(
        &self,
        known: &StoredEncryption,
        ring: &KeyRing,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let lacks_erasures = |record: &StoredEncryption| {
            ring.generations()
                .any(|(leaf, own)| record.generations.get(&leaf).is_none_or(|generation| *generation < own))
        };
        let has_it = |node: &NodeSecurity| node.key_ring_id == ring.id();
        let is_due = match known.version {
            0 => {
                self.leads_catalog()
                    && (known.key_ring_id.is_empty() || self.describe_nodes(0, deadline).await.iter().all(has_it))
            }
            _ => lacks_erasures(known),
        };
        let publish = |record: &mut StoredEncryption| {
            if record.key_ring_id.is_empty() {
                record.key_ring_id = ring.id().to_owned();
            } else if known.key_ring_id == ring.id() && (record.version == 0 || lacks_erasures(record)) {
                add_erasures(record, ring.generations());
                record.version += 1;
            }
            Ok(())
        };
        if is_due { self.change_record(deadline, publish).await.map(drop) } else { Ok(()) }
    }

    async fn read_key_ring(&self, file: &mut RingFile) -> Result<(), Failure> {
        let (disk, keys) = (&self.config.machine.disk, self.evaluators.rights().keys());
        let read =
            on_disk(disk, file.path.clone(), |disk, path| disk.exists(path).then(|| disk.read(path)).transpose());
        let Some(bytes) = read.await? else { return Ok(()) };
        let unreadable = |problem: &dyn std::fmt::Display| {
            Failure::internal(format!("cannot open {}: {problem}", file.path.display()))
        };
        let contents: KeyRingFile = unseal(&bytes).map_err(|error| unreadable(&error))?;
        file.contents = Some(contents.clone());
        let key =
            file.keys.get(disk, &contents.cluster_key_id).await.map_err(|failure| unreadable(&failure.message))?;
        let plain =
            unwrap(&key, CONTEXT, &contents.wrapped).ok_or_else(|| unreadable(&"its cluster key does not fit"))?;
        let stored = StoredKeyRing::decode(&plain[..]).map_err(|error| unreadable(&error))?;
        keys.hold(KeyRing::from_stored(&stored)?);
        let is_own = contents.owner == self.replication.node().incarnation.to_bytes();
        file.wrapped = keys.held().filter(|ring| is_own && ring.to_stored() == stored);
        Ok(())
    }

    /// Gets the key ring from another node. Returns false if all nodes have answered, and none has it.
    async fn fetch_key_ring(&self, record: &StoredEncryption, deadline: Instant) -> Result<bool, Failure> {
        let mut outcome = Ok(false);
        for (_, answer) in self.ask_security(Question::FetchKeyRing(Blank {}), deadline).await {
            match answer.map(|answer| answer.key_ring) {
                Ok(Some(ring)) if record.key_ring_id.is_empty() || ring.id == record.key_ring_id => {
                    self.evaluators.rights().keys().hold(KeyRing::from_stored(&ring)?);
                    return Ok(true);
                }
                Ok(_) => {}
                Err(failure) => outcome = Err(failure),
            }
        }
        outcome
    }

    /// Wraps a changed key ring under a new cluster key, and destroys the earlier ones. Returns the file's contents.
    async fn write_key_ring(&self, file: &mut RingFile, ring: &Arc<KeyRing>) -> Result<KeyRingFile, Failure> {
        let (disk, owner) = (&self.config.machine.disk, self.replication.node().incarnation.to_bytes());
        if file.wrapped.as_ref().is_none_or(|wrapped| !Arc::ptr_eq(wrapped, ring)) {
            let mut retired_key_ids = Vec::new();
            match &file.contents {
                Some(old) if old.owner == owner => {
                    retired_key_ids.extend(old.retired_key_ids.iter().chain([&old.cluster_key_id]).cloned())
                }
                // The node that wrote the file may still run, and need its key.
                Some(old) => tracing::warn!(
                    id = old.cluster_key_id,
                    "another node made the key ring's cluster key: destroy it when that node is gone"
                ),
                None => {}
            }
            let (cluster_key_id, key) = file.keys.create(disk).await?;
            let wrapped = wrap(&key, &[], CONTEXT, &ring.to_stored().encode_to_vec()).into();
            file.contents = Some(KeyRingFile { cluster_key_id, wrapped, owner, retired_key_ids });
            (file.wrapped, file.is_stored) = (Some(ring.clone()), false);
        }
        let contents = file.contents.as_mut().expect("invariant: a wrapped key ring has contents");
        // If this fails, the next attempt stores the same contents, so a full disk does not cost a new key each time.
        if !file.is_stored {
            store(disk, file.path.clone(), seal(contents)).await?;
            file.is_stored = true;
        }
        if !contents.retired_key_ids.is_empty() {
            for id in &contents.retired_key_ids {
                file.keys.destroy(disk, id).await?;
            }
            contents.retired_key_ids.clear();
            store(disk, file.path.clone(), seal(contents)).await?;
        }
        Ok(contents.clone())
    }
}
