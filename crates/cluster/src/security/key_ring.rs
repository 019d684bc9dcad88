//! Keeps this node's copy of the key ring: reads it, gets it from other nodes, and rewrites it after each erasure or rotation.
//!
//! The catalog's leader chooses the key ring of a new cluster. It confirms it only after every node has stored it, so that no acknowledged
//! write depends on a single disk.

use std::sync::atomic::Ordering;

use cirrus_encryption::KeyRing;
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::internal::v1::{Blank, StoredEncryption, StoredKeyRing};
use cirrus_proto::v1::NodeSecurity;
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use super::UPKEEP_BOUND;
use super::abandoned_keys::Attempts;
use super::erasure::add_erasures;
use super::ring_file::RingFile;
use crate::node::ClusterNode;

impl ClusterNode {
    pub(super) async fn tend_key_ring(&self, file: &mut RingFile, attempts: &mut Attempts) -> Result<(), Failure> {
        let (keys, deadline) = (self.evaluators.rights().keys(), Instant::now() + UPKEEP_BOUND);
        let record: StoredEncryption = self.record()?;
        let is_foreign = |ring: &KeyRing| !record.key_ring_id.is_empty() && ring.id() != record.key_ring_id;
        if keys.held().is_none() {
            // A directory from before an erasure has a file whose cluster key is gone. The other nodes have a newer key ring.
            let read = file.read().await.map(|ring| ring.into_iter().for_each(|ring| keys.hold(ring)));
            self.security.has_read_key_ring.fetch_or(read.is_ok(), Ordering::Release);
            if let Err(unreadable) = read
                && (record.key_ring_id.is_empty() || self.fetch_key_ring(&record, deadline).await != Ok(true))
            {
                return Err(unreadable);
            }
        }
        match keys.held() {
            Some(ring) if is_foreign(&ring) && ring.version() > 0 => {
                let (path, own, wanted) = (file.path().display(), ring.id(), &record.key_ring_id);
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
        let contents = file.keep(&ring, key_ring_version).await?;
        if is_in_force {
            if self.register_cluster_key(&contents).await? {
                file.forget_retired().await?;
            }
            self.destroy_abandoned_keys(file.keys(), attempts).await?;
        }
        // An erasure waits for this, so it comes after all old keys are destroyed.
        *self.security.stored_ring.lock() = NodeSecurity {
            key_ring_id: ring.id().to_owned(),
            key_ring_version,
            cluster_key_id: contents.cluster_key_id,
            warning: file.warning().unwrap_or_default(),
            ..NodeSecurity::default()
        };
        self.publish_key_ring(&record, &ring, Instant::now() + UPKEEP_BOUND).await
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
}
