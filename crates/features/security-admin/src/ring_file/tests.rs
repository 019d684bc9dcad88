#![allow(clippy::unwrap_used)]

use cirrus_platform::SystemDisk;

use super::*;

/// A node's file and its directory of keys.
struct Node {
    directory: tempfile::TempDir,
    file: RingFile,
    ring: Arc<KeyRing>,
}

fn file_in(directory: &Path) -> RingFile {
    let keys = ClusterKeys::Directory(directory.join("keys"));
    RingFile::new(
        keys,
        Arc::new(SystemDisk),
        directory.join("KEYRING"),
        "node".into(),
    )
}

impl Node {
    /// Returns a node whose key ring is in force, and the id of its key.
    async fn new() -> (Node, String) {
        let directory = tempfile::tempdir().unwrap();
        let mut node = Node {
            file: file_in(directory.path()),
            directory,
            ring: Arc::new(KeyRing::generate()),
        };
        let id = node.keep(0).await.unwrap().cluster_key_id;
        assert_eq!(
            node.keep(1).await.unwrap().cluster_key_id,
            id,
            "coming into force is no rotation"
        );
        (node, id)
    }

    /// Does what the node does when its next check is due.
    async fn keep(&mut self, version: u64) -> Result<KeyRingFile, Failure> {
        self.file.checks_at = Instant::now();
        let ring = Arc::new(self.ring.advanced(version, []));
        let mut contents = self.file.keep(&ring, version).await?;
        self.file.destroy_retired_keys(&mut contents).await?;
        Ok(contents)
    }

    fn rename(&self, from: &str, to: &str) {
        std::fs::rename(
            self.directory.path().join(from),
            self.directory.path().join(to),
        )
        .unwrap();
    }

    fn has_key(&self, id: &str) -> bool {
        self.directory
            .path()
            .join(format!("keys/{id}.key"))
            .exists()
    }
}

#[tokio::test]
async fn one_failed_check_changes_nothing() {
    let (mut node, id) = Node::new().await;
    node.rename("keys", "away");
    assert!(node.keep(1).await.unwrap_err().message.contains(&id));
    node.rename("away", "keys");
    assert_eq!(node.keep(1).await.unwrap().cluster_key_id, id);
    assert!(node.has_key(&id) && node.file.warning().is_none());
}

#[tokio::test]
async fn a_key_that_was_not_reached_stays_until_the_next_rotation() {
    let (mut node, id) = Node::new().await;
    let key = format!("keys/{id}.key");
    let away = "away";
    node.rename(&key, away);
    node.keep(1).await.unwrap_err();
    let added = node.keep(1).await.unwrap().cluster_key_id;
    assert!(added != id && node.file.warning().unwrap().contains(&id));
    node.rename(away, &key);
    node.keep(1).await.unwrap();
    assert!(node.has_key(&id) && node.file.warning().is_none());

    // Either key opens the file.
    node.rename(&format!("keys/{added}.key"), away);
    assert_eq!(
        file_in(node.directory.path())
            .read()
            .await
            .unwrap()
            .unwrap()
            .id(),
        node.ring.id()
    );
    node.rename(away, &format!("keys/{added}.key"));

    let rotated = node.keep(2).await.unwrap();
    assert!(node.has_key(&rotated.cluster_key_id) && !node.has_key(&id) && !node.has_key(&added));
    assert_eq!(rotated.missing_key_ids, [""; 0]);
}

#[tokio::test]
async fn a_restart_destroys_no_key_even_if_the_catalog_is_behind_or_the_key_is_away() {
    let (mut node, _) = Node::new().await;
    let id = node.keep(3).await.unwrap().cluster_key_id;
    node.file = file_in(node.directory.path());
    node.rename("keys", "away");
    assert!(node.file.read().await.is_err());
    node.rename("away", "keys");
    for version in 0..=3 {
        assert_eq!(node.keep(version).await.unwrap().cluster_key_id, id);
    }
}

#[tokio::test]
async fn an_erasure_does_not_claim_a_key_whose_disk_is_not_mounted() {
    let (mut node, id) = Node::new().await;
    node.rename("keys", "away");
    node.ring = Arc::new(node.ring.advanced(2, [(7, 1)]));
    assert_eq!(node.keep(2).await.unwrap().missing_key_ids, [id]);
}
