//! The load generator's interface to a system. Each system is implemented in its own file in
//! `driver/`.

pub(crate) mod cirrus;
pub(crate) mod etcd;
mod grpc;
mod line_connection;
pub(crate) mod memcached;
pub(crate) mod redis;

use std::future::Future;
use std::io;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;

use crate::cart;
use crate::recorder::OperationError;
use crate::workload::{Operation, Request};

/// A connected system.
pub(crate) trait Driver: Sync {
    type Session: Session;

    /// Prepares the operation before any client starts, for example by uploading a procedure.
    fn prepare(&self, _operation: Operation) -> impl Future<Output = anyhow::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Opens one client's session. `client` counts from 0.
    fn session(&self, client: usize) -> impl Future<Output = anyhow::Result<Self::Session>> + Send;

    /// Returns the processor time that the servers have used so far, or `None` if they do not
    /// report it.
    fn processor_time(&self) -> impl Future<Output = Option<ServerTime>> + Send {
        async { None }
    }
}

/// Processor time of a system's servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerTime {
    /// Total processor time of the servers' processes.
    pub(crate) all: Duration,
    /// The part of `all` that was spent in scripts.
    pub(crate) scripts: Duration,
}

impl ServerTime {
    pub(crate) fn since(self, before: ServerTime) -> Option<ServerTime> {
        Some(ServerTime {
            all: self.all.checked_sub(before.all)?,
            scripts: self.scripts.checked_sub(before.scripts)?,
        })
    }
}

/// One client's connection to the system, for one request at a time. It repeats a request only if
/// the system's own client does. After an error, it makes sure that the next request can be sent.
pub(crate) trait Session: Send + 'static {
    fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = Result<(), OperationError>> + Send;

    /// Returns the length of the value, or `None` if the key has none.
    fn get(
        &mut self,
        key: Bytes,
    ) -> impl Future<Output = Result<Option<usize>, OperationError>> + Send;

    /// Calls a procedure that adds one to the number stored under the key.
    fn call(&mut self, _key: Bytes) -> impl Future<Output = Result<(), OperationError>> + Send {
        unsupported()
    }

    /// Calls a procedure that subtracts one from the number under one key, and adds it to that
    /// under another.
    fn transfer(
        &mut self,
        _from: Bytes,
        _to: Bytes,
    ) -> impl Future<Output = Result<(), OperationError>> + Send {
        unsupported()
    }

    /// Calls a procedure that adds an article to the cart under the key, and returns its total.
    fn add_to_cart(
        &mut self,
        _key: Bytes,
    ) -> impl Future<Output = Result<i64, OperationError>> + Send {
        unsupported()
    }

    /// Reads up to `pairs` pairs from `start` up to `end`, and returns their number. An empty
    /// `end` sets no bound.
    fn scan(
        &mut self,
        _start: Bytes,
        _end: Bytes,
        _pairs: u64,
    ) -> impl Future<Output = Result<u64, OperationError>> + Send {
        unsupported()
    }

    /// Takes the first job of the queue, and appends one with this value.
    fn cycle(&mut self, _value: Bytes) -> impl Future<Output = Result<(), OperationError>> + Send {
        unsupported()
    }

    /// Adds one to the counter in the shared database.
    fn update_row(&mut self) -> impl Future<Output = Result<(), OperationError>> + Send {
        unsupported()
    }
}

/// Fails a request that a system cannot serve. `System::require_support` refuses such a run before
/// it begins.
async fn unsupported<T>() -> Result<T, OperationError> {
    Err(OperationError::new(
        "UNSUPPORTED",
        "the bench cannot run this operation on this system",
    ))
}

/// The answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Done,
    /// The length of the value, or `None` if the key has none.
    Value(Option<usize>),
}

impl Answer {
    /// Fails if a value has the wrong size, since all values that a run stores have the same size.
    pub(crate) fn check(self, value_bytes: usize) -> Result<(), OperationError> {
        match self {
            Answer::Done => Ok(()),
            Answer::Value(Some(length)) if length == value_bytes => Ok(()),
            Answer::Value(Some(length)) => Err(OperationError::new(
                "WRONG_VALUE",
                format!("a read returned a value of {length} bytes; expected {value_bytes}"),
            )),
            Answer::Value(None) => Err(OperationError::new(
                "MISSING_VALUE",
                "a read did not find a key that the benchmark had written",
            )),
        }
    }
}

impl From<io::Error> for OperationError {
    fn from(error: io::Error) -> Self {
        OperationError::new("DISCONNECTED", error)
    }
}

/// Creates the error for an answer that reports an error, or that the protocol does not allow here.
fn unexpected(line: &[u8]) -> OperationError {
    const SHOWN_BYTES_MAX: usize = 100;
    let shown = String::from_utf8_lossy(&line[..line.len().min(SHOWN_BYTES_MAX)]).into_owned();

    // Errors begin with a word in capitals, which names their kind. Redis puts a minus before it.
    let text = shown.strip_prefix('-').unwrap_or(&shown);
    let first_word = text.split(' ').next().unwrap_or_default();
    let is_in_capitals = first_word
        .bytes()
        .all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    let kind = if is_in_capitals && first_word.len() > 2 {
        first_word.to_owned()
    } else {
        "UNEXPECTED_ANSWER".to_owned()
    };
    OperationError::new(kind, shown)
}

/// Runs one request and checks its answer.
pub(crate) async fn perform<S: Session>(
    session: &mut S,
    request: Request,
    value_bytes: usize,
) -> Result<(), OperationError> {
    match request {
        Request::Put { key, value } => session.put(key, value).await,
        Request::Get { key } => Answer::Value(session.get(key).await?).check(value_bytes),
        Request::Call { key } => session.call(key).await,
        Request::Transfer { from, to } => session.transfer(from, to).await,
        Request::AddToCart { key } => cart::check_total(session.add_to_cart(key).await?),
        Request::Modify { key, value } => {
            Answer::Value(session.get(key.clone()).await?).check(value_bytes)?;
            session.put(key, value).await
        }
        Request::Scan { key, end, pairs } => match session.scan(key, end, pairs).await? {
            found if found == pairs => Ok(()),
            found => Err(OperationError::new(
                "MISSING_VALUE",
                format!("a scan found {found} of {pairs} pairs"),
            )),
        },
        Request::Cycle { value } => session.cycle(value).await,
        Request::SqlUpdate => session.update_row().await,
    }
}

/// Repeats the attempt until it succeeds. Once `patience` has passed, returns the last attempt's
/// error.
async fn patiently<T, A, F>(patience: Duration, target: &str, mut attempt: A) -> anyhow::Result<T>
where
    A: FnMut() -> F,
    F: Future<Output = anyhow::Result<T>>,
{
    let deadline = tokio::time::Instant::now() + patience;
    let mut failure = anyhow::anyhow!("no answer");
    loop {
        match tokio::time::timeout_at(deadline, attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => failure = error,
            // An earlier attempt's error says more than that the time is over.
            Err(_) => {}
        }

        let next = tokio::time::Instant::now() + Duration::from_millis(100);
        if next >= deadline {
            let waited_s = patience.as_secs_f64();
            return Err(failure).with_context(|| format!("{target}: not ready after {waited_s} s"));
        }
        tokio::time::sleep_until(next).await;
    }
}
