//! The names of an archive's files. Each folder is listed once, however many backups need it.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Manifest, ShardBackup};

use crate::backups::{BASES, chunk_name};
use crate::log::{first_gap, segment_folder};
use crate::{Archive, SegmentName, base_of, end_of};

pub(crate) struct Listing<'a> {
    archive: &'a Archive,
    /// By shard, in ascending order.
    chunks: BTreeMap<u32, Vec<String>>,
    segments: BTreeMap<u32, Arc<[SegmentName]>>,
}

impl<'a> Listing<'a> {
    pub(crate) fn new(archive: &'a Archive) -> Listing<'a> {
        Listing {
            archive,
            chunks: BTreeMap::new(),
            segments: BTreeMap::new(),
        }
    }

    /// Returns a shard's segments, sorted by their last entries.
    pub(crate) async fn segments(&mut self, shard_id: u32) -> Result<Arc<[SegmentName]>, Failure> {
        if !self.segments.contains_key(&shard_id) {
            let listed = self.archive.segments(shard_id).await?;
            self.segments.insert(shard_id, listed.into());
        }
        Ok(self.segments[&shard_id].clone())
    }

    /// Checks that all files of a backup exist, and returns their size.
    pub(crate) async fn check_complete(&mut self, manifest: &Manifest) -> Result<u64, Failure> {
        let mut bytes = 0;
        for shard in &manifest.shards {
            bytes += self.check_shard(shard).await?;
        }
        Ok(bytes)
    }

    /// Checks that the chunks of a shard's base exist, and the segments that complete it. Returns
    /// their size.
    async fn check_shard(&mut self, shard: &ShardBackup) -> Result<u64, Failure> {
        let (base, start) = base_of(shard);
        let end = end_of(shard);

        self.list_chunks(end.shard_id).await?;
        for chunk in &base.chunks {
            let name = chunk_name(&base, chunk);
            if self.chunks[&end.shard_id].binary_search(&name).is_err() {
                return Err(self.archive.damaged(&name, "is missing"));
            }
        }

        let segments = self.segments(end.shard_id).await?;
        if let Some(index) = first_gap(&segments, start.index, end.index) {
            return Err(self.missing_entry(end.shard_id, index));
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
        let names = files.into_iter().map(|file| file.name).collect();
        self.chunks.insert(shard_id, names);
        Ok(())
    }

    pub(crate) fn missing_entry(&self, shard_id: u32, index: u64) -> Failure {
        self.archive.damaged(
            &segment_folder(shard_id),
            format!("lacks the file with entry {index}"),
        )
    }
}
