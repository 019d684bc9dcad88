//! The lines that wait to be written to the log. No thread that logs ever waits for the log's
//! reader or its disk.
//!
//! If the queue is full, its oldest lines are dropped. The newest ones thus survive, which say why
//! a process has ended.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cirrus_platform::threads;
use metrics::Counter;
use parking_lot::{Condvar, Mutex};

/// The writer takes about this much at a time.
const BATCH_BYTES: usize = 64 << 10;

/// A flush looks this many times, with this pause, whether all lines are written.
const FLUSH_LOOKS: u32 = 1000;
const FLUSH_PAUSE: Duration = Duration::from_millis(2);

/// A queue of lines, for any number of threads that log, and one that writes.
pub(super) struct LogQueue {
    bytes_max: usize,
    waiting: Mutex<Waiting>,
    has_work: Condvar,
    /// Whether the writer has finished all its work. It is outside the lock for signal handlers.
    is_written: AtomicBool,
    dropped: Counter,
}

#[derive(Default)]
struct Waiting {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
    dropped_lines: u64,
    is_reopening_due: bool,
}

/// What the writer must do next, in this order.
pub(super) struct Batch {
    pub(super) is_reopening_due: bool,
    /// The number of lines that are missing between the last batch and this one.
    pub(super) dropped_lines: u64,
    pub(super) lines: Vec<Box<[u8]>>,
}

impl LogQueue {
    /// Creates a queue that holds `bytes_max`, or a single line that is longer.
    pub(super) fn new(bytes_max: usize) -> LogQueue {
        LogQueue {
            bytes_max,
            waiting: Mutex::default(),
            has_work: Condvar::new(),
            is_written: AtomicBool::new(true),
            dropped: metrics::counter!("cirrus_logging_dropped_lines_total"),
        }
    }

    /// Adds a line, and drops as many old ones as are necessary to make room for it.
    pub(super) fn push(&self, line: Vec<u8>) {
        let line = line.into_boxed_slice();
        let mut waiting = self.waiting.lock();
        while waiting.bytes + line.len() > self.bytes_max
            && let Some(oldest) = waiting.lines.pop_front()
        {
            waiting.bytes -= oldest.len();
            waiting.dropped_lines += 1;
            self.count_dropped_line();
        }

        waiting.bytes += line.len();
        waiting.lines.push_back(line);
        self.is_written.store(false, Ordering::Release);
        self.has_work.notify_one();
    }

    /// Counts a line that will never be written.
    pub(super) fn count_dropped_line(&self) {
        self.dropped.increment(1);
    }

    /// Asks the writer to open its file again.
    pub(super) fn request_reopening(&self) {
        self.waiting.lock().is_reopening_due = true;
        self.has_work.notify_one();
    }

    /// Waits for work. The writer calls this when it has written the previous batch.
    pub(super) fn take(&self) -> Batch {
        let mut waiting = self.waiting.lock();
        while waiting.lines.is_empty() && !waiting.is_reopening_due {
            self.is_written.store(true, Ordering::Release);
            self.has_work.wait(&mut waiting);
        }

        let mut lines = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(line) = waiting.lines.pop_front()
        {
            bytes += line.len();
            lines.push(line);
        }
        waiting.bytes -= bytes;

        Batch {
            is_reopening_due: std::mem::take(&mut waiting.is_reopening_due),
            dropped_lines: std::mem::take(&mut waiting.dropped_lines),
            lines,
        }
    }

    /// Waits until all lines are written, but for no more than about two seconds. It takes no lock
    /// and allocates nothing, so a signal handler may call it.
    pub(super) fn flush(&self) {
        for _ in 0..FLUSH_LOOKS {
            if self.is_written.load(Ordering::Acquire) {
                return;
            }
            threads::sleep(FLUSH_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_keeps_the_newest_lines_and_counts_the_others() {
        let queue = LogQueue::new(4);
        for line in ["a\n", "b\n", "c\n", "d\n", "e\n"] {
            queue.push(line.into());
        }
        let batch = queue.take();
        assert_eq!(batch.dropped_lines, 3);
        assert_eq!(batch.lines.concat(), b"d\ne\n");

        queue.push("longer than the queue\n".into());
        let batch = queue.take();
        assert_eq!(batch.dropped_lines, 0);
        assert_eq!(batch.lines.len(), 1);
    }

    #[test]
    fn a_flush_gives_up_on_a_writer_that_hangs() {
        let queue = LogQueue::new(4);
        queue.push("a\n".into());
        let _never_written = queue.take();
        queue.flush();
        assert!(!queue.is_written.load(Ordering::Acquire));
    }
}
