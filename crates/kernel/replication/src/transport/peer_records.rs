//! The file PEERS. It stores what other nodes have reported, so that these reports survive a
//! restart of this node.
//!
//! The file may be outdated or missing. In that case, this node may fail to notice that another
//! node was restarted on an older copy of its data.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::{Disk, OpenMode, threads};
use cirrus_proto::internal::v1::PeerRecords;
use cirrus_storage::{seal, unseal};

use crate::transport::peers::Peers;

const FILE_NAME: &str = "PEERS";
const INTERVAL: Duration = Duration::from_secs(5);

/// Stores on disk what this node knows about other nodes.
pub(crate) struct PeerRecordsFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    stored: tokio::sync::Mutex<PeerRecords>,
}

impl PeerRecordsFile {
    /// Opens the file, and reads the records that an earlier run of the node stored.
    pub(crate) fn open(disk: Arc<dyn Disk>, data_dir: &Path) -> (Self, PeerRecords) {
        let path = data_dir.join(FILE_NAME);
        let records = match read_records(&*disk, &path) {
            Ok(records) => records,
            Err(problem) => {
                let path = path.display();
                tracing::warn!(
                    %path,
                    problem,
                    "cannot read the records about other nodes, so a node that restarts on an \
                     older copy of its data may go undetected"
                );
                PeerRecords::default()
            }
        };

        let file = PeerRecordsFile {
            disk,
            path,
            stored: tokio::sync::Mutex::new(records.clone()),
        };
        (file, records)
    }

    /// Stores the current records if they have changed.
    pub(crate) async fn store(&self, peers: &Peers) {
        let mut stored = self.stored.lock().await;
        let records = peers.records();
        if *stored == records {
            return;
        }

        let disk = self.disk.clone();
        let path = self.path.clone();
        let bytes = seal(&records);
        let written = threads::spawn_blocking(move || replace_file(&*disk, &path, &bytes)).await;
        match written.map_err(std::io::Error::other).flatten() {
            Ok(()) => *stored = records,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "could not store the records about other nodes; check this node's disk"
                )
            }
        }
    }
}

/// Whether the node with this data directory has stored a record of another node. Changes nothing.
/// An unreadable file counts as a missing one, as it does when the node starts.
pub fn knows_of_other_nodes(disk: &dyn Disk, data_dir: &Path, node_id: u64) -> bool {
    let records = read_records(disk, &data_dir.join(FILE_NAME)).unwrap_or_default();
    let mut nodes = records.peers.into_iter().filter_map(|record| record.node);
    nodes.any(|node| node.node_id != node_id)
}

/// Reads the file. A missing one has no records.
fn read_records(disk: &dyn Disk, path: &Path) -> Result<PeerRecords, String> {
    match disk.read(path) {
        Ok(bytes) => unseal(&bytes).map_err(|error| error.to_string()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(PeerRecords::default()),
        Err(error) => Err(error.to_string()),
    }
}

/// Writes a new file, and renames it to `path`.
fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let new_path = path.with_extension("new");
    let file = disk.open(&new_path, OpenMode::Empty)?;
    file.write_all_at(bytes, 0)?;
    // The new name must not become durable before the contents. The name itself may be lost, since
    // the old file is good enough.
    file.sync_data()?;
    disk.rename(&new_path, path)
}

/// Stores the current records every few seconds, until the node stops.
pub(crate) async fn keep_peer_records(file: Weak<PeerRecordsFile>, peers: Arc<Peers>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(file) = file.upgrade() else { return };
        file.store(&peers).await;
    }
}
