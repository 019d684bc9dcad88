//! Decides in which order the reads of a connection are answered when there is little room for
//! answers.
//!
//! The oldest request gets room first. If a request is older than all answers that wait for the
//! client, it is answered even if there is no room. If it had to wait for room, a client that reads
//! answers in the order of its requests would wait for this answer before it reads the others, and
//! no room would ever become free.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How often the first read in the queue checks for room. It must do so because nothing wakes it
/// when another connection frees room.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The waiting answers and reads of one connection. Its requests are numbered in the order in which
/// they arrived.
#[derive(Default)]
pub(crate) struct ReadQueue {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of parts of each request's answer that wait for the client.
    answers: BTreeMap<u64, usize>,
    /// The reads that wait for room, sorted by request, and then by the order in which they began
    /// to wait.
    reads: BTreeMap<(u64, u64), Arc<Notify>>,
    next_ticket: u64,
    /// Whether a read has its turn now.
    is_taken: bool,
}

impl State {
    fn wake_next(&self) {
        if let Some(next) = self.reads.values().next() {
            next.notify_one();
        }
    }
}

/// Lets one read produce a large answer, until this value is dropped.
pub struct ReadPermit<'a>(&'a ReadQueue);

impl Drop for ReadPermit<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_taken = false;
        state.wake_next();
    }
}

/// A read that waits. It leaves the queue when this value is dropped.
struct Queued<'a> {
    queue: &'a ReadQueue,
    key: (u64, u64),
    woken: Arc<Notify>,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.reads.remove(&self.key);
        state.wake_next();
    }
}

impl ReadQueue {
    /// Records that a part of this request's answer waits for the client.
    pub(crate) fn answer_waits(&self, request: u64) {
        *self.state.lock().answers.entry(request).or_default() += 1;
    }

    /// Records that a part of this request's answer was sent or dropped.
    pub(crate) fn answer_left(&self, request: u64) {
        let mut state = self.state.lock();
        if let Some(parts) = state.answers.get_mut(&request) {
            *parts -= 1;
            if *parts == 0 {
                state.answers.remove(&request);
            }
        }
        state.wake_next();
    }

    /// Waits until this request may produce a large answer.
    pub(crate) async fn wait(&self, request: u64, has_room: impl Fn() -> bool) -> ReadPermit<'_> {
        let queued = self.enter(request);
        loop {
            let is_next = {
                let mut state = self.state.lock();
                let is_next = state.reads.keys().next() == Some(&queued.key);
                // A client that reads in order waits for this answer before it frees any room.
                let is_oldest = state
                    .answers
                    .keys()
                    .next()
                    .is_none_or(|oldest| request < *oldest);
                if is_next && !state.is_taken && (is_oldest || has_room()) {
                    state.is_taken = true;
                    return ReadPermit(self);
                }
                is_next
            };

            if is_next {
                // Nothing wakes it when another connection frees room, so it also looks regularly.
                let _ = timeout(CHECK_INTERVAL, queued.woken.notified()).await;
            } else {
                queued.woken.notified().await;
            }
        }
    }

    fn enter(&self, request: u64) -> Queued<'_> {
        let woken = Arc::new(Notify::new());
        let mut state = self.state.lock();
        let key = (request, state.next_ticket);
        state.next_ticket += 1;
        state.reads.insert(key, Arc::clone(&woken));
        Queued {
            queue: self,
            key,
            woken,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_oldest_request_needs_no_room() {
        let queue = ReadQueue::default();
        queue.answer_waits(5);
        queue.answer_waits(5);
        assert!(
            queue.wait(6, || false).now_or_never().is_none(),
            "an older answer waits"
        );
        assert!(
            queue.wait(5, || false).now_or_never().is_none(),
            "its own answer waits"
        );
        let turn = queue.wait(4, || false).now_or_never();
        assert!(
            turn.is_some(),
            "the client may wait for this answer before it takes the others"
        );
        assert!(
            queue.wait(3, || true).now_or_never().is_none(),
            "one read at a time"
        );
        drop(turn);
        queue.answer_waits(4);
        assert!(queue.wait(6, || true).now_or_never().is_some());
        queue.answer_left(4);
        queue.answer_left(5);
        assert!(
            queue.wait(6, || false).now_or_never().is_none(),
            "a part of an older answer still waits"
        );
        queue.answer_left(5);
        assert!(queue.wait(6, || false).now_or_never().is_some());
    }

    #[tokio::test]
    async fn room_goes_to_the_oldest_request() {
        let queue = Arc::new(ReadQueue::default());
        queue.answer_waits(0);
        let (served, mut order) = tokio::sync::mpsc::unbounded_channel();
        let mut reads = Vec::new();
        for request in [3, 1, 2] {
            let queue = Arc::clone(&queue);
            let served = served.clone();
            reads.push(tokio::spawn(async move {
                let _turn = queue.wait(request, || false).await;
                queue.answer_waits(request);
                served.send(request)
            }));
        }
        tokio::task::yield_now().await;
        for request in [1, 2, 3] {
            queue.answer_left(request - 1);
            assert_eq!(order.recv().await, Some(request));
        }
    }
}
