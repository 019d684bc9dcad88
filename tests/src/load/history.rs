//! Records the operations of concurrent clients, in an order that the checker can trust.
//!
//! The recorder takes a number, called a tick, from a shared counter before a client sends an
//! operation, and another one after the answer has arrived. Therefore `a.returned < b.invoked`
//! holds only if `a` had really ended before `b` began. Unlike a clock, the counter never gives two
//! events the same number.
//!
//! An operation whose outcome is unknown, because the connection broke or the request timed out,
//! has no return: it may take effect at any later moment, or never. An operation that was certainly
//! refused is left out of the history.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// An operation on one key. Values are decimal numbers, so that all kinds of operations can use the
/// same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Reads the value.
    Get,
    /// Stores a value.
    Put(i64),
    /// Removes the value.
    Delete,
    /// Stores `new` if the value is `expected` (`None`: if there is no value).
    Cas {
        /// Value that the key must have.
        expected: Option<i64>,
        /// Value to store.
        new: i64,
    },
    /// Adds a number to the value, with `Increment` or with a procedure that does the same. A
    /// missing value counts as 0.
    Add(i64),
}

/// The answer that the client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The value that a get found.
    Value(Option<i64>),
    /// A put has stored its value.
    Stored,
    /// Whether a delete removed a value.
    Deleted(bool),
    /// A compare-and-swap has stored its value.
    Swapped,
    /// A compare-and-swap stored nothing. It found this value instead of the expected one.
    Found(Option<i64>),
    /// The sum after an addition.
    Sum(i64),
}

/// One operation on one key, as its client saw it.
#[derive(Clone, Debug)]
pub struct Event {
    /// The client's number, which helps people to read a history. The checker ignores it.
    pub client: usize,
    /// The operation.
    pub operation: Operation,
    /// Tick that was taken just before the client sent the request.
    pub invoked: u64,
    /// Tick after the answer arrived, and the answer. `None` if the outcome is unknown.
    pub returned: Option<(u64, Outcome)>,
    /// Time from the recorder's start until the client sent the request. Tests use it to measure
    /// outages, but the checker ignores it.
    pub at: Duration,
    /// Time from the recorder's start until the client's call ended.
    pub ended: Duration,
}

impl Event {
    /// Whether the operation was acknowledged, and stored or deleted a value.
    pub fn is_acknowledged_write(&self) -> bool {
        match self.returned {
            None | Some((_, Outcome::Value(_) | Outcome::Found(_) | Outcome::Deleted(false))) => {
                false
            }
            Some((
                _,
                Outcome::Stored | Outcome::Deleted(true) | Outcome::Swapped | Outcome::Sum(_),
            )) => true,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at_ms = self.at.as_millis();
        write!(
            f,
            "{at_ms:>7} ms  client {:<3} [{}, ",
            self.client, self.invoked
        )?;
        match &self.returned {
            Some((tick, outcome)) => write!(f, "{tick}] {:?} -> {outcome:?}", self.operation),
            None => write!(f, "?] {:?} -> unknown", self.operation),
        }
    }
}

/// The events of all keys.
pub type History = BTreeMap<String, Vec<Event>>;

/// Collects the events of concurrent clients.
pub struct Recorder {
    started: Instant,
    ticks: AtomicU64,
    refused: AtomicU64,
    events: Mutex<History>,
}

/// A running operation.
#[derive(Debug)]
pub struct Invocation {
    client: usize,
    key: String,
    operation: Operation,
    invoked: u64,
    at: Duration,
}

/// How an operation ended for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The client received an answer.
    Answered(Outcome),
    /// The operation certainly had no effect.
    Refused,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

impl Default for Recorder {
    fn default() -> Self {
        Recorder {
            started: Instant::now(),
            ticks: AtomicU64::new(1),
            refused: AtomicU64::new(0),
            events: Mutex::new(History::new()),
        }
    }
}

impl Recorder {
    /// Creates an empty history that starts now.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the time since the recorder's start, as in [`Event::at`].
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records that a client is about to send a request.
    pub fn invoke(&self, client: usize, key: &str, operation: Operation) -> Invocation {
        Invocation {
            client,
            key: key.to_owned(),
            operation,
            at: self.started.elapsed(),
            invoked: self.ticks.fetch_add(1, Ordering::SeqCst),
        }
    }

    /// Records how an operation ended. Every path through a client must call this: dropping an
    /// [`Invocation`] instead would lose an operation that may have taken effect.
    pub fn finish(&self, invocation: Invocation, ending: Ending) {
        let tick = self.ticks.fetch_add(1, Ordering::SeqCst);
        let returned = match ending {
            Ending::Answered(outcome) => Some((tick, outcome)),
            Ending::Refused => {
                self.refused.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Ending::Unknown => None,
        };
        let Invocation {
            client,
            key,
            operation,
            invoked,
            at,
        } = invocation;
        let event = Event {
            client,
            operation,
            invoked,
            returned,
            at,
            ended: self.started.elapsed(),
        };
        self.events
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(key)
            .or_default()
            .push(event);
    }

    /// Returns the number of operations that failed, with or without an effect.
    pub fn failures(&self) -> usize {
        self.refused.load(Ordering::Relaxed) as usize + self.counts().1
    }

    /// Returns the number of recorded operations, and the number of those with an unknown outcome.
    pub fn counts(&self) -> (usize, usize) {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        let unknown = |events: &Vec<Event>| {
            events
                .iter()
                .filter(|event| event.returned.is_none())
                .count()
        };
        (
            events.values().map(Vec::len).sum(),
            events.values().map(unknown).sum(),
        )
    }

    /// Returns the time from `from` to the first acknowledgement of a write that was sent after
    /// `from`. Ignores all keys that `on` does not select. Returns `None` if there was no such
    /// write.
    pub fn first_write_after(&self, from: Duration, on: impl Fn(&str) -> bool) -> Option<Duration> {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        let writes = events
            .iter()
            .filter(|(key, _)| on(key))
            .flat_map(|(_, events)| events);
        writes
            .filter(|event| event.at >= from && event.is_acknowledged_write())
            .map(|event| event.ended - from)
            .min()
    }

    /// Returns the history so far.
    pub fn history(&self) -> History {
        self.events
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}
