//! Reads and writes the file IDENTITY, which names the node that owns a data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_platform::{Disk, SystemDisk, threads};
use cirrus_proto::internal::v1::{Founding, NodeIdentity};
use cirrus_proto::{DATA_FORMAT, Failure, feature_level};
use cirrus_storage::{create_directory, replace_file, seal, unseal};
use tokio::sync::{Mutex, MutexGuard};

use crate::migration::migrate_identity;
use crate::wording::conflict;

/// The version that the first release has written.
const FIRST_DATA_FORMAT: u32 = 2;
const FILE_NAME: &str = "IDENTITY";

/// The file of a running node.
pub struct IdentityFile {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    lock: Mutex<()>,
    /// Whether the node's start raises the directory's feature level, after which the release that
    /// has written the directory refuses it.
    pub start_migrates: bool,
}

/// The right to change the file. While one task joins or creates a cluster, no other can, so the
/// node cannot end up in two clusters.
pub(crate) struct LockedIdentity<'f> {
    file: &'f IdentityFile,
    _guard: MutexGuard<'f, ()>,
}

impl IdentityFile {
    /// Opens a data directory, and creates it if necessary. Also returns the identity; `None` for
    /// an unused directory.
    ///
    /// # Errors
    /// NODE_CONFLICT if the directory is incomplete or needs a newer version; INTERNAL if it is
    /// unreadable.
    pub fn open(
        disk: Arc<dyn Disk>,
        data_dir: PathBuf,
    ) -> Result<(Arc<IdentityFile>, Option<NodeIdentity>), Failure> {
        create_directory(&*disk, &data_dir)?;
        let mut identity = load(&*disk, &data_dir)?;
        let start_migrates = identity.as_mut().is_some_and(migrate_identity);
        let file = IdentityFile {
            disk,
            data_dir,
            lock: Mutex::new(()),
            start_migrates,
        };
        Ok((Arc::new(file), identity))
    }

    /// Whether the directory was prepared for a node that has never belonged to a cluster.
    pub fn is_unused(&self, identity: &NodeIdentity) -> bool {
        identity.cluster_id.is_empty()
            && identity.founding.is_none()
            && !self.disk.exists(&self.data_dir.join("shards"))
    }

    /// Writes the identity with which the node starts, before any of its tasks run.
    ///
    /// # Errors
    /// INTERNAL if the disk fails.
    pub fn store_at_start(&self, identity: &NodeIdentity) -> Result<(), Failure> {
        store(&*self.disk, &self.data_dir, identity)
    }

    pub(crate) async fn lock(&self) -> LockedIdentity<'_> {
        LockedIdentity {
            file: self,
            _guard: self.lock.lock().await,
        }
    }

    pub(crate) async fn store_feature_level(&self, feature_level: u32) -> Result<(), Failure> {
        let _locked = self.lock().await;
        let disk = self.disk.clone();
        let data_dir = self.data_dir.clone();
        let change = move || {
            let stored = load(&*disk, &data_dir)?.ok_or_else(|| {
                Failure::internal(
                    "the file IDENTITY is missing from the node's data directory; check that the \
                     disk is still mounted",
                )
            })?;
            let changed = NodeIdentity {
                feature_level,
                ..stored
            };
            store(&*disk, &data_dir, &changed)
        };
        threads::spawn_blocking(change).await?
    }
}

impl LockedIdentity<'_> {
    /// Records the cluster that the node has joined, or that it creates with `founding`.
    pub(crate) fn store_cluster(
        &self,
        cluster_id: &str,
        shard_count: u32,
        founding: Option<Founding>,
    ) -> Result<(), Failure> {
        let disk = &*self.file.disk;
        let data_dir = &self.file.data_dir;
        let stored = load(disk, data_dir)?.unwrap_or_default();
        // A founding states the level itself. A node only joins a cluster that has reached the
        // lowest supported level.
        let feature_level = match founding {
            Some(_) => feature_level::UNKNOWN,
            None => feature_level::MIN,
        };
        let changed = NodeIdentity {
            cluster_id: cluster_id.to_owned(),
            feature_level,
            shard_count,
            founding,
            ..stored
        };
        store(disk, data_dir, &changed)
    }
}

/// Returns the ids of the cluster and the node to which a data directory belongs; `None` if it
/// belongs to no cluster yet.
///
/// # Errors
/// Like [`IdentityFile::open`].
pub fn directory_owner(data_dir: &Path) -> Result<Option<(String, u64)>, Failure> {
    let identity = load(&SystemDisk, data_dir)?.filter(|identity| !identity.cluster_id.is_empty());
    Ok(identity.map(|identity| (identity.cluster_id, identity.node_id)))
}

/// Reads the identity. Returns `None` for an unused directory.
pub(crate) fn load(disk: &dyn Disk, data_dir: &Path) -> Result<Option<NodeIdentity>, Failure> {
    let path = data_dir.join(FILE_NAME);
    let bytes = match disk.read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            check_has_no_shards(disk, data_dir)?;
            return Ok(None);
        }
        Err(error) => return Err(Failure::internal(format!("{}: {error}", path.display()))),
    };

    let identity: NodeIdentity = unseal(&bytes)
        .map_err(|error| Failure::internal(format!("{}: {error}", path.display())))?;
    check_is_supported(&identity, &path)?;
    Ok(Some(identity))
}

/// Checks that a directory without the file has no data either.
fn check_has_no_shards(disk: &dyn Disk, data_dir: &Path) -> Result<(), Failure> {
    if !disk.exists(&data_dir.join("shards")) {
        return Ok(());
    }
    let text = format!(
        "{} holds a node's data, but {FILE_NAME} is missing. Restore the file. If you cannot, \
         and the other nodes have a quorum, remove the whole directory and start the node with \
         --join to copy the data from the other nodes",
        data_dir.display()
    );
    Err(conflict(text))
}

/// Checks that this program knows the format and the feature level in the file at `path`.
fn check_is_supported(identity: &NodeIdentity, path: &Path) -> Result<(), Failure> {
    if !(FIRST_DATA_FORMAT..=DATA_FORMAT).contains(&identity.format_version) {
        let age = if identity.format_version > DATA_FORMAT {
            "a newer"
        } else {
            "an earlier, unreleased"
        };
        return Err(Failure::internal(format!(
            "{} has format version {}, but this program supports format {DATA_FORMAT}: the file \
             was written by {age} version. Run the node with the version that wrote the file",
            path.display(),
            identity.format_version
        )));
    }

    // An older level is migrated.
    let level = recorded_level(identity).max(feature_level::MIN);
    match feature_level::incompatibility(level) {
        Some(problem) => {
            let text = format!("{}: {problem}", path.display());
            Err(conflict(text))
        }
        None => Ok(()),
    }
}

/// Returns the highest feature level that an identity shows its cluster to have reached.
pub(crate) fn recorded_level(identity: &NodeIdentity) -> u32 {
    let founding = identity.founding.as_ref();
    let founded_at = founding.map_or(feature_level::UNKNOWN, |founding| founding.feature_level);
    identity.feature_level.max(founded_at)
}

/// Writes the identity atomically and durably.
fn store(disk: &dyn Disk, data_dir: &Path, identity: &NodeIdentity) -> Result<(), Failure> {
    let identity = NodeIdentity {
        format_version: DATA_FORMAT,
        ..identity.clone()
    };
    let written = replace_file(disk, &data_dir.join(FILE_NAME), &seal(&identity));
    written.map_err(|error| Failure::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_proto::Reason;
    use prost::Message as _;

    use super::*;

    #[test]
    fn an_identity_is_kept_and_its_loss_noticed() {
        let directory = tempfile::tempdir().unwrap();
        assert!(load(&SystemDisk, directory.path()).unwrap().is_none());
        let identity = NodeIdentity {
            node_id: 1,
            cluster_id: "c".to_owned(),
            shard_count: 8,
            feature_level: feature_level::MIN,
            ..Default::default()
        };
        store(&SystemDisk, directory.path(), &identity).unwrap();
        let found = load(&SystemDisk, directory.path()).unwrap().unwrap();
        assert_eq!(
            (found.node_id, found.cluster_id.as_str(), found.shard_count),
            (1, "c", 8)
        );
        std::fs::create_dir(directory.path().join("shards")).unwrap();
        std::fs::remove_file(directory.path().join(FILE_NAME)).unwrap();
        assert_eq!(
            load(&SystemDisk, directory.path()).unwrap_err().reason,
            Reason::NodeConflict
        );
    }

    #[test]
    fn only_a_directory_without_a_cluster_is_unused() {
        let directory = tempfile::tempdir().unwrap();
        let identity = NodeIdentity {
            node_id: 1,
            ..Default::default()
        };
        store(&SystemDisk, directory.path(), &identity).unwrap();
        let data_dir = directory.path().to_owned();
        let (file, _) = IdentityFile::open(Arc::new(SystemDisk), data_dir).unwrap();
        assert!(!file.is_unused(&NodeIdentity {
            cluster_id: "c".to_owned(),
            ..identity.clone()
        }));
        assert!(file.is_unused(&identity));
        std::fs::create_dir(directory.path().join("shards")).unwrap();
        assert!(!file.is_unused(&identity));
    }

    #[test]
    fn another_format_and_a_damaged_file_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let write = |bytes: &[u8]| std::fs::write(directory.path().join(FILE_NAME), bytes).unwrap();
        write(
            &NodeIdentity {
                format_version: DATA_FORMAT + 1,
                ..Default::default()
            }
            .encode_to_vec(),
        );
        assert!(
            load(&SystemDisk, directory.path())
                .unwrap_err()
                .message
                .contains("a newer version")
        );
        write(
            &NodeIdentity {
                format_version: 1,
                ..Default::default()
            }
            .encode_to_vec(),
        );
        assert!(
            load(&SystemDisk, directory.path())
                .unwrap_err()
                .message
                .contains("an earlier")
        );
        write(b"\xff\xff");
        assert!(
            load(&SystemDisk, directory.path())
                .unwrap_err()
                .message
                .contains("damaged")
        );
    }
}
