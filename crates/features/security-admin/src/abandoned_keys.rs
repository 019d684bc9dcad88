//! Tracks the cluster keys in the catalog, so that those of removed nodes and of lost disks do not
//! outlive an erasure.
//!
//! A key is abandoned if its owner is no longer a member, and the key ring that it wraps is
//! outdated. Until then, an operator's copy of the key ring may depend on it. Every node destroys
//! the abandoned keys that it can reach, and the status lists the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cirrus_gateway::{OWN_CHANGE_TIMEOUT, Records};
use cirrus_platform::Disk;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{KeyRingFile, StoredClusterKey, StoredEncryption};
use cirrus_proto::v1::AbandonedKey;
use cirrus_routing::ClusterView;
use tokio::time::Instant;

use crate::cluster_keys::{ClusterKeys, Destruction};

/// Stands for the node of a key that a restore has found in the archive. Its cluster may still run,
/// so only an operator may destroy it.
const FORMER_CLUSTER: u64 = 0;
/// An abandoned key is looked for at one of this many checks of the node's own key. A service may
/// charge for each attempt.
const CHECKS_PER_ATTEMPT: u32 = 5;

/// What this node has found out about abandoned keys since it started.
#[derive(Default)]
pub(crate) struct Attempts {
    unreachable: BTreeMap<String, FailedAttempt>,
    /// If the catalog still lists one of these, a later step has failed, and is repeated.
    reached: BTreeSet<String>,
}

/// The last attempt to find a key, or to destroy it for good.
struct FailedAttempt {
    key_ring_version: u64,
    /// The time of the next attempt, unless another version comes first.
    retry_at: Instant,
}

impl Attempts {
    /// Notes that an attempt has left a key as it was.
    fn postpone(&mut self, id: &str, key_ring_version: u64, keys: &ClusterKeys) {
        let attempt = FailedAttempt {
            key_ring_version,
            retry_at: Instant::now() + keys.check_interval() * CHECKS_PER_ATTEMPT,
        };
        self.unreachable.insert(id.to_owned(), attempt);
    }

    /// Whether it is too early to look for a key again.
    fn must_wait(&self, id: &str, key_ring_version: u64) -> bool {
        let Some(last) = self.unreachable.get(id) else {
            return false;
        };
        last.key_ring_version == key_ring_version && Instant::now() < last.retry_at
    }
}

/// Updates the catalog's list of cluster keys from a node's key ring file: removes the keys that
/// the node has destroyed, marks its missing and outdated ones as abandoned, and adds its current
/// one.
fn list_keys_of_file(record: &mut StoredEncryption, node_id: u64, file: &KeyRingFile) {
    let keys = &mut record.cluster_keys;
    let key_ring_version = file.key_ring_version();
    keys.retain(|id, _| !file.destroyed_key_ids.contains(id));

    // Without an owner and a version, a key counts as abandoned.
    let abandoned = StoredClusterKey {
        node_id,
        ..Default::default()
    };
    for id in &file.missing_key_ids {
        keys.insert(id.clone(), abandoned.clone());
    }
    for (id, key) in keys.iter_mut() {
        let is_spare = file.spares.iter().any(|spare| spare.cluster_key_id == *id);
        let is_outdated = key.key_ring_version < key_ring_version;
        if key.owner == file.owner && is_outdated && !is_spare {
            key.clone_from(&abandoned);
        }
    }

    keys.insert(file.cluster_key_id.clone(), current_key(node_id, file));
}

/// Adds the current key of a node's key ring file to the catalog's list, unless it is there.
fn list_new_key(record: &mut StoredEncryption, node_id: u64, file: &KeyRingFile) {
    let new = StoredClusterKey {
        awaits_backup: true,
        ..current_key(node_id, file)
    };
    let id = file.cluster_key_id.clone();
    record.cluster_keys.entry(id).or_insert(new);
}

fn current_key(node_id: u64, file: &KeyRingFile) -> StoredClusterKey {
    StoredClusterKey {
        node_id,
        owner: file.owner.clone(),
        key_ring_version: file.key_ring_version(),
        awaits_backup: false,
    }
}

/// The catalog's list of cluster keys.
pub(crate) struct KeyRegistry {
    disk: Arc<dyn Disk>,
    cluster: Arc<ClusterView>,
    records: Arc<Records>,
}

impl KeyRegistry {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        cluster: &Arc<ClusterView>,
        records: &Arc<Records>,
    ) -> Arc<Self> {
        Arc::new(KeyRegistry {
            disk,
            cluster: cluster.clone(),
            records: records.clone(),
        })
    }

    pub(crate) fn abandoned_keys(&self, record: &StoredEncryption) -> Vec<AbandonedKey> {
        // The record was read earlier, so these members include the owners of all its keys, unless
        // they have left.
        let members = self.cluster.members();
        let has_left = |key: &StoredClusterKey| match members.get(&key.node_id) {
            Some(node) => node.incarnation.to_bytes() != key.owner,
            None => key.node_id == FORMER_CLUSTER || self.cluster.was_removed(key.node_id),
        };
        let abandoned = record
            .cluster_keys
            .iter()
            .filter(|(_, key)| key.key_ring_version < record.version && has_left(key));
        abandoned
            .map(|(id, key)| AbandonedKey {
                cluster_key_id: id.clone(),
                node_id: key.node_id,
            })
            .collect()
    }

    /// Stores the id of this node's key in the catalog, beside its earlier ones. Returns false if
    /// the node is still joining.
    pub(crate) async fn register_cluster_key(&self, file: &KeyRingFile) -> Result<bool, Failure> {
        self.update_list(file, list_new_key).await
    }

    /// Tells the catalog that the backups have this node's key ring, and which keys the node has
    /// destroyed. Its other keys for outdated key rings are abandoned: it has not found them, or
    /// has lost the file that named them. Returns false if the node is still joining.
    pub(crate) async fn conclude_key_change(&self, file: &KeyRingFile) -> Result<bool, Failure> {
        self.update_list(file, list_keys_of_file).await
    }

    async fn update_list(
        &self,
        file: &KeyRingFile,
        update: fn(&mut StoredEncryption, u64, &KeyRingFile),
    ) -> Result<bool, Failure> {
        let node_id = self.cluster.node_id();

        // A trial on this node's copy of the record shows whether anything would change.
        let known = self.records.record::<StoredEncryption>()?.cluster_keys;
        let mut wanted = StoredEncryption {
            cluster_keys: known.clone(),
            ..Default::default()
        };
        update(&mut wanted, node_id, file);
        if wanted.cluster_keys == known {
            return Ok(true);
        }
        if !self.cluster.is_registered() {
            return Ok(false);
        }

        let change = |record: &mut StoredEncryption| {
            update(record, node_id, file);
            Ok(())
        };
        let deadline = Instant::now() + OWN_CHANGE_TIMEOUT;
        self.records.change_record(deadline, change).await?;
        Ok(true)
    }

    /// Lists the keys of a former cluster, so that the next erasure names them.
    pub(crate) async fn inherit_cluster_keys(
        &self,
        theirs: &StoredEncryption,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let inherit = |record: &mut StoredEncryption| {
            let key = StoredClusterKey {
                node_id: FORMER_CLUSTER,
                key_ring_version: record.version,
                ..Default::default()
            };
            for id in theirs.cluster_keys.keys() {
                record
                    .cluster_keys
                    .entry(id.clone())
                    .or_insert_with(|| key.clone());
            }
            Ok(())
        };
        self.records
            .change_record(deadline, inherit)
            .await
            .map(drop)
    }

    /// Destroys the abandoned keys that this node can reach, and removes them from the catalog.
    pub(crate) async fn destroy_abandoned_keys(
        &self,
        keys: &ClusterKeys,
        attempts: &mut Attempts,
    ) -> Result<(), Failure> {
        let disk = &self.disk;
        let record = self.records.record::<StoredEncryption>()?;
        for AbandonedKey {
            cluster_key_id: id,
            node_id,
        } in self.abandoned_keys(&record)
        {
            if node_id == FORMER_CLUSTER || attempts.must_wait(&id, record.version) {
                continue;
            }

            // Look for the key first, since `destroy` also succeeds for a key that is out of reach.
            if !attempts.reached.contains(&id) {
                if let Err(failure) = keys.find(disk, &id).await {
                    let is_first_failure = !attempts.unreachable.contains_key(&id);
                    attempts.postpone(&id, record.version, keys);
                    if is_first_failure {
                        tracing::info!(
                            id,
                            node_id,
                            %failure,
                            "cannot reach an abandoned cluster key"
                        );
                    }
                    continue;
                }
                attempts.reached.insert(id.clone());
            }

            if keys.destroy(disk, &id).await? == Destruction::Incomplete {
                attempts.postpone(&id, record.version, keys);
                continue;
            }
            tracing::info!(id, node_id, "destroyed an abandoned cluster key");
            let remove = |record: &mut StoredEncryption| Ok(record.cluster_keys.remove(&id));
            self.records
                .change_record(Instant::now() + OWN_CHANGE_TIMEOUT, remove)
                .await?;
        }
        Ok(())
    }
}
