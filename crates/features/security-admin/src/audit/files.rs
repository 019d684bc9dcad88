//! The files with a node's audit events. Administrators' requests have their own files, so that no
//! flood of other events pushes them out.
//!
//! A file's name has its kind and the time of its first event. It contains `FollowAuditResponse`s,
//! each preceded by its length.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_platform::{Disk, DiskFile, Kind, OpenMode, SystemDisk};
use cirrus_proto::v1::{AuditEvent, FollowAuditResponse};
use prost::Message as _;

/// Only whole files are deleted. So the kept time and the kept bytes are each spread over at least
/// this many files.
const FILES_MIN: u64 = 16;
const FILE_BYTES_MAX: u64 = 8 << 20;

/// The files of one kind.
pub(super) struct Series {
    directory: PathBuf,
    kind: &'static str,
    keep_ms: u64,
    keep_bytes: u64,
    /// The file that is being written. Each start begins another, so a torn end is never continued.
    open: Option<OpenFile>,
}

struct OpenFile {
    file: Arc<dyn DiskFile>,
    /// The time in its name.
    first_ms: u64,
    bytes: u64,
}

/// A file, and how much of it had been written when it was listed.
pub(super) struct Listed {
    path: PathBuf,
    first_ms: u64,
    bytes: u64,
}

impl Series {
    pub(super) fn new(
        directory: &Path,
        kind: &'static str,
        keep_ms: u64,
        keep_bytes: u64,
    ) -> Series {
        Series {
            directory: directory.to_owned(),
            kind,
            keep_ms,
            keep_bytes,
            open: None,
        }
    }

    pub(super) fn append(
        &mut self,
        events: Vec<AuditEvent>,
        now_ms: u64,
        is_synced: bool,
    ) -> io::Result<()> {
        if events.is_empty() {
            return Ok(());
        }

        // The file is taken out, so that it is not continued after a failed write.
        let mut open = match self.open.take() {
            Some(open) if self.has_room(&open, now_ms) => open,
            old => {
                drop(old);
                self.create_file(now_ms)?
            }
        };

        let encoded = FollowAuditResponse { events }.encode_length_delimited_to_vec();
        open.file.write_all_at(&encoded, open.bytes)?;
        if is_synced {
            open.file.sync_data()?;
        }
        open.bytes += encoded.len() as u64;
        self.open = Some(open);
        Ok(())
    }

    /// Whether a file is young and small enough for more events.
    fn has_room(&self, open: &OpenFile, now_ms: u64) -> bool {
        now_ms < open.first_ms + self.keep_ms / FILES_MIN
            && open.bytes < FILE_BYTES_MAX.min(self.keep_bytes / FILES_MIN)
    }

    /// Deletes old files, and begins the next one.
    fn create_file(&mut self, now_ms: u64) -> io::Result<OpenFile> {
        cirrus_storage::create_directory(&SystemDisk, &self.directory).map_err(io::Error::other)?;
        self.prune(now_ms)?;

        // The names must increase, whatever the clock says.
        let first_ms = match self.list(0)?.last() {
            Some(last) => now_ms.max(last.first_ms + 1),
            None => now_ms,
        };
        let path = self.directory.join(format!("{}-{first_ms:020}", self.kind));
        let file = SystemDisk.open(&path, OpenMode::New)?;
        SystemDisk.sync_directory(&self.directory)?;
        Ok(OpenFile {
            file,
            first_ms,
            bytes: 0,
        })
    }

    /// Returns the files that may have events from a time on, the oldest first.
    pub(super) fn list(&self, since_ms: u64) -> io::Result<Vec<Listed>> {
        let entries = if SystemDisk.exists(&self.directory) {
            SystemDisk.list(&self.directory)?
        } else {
            Vec::new()
        };
        let listed = entries.into_iter().filter_map(|entry| {
            let first_ms = entry
                .name
                .strip_prefix(self.kind)?
                .strip_prefix('-')?
                .parse()
                .ok()?;
            let Kind::File(bytes) = entry.kind else {
                return None;
            };
            Some(Listed {
                path: self.directory.join(entry.name),
                first_ms,
                bytes,
            })
        });
        let mut files: Vec<Listed> = listed.collect();

        // The last file that begins before that time may reach beyond it.
        let first_wanted = files.iter().rposition(|file| file.first_ms < since_ms);
        files.drain(..first_wanted.unwrap_or(0));
        Ok(files)
    }

    /// Deletes the files that are too old, and the oldest ones above the limit on bytes.
    pub(super) fn prune(&mut self, now_ms: u64) -> io::Result<()> {
        let mut bytes = 0;
        for file in self.list(0)?.iter().rev() {
            bytes += file.bytes;
            // A file receives events for up to `keep_ms / FILES_MIN` after its first one, and the
            // last of them must be kept for `keep_ms`, too.
            if bytes > self.keep_bytes
                || file.first_ms + self.keep_ms / FILES_MIN + self.keep_ms < now_ms
            {
                self.open.take_if(|open| open.first_ms == file.first_ms);
                SystemDisk.remove_file(&file.path)?;
            }
        }
        Ok(())
    }
}

impl Listed {
    /// Returns the file's events, up to a torn end. A file that was deleted meanwhile has none.
    pub(super) fn read(&self) -> io::Result<Vec<AuditEvent>> {
        let contents = match SystemDisk.read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        Ok(events_in(
            &contents[..contents.len().min(self.bytes as usize)],
        ))
    }
}

fn events_in(mut contents: &[u8]) -> Vec<AuditEvent> {
    let mut events = Vec::new();
    while !contents.is_empty()
        && let Ok(batch) = FollowAuditResponse::decode_length_delimited(&mut contents)
    {
        events.extend(batch.events);
    }
    events
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_audit_file(contents: &[u8]) {
    events_in(contents);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(series: &Series) -> Vec<u64> {
        series
            .list(0)
            .unwrap()
            .iter()
            .flat_map(|file| file.read().unwrap())
            .map(|event| event.at_ms)
            .collect()
    }

    #[test]
    fn events_are_kept_as_long_as_configured_and_within_their_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let mut by_age = Series::new(directory.path(), "a", 1600, 1 << 20);
        let mut by_size = Series::new(directory.path(), "b", 1 << 40, 160);
        for at_ms in (1000..5000).step_by(50) {
            for series in [&mut by_age, &mut by_size] {
                series
                    .append(
                        vec![AuditEvent {
                            at_ms,
                            ..Default::default()
                        }],
                        at_ms,
                        false,
                    )
                    .unwrap();
            }
        }
        by_age.prune(5000).unwrap();
        assert_eq!(times(&by_age), Vec::from_iter((3300..5000).step_by(50)));
        assert!(times(&by_size).ends_with(&[4900, 4950]) && times(&by_size).len() < 30);
        by_age.prune(7000).unwrap();
        assert_eq!(times(&by_age), [0; 0]);
    }
}
