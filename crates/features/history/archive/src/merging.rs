//! Replaces many small segments with one. Otherwise, a shard with few writes would leave thousands
//! of tiny files a day, and every restore would have to read them.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::LogSegment;
use prost::Message as _;

use crate::log::{MERGED_AT_ONCE, READ_AT_ONCE};
use crate::{Archive, SEGMENT_BYTES, SegmentName};

/// Small files of one shard's log that follow each other without a gap, and wait to be merged.
#[derive(Default)]
pub struct SmallSegments(Vec<SegmentName>);

impl SmallSegments {
    /// Notes a segment that was just written.
    pub fn add(&mut self, written: SegmentName) {
        if !written.is_small() || !self.is_continued_by(&written) {
            self.0.clear();
        }
        if written.is_small() {
            self.0.push(written);
        }
    }

    fn is_continued_by(&self, next: &SegmentName) -> bool {
        let last = self.0.last();
        last.is_none_or(|last| last.last_index == next.after_index)
    }

    /// Removes and returns the oldest files, once there are enough for [`Archive::merge`].
    ///
    /// The shard's newest base begins after the entry `base_start_index`. Files that end before
    /// that stay apart, so that pruning can delete them. They may have the names of erased users.
    pub fn take_batch(&mut self, base_start_index: u64) -> Option<SmallSegments> {
        self.0
            .retain(|segment| segment.last_index > base_start_index);
        if self.0.len() < MERGED_AT_ONCE {
            return None;
        }
        Some(SmallSegments(self.0.drain(..MERGED_AT_ONCE).collect()))
    }

    /// Takes back what a merge has left, unless a large file or a gap has come since.
    pub fn put_back(&mut self, mut rest: SmallSegments) {
        let adjoins = self.0.first().is_none_or(|next| rest.is_continued_by(next));
        if adjoins {
            rest.0.append(&mut self.0);
            *self = rest;
        }
    }
}

impl Archive {
    /// Replaces the oldest of these files with one, up to the size of a segment. Returns the files
    /// that can still be merged later.
    pub async fn merge(&self, batch: SmallSegments) -> Result<SmallSegments, Failure> {
        let parts = batch.0;
        let mut segments = self.read_oldest(&parts).await?.into_iter();
        let (replaced, remaining) = parts.split_at(segments.len());

        // The new file would have the name of an only part, and be deleted with it.
        let Some(mut merged) = segments.next().filter(|_| replaced.len() > 1) else {
            return Ok(SmallSegments::default());
        };
        for segment in segments {
            merged.append(segment);
        }
        let merged_name = self.write_segment(merged).await?;
        let replaced_paths: Vec<String> = replaced.iter().map(SegmentName::path).collect();
        self.delete(&replaced_paths).await?;

        let mut rest = SmallSegments::default();
        rest.add(merged_name);
        rest.0.extend(remaining);
        Ok(rest)
    }

    /// Reads the first of these files, up to the size of a segment.
    async fn read_oldest(&self, parts: &[SegmentName]) -> Result<Vec<LogSegment>, Failure> {
        let mut segments = Vec::new();
        let mut bytes = 0;
        for group in parts.chunks(READ_AT_ONCE) {
            let paths: Vec<String> = group.iter().map(SegmentName::path).collect();
            let reading = paths
                .iter()
                .map(|path| self.read_if_present::<LogSegment>(path));

            for outcome in futures::future::join_all(reading).await {
                // Pruning may have deleted the oldest ones.
                let Some(segment) = outcome? else {
                    return Ok(segments);
                };
                bytes += segment.encoded_len();
                segments.push(segment);
                if bytes >= SEGMENT_BYTES {
                    return Ok(segments);
                }
            }
        }
        Ok(segments)
    }
}
