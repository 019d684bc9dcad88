//! Measures the disk space of databases.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use cirrus_client::Client;
use cirrus_proto::v1::SqlListRequest;
use serde::{Deserialize, Serialize};

use super::address_book::DBNAME;

/// Total disk space that the nodes of a cluster use, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterDisk {
    /// Size of the live table files of all shards, including the catalog.
    pub(crate) state_bytes: u64,
    /// The part of the applied data that is only in memory and in the log so far.
    pub(crate) memory_bytes: u64,
}

/// Adds up the sizes that the nodes report.
pub(crate) async fn of_cluster(client: &Client) -> anyhow::Result<ClusterDisk> {
    let mut disk = ClusterDisk::default();
    for address in client.raw().addresses() {
        let status = client
            .admin()
            .status_of(&address)
            .await
            .with_context(|| format!("asking {address} for its status"))?;
        for shard in &status.shards {
            disk.state_bytes += shard.state_disk_bytes;
            disk.memory_bytes += shard.state_memory_bytes;
        }
    }
    Ok(disk)
}

/// Pause between two measurements while RocksDB is still working in the background.
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);
/// The size counts as settled after this many measurements in a row without a change.
const SETTLED_LOOKS: u32 = 6;

/// Waits until the state's size on disk no longer changes, but not longer than `bound`.
pub(crate) async fn settled(client: &Client, bound: Duration) -> anyhow::Result<ClusterDisk> {
    let deadline = Instant::now() + bound;
    let mut last = of_cluster(client).await?;
    let mut same = 0;
    while same < SETTLED_LOOKS && Instant::now() < deadline {
        tokio::time::sleep(SETTLE_INTERVAL).await;
        let disk = of_cluster(client).await?;
        same = if disk.state_bytes == last.state_bytes {
            same + 1
        } else {
            0
        };
        last = disk;
    }
    Ok(last)
}

/// Returns the average size of a database's pages before compression, in bytes. Uses at most the
/// first thousand databases.
pub(crate) async fn stored_bytes_each(client: &Client) -> anyhow::Result<f64> {
    let request = SqlListRequest {
        dbname: Some(DBNAME.to_owned()),
        page_size: 1000,
        ..Default::default()
    };
    let page = client.admin().list_databases(request).await?;
    let bytes: u64 = page
        .databases
        .iter()
        .map(|database| database.stored_bytes)
        .sum();
    Ok(bytes as f64 / page.databases.len().max(1) as f64)
}

/// The disk space that all nodes together use beside their state.
pub(crate) struct NodesDisk {
    pub(crate) log_bytes: u64,
    /// Files that the snapshots share with the state are not counted.
    pub(crate) snapshot_bytes: u64,
}

/// Measures the logs and the snapshots in the directory of `cirrus dev`.
pub(crate) fn of_nodes(directory: &Path) -> anyhow::Result<NodesDisk> {
    let log_bytes = of_directory(directory, &|path| is_within(path, "log"))?;

    // A file with links in both folders counts once, so the difference is the snapshots' own part.
    let state_bytes = of_directory(directory, &|path| is_within(path, "shards"))?;
    let state_and_snapshot_bytes = of_directory(directory, &|path| {
        is_within(path, "shards") || is_within(path, "snapshots")
    })?;
    Ok(NodesDisk {
        log_bytes,
        snapshot_bytes: state_and_snapshot_bytes.saturating_sub(state_bytes),
    })
}

fn is_within(path: &Path, folder: &str) -> bool {
    path.iter().any(|name| name == folder)
}

/// Returns the disk usage of the files below a directory for which `counts` is true, in bytes. Each
/// file counts once, however many links it has.
pub(crate) fn of_directory(
    directory: &Path,
    counts: &dyn Fn(&Path) -> bool,
) -> anyhow::Result<u64> {
    let mut bytes = 0;
    let mut seen = HashSet::new();
    let mut waiting = vec![directory.to_owned()];
    while let Some(directory) = waiting.pop() {
        let entries =
            fs::read_dir(&directory).with_context(|| format!("reading {}", directory.display()))?;
        for entry in entries {
            let path = entry?.path();
            // RocksDB may have deleted the file in the meantime.
            let Ok(metadata) = fs::symlink_metadata(&path) else {
                continue;
            };
            if metadata.is_dir() {
                waiting.push(path);
            } else if counts(&path) && seen.insert(metadata.ino()) {
                // `blocks` has this unit on every file system.
                bytes += metadata.blocks() * 512;
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_file_with_two_names_counts_once_and_only_what_is_asked_for() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("log");
        fs::create_dir(&folder).unwrap();
        fs::write(root.path().join("a"), [1; 5000]).unwrap();
        fs::hard_link(root.path().join("a"), folder.join("b")).unwrap();
        fs::write(folder.join("c"), [1; 100]).unwrap();
        assert_eq!(of_directory(root.path(), &|_| true).unwrap(), 8192 + 4096);
        assert_eq!(
            of_directory(root.path(), &|path| path.ends_with("c")).unwrap(),
            4096
        );
        assert!(of_directory(&root.path().join("missing"), &|_| true).is_err());
    }
}
