//! Makes new versions of the key ring: for a rotation of the cluster keys, for an erasure, and
//! after a restore or a recovery.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::Evaluators;
use cirrus_gateway::Records;
use cirrus_proto::internal::v1::{RequireCatalog, StoredClusterKey, StoredEncryption};
use cirrus_proto::v1::{
    ConfirmSavedKeyRequest, ConfirmSavedKeyResponse, ForgetClusterKeyRequest,
    ForgetClusterKeyResponse, GetSecurityStatusResponse, RotateClusterKeysResponse,
};
use cirrus_proto::{Failure, Reason, refused};
use cirrus_routing::REQUEST_TIMEOUT;
use tokio::time::Instant;

use crate::abandoned_keys::KeyRegistry;
use crate::peers::SecurityPeers;

/// Each erased user adds about 2 KB to the key ring, which must fit into one message between nodes.
/// A running cluster cannot get a new key ring: it would have to encrypt all data again while two
/// are in use.
const ERASED_MAX: usize = 25_000;
/// The way out needs a new cluster and a pause of all writes, so operators get much time to plan.
const ERASED_WARNING_MIN: usize = 15_000;
const WAY_OUT: &str = "restore a backup into a new cluster, which gets a new key ring \
                       (docs/operations/runbook.md#erasures_running_out)";

/// Returns a warning if a cluster that has erased this many users is approaching the limit.
pub(crate) fn erasures_warning(erased: usize) -> Option<String> {
    if erased < ERASED_WARNING_MIN {
        return None;
    }
    Some(format!(
        "the cluster has erased {erased} users, and refuses to erase more than {ERASED_MAX}. To \
         erase more, {WAY_OUT}"
    ))
}

/// Fails with CHANGE_REFUSED if a key ring cannot have this many erased users.
fn check_erased_count(erased: usize) -> Result<(), Failure> {
    if erased <= ERASED_MAX {
        return Ok(());
    }
    let text = format!(
        "{erased} users would have been erased, above the limit of {ERASED_MAX}; nobody was \
         erased. `cirrus delete-user` still deletes a user's data, but not from backups. To erase \
         more users, {WAY_OUT}"
    );
    Err(refused(text)
        .with("field", "users")
        .with("actual", erased)
        .with("limit", ERASED_MAX))
}

/// Raises the generations of leaves in a record to at least these.
pub(crate) fn add_erasures(
    record: &mut StoredEncryption,
    generations: impl IntoIterator<Item = (u64, u32)>,
) {
    for (leaf, generation) in generations {
        record
            .generations
            .entry(leaf)
            .and_modify(|known| *known = generation.max(*known))
            .or_insert(generation);
    }
}

/// Converts the failure of a step that follows a change. Its own reason would mostly tell the
/// client that the request has had no effect, so that moves to the metadata `cause`. `done` says
/// what has happened.
pub(crate) fn after_change(done: &str, failure: Failure) -> Failure {
    let message = format!("{done}: repeat the command. {}", failure.message);
    Failure::new(Reason::OutcomeUnknown, message).with("cause", failure.reason.as_str())
}

/// Serves the requests that give all nodes a new version of the key ring.
pub struct KeyRings {
    evaluators: Arc<Evaluators>,
    records: Arc<Records>,
    nodes: Arc<SecurityPeers>,
    registry: Arc<KeyRegistry>,
}

impl KeyRings {
    pub(crate) fn new(
        evaluators: &Arc<Evaluators>,
        records: &Arc<Records>,
        nodes: &Arc<SecurityPeers>,
        registry: &Arc<KeyRegistry>,
    ) -> Arc<Self> {
        Arc::new(KeyRings {
            evaluators: evaluators.clone(),
            records: records.clone(),
            nodes: nodes.clone(),
            registry: registry.clone(),
        })
    }

    /// Stores a new version of the record, with the erasures that `erase` adds, and waits for the
    /// nodes' files. Once the catalog has the version, every failure is OUTCOME_UNKNOWN.
    pub(crate) async fn next_key_ring(
        &self,
        erase: impl Fn(&mut StoredEncryption),
    ) -> Result<GetSecurityStatusResponse, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let advance = |record: &mut StoredEncryption| {
            let before = record.generations.clone();
            erase(record);
            record.version += 1;

            // The shards are only told of the erasures that this version adds.
            let mut erasures: HashMap<u64, u32> = record.generations.clone().into_iter().collect();
            erasures.retain(|leaf, generation| before.get(leaf) != Some(generation));

            check_erased_count(record.generations.len())?;
            Ok((record.version, erasures))
        };
        let ((version, erasures), index) = self.records.change_record(deadline, advance).await?;

        let requirement = RequireCatalog {
            catalog_index: index,
            erasures,
            ..Default::default()
        };
        self.nodes.require_everywhere(requirement, deadline).await?;

        let done = "the old encryption keys are being destroyed, but it is not known which nodes \
                    have finished";
        self.await_key_rings(version, index)
            .await
            .map_err(|failure| after_change(done, failure))
    }

    /// Waits until the nodes have a version of the key ring, which the catalog has at `index`.
    async fn await_key_rings(
        &self,
        version: u64,
        index: u64,
    ) -> Result<GetSecurityStatusResponse, Failure> {
        // A node may wait 5 s for a key service to drop a destroyed key.
        let deadline = Instant::now() + Duration::from_secs(8);
        let mut status = self
            .nodes
            .status_when(index, deadline, |node| node.key_ring_version >= version)
            .await?;
        if !status.abandoned_keys.is_empty() {
            // Another node may just have destroyed them.
            self.records
                .learn_rights(Instant::now() + REQUEST_TIMEOUT / 2)
                .await?;
            status.abandoned_keys = self.registry.abandoned_keys(&self.records.record()?);
        }
        Ok(status)
    }

    /// Takes over from a former cluster: repeats its erasures if this cluster began with an older
    /// copy of its key ring, and lists its cluster keys, which open its backups.
    pub async fn inherit_key_ring(&self, theirs: &StoredEncryption) -> Result<(), Failure> {
        let ring = self.key_ring()?;
        let generations = || {
            theirs
                .generations
                .iter()
                .map(|(leaf, generation)| (*leaf, *generation))
        };
        let lacks_erasure = |(leaf, generation)| ring.generation(leaf) < generation;
        if theirs.key_ring_id == ring.id() && generations().any(lacks_erasure) {
            tracing::warn!(
                "the key ring (the file of encryption keys) that you restored with still has the \
                 key of an erased user, so Cirrus erases that user again. Destroy your copy of \
                 this key ring"
            );
            self.next_key_ring(|record| add_erasures(record, generations()))
                .await?;
        }
        self.registry
            .inherit_cluster_keys(theirs, Instant::now() + REQUEST_TIMEOUT)
            .await
    }

    /// Repeats those of these erasures that the catalog lacks.
    pub(crate) async fn repeat_erasures(&self, generations: &[(u64, u32)]) -> Result<(), Failure> {
        self.records
            .learn_rights(Instant::now() + REQUEST_TIMEOUT)
            .await?;
        let known = self.records.record::<StoredEncryption>()?.generations;
        if generations
            .iter()
            .any(|(leaf, generation)| known.get(leaf) < Some(generation))
        {
            tracing::warn!(
                "the catalog has lost the record of a user's erasure; repeating the erasure"
            );
            self.next_key_ring(|record| add_erasures(record, generations.iter().copied()))
                .await?;
        }
        Ok(())
    }

    pub(crate) fn key_ring(&self) -> Result<std::sync::Arc<cirrus_encryption::KeyRing>, Failure> {
        self.evaluators.rights().keys().ring()?.ok_or_else(|| {
            refused(
                "this command requires encryption at rest, which is disabled; to enable it, \
                 restore a backup into a new cluster that encrypts (docs/security/encryption.md)",
            )
        })
    }

    /// Makes every node wrap its key ring under a new cluster key.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the cluster does not encrypt; those of a catalog command.
    pub async fn rotate_cluster_keys(&self) -> Result<RotateClusterKeysResponse, Failure> {
        self.key_ring()?;
        Ok(RotateClusterKeysResponse {
            // A new version without any erasure is enough to make each node replace its key.
            status: Some(self.next_key_ring(|_| ()).await?),
        })
    }

    /// Records that an operator has saved a cluster key of the current key ring.
    ///
    /// # Errors
    /// INVALID_FIELD if the key is not current; CHANGE_REFUSED if the backups lack its key ring;
    /// those of a catalog command.
    pub async fn confirm_saved_key(
        &self,
        request: ConfirmSavedKeyRequest,
        deadline: Instant,
    ) -> Result<ConfirmSavedKeyResponse, Failure> {
        self.key_ring()?;
        let id = &request.cluster_key_id;
        let confirm = |record: &mut StoredEncryption| {
            let current = record.cluster_keys.get(id).filter(|key| {
                // A key without an owner is abandoned, or belongs to a former cluster.
                !key.owner.is_empty() && key.key_ring_version == record.version
            });
            let Some(key) = current else {
                let problem =
                    format!("{id:.300} is no current cluster key; copy the key directory again");
                return Err(Failure::invalid_field("cluster_key_id", problem));
            };
            if key.awaits_backup {
                return Err(refused(format!(
                    "the key {id} opens no backup yet, so keep your earlier copies. Repeat the \
                     command once `cirrus key status` shows no problem for node {}",
                    key.node_id
                )));
            }
            record.saved_version = record.version;
            Ok(())
        };
        let ((), index) = self.records.change_record(deadline, confirm).await?;

        // The nodes first delete the key ring that the earlier copy decrypts.
        self.nodes
            .status_when(index, deadline, |node| !node.has_unsaved_key)
            .await?;
        Ok(ConfirmSavedKeyResponse {})
    }

    /// Removes an abandoned key from the catalog, after an operator has destroyed it. Succeeds if
    /// it is not listed, so a retry is safe.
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
            let is_abandoned = self
                .registry
                .abandoned_keys(record)
                .iter()
                .any(|key| key.cluster_key_id == *id);
            match record.cluster_keys.remove(id) {
                Some(StoredClusterKey { node_id, .. }) if !is_abandoned => {
                    Err(Failure::invalid_field(
                        "cluster_key_id",
                        format!(
                            "the key {id} is still used by node {node_id}, and is not abandoned; \
                             only a key that `cirrus key status` shows as abandoned can be \
                             forgotten"
                        ),
                    ))
                }
                _ => Ok(()),
            }
        };
        let ((), index) = self.records.change_record(deadline, forget).await?;
        Ok(ForgetClusterKeyResponse {
            status: Some(self.nodes.status_when(index, deadline, |_| true).await?),
        })
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::Advice;

    use super::*;

    #[test]
    fn the_status_warns_ten_thousand_erasures_before_the_first_refusal() {
        assert_eq!(erasures_warning(0), None);
        for erased in [ERASED_MAX - 10_000, ERASED_MAX] {
            assert!(erasures_warning(erased).is_some_and(|text| text.contains(WAY_OUT)));
            assert!(check_erased_count(erased).is_ok());
        }
        assert!(
            check_erased_count(ERASED_MAX + 1)
                .is_err_and(|failure| failure.message.contains(WAY_OUT))
        );
    }

    #[test]
    fn no_failure_after_a_change_says_that_nothing_has_happened() {
        for reason in Reason::ALL {
            let failure = after_change("the keys are destroyed", Failure::new(*reason, "no"));
            assert_eq!(failure.advice(), Advice::OutcomeUnknown);
            assert_eq!(failure.metadata["cause"], reason.as_str());
        }
    }
}
