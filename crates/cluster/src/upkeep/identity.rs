//! Reads and writes the file IDENTITY, which names the node that owns a data directory.

use std::path::Path;

use cirrus_machine::Disk;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_storage::{replace_file, seal, unseal};

/// The newest version of the data directory's format.
pub const FORMAT_VERSION: u32 = 3;
/// The version of a directory whose cluster is at the first feature level. Cirrus 0.1 refuses all others.
const FIRST_FORMAT_VERSION: u32 = 2;
const FILE_NAME: &str = "IDENTITY";

/// Reads the identity. Returns `None` for an unused directory.
pub(crate) fn load(disk: &dyn Disk, data_dir: &Path) -> Result<Option<NodeIdentity>, Failure> {
    let path = data_dir.join(FILE_NAME);
    let bytes = match disk.read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return match disk.exists(&data_dir.join("shards")) {
                false => Ok(None),
                true => Err(Failure::new(
                    Reason::NodeConflict,
                    format!(
                        "{} holds a node's data, but {FILE_NAME} is missing. Bring the file back, or remove the whole directory \
                         and start the node with --join: the other nodes fill it again",
                        data_dir.display()
                    ),
                )),
            };
        }
        Err(error) => return Err(Failure::internal(format!("{}: {error}", path.display()))),
    };
    let identity: NodeIdentity =
        unseal(&bytes).map_err(|error| Failure::internal(format!("{}: {error}", path.display())))?;
    if !(FIRST_FORMAT_VERSION..=FORMAT_VERSION).contains(&identity.format_version) {
        let age = if identity.format_version > FORMAT_VERSION { "a newer" } else { "an earlier, unreleased" };
        return Err(Failure::internal(format!(
            "{} has format version {}, this program knows {FORMAT_VERSION}: it was written by {age} version",
            path.display(),
            identity.format_version
        )));
    }
    if identity.feature_level > feature_level::MAX {
        let (level, supported) = (identity.feature_level, feature_level::MAX);
        let text = format!(
            "the cluster is at feature level {level}, this program supports {supported}: install a newer version"
        );
        return Err(Failure::new(Reason::NodeConflict, text));
    }
    Ok(Some(identity))
}

/// Whether the directory was prepared for a node that has never belonged to a cluster.
pub(crate) fn is_unused(disk: &dyn Disk, data_dir: &Path, identity: &NodeIdentity) -> bool {
    identity.cluster_id.is_empty() && identity.founding.is_none() && !disk.exists(&data_dir.join("shards"))
}

/// Writes the identity atomically and durably.
pub(crate) fn store(disk: &dyn Disk, data_dir: &Path, identity: &NodeIdentity) -> Result<(), Failure> {
    let format_version =
        if identity.feature_level > feature_level::FIRST { FORMAT_VERSION } else { FIRST_FORMAT_VERSION };
    let identity = NodeIdentity { format_version, ..identity.clone() };
    let written = replace_file(disk, &data_dir.join(FILE_NAME), &seal(&identity));
    written.map_err(|error| Failure::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_machine::SystemDisk;
    use prost::Message as _;

    use super::*;

    #[test]
    fn an_identity_is_kept_and_its_loss_noticed() {
        let directory = tempfile::tempdir().unwrap();
        assert!(load(&SystemDisk, directory.path()).unwrap().is_none());
        let identity = NodeIdentity { node_id: 1, cluster_id: "c".to_owned(), shard_count: 8, ..Default::default() };
        store(&SystemDisk, directory.path(), &identity).unwrap();
        let found = load(&SystemDisk, directory.path()).unwrap().unwrap();
        assert_eq!((found.node_id, found.cluster_id.as_str(), found.shard_count), (1, "c", 8));
        std::fs::create_dir(directory.path().join("shards")).unwrap();
        std::fs::remove_file(directory.path().join(FILE_NAME)).unwrap();
        assert_eq!(load(&SystemDisk, directory.path()).unwrap_err().reason, Reason::NodeConflict);
    }

    #[test]
    fn only_a_directory_without_a_cluster_is_unused() {
        let directory = tempfile::tempdir().unwrap();
        let identity = NodeIdentity { node_id: 1, ..Default::default() };
        store(&SystemDisk, directory.path(), &identity).unwrap();
        assert!(!is_unused(
            &SystemDisk,
            directory.path(),
            &NodeIdentity { cluster_id: "c".to_owned(), ..identity.clone() }
        ));
        assert!(is_unused(&SystemDisk, directory.path(), &identity));
        std::fs::create_dir(directory.path().join("shards")).unwrap();
        assert!(!is_unused(&SystemDisk, directory.path(), &identity));
    }

    #[test]
    fn another_format_and_a_damaged_file_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let write = |bytes: &[u8]| std::fs::write(directory.path().join(FILE_NAME), bytes).unwrap();
        write(&NodeIdentity { format_version: FORMAT_VERSION + 1, ..Default::default() }.encode_to_vec());
        assert!(load(&SystemDisk, directory.path()).unwrap_err().message.contains("a newer version"));
        write(&NodeIdentity { format_version: 1, ..Default::default() }.encode_to_vec());
        assert!(load(&SystemDisk, directory.path()).unwrap_err().message.contains("an earlier"));
        write(b"\xff\xff");
        assert!(load(&SystemDisk, directory.path()).unwrap_err().message.contains("damaged"));
    }
}
