//! One node's open windows and activities.
//!
//! A window counts every request. Sampling would miss the rare slow statement.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use cirrus_proto::internal::v1::NodeActivity;
use cirrus_proto::{Failure, Reason, v1};
use parking_lot::Mutex;

use crate::activity::KillableWork;
use crate::handlers::HandlerRun;
use crate::kills::KilledAttempt;
use crate::tally::Tally;

/// Each open window makes every request a little slower.
const WINDOWS_MAX: usize = 8;
/// Maximum number of rows in each of a window's tables.
const ROWS_MAX: usize = 1024;
/// More than a node uses, so that an id from before a restart matches nothing after it.
const NUMBERS_PER_MS: u64 = 1024;

type HandlerListener = Box<dyn Fn(&HandlerRun<'_>) + Send + Sync>;

/// One node's open windows and activities.
pub struct Monitor {
    node_id: u64,
    next_number: AtomicU64,
    /// Saves requests the lock of `windows` in the usual case.
    is_observed: AtomicBool,
    windows: Mutex<BTreeMap<u64, Tally>>,
    /// Each kind of work has its own limit, and these bound the map.
    activities: Mutex<BTreeMap<u64, Arc<KillableWork>>>,
    handler_listener: OnceLock<HandlerListener>,
}

impl Monitor {
    /// Creates the monitor of a node that starts at this time, in Unix milliseconds.
    pub fn new(node_id: u64, now_ms: u64) -> Arc<Monitor> {
        Arc::new(Monitor {
            node_id,
            next_number: AtomicU64::new(now_ms.wrapping_mul(NUMBERS_PER_MS)),
            is_observed: AtomicBool::new(false),
            windows: Mutex::default(),
            activities: Mutex::default(),
            handler_listener: OnceLock::new(),
        })
    }

    /// Whether a window is open. Check this before preparing anything for [`Self::record`].
    #[inline]
    pub fn is_observed(&self) -> bool {
        self.is_observed.load(Relaxed)
    }

    /// Calls `count` for each open window.
    pub fn record(&self, count: impl FnMut(&mut Tally)) {
        self.windows.lock().values_mut().for_each(count);
    }

    /// Begins to count.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if too many windows are open.
    pub fn open_window(&self) -> Result<Window<'_>, Failure> {
        let mut windows = self.windows.lock();
        if windows.len() >= WINDOWS_MAX {
            let text = format!(
                "{WINDOWS_MAX} monitoring requests are already running on this node, which is the \
                 limit; retry later"
            );
            return Err(Failure::new(Reason::TooManyRequests, text).with("limit", WINDOWS_MAX));
        }

        let number = self.next_number.fetch_add(1, Relaxed);
        windows.insert(number, Tally::new(ROWS_MAX));
        self.is_observed.store(true, Relaxed);
        Ok(Window {
            monitor: self,
            number,
        })
    }

    fn close_window(&self, number: u64) -> Option<Tally> {
        let mut windows = self.windows.lock();
        let tally = windows.remove(&number);
        self.is_observed.store(!windows.is_empty(), Relaxed);
        tally
    }

    /// Lists some work until the result is dropped. The listing's age is that until now.
    pub fn register(self: &Arc<Self>, listing: v1::Activity) -> Registration {
        let number = self.next_number.fetch_add(1, Relaxed);
        let activity = Arc::new(KillableWork::new(listing));
        self.activities.lock().insert(number, activity.clone());
        Registration {
            monitor: self.clone(),
            number,
            activity,
        }
    }

    /// Sets the function that hears of each handler's run. Further calls do nothing.
    pub fn on_handler_run(&self, listener: impl Fn(&HandlerRun<'_>) + Send + Sync + 'static) {
        self.handler_listener.get_or_init(|| Box::new(listener));
    }

    /// Passes a run to the listener, whether or not a window is open.
    pub fn note_handler_run(&self, run: &HandlerRun<'_>) {
        if let Some(listener) = self.handler_listener.get() {
            listener(run);
        }
    }

    /// Returns the number of activities.
    pub fn activity_count(&self) -> usize {
        self.activities.lock().len()
    }

    /// Describes the oldest activities.
    pub fn activities(&self, limit: usize) -> Vec<NodeActivity> {
        // Descriptions take time, during which others must be able to register.
        let activities = self.activities.lock().clone();
        activities
            .iter()
            .take(limit)
            .map(|(number, activity)| activity.report(self.node_id, *number))
            .collect()
    }

    /// Kills the activity with the number in its id. Returns `None` if it is too late for that.
    pub fn kill(&self, number: u64) -> Option<KilledAttempt> {
        let activities = self.activities.lock();
        let found = activities.get(&number)?;
        found.kill().then(|| found.attempt())
    }
}

/// A time during which the node counts. Dropping this ends it.
pub struct Window<'m> {
    monitor: &'m Monitor,
    number: u64,
}

impl Window<'_> {
    /// Returns what was counted.
    pub fn close(self) -> Tally {
        let tally = self.monitor.close_window(self.number);
        tally.expect("only a window itself removes its tally")
    }
}

impl Drop for Window<'_> {
    fn drop(&mut self) {
        self.monitor.close_window(self.number);
    }
}

/// Keeps some [`KillableWork`] listed.
pub struct Registration {
    monitor: Arc<Monitor>,
    number: u64,
    activity: Arc<KillableWork>,
}

impl Registration {
    /// Returns the activity for another task or thread. That does not keep it listed.
    pub fn share(&self) -> Arc<KillableWork> {
        self.activity.clone()
    }
}

impl Deref for Registration {
    type Target = KillableWork;

    fn deref(&self) -> &KillableWork {
        &self.activity
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.monitor.activities.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_are_limited_and_leave_nothing_behind() {
        let monitor = Monitor::new(1, 0);
        let windows: Vec<_> = std::iter::from_fn(|| monitor.open_window().ok()).collect();
        assert_eq!(windows.len(), WINDOWS_MAX);
        assert!(monitor.is_observed());

        drop(windows);
        assert!(!monitor.is_observed());
        assert!(monitor.windows.lock().is_empty());
    }
}
