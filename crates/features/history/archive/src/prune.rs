//! Deletes old backups, and the files that only they needed.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Manifest;
use cirrus_proto::v1::Retention;
use cirrus_proto::v1::retention::Rule;

use crate::backups::{BASES, backup_of_chunk, chunk_name, manifest_name};
use crate::store::Listed;
use crate::{Archive, ArchivedLog, base_of, end_of};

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

/// The files that some backups need.
#[derive(Default)]
struct NeededFiles {
    chunk_names: BTreeSet<String>,
    /// By shard: its log is needed after this entry. Of other shards, all of it is.
    log_after_index: BTreeMap<u32, u64>,
}

impl NeededFiles {
    /// Returns what these backups need, which must be in ascending order.
    fn of(manifests: &[Manifest]) -> NeededFiles {
        let mut needed = NeededFiles::default();
        for (position, manifest) in manifests.iter().enumerate() {
            for shard in &manifest.shards {
                let (base, start) = base_of(shard);
                for chunk in &base.chunks {
                    needed.chunk_names.insert(chunk_name(&base, chunk));
                }

                // A shard that the oldest backup lacks was split off later, and needs its log from
                // its beginning.
                let initial_index = if position == 0 { start.index } else { 0 };
                let after_index = needed
                    .log_after_index
                    .entry(start.shard_id)
                    .or_insert(initial_index);
                *after_index = start.index.min(*after_index);
            }
        }
        needed
    }

    /// Whether a file is a chunk that none of the backups needs. A chunk with a number above
    /// `newest_number` stays, since its backup may still be running.
    fn is_obsolete_chunk(&self, file: &Listed, newest_number: u64) -> bool {
        !self.chunk_names.contains(&file.name)
            && backup_of_chunk(&file.name).is_some_and(|number| number <= newest_number)
    }
}

/// Returns the position of the oldest backup to keep. All later ones are kept as well.
fn oldest_to_keep(manifests: &[Manifest], keep: Retention, end_ms: u64) -> usize {
    let oldest = match keep.rule {
        Some(Rule::Backups(count)) => {
            // Automatic backups do not count.
            let mut newest_first = (0..manifests.len())
                .rev()
                .filter(|position| !manifests[*position].automatic);
            newest_first.nth(count.saturating_sub(1) as usize)
        }
        Some(Rule::DurationMs(duration_ms)) => {
            // The first moment of the period needs the last backup before it.
            let period_start_ms = end_ms.saturating_sub(duration_ms);
            manifests
                .iter()
                .rposition(|manifest| manifest.at_ms <= period_start_ms)
        }
        None => None,
    };
    // Without a rule, or with fewer backups than it asks for, all are kept.
    oldest.unwrap_or(0)
}

impl Archive {
    /// Deletes the backups that `keep` does not name or whose manifests are damaged, and all files
    /// that no other backup needs. A cluster may write in the meantime. If this is interrupted,
    /// every backup that is still listed is complete.
    pub async fn prune(&self, keep: Retention, dry_run: bool) -> Result<Pruned, Failure> {
        self.required_marker().await?;
        self.with_retries().prune_files(keep, dry_run).await
    }

    async fn prune_files(&self, keep: Retention, dry_run: bool) -> Result<Pruned, Failure> {
        let (manifests, damaged_numbers) = self.manifests().await?;
        let Some(newest) = manifests.last() else {
            return Ok(Pruned::default());
        };

        // The retention period is measured back from the archive's end, not from now. So no backup
        // is deleted because this clock is wrong, or because the cluster stopped writing long ago.
        let end_ms = self.required_end().await?.reached_ms();
        let (expired, retained) = manifests.split_at(oldest_to_keep(&manifests, keep, end_ms));
        if let Some(&number) = damaged_numbers.last()
            && number > newest.number
        {
            return Err(self.damaged(
                &manifest_name(number),
                "is damaged: make a new backup before you prune",
            ));
        }

        // Delete older backups only if the oldest retained one has all its files.
        let oldest_retained = &retained[0];
        self.check_complete(oldest_retained).await?;
        let needed = NeededFiles::of(retained);
        let mut obsolete_files = self.list(BASES).await?;
        obsolete_files.retain(|file| needed.is_obsolete_chunk(file, newest.number));
        self.check_replacing_bases(oldest_retained, &obsolete_files)
            .await?;
        if let Some(oldest_expired) = expired.first() {
            self.check_log_between(oldest_expired, oldest_retained)
                .await?;
        }

        obsolete_files.extend(self.obsolete_segments(&needed).await?);

        let mut backups: Vec<u64> = expired.iter().map(|manifest| manifest.number).collect();
        backups.extend(damaged_numbers);
        let pruned = Pruned {
            backups,
            files: obsolete_files.len(),
            bytes: obsolete_files.iter().map(|file| file.bytes).sum(),
            reaches_back_to_ms: oldest_retained.at_ms,
        };
        if !dry_run {
            self.delete_backups(&pruned.backups, obsolete_files).await?;
        }
        Ok(pruned)
    }

    /// Returns the segments that end before the needed parts of their logs. Does not list those
    /// parts, which are far longer.
    async fn obsolete_segments(&self, needed: &NeededFiles) -> Result<Vec<Listed>, Failure> {
        let mut obsolete = Vec::new();
        for (&shard_id, &last_unneeded_index) in &needed.log_after_index {
            let segments = self
                .segments_between(shard_id, 0, last_unneeded_index)
                .await?;
            for segment in segments {
                if segment.last_index <= last_unneeded_index {
                    obsolete.push(Listed {
                        name: segment.path(),
                        bytes: segment.bytes,
                    });
                }
            }
        }
        Ok(obsolete)
    }

    /// Verifies a retained backup's chunks by reading them, for each shard whose older chunks are
    /// about to be deleted. An old copy of a shard must not be deleted if the newer one is damaged.
    async fn check_replacing_bases(
        &self,
        manifest: &Manifest,
        obsolete_chunks: &[Listed],
    ) -> Result<(), Failure> {
        for shard in &manifest.shards {
            let (base, start) = base_of(shard);
            let folder = format!("{BASES}/{}/", start.shard_id);
            let loses_chunks = obsolete_chunks
                .iter()
                .any(|file| file.name.starts_with(&folder));
            if loses_chunks {
                for chunk in &base.chunks {
                    self.read_chunk(&base, chunk).await?;
                }
            }
        }
        Ok(())
    }

    /// Deletes the manifests before the other files, so that no listed backup lacks a file.
    async fn delete_backups(&self, numbers: &[u64], files: Vec<Listed>) -> Result<(), Failure> {
        for number in numbers {
            self.delete(&[manifest_name(*number)]).await?;
        }
        let names: Vec<String> = files.into_iter().map(|file| file.name).collect();
        self.delete(&names).await
    }

    /// Reads the segments that a backup needs, and an older one does not. Fails if one is damaged.
    async fn check_log_between(&self, older: &Manifest, newer: &Manifest) -> Result<(), Failure> {
        let mut log = ArchivedLog::new(self.clone());
        for shard in &newer.shards {
            let (_, base_start) = base_of(shard);
            let with_same_base = older.shards.iter().find(|before| before.base == shard.base);
            let mut cursor = with_same_base.map_or(base_start, end_of);
            while cursor.index < end_of(shard).index
                && let Some(segment) = log.read(&cursor, 0).await?
            {
                cursor.finish(&segment);
            }
        }
        Ok(())
    }
}
