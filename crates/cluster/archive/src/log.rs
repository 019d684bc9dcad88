//! The archived log: writes, merges and reads its segments.

use std::collections::HashMap;

use cirrus_proto::internal::v1::{LogCursor, LogSegment};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use crate::Archive;

pub(crate) const LOG: &str = "log";
/// A segment takes no further entries once it has this size before compression.
pub const SEGMENT_BYTES: usize = 4 << 20;
/// Files below this size are merged, and are read several at a time.
const SMALL_BYTES: u64 = 64 << 10;
const READ_AT_ONCE: usize = 16;
/// Small files are merged once this many follow each other.
const MERGED_AT_ONCE: usize = 64;

/// What a segment's name says. The last index comes first, so that names sort in the order of the
/// log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentName {
    /// The shard.
    pub shard_id: u32,
    /// The last entry that the segment covers.
    pub last_index: u64,
    /// The segment covers the entries after this one.
    pub after_index: u64,
    /// No change in the segment has a later time.
    pub clock_ms: u64,
    /// Whether one of the entries splits the shard.
    pub has_split: bool,
    /// The file's size.
    pub bytes: u64,
}

pub(crate) fn segment_folder(shard_id: u32) -> String {
    format!("{LOG}/{shard_id}")
}

impl SegmentName {
    pub(crate) fn path(&self) -> String {
        let SegmentName {
            shard_id,
            last_index,
            after_index,
            clock_ms,
            has_split,
            ..
        } = self;
        format!(
            "{LOG}/{shard_id}/{last_index:020}-{after_index}-{clock_ms}{}",
            if *has_split { "-split" } else { "" }
        )
    }

    pub(crate) fn parse(path: &str, bytes: u64) -> Option<SegmentName> {
        let (shard_id, name) = path.strip_prefix(LOG)?.strip_prefix('/')?.split_once('/')?;
        let mut parts = name.split('-');
        let mut number = || parts.next()?.parse().ok();
        let last_index = number()?;
        let after_index = number()?;
        let clock_ms = number()?;
        let shard_id = shard_id.parse().ok()?;
        let has_split = parts.next().is_some();
        Some(SegmentName {
            shard_id,
            last_index,
            after_index,
            clock_ms,
            has_split,
            bytes,
        })
        .filter(|name| name.path() == path)
    }
}

/// Returns the segments that continue the log after an index without a gap. Of overlapping ones, it
/// prefers the one that reaches furthest. `segments` must be sorted.
pub(crate) fn continuation(
    segments: &[SegmentName],
    after_index: u64,
) -> impl Iterator<Item = SegmentName> {
    let mut index = after_index;
    std::iter::from_fn(move || {
        let later = &segments[segments.partition_point(|segment| segment.last_index <= index)..];
        let near = later
            .iter()
            .take(2 * MERGED_AT_ONCE)
            .filter(|segment| segment.after_index <= index);
        let next = near
            .max_by_key(|segment| segment.last_index)
            .or_else(|| later.iter().find(|segment| segment.after_index <= index))?;
        index = next.last_index;
        Some(*next)
    })
}

/// Returns the first entry after `after_index`, up to `last_index`, that no segment covers.
pub(crate) fn first_gap(
    segments: &[SegmentName],
    after_index: u64,
    last_index: u64,
) -> Option<u64> {
    let reached = continuation(segments, after_index)
        .last()
        .map_or(after_index, |segment| segment.last_index);
    (reached < last_index).then_some(reached + 1)
}

/// Returns the small segments with which a shard's log ends, for [`Archive::merge_small`].
pub fn small_end(segments: &[SegmentName]) -> Vec<SegmentName> {
    let follows = |pair: &[SegmentName]| {
        pair[0].bytes < SMALL_BYTES && pair[0].last_index == pair[1].after_index
    };
    let count = segments
        .last()
        .filter(|last| last.bytes < SMALL_BYTES)
        .map_or(0, |_| {
            1 + segments
                .windows(2)
                .rev()
                .take_while(|pair| follows(pair))
                .count()
        });
    segments[segments.len() - count..].to_vec()
}

impl Archive {
    /// Returns a shard's segments, sorted by their last entries.
    pub async fn segments(&self, shard_id: u32) -> Result<Vec<SegmentName>, Failure> {
        let files = self.list(&segment_folder(shard_id)).await?;
        Ok(files
            .iter()
            .filter_map(|file| SegmentName::parse(&file.name, file.bytes))
            .collect())
    }

    /// Writes a segment.
    pub async fn write_segment(&self, segment: LogSegment) -> Result<SegmentName, Failure> {
        let LogSegment {
            shard_id,
            last_index,
            after_index,
            clock_ms,
            ..
        } = segment;
        let name = SegmentName {
            shard_id,
            last_index,
            after_index,
            clock_ms,
            has_split: segment.has_split(),
            bytes: 0,
        };
        Ok(SegmentName {
            bytes: self.write(&name.path(), segment).await?,
            ..name
        })
    }

    /// Adds a new segment to `small`, the small files at the end of a shard's log. If there are
    /// many, replaces them with one file. Otherwise, a shard with few writes would leave thousands
    /// of tiny files a day, and every restore would have to read them.
    pub async fn merge_small(
        &self,
        small: &mut Vec<SegmentName>,
        written: SegmentName,
    ) -> Result<(), Failure> {
        if written.bytes >= SMALL_BYTES
            || small
                .last()
                .is_some_and(|last| last.last_index != written.after_index)
        {
            small.clear();
        }
        small.extend(Some(written).filter(|written| written.bytes < SMALL_BYTES));
        if small.len() < MERGED_AT_ONCE {
            return Ok(());
        }
        let mut merged = None::<LogSegment>;
        let mut replaced = Vec::new();
        let mut bytes = 0;
        let parts = std::mem::take(small);
        for part in &parts {
            // Pruning may have deleted the oldest ones.
            let Some(segment) = self.read_if_present::<LogSegment>(&part.path()).await? else {
                break;
            };
            bytes += segment.encoded_len();
            replaced.push(part.path());
            match &mut merged {
                Some(merged) => merged.append(segment),
                None => merged = Some(segment),
            }
            if bytes >= SEGMENT_BYTES {
                break;
            }
        }
        let Some(merged) = merged.filter(|_| replaced.len() > 1) else {
            return Ok(());
        };
        let name = self.write_segment(merged).await?;
        small.extend(Some(name).filter(|name| name.bytes < SMALL_BYTES));
        small.extend(&parts[replaced.len()..]);
        self.delete(&replaced).await
    }
}

/// Reads the archived log. It lists a shard's files when it first needs them, and again when it has
/// reached their end.
pub struct ArchivedLog {
    archive: Archive,
    listed: HashMap<u32, Vec<SegmentName>>,
}

impl ArchivedLog {
    /// Creates a reader.
    pub fn new(archive: Archive) -> ArchivedLog {
        ArchivedLog {
            archive,
            listed: HashMap::new(),
        }
    }

    /// Returns the next entries after a cursor; `None` at the end of the archive. May leave out
    /// changes before `since_ms`. Fails with HISTORY_PURGED if the archive has later entries, but
    /// not the next one.
    pub async fn read(
        &mut self,
        cursor: &LogCursor,
        since_ms: u64,
    ) -> Result<Option<LogSegment>, Failure> {
        // Files vanish when they are merged, so a missing one is only lost if a new listing has no
        // other.
        for is_fresh in [false, true, true] {
            if is_fresh {
                self.listed.insert(
                    cursor.shard_id,
                    self.archive.segments(cursor.shard_id).await?,
                );
            }
            let listed = self
                .listed
                .get(&cursor.shard_id)
                .map_or(&[][..], Vec::as_slice);
            let next = next_to_read(listed, cursor.index, since_ms);
            if next.is_empty() && is_fresh {
                if listed
                    .last()
                    .is_none_or(|last| last.last_index <= cursor.index)
                {
                    return Ok(None);
                }
                continue;
            }
            let paths: Vec<String> = next.iter().map(SegmentName::path).collect();
            let reading = paths
                .iter()
                .map(|path| self.archive.read_if_present::<LogSegment>(path));
            let mut read = LogSegment::empty_at(cursor);
            for found in futures::future::join_all(reading).await {
                match found {
                    Ok(Some(found)) => read.append(found),
                    Err(failure) if read.last_index == cursor.index => return Err(failure),
                    // The reader may not need the next file.
                    _ => break,
                }
            }
            if read.last_index > cursor.index {
                return Ok(Some(read));
            }
        }
        let url = self.archive.url();
        let shard_id = cursor.shard_id;
        let time = cirrus_proto::time_with_ms(cursor.clock_ms);
        let after = if cursor.clock_ms == 0 {
            String::new()
        } else {
            format!(", after {time}")
        };
        let text = format!(
            "{url} lacks entry {} of shard {shard_id}{after}: it was pruned, or never archived",
            cursor.index + 1
        );
        Err(Failure::new(Reason::HistoryPurged, text))
    }
}

/// Returns one large file or several small ones.
fn next_to_read(listed: &[SegmentName], after_index: u64, since_ms: u64) -> Vec<SegmentName> {
    let mut next: Vec<SegmentName> = Vec::new();
    for segment in continuation(listed, after_index) {
        if next
            .last()
            .is_some_and(|last| last.clock_ms < since_ms && !last.has_split)
        {
            next.pop();
        } else if next.len() == READ_AT_ONCE
            || next.last().is_some_and(|last| last.bytes >= SMALL_BYTES)
        {
            break;
        }
        next.push(segment);
    }
    next
}
