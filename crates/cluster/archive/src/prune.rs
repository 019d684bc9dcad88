//! Deletes old backups, and the files that only they needed.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Manifest;
use cirrus_proto::v1::Retention;
use cirrus_proto::v1::retention::Rule;

use crate::backups::{BASES, backup_of_chunk, chunk_name, manifest_name};
use crate::listing::Listing;
use crate::log::LOG;
use crate::{Archive, ArchivedLog, SegmentName, base_of, end_of};

/// What was deleted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The numbers of the deleted backups.
    pub backups: Vec<u64>,
    /// The number of other deleted files.
    pub files: usize,
    /// Their size.
    pub bytes: u64,
    /// The earliest moment that can still be restored; 0 if there is no backup.
    pub reaches_back_to_ms: u64,
}

/// Returns the position of the oldest backup to keep. All later ones are kept as well.
fn oldest_kept(manifests: &[Manifest], keep: Retention, end_ms: u64) -> usize {
    let oldest = match keep.rule {
        Some(Rule::Backups(count)) => {
            let requested = manifests
                .iter()
                .enumerate()
                .filter(|(_, manifest)| !manifest.automatic);
            requested
                .rev()
                .nth(count.saturating_sub(1) as usize)
                .map(|(position, _)| position)
        }
        Some(Rule::DurationMs(ms)) => manifests
            .iter()
            .rposition(|manifest| manifest.at_ms <= end_ms.saturating_sub(ms)),
        None => None,
    };
    oldest.unwrap_or(0)
}

impl Archive {
    /// Deletes the backups that `keep` does not name or whose manifests are damaged, and all files
    /// that no other backup needs. A cluster may write in the meantime. If this is interrupted,
    /// every backup that is still listed is complete.
    pub async fn prune(&self, keep: Retention, dry_run: bool) -> Result<Pruned, Failure> {
        self.required_marker().await?;
        let (manifests, damaged) = self.manifests().await?;
        let Some(newest) = manifests.last() else {
            return Ok(Pruned::default());
        };
        // The archive's own time counts, so that a wrong clock here, or a cluster that has been
        // gone for long, costs no backup.
        let end_ms = self.required_end().await?.reached_ms();
        let (old, kept) = manifests.split_at(oldest_kept(&manifests, keep, end_ms));
        if let Some(number) = damaged.last().filter(|number| **number > newest.number) {
            return Err(self.damaged(
                &manifest_name(*number),
                "is damaged: make a new backup before you prune",
            ));
        }
        // An old backup must not give way to one that cannot be restored.
        Listing::new(self).check_complete(&kept[0]).await?;
        let mut chunks = BTreeSet::new();
        let mut needed_after = BTreeMap::new();
        for (manifest, is_oldest) in kept
            .iter()
            .zip(std::iter::once(true).chain(std::iter::repeat(false)))
        {
            for (base, start) in manifest.shards.iter().map(base_of) {
                chunks.extend(base.chunks.iter().map(|chunk| chunk_name(&base, chunk)));
                // A shard that was split off later needs its log from its beginning.
                let after = needed_after.entry(start.shard_id).or_insert(if is_oldest {
                    start.index
                } else {
                    0
                });
                *after = start.index.min(*after);
            }
        }
        let mut files = self.list(BASES).await?;
        files.retain(|file| {
            !chunks.contains(&file.name)
                && backup_of_chunk(&file.name).is_some_and(|number| number <= newest.number)
        });
        // Nor must a shard's old copy give way to a damaged one.
        for (base, start) in kept[0].shards.iter().map(base_of).collect::<Vec<_>>() {
            let folder = format!("{BASES}/{}/", start.shard_id);
            if files.iter().any(|file| file.name.starts_with(&folder)) {
                for chunk in &base.chunks {
                    self.read_chunk(&base, chunk).await?;
                }
            }
        }
        if let Some(oldest) = old.first() {
            self.read_log_between(oldest, &kept[0]).await?;
        }
        let is_unneeded = |name: SegmentName| {
            needed_after
                .get(&name.shard_id)
                .is_some_and(|after| name.last_index <= *after)
        };
        let segments = self.list(LOG).await?.into_iter();
        files
            .extend(segments.filter(|file| {
                SegmentName::parse(&file.name, file.bytes).is_some_and(is_unneeded)
            }));
        let pruned = Pruned {
            backups: old
                .iter()
                .map(|manifest| manifest.number)
                .chain(damaged)
                .collect(),
            files: files.len(),
            bytes: files.iter().map(|file| file.bytes).sum(),
            reaches_back_to_ms: kept[0].at_ms,
        };
        if !dry_run {
            for number in &pruned.backups {
                self.delete(&[manifest_name(*number)]).await?;
            }
            self.delete(&files.into_iter().map(|file| file.name).collect::<Vec<_>>())
                .await?;
        }
        Ok(pruned)
    }

    /// Reads the segments that a backup needs, and an older one does not.
    async fn read_log_between(&self, older: &Manifest, newer: &Manifest) -> Result<(), Failure> {
        let mut log = ArchivedLog::new(self.clone());
        for shard in &newer.shards {
            let shared = older.shards.iter().find(|before| before.base == shard.base);
            let mut cursor = shared.map_or(base_of(shard).1, end_of);
            while cursor.index < end_of(shard).index
                && let Some(segment) = log.read(&cursor, 0).await?
            {
                cursor.finish(&segment);
            }
        }
        Ok(())
    }
}
