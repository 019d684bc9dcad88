//! Chooses entries in the oldest segment that are still needed. They are copied to the log's end,
//! so that the segment can be freed. Only a limited amount is copied with each record.

use std::sync::Arc;

use super::Core;
use super::entry::EncodedEntry;
use super::reader::{EntryLocation, read_locations};
use super::space::Space;
use crate::StorageError;

/// Minimum and maximum size of the entries that are moved with one record, in bytes. Within these
/// limits, the moved entries are about as large as the record's own operations, but not larger than
/// a quarter of a segment.
const BYTES_MIN: usize = 64 << 10;
const BYTES_MAX: usize = 4 << 20;

/// Consecutive entries of a shard that are copied to the log's end.
pub(super) struct Run {
    pub(super) shard_id: u32,
    pub(super) entries: Vec<Arc<EncodedEntry>>,
}

/// Chooses the entries to move with a record of `batch_bytes`. If that record is not written
/// afterwards, the log must fail, since `space` already counts these entries as moved.
pub(super) fn collect(
    core: &Core,
    space: &mut Space,
    batch_bytes: usize,
    segment_bytes: u64,
) -> Result<Vec<Run>, StorageError> {
    let mut runs = Vec::new();
    if !space.is_sparse() {
        return Ok(runs);
    }
    let bytes_max = batch_bytes
        .clamp(BYTES_MIN, BYTES_MAX)
        .min((segment_bytes / 4) as usize);
    let mut bytes = 0;
    while bytes < bytes_max
        && let Some((segment, shard_id, (first, last))) = space.oldest()
    {
        let file = core.files.read().get(&segment).cloned();
        let mut locations = Vec::new();
        // The index at which the next call continues; `None` if all of the shard's entries in this
        // segment are moved now.
        let mut next = None;
        for (index, position) in core
            .known_shard(shard_id)?
            .on_disk
            .lock()
            .lying_in(segment, first..=last)
        {
            if bytes >= bytes_max {
                next = Some(index);
                break;
            }
            let file = file.clone().ok_or_else(|| {
                StorageError::Failed(format!(
                    "the log's segment {segment} is not open; this is a bug in Cirrus and no fault \
                     of the disk, please report it"
                ))
            })?;
            bytes += position.length as usize;
            locations.push(EntryLocation {
                index,
                position,
                file,
            });
        }
        let entries = read_locations(shard_id, &locations)?;
        runs.extend(
            entries
                .chunk_by(|a, b| a.index + 1 == b.index)
                .map(|entries| Run {
                    shard_id,
                    entries: entries.to_vec(),
                }),
        );
        space.relocated(shard_id, next);
    }
    Ok(runs)
}
