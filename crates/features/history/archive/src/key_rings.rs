//! The nodes' copies of the key ring, each encrypted with its node's cluster key.
//!
//! A file never changes, so a write that arrives late cannot replace a newer key ring.

use std::cmp::Reverse;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::ArchivedKeyRing;

use crate::Archive;

pub(crate) const KEY_RINGS: &str = "keyrings";

/// What the name of a key ring's file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRingName {
    /// The key ring's version, which each erasure and each rotation raises.
    pub version: u64,
    /// The node that has written the file.
    node_id: u64,
    /// Tells apart the cluster keys of one node, whose ids need not fit into a file's name.
    key_id_checksum: u32,
}

impl KeyRingName {
    fn path(&self) -> String {
        let KeyRingName {
            version,
            node_id,
            key_id_checksum,
        } = self;
        format!("{KEY_RINGS}/{version:06}-{node_id}-{key_id_checksum:08x}")
    }

    /// The reverse of [`Self::path`]. Returns `None` for any other file.
    fn parse(path: &str) -> Option<KeyRingName> {
        let (_folder, file_name) = path.split_once('/')?;
        let mut parts = file_name.split('-');
        let name = KeyRingName {
            version: parts.next()?.parse().ok()?,
            node_id: parts.next()?.parse().ok()?,
            key_id_checksum: u32::from_str_radix(parts.next()?, 16).ok()?,
        };
        (name.path() == path).then_some(name)
    }
}

impl Archive {
    /// Returns the names of the key rings, the highest version first.
    pub async fn key_rings(&self) -> Result<Vec<KeyRingName>, Failure> {
        let files = self.list(KEY_RINGS).await?;
        let mut names: Vec<KeyRingName> = files
            .iter()
            .filter_map(|file| KeyRingName::parse(&file.name))
            .collect();
        names.sort_by_key(|name| Reverse(name.version));
        Ok(names)
    }

    /// Reads a key ring. Returns `None` if its node has replaced it since the listing.
    pub async fn key_ring(&self, name: KeyRingName) -> Result<Option<ArchivedKeyRing>, Failure> {
        self.read_if_present(&name.path()).await
    }

    /// Stores a node's key ring, unless the archive has an intact copy. Then deletes the node's
    /// earlier versions.
    ///
    /// `saved_version` is the last version whose cluster key an operator has copied; `None` with a
    /// key service. The node's first version from there on stays, so that the copy still works.
    pub async fn store_key_ring(
        &self,
        node_id: u64,
        version: u64,
        ring: &ArchivedKeyRing,
        saved_version: Option<u64>,
    ) -> Result<(), Failure> {
        let name = KeyRingName {
            version,
            node_id,
            key_id_checksum: crc32c::crc32c(ring.cluster_key_id.as_bytes()),
        };
        let (stored, _) = self.read_for_swap::<ArchivedKeyRing>(&name.path()).await?;
        if stored.as_ref() != Some(ring) {
            self.write(&name.path(), ring.clone()).await?;
        }

        let mut outdated = self.key_rings().await?;
        outdated.retain(|other| other.node_id == node_id && other.version < version);
        if let Some(saved_version) = saved_version {
            let versions = outdated.iter().map(|other| other.version);
            let kept_version = versions.filter(|other| *other >= saved_version).min();
            outdated.retain(|other| Some(other.version) != kept_version);
        }
        let paths: Vec<String> = outdated.iter().map(KeyRingName::path).collect();
        self.delete(&paths).await
    }
}
