//! Reads the files of an archive, and checks that none is damaged or missing.

use cirrus_proto::internal::v1::{LogSegment, Manifest, ShardBackup, StatePage};
use cirrus_proto::{Failure, Reason};
use futures::StreamExt as _;

use crate::backups::{BASES, backup_of_chunk, chunk_name, manifest_name};
use crate::key_rings::KEY_RINGS;
use crate::log::LOG;
use crate::store::Listed;
use crate::{Archive, ArchivedLog, SegmentName, base_of, end_of};

const READ_AT_ONCE: usize = 8;
/// A node checks several shards at once, while it serves clients.
const CHUNKS_AT_ONCE: usize = 4;

/// The result of a verification.
#[derive(Debug, Default)]
pub struct Verified {
    /// The numbers of the backups.
    pub backups: Vec<u64>,
    /// The number of chunks and segments that were read.
    pub files: usize,
    /// Their size.
    pub bytes: u64,
    /// The files that are damaged or missing.
    pub damage: Vec<String>,
    /// The times for which the cluster could not archive its log.
    pub gaps: Vec<String>,
    /// Why the newest backup does not lead to the archive's end. A restore of everything would
    /// fail.
    pub interruption: Option<String>,
    /// The URL at which the backups have gone on after a recovery.
    pub superseded_by: Option<String>,
    /// The cluster keys that open the newest key ring. A restore needs one of them. Empty if the
    /// backups are not encrypted, or were made by version 0.3.
    pub cluster_key_ids: Vec<String>,
}

/// The result of reading one chunk or segment.
struct CheckedFile {
    bytes: u64,
    outcome: Result<(), Failure>,
}

impl Verified {
    /// Records damage, and passes other failures on.
    fn note<T>(&mut self, outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match outcome {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                if !self.damage.contains(&failure.message) {
                    self.damage.push(failure.message);
                }
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

impl Archive {
    /// Checks the whole archive, while a cluster may write to it. Calls `progress` with the bytes
    /// read and their total.
    pub async fn verify(&self, mut progress: impl FnMut(u64, u64)) -> Result<Verified, Failure> {
        // The first request has no retries, so that wrong credentials are reported at once.
        self.backup_numbers().await?;
        let archive = self.with_retries();
        let verified = archive.verify_once(&mut progress).await?;

        // If a backup was pruned meanwhile, its files only seemed to be missing.
        let remaining = archive.backup_numbers().await?;
        let was_pruned = verified
            .backups
            .iter()
            .any(|number| !remaining.contains(number));
        if was_pruned && !verified.damage.is_empty() {
            return archive.verify_once(progress).await;
        }
        Ok(verified)
    }

    /// Reads a shard's base, and the log that continues it. Fails with ARCHIVE_DAMAGED if one of
    /// these files is damaged or missing.
    pub async fn verify_shard(&self, shard: &ShardBackup) -> Result<(), Failure> {
        let (base, mut cursor) = base_of(shard);
        for group in base.chunks.chunks(CHUNKS_AT_ONCE) {
            let names: Vec<String> = group.iter().map(|chunk| chunk_name(&base, chunk)).collect();
            // The empty message has the checksum checked, and builds no pairs.
            let reading = names.iter().map(|name| self.read::<()>(name));
            futures::future::try_join_all(reading).await?;
        }

        let mut log = ArchivedLog::new(self.clone());
        while cursor.index < end_of(shard).index {
            match log.read(&cursor, 0).await {
                Ok(Some(segment)) => cursor.finish(&segment),
                Err(failure) if failure.reason != Reason::HistoryPurged => return Err(failure),
                Ok(None) | Err(_) => {
                    return Err(self.missing_entry(cursor.shard_id, cursor.index + 1));
                }
            }
        }
        Ok(())
    }

    async fn verify_once(&self, mut progress: impl FnMut(u64, u64)) -> Result<Verified, Failure> {
        let mut verified = Verified {
            backups: self.backup_numbers().await?,
            ..Verified::default()
        };
        verified.note(self.required_marker().await)?;
        verified.superseded_by = verified.note(self.superseded_by().await)?.flatten();

        let mut manifests: Vec<Manifest> = Vec::new();
        for number in verified.backups.clone() {
            let outcome = self.read_if_present(&manifest_name(number)).await;
            // A manifest that has vanished since the listing was pruned, and is no damage.
            if let Some(Some(manifest)) = verified.note(outcome)? {
                manifests.push(manifest);
            }
        }

        let restorable = self.restorable(&manifests).await?;
        verified.damage.extend(restorable.damage);
        verified.gaps = restorable.gaps;
        verified.interruption = restorable.interruption;

        let needed_version = manifests.last().map_or(0, |last| last.key_ring_version);
        self.verify_key_rings(needed_version, &mut verified).await?;

        let mut files = self.list(BASES).await?;
        files.extend(self.list(LOG).await?);
        let total_bytes = files.iter().map(|file| file.bytes).sum();
        let mut checked = futures::stream::iter(files)
            .map(|file| self.check_file(file))
            .buffer_unordered(READ_AT_ONCE);
        while let Some(CheckedFile { bytes, outcome }) = checked.next().await {
            verified.note(outcome)?;
            verified.files += 1;
            verified.bytes += bytes;
            progress(verified.bytes, total_bytes);
        }
        Ok(verified)
    }

    /// Checks that there is an intact key ring with at least this version, unless that is 0.
    async fn verify_key_rings(
        &self,
        needed_version: u64,
        verified: &mut Verified,
    ) -> Result<(), Failure> {
        let mut newest_version = 0;
        let mut names = self.key_rings().await?;
        names.reverse();
        while let Some(name) = names.pop() {
            match verified.note(self.key_ring(name).await)? {
                Some(Some(ring)) if name.version >= newest_version => {
                    newest_version = name.version;
                    verified.cluster_key_ids.push(ring.cluster_key_id);
                }
                // An erasure has just replaced the file.
                Some(None) => {
                    let mut newer = self.key_rings().await?;
                    newer.retain(|other| other.version > name.version.max(newest_version));
                    names.extend(newer.first());
                }
                Some(Some(_)) | None => {}
            }
        }

        if newest_version < needed_version {
            let problem = format!(
                "lacks the key ring of version {needed_version} or later, which is needed to \
                 decrypt the backups; to restore, pass newer backups of the same cluster with \
                 --key-ring-from"
            );
            verified
                .damage
                .push(self.damaged(KEY_RINGS, problem).message);
        }
        Ok(())
    }

    /// Reads and decodes a chunk or a segment. A file that has vanished since the listing was
    /// merged or pruned, and is no damage.
    async fn check_file(&self, Listed { name, bytes }: Listed) -> CheckedFile {
        let outcome = if SegmentName::parse(&name, bytes).is_some() {
            self.read_if_present::<LogSegment>(&name).await.map(drop)
        } else if backup_of_chunk(&name).is_some() {
            self.read_if_present::<StatePage>(&name).await.map(drop)
        } else if bytes == 0 {
            // Consoles and tools that copy buckets store an empty object for each folder.
            Ok(())
        } else {
            Err(self.damaged(
                &name,
                "is not a backup file; move the file out of the backup location",
            ))
        };
        CheckedFile { bytes, outcome }
    }
}
