//! The names of an archive's files. Backups in ascending order share one listing of each folder.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Manifest, ShardBackup};

use crate::backups::{BASES, chunk_name};
use crate::log::{first_gap, segment_folder};
use crate::{Archive, SegmentName, base_of, end_of};

pub(crate) struct Listing<'a> {
    archive: &'a Archive,
    /// By shard: the size of each chunk, by its name.
    chunks: BTreeMap<u32, BTreeMap<String, u64>>,
    segments: BTreeMap<u32, ListedLog>,
    /// By shard: its log is not needed beyond this entry. That of other shards is, to its end.
    last_indexes: BTreeMap<u32, u64>,
}

/// A shard's segments that have entries after an index.
struct ListedLog {
    after_index: u64,
    segments: Arc<[SegmentName]>,
}

impl Archive {
    /// Checks that all files of a backup exist, and returns their size. Lists only the part of the
    /// log that the backup needs.
    pub(crate) async fn check_complete(&self, manifest: &Manifest) -> Result<u64, Failure> {
        let mut listing = Listing::new(self);
        for end in manifest.shards.iter().map(end_of) {
            listing.last_indexes.insert(end.shard_id, end.index);
        }
        listing.check_complete(manifest).await
    }

    pub(crate) fn missing_entry(&self, shard_id: u32, index: u64) -> Failure {
        self.damaged(
            &segment_folder(shard_id),
            format!(
                "lacks the file with entry {index}, so some archived changes are lost; run `cirrus \
                 backup verify`, and create a new full backup"
            ),
        )
    }
}

impl<'a> Listing<'a> {
    pub(crate) fn new(archive: &'a Archive) -> Listing<'a> {
        Listing {
            archive,
            chunks: BTreeMap::new(),
            segments: BTreeMap::new(),
            last_indexes: BTreeMap::new(),
        }
    }

    /// Returns a shard's segments that have entries after an index, and maybe earlier ones. They
    /// are sorted by their last entries.
    pub(crate) async fn segments_after(
        &mut self,
        shard_id: u32,
        after_index: u64,
    ) -> Result<Arc<[SegmentName]>, Failure> {
        if let Some(listed) = self.segments.get(&shard_id)
            && listed.after_index <= after_index
        {
            return Ok(listed.segments.clone());
        }

        let last_index = self.last_indexes.get(&shard_id).copied();
        let segments: Arc<[SegmentName]> = self
            .archive
            .segments_between(shard_id, after_index, last_index.unwrap_or(u64::MAX))
            .await?
            .into();
        let listed = ListedLog {
            after_index,
            segments: segments.clone(),
        };
        self.segments.insert(shard_id, listed);
        Ok(segments)
    }

    /// Checks that all files of a backup exist, and returns their size.
    pub(crate) async fn check_complete(&mut self, manifest: &Manifest) -> Result<u64, Failure> {
        let mut bytes = 0;
        for shard in &manifest.shards {
            bytes += self.check_shard(shard).await?;
        }
        Ok(bytes)
    }

    /// Checks that the chunks of a shard's base exist with their sizes, and the segments that
    /// complete it. Returns their total size.
    async fn check_shard(&mut self, shard: &ShardBackup) -> Result<u64, Failure> {
        let (base, start) = base_of(shard);
        let end = end_of(shard);

        self.list_chunks(end.shard_id).await?;
        for chunk in &base.chunks {
            let name = chunk_name(&base, chunk);
            let problem = match self.chunks[&end.shard_id].get(&name) {
                Some(bytes) if *bytes == chunk.bytes => continue,
                Some(bytes) => format!("has {bytes} bytes instead of {}", chunk.bytes),
                None => "is missing".to_owned(),
            };
            let advice = "use another backup, or create a new full backup";
            return Err(self.archive.damaged(&name, format!("{problem}; {advice}")));
        }

        let segments = self.segments_after(end.shard_id, start.index).await?;
        if let Some(index) = first_gap(&segments, start.index, end.index) {
            return Err(self.archive.missing_entry(end.shard_id, index));
        }

        let log_bytes: u64 = segments
            .iter()
            .filter(|segment| segment.last_index > start.index && segment.after_index < end.index)
            .map(|segment| segment.bytes)
            .sum();
        let base_bytes: u64 = base.chunks.iter().map(|chunk| chunk.bytes).sum();
        Ok(log_bytes + base_bytes)
    }

    /// Lists a shard's chunks, unless that was done before.
    async fn list_chunks(&mut self, shard_id: u32) -> Result<(), Failure> {
        if self.chunks.contains_key(&shard_id) {
            return Ok(());
        }
        let files = self.archive.list(&format!("{BASES}/{shard_id}")).await?;
        let sizes = files.into_iter().map(|file| (file.name, file.bytes));
        self.chunks.insert(shard_id, sizes.collect());
        Ok(())
    }
}
