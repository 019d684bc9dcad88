//! A thread that prepares the next segment before the writer needs it, and recycles or removes
//! freed ones.
//!
//! It works in steps, and each step is durable before the next one begins, so a power cut never
//! leaves a gap between segments.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::{Disk, DiskFile, Kind, OpenMode, threads};

use super::segment::{
    SEGMENT, SPARE, fill_and_name, list, path_of, remove, rename, temporary_path,
};
use crate::StorageError;
use crate::open_files::wait_for_descriptor;

/// Maximum number of freed segments that are kept for reuse under a new number.
pub(super) const SPARES_MAX: usize = 2;

const FULL_DISK_RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(1), Duration::from_millis(500));

type Prepared = Result<Arc<dyn DiskFile>, StorageError>;

enum Request {
    Prepare {
        number: u64,
    },
    Retire {
        number: u64,
        file: Arc<dyn DiskFile>,
    },
}

/// The writer's handle to the thread.
pub(super) struct Preparer {
    worker: Worker,
    asked: bool,
}

enum Worker {
    Thread {
        requests: Option<Sender<Request>>,
        prepared: Receiver<Prepared>,
        thread: Option<JoinHandle<()>>,
    },
    /// In a simulation, which has no threads, the writer does this work itself.
    Writer {
        files: SpareFiles,
        prepared: VecDeque<Prepared>,
    },
}

impl Preparer {
    pub(super) fn start(
        disk: Arc<dyn Disk>,
        directory: PathBuf,
        segment_bytes: u64,
        spares: VecDeque<u64>,
    ) -> Result<Self, StorageError> {
        let mut files = SpareFiles {
            disk,
            directory,
            segment_bytes,
            spares,
            retired: VecDeque::new(),
            needs_sync: false,
        };
        if threads::are_simulated() {
            return Ok(Self {
                worker: Worker::Writer {
                    files,
                    prepared: VecDeque::new(),
                },
                asked: false,
            });
        }
        let (requests, received) = channel();
        let (reply, prepared) = channel();
        // If sending fails, the log is being closed, and nobody is waiting for the answer.
        let serve = move || files.serve_all(&received, |file| drop(reply.send(file)));
        let thread = threads::spawn("cirrus-log-files", serve).map_err(|error| {
            StorageError::Failed(format!("cannot start the log's file thread: {error}"))
        })?;
        let worker = Worker::Thread {
            requests: Some(requests),
            prepared,
            thread: Some(thread),
        };
        Ok(Self {
            worker,
            asked: false,
        })
    }

    /// Requests the next segment, unless it has already been requested.
    pub(super) fn prepare(&mut self, number: u64) {
        if !std::mem::replace(&mut self.asked, true) {
            self.send(Request::Prepare { number });
        }
    }

    /// Returns the next segment. Waits if it is not ready yet, and for as long as the disk has no
    /// room for it, unless the log is closed. A compaction can fill the disk for a moment, and a
    /// log that has failed stops the node for good.
    pub(super) fn take(&mut self, number: u64, is_log_closed: impl Fn() -> bool) -> Prepared {
        let mut retries = FULL_DISK_RETRY.start();
        self.prepare(number);
        loop {
            let error = match self.receive() {
                Ok(file) => return Ok(file),
                Err(error) => error,
            };

            // The first answer may be old, so any error gets a second attempt.
            if retries.attempt() == 1 {
                tracing::warn!(
                    %error,
                    "cannot create the Raft log's next file; retrying. Check this node's disk and \
                     its free space"
                );
            } else if !self.can_wait_out(&error) || is_log_closed() {
                return Err(error);
            }
            threads::sleep(retries.next_pause());
            self.prepare(number);
        }
    }

    /// Whether an error may end while the writer sleeps. Nothing else runs while a writer without a
    /// thread sleeps.
    fn can_wait_out(&self, error: &StorageError) -> bool {
        let has_thread = matches!(self.worker, Worker::Thread { .. });
        has_thread && StorageError::is_full_disk_in(&error.to_string())
    }

    /// Passes on a segment that the log no longer needs, to be recycled or removed.
    pub(super) fn retire(&mut self, number: u64, file: Arc<dyn DiskFile>) {
        self.send(Request::Retire { number, file });
    }

    fn send(&mut self, request: Request) {
        match &mut self.worker {
            // If this fails, the thread has panicked, which the next `receive` reports.
            Worker::Thread { requests, .. } => {
                drop(requests.as_ref().map(|requests| requests.send(request)))
            }
            Worker::Writer { files, prepared } => {
                prepared.extend(files.serve(request));
                while files.put_away_oldest().is_continue() {}
            }
        }
    }

    /// Waits for the segment that was requested last.
    fn receive(&mut self) -> Prepared {
        self.asked = false;
        let received = match &mut self.worker {
            Worker::Thread { prepared, .. } => prepared.recv().ok(),
            Worker::Writer { prepared, .. } => prepared.pop_front(),
        };
        received.unwrap_or_else(|| {
            Err(StorageError::Failed(
                "the log's file thread is gone".to_owned(),
            ))
        })
    }
}

impl Drop for Preparer {
    fn drop(&mut self) {
        let Worker::Thread {
            requests, thread, ..
        } = &mut self.worker
        else {
            return;
        };
        *requests = None;
        if thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(
                "the Raft log's file thread panicked; this is a bug in Cirrus, please report it"
            );
        }
    }
}

/// The thread's data.
struct SpareFiles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    segment_bytes: u64,
    spares: VecDeque<u64>,
    /// Freed segments that still have to be recycled or removed, oldest first.
    retired: VecDeque<(u64, Arc<dyn DiskFile>)>,
    /// Whether the last freed segment has lost its name, but that is not durable yet.
    needs_sync: bool,
}

impl SpareFiles {
    /// Serves requests until the log is closed, and puts freed segments away in between.
    ///
    /// A purge frees many segments at once, and a file system that discards their blocks needs
    /// 10 ms or more to remove each. All shards' writes may be waiting for the next segment
    /// meanwhile, so that request goes first.
    fn serve_all(&mut self, requests: &Receiver<Request>, mut deliver: impl FnMut(Prepared)) {
        while let Ok(request) = requests.recv() {
            let mut next = Some(request);
            loop {
                if let Some(request) = next {
                    self.serve(request).into_iter().for_each(&mut deliver);
                } else if self.put_away_oldest().is_break() {
                    break;
                }
                next = requests.try_recv().ok();
            }
        }
    }

    /// Returns the prepared segment if one was requested. A freed segment is only queued.
    fn serve(&mut self, request: Request) -> Option<Prepared> {
        match request {
            Request::Prepare { number } => Some(self.prepare(number)),
            Request::Retire { number, file } => {
                self.retired.push_back((number, file));
                None
            }
        }
    }

    fn prepare(&mut self, number: u64) -> Prepared {
        let prepared = self.recycle_or_create(number);
        if prepared.is_ok() || self.retired.is_empty() {
            return prepared;
        }

        // The disk may be full of freed segments. Waiting for them is better than failing the log.
        while self.put_away_oldest().is_continue() {}
        self.recycle_or_create(number)
    }

    fn recycle_or_create(&mut self, number: u64) -> Prepared {
        if self.spares.is_empty() {
            // Try to turn a freed segment into a spare, which is much faster than filling a new
            // file. The result does not matter: without a spare, a new file is created below.
            let _ = self.put_away_oldest();
        }

        let Some(spare) = self.spares.pop_front() else {
            return self.create(number);
        };
        let path = path_of(&self.directory, number, SEGMENT);
        rename(&*self.disk, &path_of(&self.directory, spare, SPARE), &path)?;
        self.sync_directory()?;
        self.open(&path, OpenMode::Existing)
    }

    fn create(&self, number: u64) -> Prepared {
        let directory = &self.directory;
        let file = self.open(&temporary_path(directory), OpenMode::Empty)?;
        fill_and_name(&*self.disk, directory, &*file, number, self.segment_bytes)?;
        self.sync_directory()?;
        Ok(file)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Prepared {
        wait_for_descriptor(|| self.disk.open(path, mode)).map_err(StorageError::file("open", path))
    }

    fn sync_directory(&self) -> Result<(), StorageError> {
        wait_for_descriptor(|| self.disk.sync_directory(&self.directory))
            .map_err(StorageError::file("fsync directory", &self.directory))
    }

    /// Recycles or removes the oldest freed segment. Returns `Break` if there is none, or after a
    /// failure. A failure only wastes disk space, so the thread tries again after the next request.
    fn put_away_oldest(&mut self) -> ControlFlow<()> {
        // If a later segment were gone after a power cut, but not this one, the log had a gap.
        self.sync_if_needed()?;

        let Some((number, file)) = self.retired.pop_front() else {
            return ControlFlow::Break(());
        };
        if let Err(error) = self.put_away(number, &file) {
            tracing::warn!(%error, "could not remove an unused file of the Raft log; retrying");
            self.retired.push_front((number, file));
            return ControlFlow::Break(());
        }

        // The file no longer has its name, so only the fsync can be repeated after a failure.
        self.needs_sync = true;
        self.sync_if_needed()
    }

    /// Makes the removal of the last freed segment durable. Returns `Break` after a failure.
    fn sync_if_needed(&mut self) -> ControlFlow<()> {
        if !self.needs_sync {
            return ControlFlow::Continue(());
        }
        if let Err(error) = self.sync_directory() {
            tracing::warn!(
                %error,
                "could not fsync the removal of an unused file of the Raft log; check this node's \
                 disk"
            );
            return ControlFlow::Break(());
        }

        self.needs_sync = false;
        ControlFlow::Continue(())
    }

    /// Keeps a freed segment as a spare if it can be reused and there are too few spares. Otherwise
    /// deletes it.
    fn put_away(&mut self, number: u64, file: &Arc<dyn DiskFile>) -> Result<(), StorageError> {
        let path = path_of(&self.directory, number, SEGMENT);
        let length = file
            .bytes()
            .map_err(StorageError::file("read the size of", &path))?;
        // Do not reuse a file while a reader uses it, since its contents must not change.
        let unused = Arc::strong_count(file) == 1;
        if unused && length == self.segment_bytes && self.spares.len() < SPARES_MAX {
            rename(&*self.disk, &path, &path_of(&self.directory, number, SPARE))?;
            self.spares.push_back(number);
        } else {
            remove(&*self.disk, &path)?;
        }
        Ok(())
    }
}

/// Keeps the usable spare segments from an earlier run of the node, and removes all other spare
/// segments.
pub(super) fn keep_spares(
    disk: &dyn Disk,
    directory: &Path,
    segment_bytes: u64,
) -> Result<VecDeque<u64>, StorageError> {
    let mut kept = VecDeque::new();
    for number in list(disk, directory, SPARE)? {
        let path = path_of(directory, number, SPARE);
        let kind = disk
            .kind(&path)
            .map_err(StorageError::file("read the size of", &path))?;
        if kind == Kind::File(segment_bytes) && kept.len() < SPARES_MAX {
            kept.push_back(number);
        } else {
            remove(disk, &path)?;
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::{AtomicBool, Ordering};

    use cirrus_platform::{FaultyDisk, SystemDisk};

    use super::*;
    use crate::log::segment::create;

    const BYTES: u64 = 4096;

    fn segment(directory: &Path, number: u64) -> Arc<dyn DiskFile> {
        let file = create(&SystemDisk, directory, number, BYTES).unwrap();
        file.write_all_at(b"what was there", 0).unwrap();
        file
    }

    fn start(directory: &Path) -> Preparer {
        Preparer::start(
            Arc::new(SystemDisk),
            directory.to_owned(),
            BYTES,
            VecDeque::new(),
        )
        .unwrap()
    }

    #[test]
    fn a_file_that_a_reader_holds_is_not_used_again() {
        let directory = tempfile::tempdir().unwrap();
        let held = segment(directory.path(), 1);
        let mut preparer = start(directory.path());
        preparer.retire(1, held.clone());
        let next = preparer.take(2, || false).unwrap();
        next.write_all_at(b"something else", 0).unwrap();
        let mut read = [0; 14];
        held.read_exact_at(&mut read, 0).unwrap();
        assert_eq!(&read, b"what was there");
        assert!(!path_of(directory.path(), 1, SEGMENT).exists());
    }

    /// Serves a purge of segments 1 to 5 that is followed by a request for segment 6.
    fn serve_purge(directory: &Path, deliver: impl FnMut(Prepared)) {
        let (requests, received) = channel();
        for number in 1..=5 {
            requests
                .send(Request::Retire {
                    number,
                    file: segment(directory, number),
                })
                .unwrap();
        }
        requests.send(Request::Prepare { number: 6 }).unwrap();
        drop(requests);

        let mut files = SpareFiles {
            disk: Arc::new(SystemDisk),
            directory: directory.to_owned(),
            segment_bytes: BYTES,
            spares: VecDeque::new(),
            retired: VecDeque::new(),
            needs_sync: false,
        };
        files.serve_all(&received, deliver);
    }

    #[test]
    fn freed_files_are_used_again_and_few_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let mut read = [0; 14];
        serve_purge(directory.path(), |next| {
            next.unwrap().read_exact_at(&mut read, 0).unwrap()
        });

        assert_eq!(&read, b"what was there");
        assert_eq!(list(&SystemDisk, directory.path(), SEGMENT).unwrap(), [6]);
        assert_eq!(list(&SystemDisk, directory.path(), SPARE).unwrap(), [2, 3]);
    }

    #[test]
    fn the_writer_does_not_wait_for_the_removal_of_freed_files() {
        let directory = tempfile::tempdir().unwrap();
        let mut segments_at_delivery = Vec::new();
        serve_purge(directory.path(), |_| {
            segments_at_delivery = list(&SystemDisk, directory.path(), SEGMENT).unwrap()
        });

        assert_eq!(segments_at_delivery, [2, 3, 4, 5, 6]);
    }

    #[test]
    fn freed_files_are_put_away_before_a_request_fails() {
        let directory = tempfile::tempdir().unwrap();
        // No new file can be created, and a reader holds the oldest freed one.
        let held = segment(directory.path(), 1);
        let unused = segment(directory.path(), 2);
        std::fs::create_dir(temporary_path(directory.path())).unwrap();
        let mut files = SpareFiles {
            disk: Arc::new(SystemDisk),
            directory: directory.path().to_owned(),
            segment_bytes: BYTES,
            spares: VecDeque::new(),
            retired: VecDeque::from([(1, held.clone()), (2, unused)]),
            needs_sync: false,
        };

        files.prepare(3).unwrap();
        assert_eq!(list(&SystemDisk, directory.path(), SEGMENT).unwrap(), [3]);
    }

    #[test]
    fn freed_files_are_put_away_again_after_a_failed_sync_of_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let syncs_fail = Arc::new(AtomicBool::new(true));
        let fails = syncs_fail.clone();
        let disk = FaultyDisk::for_directories(move || {
            if fails.load(Ordering::Relaxed) {
                return Err(std::io::Error::other("the disk is busy"));
            }
            Ok(())
        });
        let mut files = SpareFiles {
            disk: Arc::new(disk),
            directory: directory.path().to_owned(),
            segment_bytes: BYTES,
            spares: VecDeque::new(),
            retired: (1..=4)
                .map(|number| (number, segment(directory.path(), number)))
                .collect(),
            needs_sync: false,
        };
        let segments = || list(&SystemDisk, directory.path(), SEGMENT).unwrap();

        assert!(files.put_away_oldest().is_break());
        assert!(files.put_away_oldest().is_break());
        assert_eq!(segments(), [2, 3, 4], "each step waits for the one before");

        syncs_fail.store(false, Ordering::Relaxed);
        while files.put_away_oldest().is_continue() {}
        assert!(segments().is_empty());
    }

    #[test]
    fn what_failed_ahead_of_need_is_tried_again_when_it_is_needed() {
        let directory = tempfile::tempdir().unwrap();
        let obstacle = temporary_path(directory.path());
        std::fs::create_dir(&obstacle).unwrap();
        let mut preparer = start(directory.path());
        preparer.prepare(1);
        assert!(preparer.receive().is_err());
        // This request fails as well, but its result stays unread until `take` reads it and tries
        // again.
        preparer.prepare(1);
        assert!(preparer.take(1, || false).is_err());
        std::fs::remove_dir(&obstacle).unwrap();
        assert_eq!(preparer.take(1, || false).unwrap().bytes().unwrap(), BYTES);
    }
}
