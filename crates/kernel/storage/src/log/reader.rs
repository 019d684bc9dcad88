//! Reads entries from segments. Adjacent entries are read together, and each has a separate
//! checksum.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_platform::DiskFile;
use cirrus_proto::internal::v1::LogId;
use parking_lot::Mutex;

use super::entry::{EncodedEntry, damaged, stored_id};
use super::positions::{OnDisk, Position};
use super::segment::SegmentFiles;
use crate::StorageError;

/// Maximum gap between two entries that are read together, in bytes. Reading a header and some
/// padding costs less than another read.
const GAP_BYTES: u64 = 4 << 10;
/// Maximum size of adjacent entries that are read together, in bytes.
const READ_BYTES: u64 = 1 << 20;

/// The position of an entry to read.
pub(super) struct EntryLocation {
    pub(super) index: u64,
    pub(super) position: Position,
    pub(super) file: Arc<dyn DiskFile>,
}

impl EntryLocation {
    fn span(&self) -> Range<u64> {
        let start = u64::from(self.position.offset);
        start..start + u64::from(self.position.length)
    }
}

/// Returns the entries in `range`, up to about `max_bytes`, but at least one.
pub(super) fn read(
    shard_id: u32,
    on_disk: &Mutex<OnDisk>,
    files: &SegmentFiles,
    range: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<Arc<EncodedEntry>>, StorageError> {
    let mut locations: Vec<EntryLocation> = Vec::new();
    {
        // Get the files while holding this lock: a segment is only removed after its entries'
        // positions have changed, so the files still exist.
        let on_disk = on_disk.lock();
        let mut bytes = 0;
        for index in range {
            let missing = || damaged(shard_id, index, "the entry is missing");
            let position = *on_disk.position(index).ok_or_else(missing)?;
            bytes += position.length as usize;
            if bytes > max_bytes && !locations.is_empty() {
                break;
            }
            let file = match locations.last() {
                Some(last) if last.position.segment == position.segment => last.file.clone(),
                _ => files
                    .read()
                    .get(&position.segment)
                    .ok_or_else(missing)?
                    .clone(),
            };
            locations.push(EntryLocation {
                index,
                position,
                file,
            });
        }
    }
    read_locations(shard_id, &locations)
}

/// Reads and checks the entries at these locations. Entries that lie close together in one segment
/// are fetched with a single read.
pub(super) fn read_locations(
    shard_id: u32,
    locations: &[EntryLocation],
) -> Result<Vec<Arc<EncodedEntry>>, StorageError> {
    let mut entries = Vec::with_capacity(locations.len());
    let mut buffer = Vec::new();
    let mut rest = locations;
    while let Some(first) = rest.first() {
        let mut span = first.span();
        let mut count = 1;
        for pair in rest.windows(2) {
            let next = pair[1].span();
            let beside = pair[0].position.segment == pair[1].position.segment
                && next.start >= span.end
                && next.start - span.end <= GAP_BYTES
                && next.end - span.start <= READ_BYTES;
            if !beside {
                break;
            }
            span.end = next.end;
            count += 1;
        }
        buffer.resize((span.end - span.start) as usize, 0);
        first
            .file
            .read_exact_at(&mut buffer, span.start)
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::UnexpectedEof => {
                    damaged(shard_id, first.index, "its segment has been cut off")
                }
                _ => StorageError::Failed(format!(
                    "cannot read the log of shard {shard_id} at index {}: {error}",
                    first.index
                )),
            })?;
        for location in &rest[..count] {
            let start = (location.span().start - span.start) as usize;
            entries.push(check(
                shard_id,
                location,
                &buffer[start..start + location.position.length as usize],
            )?);
        }
        rest = &rest[count..];
    }
    Ok(entries)
}

/// Verifies the checksum and the index of an entry that was read from disk, and returns a copy of
/// it.
fn check(
    shard_id: u32,
    location: &EntryLocation,
    bytes: &[u8],
) -> Result<Arc<EncodedEntry>, StorageError> {
    if crc32c::crc32c(bytes) != location.position.crc {
        return Err(damaged(
            shard_id,
            location.index,
            "the entry does not match its checksum",
        ));
    }
    let LogId { term, index } = stored_id(shard_id, location.index, bytes)?;
    Ok(Arc::new(EncodedEntry {
        term,
        index,
        bytes: Bytes::copy_from_slice(bytes),
    }))
}
