//! Passes an asyncio event loop's requests to the runtime's thread, and their answers back.
//!
//! Waking a thread costs more than a small request does, so both directions go in batches.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use cirrus_client::ClientError;
use futures::future::Abortable;
use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::task::yield_now;

use crate::exceptions::exception;
use crate::process::{OfProcess, runtime};
use crate::request::{Answer, Work};

type Ended = Result<Answer, ClientError>;

/// A request's number, and its result or exception.
type Settled = (u64, Option<Py<PyAny>>, Option<PyErr>);

/// The answers for one event loop. The loop watches the socket `fileno()`, which is readable while
/// answers are waiting.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct Replies {
    unsent: OfProcess<Mutex<Vec<Unsent>>>,
    inbox: Arc<Inbox>,
    woken: UnixStream,
}

struct Unsent {
    number: u64,
    work: Abortable<Work>,
}

impl Unsent {
    async fn run(self, inbox: Arc<Inbox>) {
        // Nobody waits for a request that was cancelled.
        if let Ok(ended) = self.work.await {
            inbox.put(self.number, ended).await;
        }
    }
}

struct Inbox {
    ended: Mutex<Vec<(u64, Ended)>>,
    wake: UnixStream,
}

impl Inbox {
    /// Stores the outcome of a request. Wakes the loop, unless an earlier outcome already has.
    async fn put(&self, number: u64, ended: Ended) {
        let was_empty = {
            let mut all = self.ended.lock();
            all.push((number, ended));
            all.len() == 1
        };
        if was_empty {
            // Let the requests whose answers have arrived together with this one add theirs first.
            yield_now().await;

            // This can fail for two reasons, and both are harmless: the loop is gone, or the socket
            // is full, which wakes the loop anyway.
            let _ = (&self.wake).write(&[1]);
        }
    }
}

impl Replies {
    /// Keeps a request until `send`, and returns how many are kept.
    pub(crate) fn queue(&self, number: u64, work: Abortable<Work>) -> PyResult<usize> {
        let mut unsent = self.unsent.get()?.lock();
        unsent.push(Unsent { number, work });
        Ok(unsent.len())
    }

    fn empty_socket(&self) -> io::Result<()> {
        let mut bytes = [0; 64];
        loop {
            match (&self.woken).read(&mut bytes) {
                Ok(count) if count < bytes.len() => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

#[pymethods]
impl Replies {
    #[new]
    fn new() -> PyResult<Self> {
        let (woken, wake) = UnixStream::pair()?;
        woken.set_nonblocking(true)?;
        wake.set_nonblocking(true)?;
        Ok(Replies {
            unsent: OfProcess::new(Mutex::default()),
            inbox: Arc::new(Inbox {
                ended: Mutex::new(Vec::new()),
                wake,
            }),
            woken,
        })
    }

    fn fileno(&self) -> i32 {
        self.woken.as_raw_fd()
    }

    /// Sends the requests that are queued.
    fn send(&self, py: Python<'_>) -> PyResult<()> {
        let requests = std::mem::take(&mut *self.unsent.get()?.lock());
        if requests.is_empty() {
            return Ok(());
        }

        let inbox = Arc::clone(&self.inbox);
        runtime(py)?.spawn(async move {
            for request in requests {
                tokio::spawn(request.run(Arc::clone(&inbox)));
            }
        });
        Ok(())
    }

    /// Returns the answers that have arrived.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<Settled>> {
        // Empty the socket before the inbox. In the other order, this could remove the byte of an
        // answer that arrives in between, and nothing would wake the loop for that answer.
        self.empty_socket()?;
        let ended = std::mem::take(&mut *self.inbox.ended.lock());

        let mut settled = Vec::with_capacity(ended.len());
        for (number, outcome) in ended {
            let converted = match outcome {
                Ok(convert) => convert(py),
                Err(error) => Err(exception(py, &error)),
            };
            match converted {
                Ok(value) => settled.push((number, Some(value), None)),
                Err(error) => settled.push((number, None, Some(error))),
            }
        }
        Ok(settled)
    }
}
