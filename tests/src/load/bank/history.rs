//! Records the bank's requests and answers. Ticks order them, as in [`crate::history`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// The balance of a new account. No run overdraws it.
pub const OPENING_BALANCE: i64 = STEP / 2;
/// What each transfer adds to the number of both accounts, besides the amount.
pub(super) const STEP: i64 = 1_000_000_000;

/// An account at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// The number of transfers from and to the account so far.
    pub version: i64,
    /// The money in it.
    pub balance: i64,
}

impl From<i64> for State {
    fn from(number: i64) -> State {
        State {
            version: number.div_euclid(STEP),
            balance: number.rem_euclid(STEP),
        }
    }
}

/// A transfer between two different accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Unique in a history.
    pub id: u64,
    /// The sender's account.
    pub from: usize,
    /// The receiver's account.
    pub to: usize,
    /// Above 0.
    pub amount: i64,
}

impl Transfer {
    /// Returns the sender's account and the receiver's, each with the change of its balance.
    pub fn sides(self) -> [(usize, i64); 2] {
        [(self.from, -self.amount), (self.to, self.amount)]
    }
}

/// What a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// The answer has the new states of the sender and the receiver.
    Transfer(Transfer),
    /// The answer has the state of this account.
    Read(usize),
    /// The answer has the states of all accounts.
    ReadAll,
}

/// How a request has ended for its client. The texts are errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// See [`Request`].
    Answered(Vec<State>),
    /// The transfer has not happened, since an account had changed after the client read it.
    Declined,
    /// The request certainly had no effect.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unknown(String),
    /// No fault explains the error, or the answer.
    Wrong(String),
}

/// A request that has ended.
#[derive(Clone, Debug)]
pub struct Event {
    /// The request.
    pub request: Request,
    /// The ticks before it was sent, and after it ended.
    pub ticks: (u64, u64),
    /// The same moments, as in [`Recorder::elapsed`].
    pub times: (Duration, Duration),
    /// How it has ended.
    pub ending: Ending,
}

impl Event {
    /// Returns the accounts in the answer, with their states. Empty if there is no answer.
    pub fn states(&self) -> Vec<(usize, State)> {
        let Ending::Answered(states) = &self.ending else {
            return Vec::new();
        };
        let accounts = match self.request {
            Request::Transfer(transfer) => vec![transfer.from, transfer.to],
            Request::Read(account) => vec![account],
            Request::ReadAll => (0..states.len()).collect(),
        };
        accounts.into_iter().zip(states.iter().copied()).collect()
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} from {} to {} ms",
            self.request,
            self.times.0.as_millis(),
            self.times.1.as_millis()
        )?;
        match &self.ending {
            Ending::Answered(states) if states.len() > 2 => Ok(()),
            ending => write!(f, ": {ending:?}"),
        }
    }
}

/// The data of a bank in which nothing happens.
#[derive(Clone, Debug, Default)]
pub struct Books {
    /// Of each account.
    pub states: Vec<State>,
    /// How often a transfer was booked, by its id and the account.
    pub receipts: BTreeMap<(u64, usize), i64>,
}

/// How many requests have ended in which way.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Acknowledged transfers.
    pub transfers: usize,
    /// Answered readings of all accounts.
    pub totals: usize,
    /// All requests without an error.
    pub answers: usize,
    /// Requests with an error.
    pub failures: usize,
    /// The last of these.
    pub last_failure: Option<String>,
    /// The longest time that a request has taken.
    pub longest: Duration,
}

/// A request in flight.
pub struct Invocation {
    request: Request,
    tick: u64,
    time: Duration,
}

/// Collects the events of concurrent clients.
pub struct Recorder {
    started: Instant,
    ticks: AtomicU64,
    recorded: Mutex<(Vec<Event>, Counts)>,
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder {
            started: Instant::now(),
            ticks: AtomicU64::new(1),
            recorded: Mutex::default(),
        }
    }
}

impl Recorder {
    /// Returns the time since the recorder's start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns a number that is higher than all earlier ones.
    pub fn new_id(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::SeqCst)
    }

    /// Records that a client is about to send a request.
    pub fn invoke(&self, request: Request) -> Invocation {
        Invocation {
            request,
            time: self.elapsed(),
            tick: self.new_id(),
        }
    }

    /// Records how a request has ended. Returns whether it had no error.
    pub fn finish(
        &self,
        Invocation {
            request,
            tick,
            time,
        }: Invocation,
        ending: Ending,
    ) -> bool {
        let event = Event {
            request,
            ticks: (tick, self.new_id()),
            times: (time, self.elapsed()),
            ending,
        };
        let (events, counts) = &mut *self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let is_answered = matches!(event.ending, Ending::Answered(_));
        let has_succeeded = is_answered || event.ending == Ending::Declined;
        counts.transfers += usize::from(is_answered && matches!(request, Request::Transfer(_)));
        counts.totals += usize::from(is_answered && request == Request::ReadAll);
        counts.longest = counts.longest.max(event.times.1 - time);
        if has_succeeded {
            counts.answers += 1;
        } else {
            counts.failures += 1;
            counts.last_failure = Some(event.to_string());
        }
        events.push(event);
        has_succeeded
    }

    /// Returns the counts so far.
    pub fn counts(&self) -> Counts {
        self.recorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .1
            .clone()
    }

    /// Returns the events so far.
    pub fn events(&self) -> Vec<Event> {
        self.recorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .0
            .clone()
    }
}
