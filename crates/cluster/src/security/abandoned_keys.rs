//! Tracks the cluster keys in the catalog, so that those of removed nodes and of lost disks do not outlive an erasure.
//!
//! A key is abandoned if its owner is no longer a member, and the key ring that it wraps is outdated. Until then, an operator's copy of the
//! key ring may depend on it. Every node destroys the abandoned keys that it can reach, and the status lists the others.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{KeyRingFile, StoredClusterKey, StoredEncryption};
use cirrus_proto::v1::{AbandonedKey, ForgetClusterKeyRequest, ForgetClusterKeyResponse};
use tokio::time::Instant;

use super::ClusterKeys;
use crate::node::ClusterNode;

impl ClusterNode {
    pub(super) fn abandoned_keys(&self, record: &StoredEncryption) -> Vec<AbandonedKey> {
        // The record was read earlier, so these members include the owners of all its keys, unless they have left.
        let members = self.members();
        let has_left = |key: &StoredClusterKey| match members.get(&key.node_id) {
            Some(node) => node.incarnation.to_bytes() != key.owner,
            None => self.was_removed(key.node_id),
        };
        let abandoned =
            record.cluster_keys.iter().filter(|(_, key)| key.key_ring_version < record.version && has_left(key));
        abandoned.map(|(id, key)| AbandonedKey { cluster_key_id: id.clone(), node_id: key.node_id }).collect()
    }

    /// Stores the id of this node's key in the catalog, in place of its keys for outdated key rings.
    pub(super) async fn register_cluster_key(
        &self,
        keys: &ClusterKeys,
        file: &KeyRingFile,
        key_ring_version: u64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut known = self.record::<StoredEncryption>()?.cluster_keys;
        let is_listed = known.remove(&file.cluster_key_id).is_some();
        known.retain(|_, key| key.owner == file.owner && key.key_ring_version < key_ring_version);
        if is_listed && known.is_empty() || !self.is_registered() {
            return Ok(());
        }
        // They are gone already, unless the node has lost the file that named them.
        for id in known.keys() {
            keys.destroy(&self.config.machine.disk, id).await?;
        }
        let register = |record: &mut StoredEncryption| {
            let key = StoredClusterKey { node_id: self.config.node_id, owner: file.owner.clone(), key_ring_version };
            record.cluster_keys.retain(|id, _| !known.contains_key(id));
            record.cluster_keys.insert(file.cluster_key_id.clone(), key);
            Ok(())
        };
        self.change_record(deadline, register).await.map(drop)
    }

    /// Destroys the abandoned keys that this node can reach, and removes them from the catalog.
    pub(super) async fn destroy_abandoned_keys(
        &self,
        keys: &ClusterKeys,
        abandoned: &[AbandonedKey],
        deadline: Instant,
    ) -> Result<(), Failure> {
        let disk = &self.config.machine.disk;
        for AbandonedKey { cluster_key_id: id, node_id } in abandoned {
            // Destroying also succeeds if the key is not there, but it may then still be on another machine.
            if let Err(failure) = keys.get(disk, id).await {
                tracing::info!(id, node_id, %failure, "cannot reach an abandoned cluster key");
                continue;
            }
            keys.destroy(disk, id).await?;
            tracing::info!(id, node_id, "destroyed an abandoned cluster key");
            self.change_record(deadline, |record: &mut StoredEncryption| Ok(record.cluster_keys.remove(id))).await?;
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
