//! Reads requests and writes replies, in bounded memory and time.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cirrus_limiter::Reservation;
use cirrus_platform::Stream;
use cirrus_redis_commands::arguments::is;
use cirrus_redis_commands::request::Framer;
use cirrus_redis_commands::{Error, fail, request};
use futures::FutureExt as _;
use futures::future::poll_fn;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};

use crate::backend::{Backend, FREE_BYTES};

const READ_BYTES: usize = 4096;
const READ_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the requests that wait while their client does not read, or is blocked.
const INPUT_BYTES_MAX: usize = 64 << 20;
/// If others have used up the node's buffers, a client must take its replies in this time.
const GRACE: Duration = Duration::from_millis(250);

/// The connection has ended, or must end.
pub(crate) struct Closed;

pub(crate) struct Socket {
    stream: Box<dyn Stream>,
    timeout: Duration,
    /// Who pays for large buffers. Before the login, there are none.
    pub(crate) payer: Option<Arc<dyn Backend>>,
    input: BytesMut,
    framer: Framer,
    /// The size of the input after the last read. The requests that were taken from it since then
    /// share its memory.
    held_bytes: usize,
    reservation: Reservation,
    pub(crate) output: Vec<u8>,
    /// How many further replies the client does not want.
    pub(crate) muted: u64,
}

impl Socket {
    pub(crate) fn new(stream: Box<dyn Stream>, timeout: Duration) -> Socket {
        let (input, framer, reservation) = Default::default();
        Socket {
            stream,
            timeout,
            payer: None,
            input,
            framer,
            held_bytes: 0,
            reservation,
            output: Vec::new(),
            muted: 0,
        }
    }

    /// Returns the next request that has arrived, and its words.
    pub(crate) fn next(&mut self) -> Result<Option<(Bytes, Vec<Bytes>)>, Error> {
        while !self.input.is_empty() {
            let bytes_max = self
                .payer
                .as_ref()
                .map_or(FREE_BYTES, |payer| payer.limits().write_set_bytes);
            let Some(length) = self.framer.frame(&self.input, bytes_max)? else {
                break;
            };
            let encoded = self.input.split_to(length).freeze();
            let words = request::words(&encoded)?;
            match words.first() {
                None => {}
                // A web page can make a browser send commands as the body of a request.
                Some(name) if is(name, "post") || is(name, "host:") => {
                    return fail("Protocol error: this port does not speak HTTP");
                }
                Some(_) => return Ok(Some((encoded, words))),
            }
        }
        Ok(None)
    }

    /// Waits for more bytes. It may be cancelled.
    pub(crate) async fn read(&mut self) -> Result<(), Closed> {
        if self.input.len() <= FREE_BYTES {
            return poll_fn(|context| self.poll_read(context)).await;
        }
        tokio::time::timeout(self.timeout, poll_fn(|context| self.poll_read(context)))
            .await
            .or(Err(Closed))?
    }

    /// Waits for the first request, unless it is large, and returns whether it may be a login.
    pub(crate) async fn begins_with_credentials(&mut self) -> Result<bool, Closed> {
        while matches!(
            Framer::default().frame(&self.input, FREE_BYTES - 32),
            Ok(None)
        ) {
            self.read().await?;
        }
        let start = request::take(&mut Bytes::copy_from_slice(
            &self.input[..self.input.len().min(FREE_BYTES)],
        ));
        Ok(start.is_ok_and(|words| is(&words[0], "auth") || is(&words[0], "hello")))
    }

    /// Reads until the client has left.
    pub(crate) async fn closed(&mut self) -> Closed {
        while poll_fn(|context| self.poll_read(context)).await.is_ok() {}
        Closed
    }

    /// Like [`Socket::closed`], but stops reading once the free buffer is full, so that a client
    /// who keeps sending is only slowed down.
    pub(crate) async fn closed_with_backpressure(&mut self) -> Closed {
        while self.input.len() <= FREE_BYTES {
            if let Err(closed) = self.read().await {
                return closed;
            }
        }
        std::future::pending().await
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        let is_paid = match &self.payer {
            Some(payer) => payer
                .reserve(&mut self.reservation, self.input.len())
                .is_ok(),
            None => self.input.len() <= FREE_BYTES,
        };
        if !is_paid || self.input.len() > INPUT_BYTES_MAX {
            return Poll::Ready(Err(Closed));
        }
        self.input
            .reserve((2 * self.held_bytes).clamp(READ_BYTES, READ_BYTES_MAX));
        let Poll::Ready(read) = pin!(self.stream.read_buf(&mut self.input)).poll(context) else {
            if self.held_bytes > READ_BYTES && self.input.len() <= READ_BYTES {
                self.input = self.input[..].into();
                self.held_bytes = 0;
            }
            return Poll::Pending;
        };
        self.held_bytes = self.held_bytes.max(self.input.len());
        Poll::Ready(read.ok().filter(|bytes| *bytes > 0).map(drop).ok_or(Closed))
    }

    /// Adds a command's reply to what is sent next.
    pub(crate) fn reply(&mut self, encoded: &[u8]) {
        match self.muted.checked_sub(1) {
            Some(left) => self.muted = left,
            None => self.output.extend_from_slice(encoded),
        }
    }

    pub(crate) async fn flush_if_full(&mut self) -> Result<(), Closed> {
        if self.output.len() < FREE_BYTES {
            Ok(())
        } else {
            self.flush().await
        }
    }

    pub(crate) async fn flush(&mut self) -> Result<(), Closed> {
        let mut sent = 0;
        let outcome = match poll_fn(|context| self.poll_write(context, &mut sent)).now_or_never() {
            Some(outcome) => outcome,
            None => Box::pin(self.flush_slowly(sent)).await,
        };
        self.output.clear();
        self.output.shrink_to(READ_BYTES);
        outcome
    }

    /// Keeps reading meanwhile, since many clients send a whole pipeline before they read any
    /// reply.
    async fn flush_slowly(&mut self, mut sent: usize) -> Result<(), Closed> {
        let mut reservation = Reservation::default();
        let mut is_reading = true;
        let is_paid = self
            .payer
            .as_ref()
            .is_some_and(|payer| payer.reserve(&mut reservation, self.output.len()).is_ok());
        let timeout = if is_paid { self.timeout } else { GRACE };
        let exchange = poll_fn(|context| {
            let written = self.poll_write(context, &mut sent);
            while written.is_pending() && is_reading {
                is_reading = ready!(self.poll_read(context)).is_ok();
            }
            written
        });
        tokio::time::timeout(timeout, exchange)
            .await
            .or(Err(Closed))?
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        sent: &mut usize,
    ) -> Poll<Result<(), Closed>> {
        while *sent < self.output.len() {
            let written =
                ready!(Pin::new(&mut self.stream).poll_write(context, &self.output[*sent..]));
            *sent += written.ok().filter(|bytes| *bytes > 0).ok_or(Closed)?;
        }
        Pin::new(&mut self.stream)
            .poll_flush(context)
            .map_err(|_| Closed)
    }
}
