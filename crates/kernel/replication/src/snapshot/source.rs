//! Takes snapshots. A snapshot is a position up to which the state is on disk; its files are
//! created only when a follower needs them.
//!
//! openraft only purges the log up to a snapshot. Taking a snapshot only requires a flush: the
//! state's own files are the snapshot, so nothing is linked or copied. A checkpoint with separate
//! files is created only to send it to a follower. It is removed afterwards, since its hard links
//! keep files on disk that the state has deleted.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use cirrus_platform::{Disk, threads};
use cirrus_proto::internal::v1 as pb;
use cirrus_storage::{Applied, ShardState};
use openraft::storage::{RaftSnapshotBuilder, Snapshot};
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;

use crate::errors::Malformed;
use crate::raft::convert::{log_id_from_pb, stored_membership_from_pb};
use crate::raft::log::{into_io, join_blocking};
use crate::raft::splits::last_split;
use crate::raft::types::{SnapshotMeta, TypeConfig};

/// A directory with a snapshot. The directory is deleted when the last clone of this value is
/// dropped. Work on a blocking thread must own a clone, because it continues even if nobody waits
/// for it any more.
#[derive(Clone)]
pub(crate) struct SnapshotDirectory(Arc<OwnedDirectory>);

struct OwnedDirectory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The state on this node whose files are linked here, if there is one.
    origin: Weak<ShardState>,
}

impl SnapshotDirectory {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        SnapshotDirectory(Arc::new(OwnedDirectory {
            disk,
            path,
            origin: Weak::new(),
        }))
    }

    /// Like [`Self::new`], for a checkpoint of a state on this node.
    fn for_checkpoint_of(state: &Arc<ShardState>, path: PathBuf) -> Self {
        SnapshotDirectory(Arc::new(OwnedDirectory {
            disk: state.disk().clone(),
            path,
            origin: Arc::downgrade(state),
        }))
    }

    /// Tells the state from which the files came that one of them could not be read, which may mean
    /// that it is damaged. This may wait for the disk.
    pub(super) fn note_read_error(&self, path: &Path, error: &std::io::Error) {
        if let Some(state) = self.0.origin.upgrade() {
            state.note_read_error(path, error);
        }
    }

    /// Returns the disk with the directory.
    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.0.disk
    }

    /// Returns the path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.0.path
    }
}

impl Drop for OwnedDirectory {
    fn drop(&mut self) {
        let disk = self.disk.clone();
        let path = std::mem::take(&mut self.path);
        let remove = move || match disk.remove_directory(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            // When the node starts again, it removes all snapshots.
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "could not remove a snapshot, which only wastes disk space; check this node's \
                     disk"
                )
            }
        };
        // A disk that does not respond must not hold up this thread, which may also send
        // heartbeats.
        match tokio::runtime::Handle::try_current() {
            Ok(_) => drop(threads::spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}

/// The source of a snapshot's files.
#[derive(Clone)]
pub(crate) enum SnapshotSource {
    /// The shard's own state, which includes the snapshot's last entry and may be newer.
    Own(OwnState),
    /// Files that a leader has sent.
    Received(SnapshotDirectory),
}

/// A shard's state, and the folder for its snapshots.
#[derive(Clone)]
pub(crate) struct OwnState {
    pub(crate) state: Arc<ShardState>,
    pub(crate) folder: PathBuf,
}

impl fmt::Debug for SnapshotSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotSource::Own(own) => write!(f, "own state, to {}", own.folder.display()),
            SnapshotSource::Received(directory) => {
                write!(f, "received in {}", directory.path().display())
            }
        }
    }
}

impl SnapshotSource {
    /// Whether the files would come from a state that is known to be damaged.
    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self, SnapshotSource::Own(own) if own.state.is_damaged())
    }

    /// Reads all blocks of files that came from this replica's state. If one of them is damaged,
    /// the state counts as damaged from now on.
    pub(crate) async fn verify(self, files: SnapshotDirectory) {
        let SnapshotSource::Own(own) = self else {
            return;
        };
        let verifying = move || own.state.verify_own_checkpoint(files.path());
        if let Ok(Err(error)) = threads::spawn_blocking(verifying).await {
            tracing::warn!(
                %error,
                "a snapshot that another node rejected is also unreadable on this node; check \
                 this node's disk"
            );
        }
    }

    /// Returns the last entry that split this replica's shard.
    pub(crate) async fn last_split(self) -> std::io::Result<Option<pb::LogId>> {
        let SnapshotSource::Own(own) = self else {
            return Ok(None);
        };
        threads::spawn_blocking(move || last_split(&own.state))
            .await
            .map_err(std::io::Error::other)?
    }

    /// Returns the snapshot's files and their position. Received files end at the last entry of
    /// `meta`. Files that are created only now may end at a later one.
    pub(crate) async fn files(
        self,
        meta: SnapshotMeta,
    ) -> std::io::Result<(SnapshotMeta, SnapshotDirectory)> {
        let OwnState { state, folder } = match self {
            SnapshotSource::Own(own) => own,
            SnapshotSource::Received(directory) => return Ok((meta, directory)),
        };

        let directory = SnapshotDirectory::for_checkpoint_of(&state, fresh_path(&folder, "sent"));
        let created = directory.clone();
        let creating = threads::spawn_blocking(move || state.checkpoint(created.path()));
        let checkpoint = join_blocking(creating).await?;

        // Read the position from the files, so that it always matches them.
        Ok((meta_of(checkpoint.applied)?, directory))
    }
}

fn meta_of(applied: Applied) -> Result<SnapshotMeta, Malformed> {
    Ok(SnapshotMeta {
        last_log_id: applied.log_id.as_ref().map(log_id_from_pb),
        last_membership: stored_membership_from_pb(applied.membership)?,
    })
}

/// The position of a shard's newest snapshot.
#[derive(Clone, Default)]
pub(crate) struct CurrentSnapshot(Arc<Mutex<Option<SnapshotMeta>>>);

impl CurrentSnapshot {
    /// Sets the position of the latest snapshot. Keeps the current position if it is later, since a
    /// newer snapshot may have been installed while this one was being built.
    pub(crate) fn advance(&self, meta: SnapshotMeta) {
        let mut current = self.0.lock();
        if current
            .as_ref()
            .is_none_or(|current| current.last_log_id <= meta.last_log_id)
        {
            *current = Some(meta);
        }
    }

    pub(crate) fn get(&self) -> Option<SnapshotMeta> {
        self.0.lock().clone()
    }
}

/// Creates snapshots of one shard's state.
pub(crate) struct SnapshotBuilder {
    pub(crate) own: OwnState,
    pub(crate) current: CurrentSnapshot,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotSource;

    async fn build_snapshot(
        &mut self,
    ) -> Result<SnapshotOf<TypeConfig, SnapshotSource>, std::io::Error> {
        // Read the position before the flush, so that the flush covers at least everything up to
        // this position.
        let applied = self.own.state.applied();
        let snapshot = SnapshotSource::Own(self.own.clone());
        if applied.log_id.is_none() {
            return Ok(Snapshot {
                meta: SnapshotMeta::default(),
                snapshot,
            });
        }
        let state = self.own.state.clone();
        threads::spawn_blocking(move || state.flush())
            .await
            .map_err(std::io::Error::other)?
            .map_err(into_io)?;
        let meta = meta_of(applied)?;
        self.current.advance(meta.clone());
        Ok(Snapshot { meta, snapshot })
    }
}

/// Returns a path in `folder` that this process has not used for a snapshot before.
pub(crate) fn fresh_path(folder: &Path, kind: &str) -> PathBuf {
    static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
    let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    folder.join(format!("{kind}-{number}"))
}
