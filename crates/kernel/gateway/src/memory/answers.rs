//! Limits the memory for answers that clients have not read yet.
//!
//! An answer stays in memory until its last byte is sent, and the client determines how long that
//! takes. The bytes of waiting answers are therefore counted for each connection and for the node.
//! When a connection reaches its limit,
//!
//! - a read that has found a large value drops it, and reads it again once the client has read
//!   enough answers ([`Origin::room_by`]);
//! - the answer to a command is kept until twice the limit is reached, since the command must not
//!   run again to produce it. Above that, answers are dropped ([`ConnectionAnswers::dropped`]).
//!
//! Small answers are never dropped. The limit on open requests per connection is enough for them.
//!
//! A read cannot reserve room beforehand, since its answer's size is unknown. Smaller HTTP/2
//! windows would not help, since the whole answer is in memory anyway.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};
use metrics::Gauge;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::read_queue::{ReadPermit, ReadQueue};

/// Minimum size of a counted answer. Counting needs an allocation, which would noticeably slow down
/// smaller answers.
const COUNTED_FROM_BYTES: usize = 4096;

/// Counts the bytes of answers that wait on all connections of the node.
pub struct Answers {
    /// Maximum number of waiting bytes on one connection.
    connection_bytes_max: usize,
    /// Maximum number of waiting bytes on all connections together. Above it, each connection can
    /// still have one large answer at a time.
    node_bytes_max: usize,
    bytes: AtomicUsize,
    gauge: Gauge,
    memory_gauge: Gauge,
    /// By tenant: the connection whose watchers have last exceeded the node's limit.
    exceeding: Mutex<BTreeMap<u64, Weak<ConnectionAnswers>>>,
}

/// Counts the bytes of answers that wait on one connection.
pub struct ConnectionAnswers {
    answers: Arc<Answers>,
    bytes: AtomicUsize,
    /// When the limit is reached, lets only one read at a time produce a large answer, so that at
    /// most one exceeds the limit.
    reads: ReadQueue,
}

impl Answers {
    /// Creates the limits for each connection and for the node, in bytes.
    pub fn new(connection_bytes_max: usize, node_bytes_max: usize) -> Arc<Answers> {
        let gauge = metrics::gauge!("cirrus_answers_waiting_bytes");
        Arc::new(Answers {
            connection_bytes_max,
            node_bytes_max,
            bytes: AtomicUsize::new(0),
            gauge,
            memory_gauge: metrics::gauge!("cirrus_memory_bytes", "use" => "answers"),
            exceeding: Mutex::default(),
        })
    }

    /// Returns the number of waiting bytes on the whole node.
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Updates the metrics of waiting answers.
    pub fn report(&self) {
        let bytes = self.bytes() as f64;
        self.gauge.set(bytes);
        self.memory_gauge.set(bytes);
    }

    /// Whether the node has reached its limit.
    pub fn is_full(&self) -> bool {
        self.bytes() > self.node_bytes_max
    }
}

impl ConnectionAnswers {
    /// Begins to count for a new connection.
    pub fn new(answers: Arc<Answers>) -> ConnectionAnswers {
        ConnectionAnswers {
            answers,
            bytes: AtomicUsize::new(0),
            reads: ReadQueue::default(),
        }
    }

    /// Returns the number of waiting bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether there is no room for a large answer. A client that has read all its answers always
    /// gets the next one, however much data waits for other clients.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        let bytes = self.bytes();
        bytes > self.answers.connection_bytes_max || (bytes > 0 && self.answers.is_full())
    }

    /// Whether a tenant's watcher may send a large change. One write reaches the watchers of all
    /// connections at once, so only one of the tenant's connections at a time may exceed the node's
    /// limit.
    pub fn has_room_for_change(self: &Arc<Self>, tenant: u64) -> bool {
        if self.is_full() {
            return false;
        }
        if !self.answers.is_full() {
            return true;
        }

        // A connection keeps its tenant's turn until it closes, or its client has read everything.
        let mut exceeding = self.answers.exceeding.lock();
        exceeding.retain(|_, connection| match connection.upgrade() {
            Some(connection) => connection.bytes() > 0,
            None => false,
        });
        let holder = exceeding
            .entry(tenant)
            .or_insert_with(|| Arc::downgrade(self));
        holder.as_ptr() == Arc::as_ptr(self)
    }

    /// Returns a failure if too many bytes are already waiting, so that an answer of this size must
    /// be dropped.
    pub(crate) fn dropped(&self, answer_bytes: impl FnOnce() -> usize) -> Option<Failure> {
        if !self.is_full() {
            return None;
        }

        // A command cannot run again for its answer, so it gets twice the limit while the node has
        // room.
        let connection_bytes_max = self.answers.connection_bytes_max;
        let limit = if self.answers.is_full() {
            connection_bytes_max
        } else {
            2 * connection_bytes_max
        };
        let bytes = self.bytes();
        let answer_bytes = answer_bytes();
        if bytes <= limit || answer_bytes < COUNTED_FROM_BYTES {
            return None;
        }

        let message = format!(
            "the request was executed, but its response of {answer_bytes} bytes was dropped: this \
             connection has {bytes} bytes of unread responses, above the limit of {limit}; read \
             responses sooner, and resend only if the request is safe to repeat"
        );
        let failure = Failure::new(Reason::OutcomeUnknown, message);
        Some(
            failure
                .with("limit", limit)
                .with("actual", bytes)
                .retry_after(Duration::from_secs(1)),
        )
    }

    /// Returns a failure if a command's answer to another node must be dropped. That connection
    /// serves many clients, so it may exceed its own limit until this node has reached its limit.
    pub fn dropped_for_peer(&self, answer_bytes: impl FnOnce() -> usize) -> Option<Failure> {
        if !self.answers.is_full() {
            return None;
        }

        let mut failure = self.dropped(answer_bytes)?;
        failure.message = format!(
            "the request was executed, but its large response was dropped: the shard's leader has \
             {} bytes of unsent responses, above limits.answer_bytes; send fewer such requests at \
             a time, and resend only if the request is safe to repeat",
            self.answers.bytes()
        );
        Some(
            failure
                .with("limit", self.answers.node_bytes_max)
                .with("actual", self.answers.bytes()),
        )
    }

    fn add(&self, request: u64, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.answers.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.reads.answer_waits(request);
    }

    fn remove(&self, request: u64, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.answers.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.reads.answer_left(request);
    }
}

/// A part of an answer. It is counted until the connection frees it, whether or not it was sent.
struct Held {
    bytes: Bytes,
    _unread: Unread,
}

/// Counts bytes that wait for a connection's client, until this is dropped.
pub(crate) struct Unread {
    byte_count: usize,
    origin: Origin,
}

/// The connection on which a request arrived, and the request's number on it.
#[derive(Clone)]
pub struct Origin {
    /// The answers that wait on the connection.
    pub answers: Arc<ConnectionAnswers>,
    /// Requests are numbered in the order in which they arrive.
    pub number: u64,
}

impl Origin {
    /// Counts a part of the request's answer until the returned bytes are freed.
    #[inline]
    pub fn hold(&self, bytes: Bytes) -> Bytes {
        match self.count_unread(bytes.len()) {
            Some(_unread) => Bytes::from_owner(Held { bytes, _unread }),
            None => bytes,
        }
    }

    /// Counts an answer of this size, unless it is small.
    #[inline]
    pub(crate) fn count_unread(&self, byte_count: usize) -> Option<Unread> {
        if byte_count < COUNTED_FROM_BYTES {
            return None;
        }
        self.answers.add(self.number, byte_count);
        Some(Unread {
            byte_count,
            origin: self.clone(),
        })
    }

    /// Whether a read must drop an answer of this size, and wait for room.
    pub fn lacks_room_for(&self, answer_bytes: impl FnOnce() -> usize) -> bool {
        self.answers.is_full() && answer_bytes() >= COUNTED_FROM_BYTES
    }

    /// Waits until the request may produce a large answer. Keep the result while producing it.
    pub(crate) async fn room(&self) -> ReadPermit<'_> {
        self.answers
            .reads
            .wait(self.number, || !self.answers.is_full())
            .await
    }

    /// Waits until the request may produce a large answer. Keep the result while producing it.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED.
    pub async fn room_by(&self, deadline: Instant) -> Result<ReadPermit<'_>, Failure> {
        tokio::time::timeout_at(deadline, self.room())
            .await
            .map_err(|_| {
                let problem = format!(
                    "the request timed out because the client has not read {} bytes of earlier \
                     responses on this connection; read those responses first",
                    self.answers.bytes()
                );
                Failure::new(Reason::DeadlineExceeded, problem)
            })
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.origin
            .answers
            .remove(self.origin.number, self.byte_count);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn connection(answers: &Arc<Answers>) -> Arc<ConnectionAnswers> {
        Arc::new(ConnectionAnswers::new(Arc::clone(answers)))
    }

    fn request(waiting: &Arc<ConnectionAnswers>) -> Origin {
        Origin {
            answers: Arc::clone(waiting),
            number: 0,
        }
    }

    fn answer(waiting: &Arc<ConnectionAnswers>, bytes: usize) -> Bytes {
        request(waiting).hold(vec![0; bytes].into())
    }

    #[test]
    fn what_is_sent_or_given_up_makes_room() {
        let answers = Answers::new(10_000, 15_000);
        let one = connection(&answers);
        let other = connection(&answers);
        let small = answer(&one, COUNTED_FROM_BYTES - 1);
        assert_eq!(answers.bytes(), 0, "small answers are not counted");
        let mut sent = answer(&one, 10_001);
        assert!(one.is_full() && !other.is_full());
        let part = sent.split_to(10_000);
        drop(sent);
        assert!(one.is_full(), "a part keeps the whole in memory");
        let second = answer(&other, 5_000);
        assert!(answers.is_full() && other.is_full(), "the node has no room");
        let third = connection(&answers);
        assert!(!third.is_full(), "who took everything gets an answer");
        drop((part, second, small));
        assert_eq!((answers.bytes(), one.bytes()), (0, 0));
    }

    #[test]
    fn a_tenants_watchers_exceed_the_nodes_limit_on_one_connection_at_a_time() {
        let answers = Answers::new(100_000, 15_000);
        let connections = [(); 10].map(|()| connection(&answers));
        let send =
            |to: &Arc<ConnectionAnswers>| to.has_room_for_change(1).then(|| answer(to, 10_000));
        let mut sent: Vec<Bytes> = connections.iter().filter_map(send).collect();
        assert_eq!(sent.len(), 3);
        assert!(
            connection(&answers).has_room_for_change(2),
            "another tenant does not wait"
        );
        sent.pop();
        assert!(connections[9].has_room_for_change(1));
    }

    #[tokio::test]
    async fn reads_wait_until_the_client_takes_something() {
        let waiting = connection(&Answers::new(10_000, 1_000_000));
        let waits = answer(&waiting, 20_000);
        let later = request(&waiting);
        let read = tokio::spawn(async move { drop(later.room().await) });
        tokio::task::yield_now().await;
        assert!(!read.is_finished());
        drop(waits);
        read.await.unwrap();
    }

    #[test]
    fn an_answer_for_another_node_is_only_dropped_at_the_nodes_limit() {
        let waiting = connection(&Answers::new(10_000, 100_000));
        let _waits = answer(&waiting, 100_000);
        assert_eq!(waiting.dropped_for_peer(|| 5_000), None);
        let _waits_too = answer(&waiting, 5_000);
        assert!(waiting.dropped_for_peer(|| 5_000).is_some());
    }

    #[test]
    fn a_commands_answer_is_dropped_above_twice_the_limit() {
        let waiting = connection(&Answers::new(10_000, 1_000_000));
        let _waits = answer(&waiting, 20_000);
        assert_eq!(waiting.dropped(|| 5_000), None);
        let _waits_too = answer(&waiting, 5_000);
        assert_eq!(waiting.dropped(|| 100), None, "small answers always go");
        let failure = waiting.dropped(|| 5_000).unwrap();
        assert_eq!(failure.reason, Reason::OutcomeUnknown);
        assert!(
            failure.message.contains("25000 bytes") && failure.message.contains("limit of 20000"),
            "{failure}"
        );
    }
}
