//! The file QUARANTINE, which only exists after an incident. A node reads it before it runs any
//! code, and needs no quorum for that.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_platform::Disk;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::IncidentList;
use cirrus_quarantine::{Incidents, Quarantine};
use cirrus_storage::{replace_file, seal, unseal};
use parking_lot::Mutex;

const FILE_NAME: &str = "QUARANTINE";

/// Keeps a quarantine across restarts.
pub struct QuarantineFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    pub(super) quarantine: Arc<Quarantine>,
    /// What the file contains. Locked while it is written.
    stored: Mutex<Incidents>,
}

impl QuarantineFile {
    /// Puts the stored incidents into force. A damaged file does not keep the node from starting,
    /// since the other nodes have copies.
    pub fn open(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        quarantine: Arc<Quarantine>,
    ) -> QuarantineFile {
        let path = data_dir.join(FILE_NAME);
        match read(&*disk, &path) {
            Ok(list) => quarantine.change(|incidents| incidents.merge(list.incidents)),
            Err(failure) => {
                tracing::error!(path = %path.display(), %failure, "cannot read the list of \
                                                                   quarantined code; starting \
                                                                   without the list")
            }
        }
        let stored = Mutex::new(quarantine.incidents());
        QuarantineFile {
            disk,
            path,
            quarantine,
            stored,
        }
    }

    /// Says what a stopped node's file holds, or what is wrong with it. Returns `None` if there is
    /// no file.
    pub(crate) fn examine(disk: &dyn Disk, data_dir: &Path) -> Option<Result<String, String>> {
        let path = data_dir.join(FILE_NAME);
        if !disk.exists(&path) {
            return None;
        }

        let incidents = match read(disk, &path) {
            Ok(list) => list.incidents,
            Err(failure) => return Some(Err(failure.message)),
        };
        let active = incidents.iter().filter(|incident| !incident.is_lifted);
        Some(Ok(format!("incidents in force: {}", active.count())))
    }

    /// Makes the current incidents durable. Blocks the calling thread.
    pub(super) fn store(&self) -> Result<(), Failure> {
        let mut stored = self.stored.lock();
        let current = self.quarantine.incidents();
        if current == *stored {
            return Ok(());
        }

        let list = IncidentList {
            incidents: current.all().to_vec(),
        };
        replace_file(&*self.disk, &self.path, &seal(&list))?;
        *stored = current;
        Ok(())
    }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<IncidentList, Failure> {
    match disk.read(path) {
        Ok(bytes) => unseal(&bytes).map_err(Failure::internal),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(IncidentList::default()),
        Err(error) => Err(Failure::internal(error)),
    }
}
