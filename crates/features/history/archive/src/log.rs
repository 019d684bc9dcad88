//! The archived log: writes and reads its segments.
//!
//! There is no index of the segments, since it could disagree with them. A directory cannot list
//! from a given name on, so there a listing still reads all names in a shard's folder.

use std::collections::HashMap;

use cirrus_proto::internal::v1::{LogCursor, LogSegment};
use cirrus_proto::{Failure, Reason};

use crate::Archive;
use crate::store::Listed;

pub(crate) const LOG: &str = "log";
/// A segment takes no further entries once it has this size before compression.
pub const SEGMENT_BYTES: usize = 4 << 20;
/// Files below this size are merged, and are read several at a time.
const SMALL_BYTES: u64 = 64 << 10;
pub(crate) const READ_AT_ONCE: usize = 16;
/// Small files are merged once this many follow each other.
pub(crate) const MERGED_AT_ONCE: usize = 64;
/// A merged file sorts next to the last of its parts, so it is within this many files of the first.
const OVERLAPPING_MAX: usize = 2 * MERGED_AT_ONCE;
/// A reader tries the listing that it has, and then up to two new ones.
const READ_ATTEMPTS: usize = 3;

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
    pub(crate) fn is_small(&self) -> bool {
        self.bytes < SMALL_BYTES
    }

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

    /// The reverse of [`Self::path`]. Returns `None` for any other file. `bytes` is its size.
    pub(crate) fn parse(path: &str, bytes: u64) -> Option<SegmentName> {
        let below_log = path.strip_prefix(LOG)?.strip_prefix('/')?;
        let (folder, file_name) = below_log.split_once('/')?;

        let mut parts = file_name.split('-');
        let last_index = parts.next()?.parse().ok()?;
        let after_index = parts.next()?.parse().ok()?;
        let clock_ms = parts.next()?.parse().ok()?;
        let name = SegmentName {
            shard_id: folder.parse().ok()?,
            last_index,
            after_index,
            clock_ms,
            has_split: parts.next().is_some(),
            bytes,
        };

        // This refuses other suffixes, and other spellings of the numbers.
        (name.path() == path).then_some(name)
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
        let next = segment_after(segments, index)?;
        index = next.last_index;
        Some(next)
    })
}

/// Returns a segment that has the entry after `index`. `segments` must be sorted.
fn segment_after(segments: &[SegmentName], index: u64) -> Option<SegmentName> {
    let passed_count = segments.partition_point(|segment| segment.last_index <= index);
    let later = &segments[passed_count..];
    let has_next_entry = |segment: &&SegmentName| segment.after_index <= index;

    let nearest = later.iter().take(OVERLAPPING_MAX);
    let furthest_reaching = nearest
        .filter(has_next_entry)
        .max_by_key(|segment| segment.last_index);
    match furthest_reaching {
        Some(segment) => Some(*segment),
        None => later.iter().find(has_next_entry).copied(),
    }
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

impl Archive {
    /// Returns a shard's segments that have entries after `after_index`, sorted by their last
    /// entries. The earlier part of the log costs nothing, however long it is.
    pub async fn segments_after(
        &self,
        shard_id: u32,
        after_index: u64,
    ) -> Result<Vec<SegmentName>, Failure> {
        self.segments_between(shard_id, after_index, u64::MAX).await
    }

    /// Like [`Self::segments_after`], but may leave out segments that begin after `last_index`.
    pub(crate) async fn segments_between(
        &self,
        shard_id: u32,
        after_index: u64,
        last_index: u64,
    ) -> Result<Vec<SegmentName>, Failure> {
        let folder = segment_folder(shard_id);
        // This sorts just before the names of the segments that end with an entry.
        let name_before = |index: u64| format!("{folder}/{index:020}");
        let start = name_before(after_index.saturating_add(1));
        let end = name_before(last_index.saturating_add(1));
        let is_enough = |files: &[Listed]| {
            let wanted_count = files.partition_point(|file| file.name < end);
            files.len() - wanted_count > OVERLAPPING_MAX
        };

        let files = self.list_part(&folder, Some(&start), is_enough).await?;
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
        let bytes = self.write(&name.path(), segment).await?;
        Ok(SegmentName { bytes, ..name })
    }
}

/// Reads the archived log. It lists the next files of a shard when it first needs them, and again
/// when it has reached their end.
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
        // The first attempt uses the cached listing, and later ones list again. Merging deletes
        // files, so a missing file only counts as lost if a new listing has no replacement.
        for attempt in 0..READ_ATTEMPTS {
            let has_new_listing = attempt > 0;
            if has_new_listing {
                let segments = self
                    .archive
                    .segments_between(cursor.shard_id, cursor.index, cursor.index + 1)
                    .await?;
                self.listed.insert(cursor.shard_id, segments);
            }
            let Some(listed) = self.listed.get(&cursor.shard_id) else {
                continue;
            };

            let names = next_to_read(listed, cursor.index, since_ms);
            if names.is_empty() {
                let is_at_end = listed
                    .last()
                    .is_none_or(|last| last.last_index <= cursor.index);
                if is_at_end && has_new_listing {
                    return Ok(None);
                }
                continue;
            }

            let segment = self.read_joined(cursor, &names).await?;
            if segment.last_index > cursor.index {
                return Ok(Some(segment));
            }
        }
        Err(self.lacks_entry_after(cursor))
    }

    /// Reads consecutive files at once, and joins their entries after a cursor. Stops at the first
    /// file that is missing or cannot be read.
    async fn read_joined(
        &self,
        cursor: &LogCursor,
        names: &[SegmentName],
    ) -> Result<LogSegment, Failure> {
        let paths: Vec<String> = names.iter().map(SegmentName::path).collect();
        let reading = paths
            .iter()
            .map(|path| self.archive.read_if_present::<LogSegment>(path));

        let mut joined = LogSegment::empty_at(cursor);
        for outcome in futures::future::join_all(reading).await {
            match outcome {
                Ok(Some(segment)) => joined.append(segment),
                Err(failure) if joined.last_index == cursor.index => return Err(failure),
                // Return the entries that were read so far. The caller may never need this file,
                // and otherwise meets the problem in its next read.
                Ok(None) | Err(_) => break,
            }
        }
        Ok(joined)
    }

    fn lacks_entry_after(&self, cursor: &LogCursor) -> Failure {
        let url = self.archive.url();
        let shard_id = cursor.shard_id;
        let time = cirrus_proto::time_with_ms(cursor.clock_ms);
        let after = if cursor.clock_ms == 0 {
            String::new()
        } else {
            format!(", after {time}")
        };
        let text = format!(
            "the archive at {url} lacks entry {} of shard {shard_id}{after}: the changes were \
             pruned, or never archived. `cirrus backup list` shows which times are available",
            cursor.index + 1
        );
        Failure::new(Reason::HistoryPurged, text)
    }
}

/// Returns the files to read after an index: small ones that follow each other, up to the first
/// large one. Skips files that only have changes before `since_ms`.
fn next_to_read(listed: &[SegmentName], after_index: u64, since_ms: u64) -> Vec<SegmentName> {
    let mut chosen: Vec<SegmentName> = Vec::new();
    for segment in continuation(listed, after_index) {
        if let Some(previous) = chosen.last().copied() {
            // A split is never skipped, since the reader must learn of the new shard.
            let is_skipped = previous.clock_ms < since_ms && !previous.has_split;
            if is_skipped {
                chosen.pop();
            } else if chosen.len() == READ_AT_ONCE || !previous.is_small() {
                break;
            }
        }
        chosen.push(segment);
    }
    chosen
}
