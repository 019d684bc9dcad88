//! Tracks the cluster keys in the catalog, so that those of removed nodes and of lost disks do not outlive an erasure.
//!
//! A key is abandoned if its owner is no longer a member, and the key ring that it wraps is outdated. Until then, an operator's copy of the
//! key ring may depend on it. Every node destroys the abandoned keys that it can reach, and the status lists the others.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{KeyRingFile, StoredClusterKey, StoredEncryption};
use cirrus_proto::v1::{AbandonedKey, ForgetClusterKeyRequest, ForgetClusterKeyResponse};
use tokio::time::Instant;

use super::{ClusterKeys, UPKEEP_BOUND};
use crate::node::ClusterNode;

/// Stands for the node of a key that a restore has found in the archive. Its cluster may still run, so only an operator may destroy it.
const FORMER_CLUSTER: u64 = 0;

/// What this node has found out about abandoned keys since it started.
#[derive(Default)]
pub(super) struct Attempts {
    /// With the key ring's version at the last attempt. A service may charge for each attempt, so the next one waits for another version.
    unreachable: BTreeMap<String, u64>,
    /// If the catalog still lists one of these, a later step has failed, and is repeated.
    reached: BTreeSet<String>,
}

impl ClusterNode {
    pub(super) fn abandoned_keys(&self, record: &StoredEncryption) -> Vec<AbandonedKey> {
        // The record was read earlier, so these members include the owners of all its keys, unless they have left.
        let members = self.members();
        let has_left = |key: &StoredClusterKey| match members.get(&key.node_id) {
            Some(node) => node.incarnation.to_bytes() != key.owner,
            None => key.node_id == FORMER_CLUSTER || self.was_removed(key.node_id),
        };
        let abandoned =
            record.cluster_keys.iter().filter(|(_, key)| key.key_ring_version < record.version && has_left(key));
        abandoned.map(|(id, key)| AbandonedKey { cluster_key_id: id.clone(), node_id: key.node_id }).collect()
    }

    /// Stores the id of this node's key in the catalog, in place of its keys for outdated key rings. A node that is still joining does
    /// this later.
    pub(super) async fn register_cluster_key(
        &self,
        keys: &ClusterKeys,
        file: &KeyRingFile,
        key_ring_version: u64,
    ) -> Result<(), Failure> {
        let mut listed = self.record::<StoredEncryption>()?.cluster_keys;
        let is_listed = listed.remove(&file.cluster_key_id).is_some();
        let own = listed.into_iter().filter(|(_, key)| key.owner == file.owner);
        let outdated: Vec<String> =
            own.filter(|(_, key)| key.key_ring_version < key_ring_version).map(|(id, _)| id).collect();
        if (is_listed && outdated.is_empty()) || !self.is_registered() {
            return Ok(());
        }
        // They are gone already, unless the node has lost the file that named them.
        for id in &outdated {
            keys.destroy(&self.config.machine.disk, id).await?;
        }
        let register = |record: &mut StoredEncryption| {
            let key = StoredClusterKey { node_id: self.config.node_id, owner: file.owner.clone(), key_ring_version };
            record.cluster_keys.retain(|id, _| !outdated.contains(id));
            record.cluster_keys.insert(file.cluster_key_id.clone(), key);
            Ok(())
        };
        self.change_record(Instant::now() + UPKEEP_BOUND, register).await.map(drop)
    }

    /// Lists the keys of a former cluster with the same key ring, so that the next erasure names them.
    pub(super) async fn inherit_cluster_keys(
        &self,
        theirs: &StoredEncryption,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let inherit = |record: &mut StoredEncryption| {
            let key =
                StoredClusterKey { node_id: FORMER_CLUSTER, key_ring_version: record.version, ..Default::default() };
            for id in theirs.cluster_keys.keys() {
                record.cluster_keys.entry(id.clone()).or_insert_with(|| key.clone());
            }
            Ok(())
        };
        self.change_record(deadline, inherit).await.map(drop)
    }

    /// Destroys the abandoned keys that this node can reach, and removes them from the catalog.
    pub(super) async fn destroy_abandoned_keys(
        &self,
        keys: &ClusterKeys,
        attempts: &mut Attempts,
    ) -> Result<(), Failure> {
        let (disk, record) = (&self.config.machine.disk, self.record::<StoredEncryption>()?);
        for AbandonedKey { cluster_key_id: id, node_id } in self.abandoned_keys(&record) {
            if node_id == FORMER_CLUSTER || attempts.unreachable.get(&id) == Some(&record.version) {
                continue;
            }
            if !attempts.reached.contains(&id) {
                // Destroying also succeeds if the key is not there, but it may then still be on another machine.
                if let Err(failure) = keys.get(disk, &id).await {
                    tracing::info!(id, node_id, %failure, "cannot reach an abandoned cluster key");
                    attempts.unreachable.insert(id, record.version);
                    continue;
                }
                attempts.reached.insert(id.clone());
            }
            keys.destroy(disk, &id).await?;
            tracing::info!(id, node_id, "destroyed an abandoned cluster key");
            let remove = |record: &mut StoredEncryption| Ok(record.cluster_keys.remove(&id));
            self.change_record(Instant::now() + UPKEEP_BOUND, remove).await?;
        }
        Ok(())
    }

    /// Removes an abandoned key from the catalog, after an operator has destroyed it. Succeeds if it is not listed, so a retry is safe.
    ///
    /// # Errors
    /// INVALID_FIELD if the key is still needed; those of a catalog command.
    pub async fn forget_cluster_key(
        &self,
        request: ForgetClusterKeyRequest,
        deadline: Instant,
    ) -> Result<ForgetClusterKeyResponse, Failure> {
        let id = &request.cluster_key_id;
        let forget = |record: &mut StoredEncryption| {
            let is_abandoned = self.abandoned_keys(record).iter().any(|key| key.cluster_key_id == *id);
            match record.cluster_keys.remove(id) {
                Some(StoredClusterKey { node_id, .. }) if !is_abandoned => Err(Failure::invalid_field(
                    "cluster_key_id",
                    format!("{id} belongs to node {node_id}, and is not abandoned"),
                )),
                _ => Ok(()),
            }
        };
        let ((), index) = self.change_record(deadline, forget).await?;
        Ok(ForgetClusterKeyResponse { status: Some(self.status_when(index, deadline, |_| true).await?) })
    }
}
