//! Reads all files of an archive, and checks that none is damaged or missing.

use std::collections::BTreeMap;

use cirrus_proto::internal::v1::{ArchiveEnd, LogSegment, Manifest, StatePage};
use cirrus_proto::{Failure, Reason};
use futures::StreamExt as _;

use crate::backups::{BASES, backup_of_chunk, manifest_name};
use crate::log::{LOG, first_gap, segment_folder};
use crate::store::Listed;
use crate::{Archive, SegmentName, end_of};

const READ_AT_ONCE: usize = 8;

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
    /// Checks the whole archive, while a cluster may write to it. Calls `progress` with the bytes read and their total.
    pub async fn verify(&self, mut progress: impl FnMut(u64, u64)) -> Result<Verified, Failure> {
        let verified = self.verify_once(&mut progress).await?;
        let left = self.backup_numbers().await?;
        // If a backup was pruned meanwhile, its files only seemed to be missing.
        if !verified.damage.is_empty() && verified.backups.iter().any(|number| !left.contains(number)) {
            return self.verify_once(progress).await;
        }
        Ok(verified)
    }

    async fn verify_once(&self, mut progress: impl FnMut(u64, u64)) -> Result<Verified, Failure> {
        let mut verified = Verified { backups: self.backup_numbers().await?, ..Verified::default() };
        verified.note(self.required_marker().await)?;
        let end = if verified.backups.is_empty() { None } else { verified.note(self.required_end().await)? };
        let mut manifests: Vec<Manifest> = Vec::new();
        for number in verified.backups.clone() {
            manifests.extend(verified.note(self.read_if_present(&manifest_name(number)).await)?.flatten());
        }
        for shard in manifests.iter().flat_map(|manifest| &manifest.shards) {
            verified.note(self.check_complete(shard).await)?;
        }
        self.check_log(&manifests, end.unwrap_or_default(), &mut verified).await?;
        let mut files = self.list(BASES).await?;
        files.extend(self.list(LOG).await?);
        let total = files.iter().map(|file| file.bytes).sum();
        let mut checked = futures::stream::iter(files).map(|file| self.check_file(file)).buffer_unordered(READ_AT_ONCE);
        while let Some((bytes, outcome)) = checked.next().await {
            verified.note(outcome)?;
            (verified.files, verified.bytes) = (verified.files + 1, verified.bytes + bytes);
            progress(verified.bytes, total);
        }
        Ok(verified)
    }

    /// A file that has vanished since the listing was merged or pruned, and is no damage.
    async fn check_file(&self, Listed { name, bytes }: Listed) -> (u64, Result<(), Failure>) {
        let outcome = match SegmentName::parse(&name, bytes) {
            Some(_) => self.read_if_present::<LogSegment>(&name).await.map(drop),
            None if backup_of_chunk(&name).is_some() => self.read_if_present::<StatePage>(&name).await.map(drop),
            None => Err(self.damaged(&name, "is no file of a backup")),
        };
        (bytes, outcome)
    }

    /// Checks that the log leads from each backup to the next, and from the last one to the archive's end.
    async fn check_log(&self, manifests: &[Manifest], end: ArchiveEnd, verified: &mut Verified) -> Result<(), Failure> {
        // For each shard: the last entry that a backup includes, and that backup's number.
        let mut reached: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        let mut needed: BTreeMap<u32, Vec<(u64, u64)>> = BTreeMap::new();
        for manifest in manifests {
            for shard in &manifest.shards {
                let (last, unbroken_after) = (end_of(shard), shard.log.unwrap_or_default().unbroken_after);
                let after = match reached.insert(last.shard_id, (last.index, manifest.number)) {
                    Some((before, number)) if before < unbroken_after => {
                        let (shard_id, next) = (last.shard_id, manifest.number);
                        verified.gaps.push(format!(
                            "shard {shard_id} was not archived for a time between backups {number} and {next}"
                        ));
                        continue;
                    }
                    Some((before, _)) => before,
                    None if manifest.number == manifests[0].number => continue,
                    None => unbroken_after,
                };
                needed.entry(last.shard_id).or_default().push((after, last.index));
            }
        }
        for (shard_id, (after, _)) in reached {
            let gap = end.gaps.iter().find(|gap| gap.shard_id == shard_id && gap.last_index > after);
            verified
                .gaps
                .extend(gap.map(|_| format!("shard {shard_id} was not archived for a time after the last backup")));
            let last = gap.map_or(end.shards.get(&shard_id).copied(), |gap| gap.before);
            needed.entry(shard_id).or_default().extend(last.map(|last| (after, last.index)));
        }
        for (shard_id, ranges) in needed {
            let segments = self.segments(shard_id).await?;
            for index in ranges.into_iter().filter_map(|(after, last)| first_gap(&segments, after, last)) {
                verified.note::<()>(Err(
                    self.damaged(&segment_folder(shard_id), format!("lacks the file with entry {index}"))
                ))?;
            }
        }
        Ok(())
    }
}
