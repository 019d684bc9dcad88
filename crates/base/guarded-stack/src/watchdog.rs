//! The thread that finds stalled work, and makes the reports of all aborted work.
//!
//! It measures processor time, so neither a busy machine nor a slow disk looks like a stall.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;

use crate::signals;
use crate::worker::{WATCHDOG, Worker};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// One sample counts for at most this much. A thread's clock can jump if its virtual machine is
/// paused.
const SAMPLE_CPU_MAX: Duration = Duration::from_millis(200);
/// Stalled work that reaches no safepoint in this much processor time is not inside an allocator,
/// so a signal may interrupt it.
const SAFEPOINT_PATIENCE: Duration = Duration::from_millis(20);

/// What the watchdog last saw of a worker.
#[derive(Clone, Copy)]
struct Sample {
    epoch: u64,
    cpu_time: Duration,
    /// The processor time that this epoch was seen to use.
    used: Duration,
    /// The value of `used` when the worker was marked as stalled.
    marked_at: Option<Duration>,
}

/// Installs the signal handlers, and starts the watchdog. Further calls do nothing.
///
/// # Errors
/// If the system refuses either.
pub fn start_watchdog() -> io::Result<()> {
    static STARTING: Mutex<()> = Mutex::new(());
    let _starting = STARTING.lock();
    if WATCHDOG.get().is_some() {
        return Ok(());
    }

    let watchdog = std::thread::Builder::new()
        .name("watchdog".to_owned())
        .spawn(watch)?;
    // A worker that registered before the thread was known could not wake it.
    WATCHDOG.get_or_init(|| watchdog.thread().clone()).unpark();
    Ok(signals::install()?)
}

/// Samples all workers for ever: reports their aborted work, and stops work that has stalled.
fn watch() {
    let mut samples = BTreeMap::new();
    loop {
        let workers = Worker::all();
        let earlier_samples = std::mem::take(&mut samples);
        for worker in &workers {
            worker.report_if_trapped();
            if let Some(mut sample) = Sample::take(worker, earlier_samples.get(&worker.thread_id)) {
                sample.stop_if_stalled(worker);
                samples.insert(worker.thread_id, sample);
            }
        }

        // A worker wakes this thread when it registers, or waits for a report.
        if workers.is_empty() {
            std::thread::park();
        } else {
            std::thread::park_timeout(SAMPLE_INTERVAL);
        }
    }
}

impl Sample {
    /// Measures a worker, and adds what it has used since the earlier sample. Returns `None` unless
    /// the worker runs supervised work.
    fn take(worker: &Worker, earlier: Option<&Sample>) -> Option<Sample> {
        if worker.allowance_ms() == 0 {
            return None;
        }
        let epoch = worker.epoch();
        let cpu_time = worker.cpu_time()?;

        // Each epoch has its own allowance, so the count begins again with a new one.
        let Some(earlier) = earlier.filter(|earlier| earlier.epoch == epoch) else {
            return Some(Sample {
                epoch,
                cpu_time,
                used: Duration::ZERO,
                marked_at: None,
            });
        };

        // The thread's clock can jump, so one sample only counts up to a limit.
        let used = earlier.used
            + cpu_time
                .saturating_sub(earlier.cpu_time)
                .min(SAMPLE_CPU_MAX);
        Some(Sample {
            cpu_time,
            used,
            ..*earlier
        })
    }

    /// Marks a worker that has used up its allowance, so that its next safepoint aborts the work.
    /// If it then reaches none for a while, interrupts it with a signal.
    fn stop_if_stalled(&mut self, worker: &Worker) {
        // The allowance is 0 if the work has ended since the sample was taken.
        let allowance_ms = worker.allowance_ms();
        let is_overdue = allowance_ms > 0 && self.used >= Duration::from_millis(allowance_ms);
        match self.marked_at {
            None if is_overdue => {
                worker.mark_stalled(self.epoch);
                self.marked_at = Some(self.used);
            }
            Some(marked_at) if self.used >= marked_at + SAFEPOINT_PATIENCE => worker.interrupt(),
            _ => {}
        }
    }
}
