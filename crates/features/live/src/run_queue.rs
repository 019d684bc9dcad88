//! Limits how many of one user's live queries run at the same time.
//!
//! One write can wake thousands of them. The runtime polls tasks in order, so each step of other
//! users' requests, and each heartbeat, would otherwise wait for all those runs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Enough for the queries of a page to share their round trips to the leader.
const CONCURRENT_RUNS_MAX: usize = 16;

/// The queues of all users who pay for a live query on this node.
#[derive(Default)]
pub(crate) struct RunQueues(Mutex<BTreeMap<Vec<u8>, Weak<RunQueue>>>);

/// The queue of one user. It lasts as long as any of that user's runners.
pub(crate) struct RunQueue {
    permits: Semaphore,
    user: Vec<u8>,
    queues: Arc<RunQueues>,
}

impl RunQueues {
    /// Returns a user's queue, which is created if necessary.
    pub(crate) fn of_user(self: &Arc<Self>, user: &[u8]) -> Arc<RunQueue> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(user).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(RunQueue {
            permits: Semaphore::new(CONCURRENT_RUNS_MAX),
            user: user.to_vec(),
            queues: self.clone(),
        });
        queues.insert(user.to_vec(), Arc::downgrade(&queue));
        queue
    }
}

impl RunQueue {
    /// Waits until a query may run. Keep the permit for the length of the run.
    pub(crate) async fn acquire(&self) -> SemaphorePermit<'_> {
        let permit = self.permits.acquire().await.expect("it is never closed");
        // Runs that never wait would each find a free permit, and follow each other without a gap.
        tokio::task::yield_now().await;
        permit
    }
}

impl Drop for RunQueue {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        // A new queue may already have replaced this one.
        if queues.get(&self.user).map(Weak::strong_count) == Some(0) {
            queues.remove(&self.user);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[tokio::test]
    async fn one_users_runs_do_not_all_go_before_anothers() {
        let queues = Arc::new(RunQueues::default());
        let runs = Arc::new(AtomicUsize::new(0));
        let start = |user: &[u8]| {
            let queue = queues.of_user(user);
            let runs = runs.clone();
            tokio::spawn(async move {
                let _permit = queue.acquire().await;
                runs.fetch_add(1, Relaxed)
            })
        };

        let flood: Vec<_> = (0..1000).map(|_| start(b"eve")).collect();
        let runs_before = start(b"ada").await.expect("it does not panic");
        assert!(runs_before < 100, "{runs_before}");

        for task in flood {
            task.await.expect("it does not panic");
        }
        assert!(queues.0.lock().is_empty());
    }
}
