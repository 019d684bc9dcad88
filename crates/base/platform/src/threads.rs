//! Runs work that blocks a thread, for example because it reads files.
//!
//! A real process has threads for that. A simulated node has only the thread of the simulation, so
//! that each run with the same seed is the same. There, blocking work is an ordinary task, which
//! begins after a delay.

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::task::{JoinError, JoinHandle};

use crate::cpu_clock;

thread_local! {
    /// In a simulation, returns how long the next blocking work takes.
    static DELAY: Cell<Option<fn() -> Duration>> = const { Cell::new(None) };
    /// In a simulation of overload, how long a shard takes to evaluate a command.
    static COMMAND_TIME: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Makes everything that this thread starts run on this thread. `delay` returns how long the next
/// blocking work takes. Only the simulator calls this.
pub fn simulate(delay: fn() -> Duration) {
    DELAY.set(Some(delay));
}

/// Whether this thread belongs to a simulation, and must not start other threads.
pub fn are_simulated() -> bool {
    DELAY.get().is_some()
}

/// Waits as long as the work of another thread takes in a simulation. Returns at once in a real
/// process, whose threads take their own time.
pub async fn simulated_delay() {
    if let Some(delay) = DELAY.get() {
        tokio::time::sleep(delay()).await;
    }
}

/// Gives all simulated shards a capacity, by letting each command take this long. With `None`,
/// commands take no time again. Only the simulator calls this.
pub fn simulate_command_time(time: Option<Duration>) {
    COMMAND_TIME.set(time);
}

/// Returns how long a shard must pretend to evaluate each command; `None` in a real process.
#[inline]
pub fn simulated_command_time() -> Option<Duration> {
    COMMAND_TIME.get()
}

/// Runs `work` on a thread for blocking work. It runs to its end, even if the result is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask {
        task: spawn_boxed(Box::new(move || Box::new(work()))),
        result: PhantomData,
    }
}

type AnyResult = Box<dyn Any + Send>;

/// Work that [`spawn_blocking`] has started. Like tokio's `JoinHandle`, it is a future of the
/// work's result, which fails if the work has panicked.
pub struct BlockingTask<T> {
    task: JoinHandle<AnyResult>,
    result: PhantomData<fn() -> T>,
}

impl<T> BlockingTask<T> {
    /// Whether the work has ended.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.task).poll(context))?;
        let result = result.downcast().expect("invariant: the work returns a T");
        Poll::Ready(Ok(*result))
    }
}

/// Does the work of [`spawn_blocking`]. Tokio's code for a task is compiled again for each type of
/// work and of result. With both in boxes, that code is compiled once.
fn spawn_boxed(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    if let Some(next_delay) = DELAY.get() {
        let delay = next_delay();
        return tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            work()
        });
    }
    tokio::task::spawn_blocking(work)
}

/// Starts a thread with a name. A simulation has no other threads, so ask [`are_simulated`] first.
pub fn spawn<T: Send + 'static>(
    name: impl Into<String>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<std::thread::JoinHandle<T>> {
    if are_simulated() {
        return Err(io::Error::other("a simulation has only one thread"));
    }
    std::thread::Builder::new().name(name.into()).spawn(work)
}

/// Lets a thread for blocking work sleep. In a simulation, this takes no time.
pub fn sleep(duration: Duration) {
    if !are_simulated() {
        std::thread::sleep(duration);
    }
}

/// Returns the processor time that this thread has used. In a simulation, work takes none.
pub fn cpu_time() -> Duration {
    if are_simulated() {
        return Duration::ZERO;
    }
    cpu_clock::thread_time()
}

/// Measures the processor time of work on this thread, which it may overstate by less than
/// [`cpu_clock::RECENT`]. Brief work needs hardly any system calls. In a simulation, work takes no
/// time.
pub struct CpuTimer {
    /// `None` in a simulation.
    start: Option<TimerStart>,
}

struct TimerStart {
    at: Instant,
    recent_thread_time: Duration,
}

impl CpuTimer {
    /// Begins to measure.
    #[inline]
    #[allow(clippy::disallowed_methods)]
    pub fn start() -> CpuTimer {
        if are_simulated() {
            return CpuTimer { start: None };
        }

        let at = Instant::now();
        let start = TimerStart {
            at,
            recent_thread_time: cpu_clock::recent_thread_time(at),
        };
        CpuTimer { start: Some(start) }
    }

    /// Returns the time used so far. Call this on the thread that has started the timer.
    #[inline]
    #[allow(clippy::disallowed_methods)]
    pub fn used(&self) -> Duration {
        let Some(start) = &self.start else {
            return Duration::ZERO;
        };
        cpu_clock::used_since(start.recent_thread_time, start.at.elapsed())
    }
}

/// Returns the processor time that all threads of this process have used. In a simulation, work
/// takes none.
pub fn process_cpu_time() -> Duration {
    if are_simulated() {
        return Duration::ZERO;
    }
    cpu_clock::process_time()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_counts_work_and_leaves_out_sleep() {
        let outer_start = cpu_clock::thread_time();
        let timer = CpuTimer::start();
        let work = Duration::from_millis(2);
        let work_start = cpu_clock::thread_time();
        while cpu_clock::thread_time() - work_start < work {}
        sleep(Duration::from_millis(20));

        let used = timer.used();
        let used_max = cpu_clock::thread_time() - outer_start + cpu_clock::RECENT;
        assert!((work..=used_max).contains(&used), "{used:?}");
    }

    #[tokio::test]
    async fn a_simulation_has_one_thread() {
        let here = std::thread::current().id();
        assert_ne!(
            spawn_blocking(|| std::thread::current().id())
                .await
                .unwrap(),
            here
        );
        simulate(|| Duration::ZERO);
        assert_eq!(
            spawn_blocking(|| std::thread::current().id())
                .await
                .unwrap(),
            here
        );
    }
}
