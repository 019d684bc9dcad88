//! Runs a node's background tasks: starts, repeats, wakes and stops them, and reports their
//! failures.
//!
//! ```text
//! start ─► wait ─► run ─► report ─┬─ Ok(Period), Ok(After) ─► wait: for the pause, or until the task is woken
//!                                 ├─ Err ───────────────────► sleep for the backoff, and run again
//!                                 └─ Ok(Done) ──────────────► end
//! ```

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use cirrus_proto::{Advice, Failure};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// When a task runs. Each pause begins when a round has ended, so rounds never overlap or pile up.
#[derive(Clone, Copy, Debug)]
pub struct Cadence {
    period: Duration,
    backoff: Duration,
    starts_at_once: bool,
}

impl Cadence {
    /// Pauses for this long before each round, also before the first one, and after a failed one.
    pub const fn every_ms(period_ms: u64) -> Cadence {
        let period = Duration::from_millis(period_ms);
        Cadence {
            period,
            backoff: period,
            starts_at_once: false,
        }
    }

    /// Pauses for this long after a failed round instead.
    pub const fn backoff_ms(self, backoff_ms: u64) -> Cadence {
        Cadence {
            backoff: Duration::from_millis(backoff_ms),
            ..self
        }
    }

    /// Runs the first round without a pause.
    pub const fn at_once(self) -> Cadence {
        Cadence {
            starts_at_once: true,
            ..self
        }
    }

    /// Returns the usual pause.
    pub const fn period(self) -> Duration {
        self.period
    }
}

/// What follows a round that has worked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The next round, after the usual pause.
    Period,
    /// The next round, after this pause.
    After(Duration),
    /// Nothing: the task ends.
    Done,
}

/// Work that a node repeats in the background.
pub trait Task: Send + 'static {
    /// Names the work in the log, as the subject of "… failed".
    const NAME: &str;
    /// When it runs.
    const CADENCE: Cadence;

    /// Does one round of the work. The future is dropped if the node stops.
    fn run(&mut self) -> impl Future<Output = Result<Next, Failure>> + Send;

    /// Waits until the next round is due. A task that something can wake returns earlier. Nothing
    /// wakes a task after a failure.
    fn wait(&mut self, until: Instant) -> impl Future<Output = ()> + Send {
        tokio::time::sleep_until(until)
    }

    /// Reports a round's outcome. `failure` is `None` if the round has succeeded, and `has_changed`
    /// says whether the previous round ended differently. By default, logs a failure when it first
    /// occurs: a permanent one as an error, and a transient one, such as an election, only for
    /// debugging.
    fn report(&mut self, failure: Option<&Failure>, has_changed: bool) {
        let Some(failure) = failure else {
            return;
        };
        if !has_changed {
            return;
        }

        if failure.is_permanent() {
            tracing::error!(%failure, "{} failed", Self::NAME);
        } else {
            tracing::debug!(%failure, "{} did not succeed; retrying later", Self::NAME);
        }
    }
}

/// Running tasks. Dropping the set stops them.
#[derive(Default)]
pub struct Tasks {
    running: Mutex<JoinSet<()>>,
}

impl Tasks {
    /// Repeats a task until it is done, or the set stops.
    pub fn start<T: Task>(&self, task: T) {
        self.spawn(T::NAME, repeat(task));
    }

    /// Runs work that has no rounds, such as the consumer of a queue. A panic ends only this work,
    /// and is logged with its name.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(work));
    }

    /// With a box, tokio's code for a task is compiled once, and not for each type of `work`.
    fn spawn_boxed(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        let guarded = AssertUnwindSafe(work).catch_unwind().map(move |ended| {
            if ended.is_err() {
                tracing::error!(
                    "the background task \"{name}\" has panicked and stopped; restart the node"
                );
            }
        });
        self.running.lock().spawn(guarded);
    }

    /// Stops all tasks, each at its next `await`.
    pub fn stop(&self) {
        self.running.lock().abort_all();
    }
}

/// Runs a task's rounds at its cadence, until it is done.
async fn repeat<T: Task>(mut task: T) {
    let Cadence {
        period,
        backoff,
        starts_at_once,
    } = T::CADENCE;
    if !starts_at_once {
        task.wait(Instant::now() + period).await;
    }

    let mut last_message = None;
    loop {
        let outcome = task.run().await;

        let failure = outcome.as_ref().err();
        let message = failure.map(|failure| failure.message.clone());
        let has_changed = message != last_message;
        task.report(failure, has_changed);
        last_message = message;

        match outcome {
            Ok(Next::Period) => task.wait(Instant::now() + period).await,
            Ok(Next::After(pause)) => task.wait(Instant::now() + pause).await,
            Ok(Next::Done) => return,
            Err(_) => tokio::time::sleep(backoff).await,
        }
    }
}

/// Logs a failure in one shard, after which a round goes on with the others. A fault is an error.
/// Other failures are normal, for example if leadership has moved or the shard is busy.
pub fn log_failure(shard_id: u32, work: impl Display, failure: &Failure) {
    match failure.advice() {
        Advice::Report => tracing::error!(shard = shard_id, %failure, "{work} failed"),
        _ => tracing::debug!(shard = shard_id, %failure, "{work} did not succeed; retrying later"),
    }
}

/// Pauses between two steps of long work, so that clients get three quarters of the time. `began`
/// is the start of the last step.
pub async fn throttle(began: Instant, pause_max: Duration) {
    let pause = 3 * began.elapsed();
    tokio::time::sleep(pause.min(pause_max)).await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Notify;

    use super::*;

    /// Ends its rounds as it is told, and notes when each ran, and whether its outcome was a
    /// change.
    struct Scripted {
        outcomes: std::vec::IntoIter<Result<Next, Failure>>,
        wake: Arc<Notify>,
        began: Instant,
        rounds: Arc<Mutex<Vec<(u128, bool)>>>,
    }

    impl Task for Scripted {
        const NAME: &str = "a script";
        const CADENCE: Cadence = Cadence::every_ms(100).backoff_ms(1000);

        async fn run(&mut self) -> Result<Next, Failure> {
            self.outcomes.next().unwrap_or(Ok(Next::Period))
        }

        async fn wait(&mut self, until: Instant) {
            let _ = tokio::time::timeout_at(until, self.wake.notified()).await;
        }

        fn report(&mut self, _: Option<&Failure>, has_changed: bool) {
            self.rounds
                .lock()
                .push((self.began.elapsed().as_millis(), has_changed));
        }
    }

    /// Returns the rounds of a task that is woken at one time, and stopped at another.
    async fn rounds(
        outcomes: Vec<Result<Next, Failure>>,
        woken_at_ms: u64,
        stopped_at_ms: u64,
    ) -> Vec<(u128, bool)> {
        let tasks = Tasks::default();
        let wake = Arc::new(Notify::new());
        let rounds = Arc::default();
        let began = Instant::now();
        tasks.start(Scripted {
            outcomes: outcomes.into_iter(),
            wake: wake.clone(),
            began,
            rounds: Arc::clone(&rounds),
        });
        tokio::time::sleep_until(began + Duration::from_millis(woken_at_ms)).await;
        wake.notify_waiters();
        tokio::time::sleep_until(began + Duration::from_millis(stopped_at_ms)).await;
        tasks.stop();
        tokio::time::sleep(Duration::from_secs(10)).await;
        std::mem::take(&mut *rounds.lock())
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_runs_when_it_is_due_or_woken_until_it_is_stopped() {
        let outcomes = vec![Ok(Next::Period), Ok(Next::After(Duration::from_millis(7)))];
        assert_eq!(
            rounds(outcomes, 150, 300).await,
            [(100, false), (150, false), (157, false), (257, false)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_task_backs_off_cannot_be_woken_and_reports_only_changes() {
        let failed = |text| Err(Failure::internal(text));
        let outcomes = vec![failed("a"), failed("a"), failed("b"), Ok(Next::Done)];
        assert_eq!(
            rounds(outcomes, 500, 9000).await,
            [(100, true), (1100, false), (2100, true), (3100, true)]
        );
    }
}
