//! Makes the thread of a single-threaded node poll for events for a while before it sleeps.
//!
//! On virtual machines, waking a thread whose processor sleeps takes 25 to 50 µs, and a write needs
//! five or six such wake-ups on its way through the cluster. To avoid them, the thread polls for
//! events instead of sleeping if its recent waits were short. After each poll, it yields the
//! processor to others. The polling window is the time for which it polls before it sleeps. The
//! window adapts like the kernel's halt polling for virtual processors
//! (Documentation/virt/guest-halt-polling.rst): a wait that ended soon after the thread went to
//! sleep doubles the window, and one longer than the window's limit halves it. An idle node's
//! thread therefore sleeps immediately, and a busy one never waits, so it does not poll.
//!
//! tokio runs a callback before it parks its thread. If polling is worthwhile, the callback wakes a
//! task. tokio then runs the task, checks for events without blocking, and calls the callback
//! again. With several threads, the others would try to steal that task, so they never poll.
//!
//! A longer window gains little, and adds latency if other processes are busy, since each yield
//! gives them a time slice.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// The smallest window above zero. A window that would shrink below this becomes zero, and a window
/// of zero grows to this size.
const WINDOW_MIN: Duration = Duration::from_micros(25);

/// If more time than this passes between two polls, the thread has had work in between.
const ROUND_MAX: Duration = Duration::from_micros(5);

/// Creates a runtime with a single thread, which polls for up to `longest` before it sleeps. With
/// zero, it sleeps immediately.
///
/// # Errors
/// Fails if the operating system does not provide what the runtime needs.
pub(crate) fn runtime(longest: Duration) -> std::io::Result<Runtime> {
    polling(Arc::new(Mutex::new(Waiting::new(longest))))
}

/// Creates a runtime that asks `waiting` whether to poll, each time that its thread has no work.
fn polling(waiting: Arc<Mutex<Waiting>>) -> std::io::Result<Runtime> {
    let poll_again = Arc::new(Notify::new());
    let before_sleep = {
        let waiting = waiting.clone();
        let poll_again = poll_again.clone();
        move || {
            if waiting.lock().should_poll(Instant::now()) {
                std::thread::yield_now();
                // With a task to run, tokio checks for events without sleeping.
                poll_again.notify_one();
            }
        }
    };
    let after_check = move || waiting.lock().record_check(Instant::now());

    let runtime = Builder::new_current_thread()
        .enable_all()
        .on_thread_park(before_sleep)
        .on_thread_unpark(after_check)
        .build()?;
    runtime.spawn(keep_busy(poll_again));
    Ok(runtime)
}

/// Waits to be woken, again and again, and does nothing else. Waking this task prevents the thread
/// from sleeping.
async fn keep_busy(woken: Arc<Notify>) {
    loop {
        woken.notified().await;
    }
}

/// A thread's record of its waits.
struct Waiting {
    /// The limit of the window.
    longest: Duration,
    /// How long the thread polls before it sleeps.
    window: Duration,
    /// When the current wait began. Between waits, when the last one began.
    began_at: Option<Instant>,
    /// When the thread last checked for events, with or without sleeping.
    checked_at: Option<Instant>,
}

impl Waiting {
    fn new(longest: Duration) -> Self {
        Waiting {
            longest,
            window: Duration::ZERO,
            began_at: None,
            checked_at: None,
        }
    }

    /// Decides what the thread does when it has no work: returns true if it should poll, and false
    /// if it should sleep.
    fn should_poll(&mut self, now: Instant) -> bool {
        let mut wait_began_at = now;
        if let Some(began_at) = self.began_at
            && let Some(checked_at) = self.checked_at
        {
            let has_worked = now.duration_since(checked_at) > ROUND_MAX;
            if has_worked {
                // The previous wait ended with the last check, and a new one begins now.
                self.adapt_window(checked_at.duration_since(began_at));
            } else {
                wait_began_at = began_at;
            }
        }

        self.began_at = Some(wait_began_at);
        now.duration_since(wait_began_at) < self.window
    }

    fn record_check(&mut self, now: Instant) {
        self.checked_at = Some(now);
    }

    /// Shrinks the window after a wait that no window could have covered, and grows it after one
    /// that a longer window would have covered.
    fn adapt_window(&mut self, waited: Duration) {
        if waited > self.longest {
            self.window = if self.window > WINDOW_MIN {
                self.window / 2
            } else {
                Duration::ZERO
            };
        } else if waited > self.window {
            self.window = (self.window * 2).max(WINDOW_MIN).min(self.longest);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LONGEST: Duration = Duration::from_micros(200);

    /// Simulates waits of these lengths, each followed by work. Returns the polling window after
    /// each wait, in microseconds.
    fn windows(waits_us: &[u64]) -> Vec<u128> {
        let mut waiting = Waiting::new(LONGEST);
        let mut now = Instant::now();
        let windows = waits_us.iter().map(|&wait_us| {
            waiting.should_poll(now);
            now += Duration::from_micros(wait_us);
            waiting.record_check(now);
            now += Duration::from_micros(10);
            waiting.should_poll(now);
            waiting.window.as_micros()
        });
        windows.collect()
    }

    #[test]
    fn short_waits_open_the_window_and_long_ones_close_it() {
        let cases: &[(&[u64], &[u128])] = &[
            (&[100, 100, 100, 100], &[25, 50, 100, 100]),
            (&[190, 190, 190, 190, 190], &[25, 50, 100, 200, 200]),
            (&[2000, 2000], &[0, 0]),
            (
                &[150, 150, 150, 2000, 2000, 2000, 2000],
                &[25, 50, 100, 50, 25, 0, 0],
            ),
            // Waits that end within the window do not change it.
            (&[20, 20, 20], &[25, 25, 25]),
        ];
        for (waits_us, expected) in cases {
            assert_eq!(&windows(waits_us), expected, "{waits_us:?}");
        }
    }

    #[test]
    fn a_wait_polls_until_its_window_is_over() {
        let mut waiting = Waiting {
            window: Duration::from_micros(100),
            ..Waiting::new(LONGEST)
        };
        let start = Instant::now();
        for after_us in [0, 2, 4] {
            let now = start + Duration::from_micros(after_us);
            assert!(waiting.should_poll(now), "after {after_us} us");
            waiting.record_check(now + Duration::from_micros(1));
        }
        waiting.record_check(start + Duration::from_micros(99));
        assert!(
            !waiting.should_poll(start + Duration::from_micros(101)),
            "its time is over"
        );
        assert_eq!(
            waiting.window,
            Duration::from_micros(100),
            "and the wait is not"
        );
    }

    #[test]
    fn without_a_bound_above_zero_it_never_polls() {
        let mut waiting = Waiting::new(Duration::ZERO);
        let mut now = Instant::now();
        for wait_us in [0, 1, 100] {
            assert!(!waiting.should_poll(now));
            now += Duration::from_micros(wait_us);
            waiting.record_check(now);
            now += Duration::from_micros(10);
        }
    }

    #[test]
    fn a_runtime_that_polls_hears_of_threads_and_timers() {
        let longest = Duration::from_secs(60);
        let waiting = Arc::new(Mutex::new(Waiting {
            window: longest,
            ..Waiting::new(longest)
        }));
        let runtime = polling(waiting.clone()).unwrap();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let answering = std::thread::spawn(move || {
            let deadline = Instant::now() + Duration::from_secs(30);
            let mut last = None;
            let mut looks = 0;
            while looks < 10 {
                assert!(
                    Instant::now() < deadline,
                    "{looks} looks for events, and then none"
                );
                let checked_at = waiting.lock().checked_at;
                looks += u32::from(checked_at > last);
                last = checked_at;
                std::thread::yield_now();
            }
            sender.send(looks).unwrap();
        });
        let looks = runtime.block_on(async {
            let looks = receiver.await;
            tokio::time::sleep(Duration::from_millis(2)).await;
            looks
        });
        answering.join().unwrap();
        assert_eq!(looks, Ok(10));
    }
}
