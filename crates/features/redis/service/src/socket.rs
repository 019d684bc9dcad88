//! Reads requests and writes replies, in bounded memory and time.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cirrus_gateway::drain::{DrainWatch, Phase, TrackedStream};
use cirrus_limiter::Reservation;
use cirrus_platform::Stream;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::is;
use cirrus_redis_commands::request::Framer;
use cirrus_redis_commands::{Error, request};
use futures::FutureExt as _;
use futures::future::poll_fn;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};
use tokio::time::Instant;

use crate::backend::{Backend, FREE_BYTES};
use crate::command::Request;
use crate::refusal::{BadRequest, Refusal};

const READ_BYTES: usize = 4096;
const READ_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a first request that is awaited before the login. Until then, the input is
/// limited to `FREE_BYTES`. The framer counts a header only once it is complete, so 32 bytes, the
/// maximum length of a header, are left for an incomplete one.
const FIRST_REQUEST_BYTES_MAX: usize = FREE_BYTES - 32;
/// Maximum size of the requests that wait while their client does not read, or is blocked.
const INPUT_BYTES_MAX: usize = 64 << 20;
/// If others have used up the node's buffers, a client must take its replies in this time.
const GRACE: Duration = Duration::from_millis(250);

/// The connection has ended, or must end.
pub(crate) struct Closed;

pub(crate) struct Socket {
    stream: TrackedStream<Box<dyn Stream>>,
    pub(crate) drain_watch: DrainWatch,
    timeout: Duration,
    /// The logged-in caller, to whose memory share large buffers count. `None` before the login,
    /// when large input is refused.
    pub(crate) payer: Option<Arc<dyn Backend>>,
    input: BytesMut,
    framer: Framer,
    /// Set while the first unanswered request is a refused one.
    refusal: Option<Box<Refusal>>,
    /// The size of the input after the last read. The requests that were taken from it since then
    /// share its memory.
    held_bytes: usize,
    reservation: Reservation,
    pub(crate) output: Vec<u8>,
    /// How many further replies the client does not want.
    muted_replies: u64,
}

impl Socket {
    pub(crate) fn new(
        stream: TrackedStream<Box<dyn Stream>>,
        drain_watch: DrainWatch,
        timeout: Duration,
    ) -> Socket {
        Socket {
            stream,
            drain_watch,
            timeout,
            payer: None,
            input: BytesMut::new(),
            framer: Framer::default(),
            refusal: None,
            held_bytes: 0,
            reservation: Reservation::default(),
            output: Vec::new(),
            muted_replies: 0,
        }
    }

    /// Returns the fields of CLIENT INFO about memory. All replies are in one buffer, so Redis's
    /// list of further ones (`oll` and `omem`) is empty.
    pub(crate) fn describe_buffers(&self, argument_bytes: usize) -> String {
        let input = self.input.len();
        let free = self.input.capacity() - input;
        let output = self.output.len();
        let total = self.input.capacity() + argument_bytes + self.output.capacity();
        format!(
            "qbuf={input} qbuf-free={free} argv-mem={argument_bytes} obl={output} oll=0 omem=0 \
             tot-mem={total}"
        )
    }

    pub(crate) fn into_stream(self) -> TrackedStream<Box<dyn Stream>> {
        self.stream
    }

    /// Returns the next request that has arrived completely. Empty ones are skipped.
    pub(crate) fn next_request(&mut self) -> Result<Option<Request>, BadRequest> {
        if self.refusal.is_some() {
            return self.take_refused().map_or(Ok(None), Err);
        }

        while !self.input.is_empty() {
            let bytes_max = self.request_bytes_max();
            let length = match self.framer.frame(&self.input, bytes_max) {
                Ok(Some(length)) => length,
                Ok(None) => break,
                // As in Redis, a large request before the login ends the connection.
                Err(too_large @ Error::Failure(_)) if self.payer.is_some() => {
                    self.refuse(too_large);
                    return self.take_refused().map_or(Ok(None), Err);
                }
                Err(fatal) => return Err(fatal.into()),
            };

            let encoded = self.input.split_to(length).freeze();
            let words = request::words(&encoded)?;
            let Some(name) = words.first() else {
                continue;
            };

            // A web page can make a browser send commands as the body of a request.
            if is(name, "post") || is(name, "host:") {
                return Err(Error::new("Protocol error: this port does not speak HTTP").into());
            }
            return Ok(Some(Request { encoded, words }));
        }
        Ok(None)
    }

    fn request_bytes_max(&self) -> usize {
        match &self.payer {
            Some(payer) => payer.limits().redis_request_bytes(),
            None => FREE_BYTES,
        }
    }

    /// Begins to skip the first request in the input.
    #[cold]
    fn refuse(&mut self, error: Error) {
        let payer = self
            .payer
            .clone()
            .expect("nothing is skipped before the login");
        let mut refusal = Box::new(Refusal::new(error, Instant::now() + self.timeout, payer));
        refusal.discard(&mut self.input);
        self.refusal = Some(refusal);
        self.framer = Framer::default();
    }

    /// Goes on skipping the refused request, and returns it once it has ended.
    #[cold]
    fn take_refused(&mut self) -> Option<BadRequest> {
        let refusal = self.refusal.as_mut()?;
        refusal.discard(&mut self.input);
        let refused = refusal.outcome.take()?;
        self.refusal = None;
        Some(refused)
    }

    /// Returns whether more input may be read. If a request that is still arriving has used up the
    /// room, it is refused.
    fn make_room(&mut self) -> bool {
        if let Some(refusal) = &mut self.refusal {
            refusal.discard(&mut self.input);
            if refusal.deadline().is_some_and(|end| end <= Instant::now()) {
                return false;
            }
        }
        let Err(no_room) = self.reserve_input() else {
            return true;
        };
        if self.refusal.is_some() || self.payer.is_none() {
            return false;
        }

        match Framer::default().frame(&self.input, self.request_bytes_max()) {
            Ok(None) => self.refuse(no_room.into()),
            Err(too_large @ Error::Failure(_)) => self.refuse(too_large),
            // There is room again once the connection has got to this request.
            Ok(Some(_)) | Err(Error::Reply(_)) => return false,
        }
        self.reserve_input().is_ok()
    }

    fn reserve_input(&mut self) -> Result<(), Failure> {
        let bytes = self.input.len();
        let check_size =
            |limit| Failure::check_size(Reason::WriteSetTooLarge, "input", bytes, limit);
        let Some(payer) = &self.payer else {
            return check_size(FREE_BYTES);
        };

        payer.reserve(&mut self.reservation, bytes)?;
        // One request always fits, however high its limit is.
        if bytes > INPUT_BYTES_MAX {
            check_size(INPUT_BYTES_MAX.max(self.request_bytes_max()))?;
        }
        Ok(())
    }

    /// Waits for more bytes, unless the node's stop has reached `closes_at`, and none have arrived.
    /// It may be cancelled.
    pub(crate) async fn read(&mut self, closes_at: Phase) -> Result<(), Closed> {
        // The rest of a request that has begun to arrive is worth waiting for.
        let closes_at = if self.input.is_empty() && self.refusal.is_none() {
            closes_at
        } else {
            Phase::Overdue
        };

        // A client may be silent for any time, unless it holds a large buffer or is being skipped.
        let skip_deadline = self.refusal.as_deref().and_then(Refusal::deadline);
        if self.input.len() <= FREE_BYTES && skip_deadline.is_none() {
            return poll_fn(|context| self.poll_read_until(context, closes_at)).await;
        }

        let deadline = skip_deadline.unwrap_or_else(|| Instant::now() + self.timeout);
        let read = poll_fn(|context| self.poll_read_until(context, closes_at));
        let read = tokio::time::timeout_at(deadline, read);
        read.await.unwrap_or(Err(Closed))
    }

    /// Returns whether the client's first request is AUTH or HELLO, which may carry credentials.
    /// Waits for that request, unless it is too large for a login. The request stays in the input.
    pub(crate) async fn begins_with_credentials(&mut self) -> Result<bool, Closed> {
        if self.refusal.is_some() {
            return Ok(false);
        }
        loop {
            match Framer::default().frame(&self.input, FIRST_REQUEST_BYTES_MAX) {
                Ok(None) => self.read(Phase::Closing).await?,
                Ok(Some(_complete_length)) => break,
                Err(_too_large_or_malformed) => break,
            }
        }

        // Parsing consumes its input, so it gets a copy. `FREE_BYTES` is enough for any request
        // that `next_request` accepts before the login.
        let length = self.input.len().min(FREE_BYTES);
        let mut start = Bytes::copy_from_slice(&self.input[..length]);
        // This fails if the request is malformed, empty, or not completely in the copy.
        let Ok(words) = request::take(&mut start) else {
            return Ok(false);
        };
        Ok(is(&words[0], "auth") || is(&words[0], "hello"))
    }

    /// Reads until the client has left, or the node closes its ports.
    pub(crate) async fn closed(&mut self) -> Closed {
        while self.make_room() {
            let read = poll_fn(|context| self.poll_read_until(context, Phase::Closing));
            if let Err(closed) = read.await {
                return closed;
            }
        }

        // The client is slowed down. That must end, since nobody would notice if it left.
        tokio::select! {
            biased;
            () = self.drain_watch.reached(Phase::Closing) => Closed,
            () = tokio::time::sleep(self.timeout) => Closed,
        }
    }

    /// Like [`Socket::closed`], but stops reading once the free buffer is full, so that a client
    /// who keeps sending is only slowed down. A stopping node waits until it is overdue.
    pub(crate) async fn closed_with_backpressure(&mut self) -> Closed {
        while self.input.len() <= FREE_BYTES {
            if let Err(closed) = self.read(Phase::Overdue).await {
                return closed;
            }
        }
        self.drain_watch.reached(Phase::Overdue).await;
        Closed
    }

    /// Input comes before the stop. A client that got only some of a pipeline's replies might send
    /// the whole pipeline again.
    fn poll_read_until(
        &mut self,
        context: &mut Context<'_>,
        closes_at: Phase,
    ) -> Poll<Result<(), Closed>> {
        let read = self.poll_read(context);
        if read.is_pending() && self.drain_watch.poll_reached(context, closes_at).is_ready() {
            return Poll::Ready(Err(Closed));
        }
        read
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        if !self.make_room() {
            return Poll::Ready(Err(Closed));
        }
        match self.refusal.take() {
            None => self.poll_stream(context),
            Some(mut refusal) => {
                let read = self.poll_refused(context, &mut refusal);
                self.refusal = Some(refusal);
                read
            }
        }
    }

    /// Reads more of a refused request, at its caller's expense.
    #[cold]
    fn poll_refused(
        &mut self,
        context: &mut Context<'_>,
        refusal: &mut Refusal,
    ) -> Poll<Result<(), Closed>> {
        ready!(refusal.poll_pause(context));

        let mut read = Poll::Pending;
        refusal
            .payer
            .measure(&mut || read = self.poll_stream(context));
        if read.is_ready() {
            refusal.begin_pause();
        }
        read
    }

    #[inline]
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        // The reads grow while the client sends much.
        let room = (2 * self.held_bytes).clamp(READ_BYTES, READ_BYTES_MAX);
        self.input.reserve(room);
        let Poll::Ready(read) = pin!(self.stream.read_buf(&mut self.input)).poll(context) else {
            // The client has paused. Copy the remaining input to a small buffer, so that the large
            // one is freed.
            if self.held_bytes > READ_BYTES && self.input.len() <= READ_BYTES {
                self.input = BytesMut::from(&self.input[..]);
                self.held_bytes = 0;
            }
            return Poll::Pending;
        };

        self.held_bytes = self.held_bytes.max(self.input.len());
        match read {
            Ok(0) | Err(_) => Poll::Ready(Err(Closed)),
            Ok(_) => Poll::Ready(Ok(())),
        }
    }

    /// Adds a command's reply to what is sent next, unless the client does not want it.
    pub(crate) fn reply(&mut self, encoded: &[u8]) {
        if self.begin_reply() {
            self.output.extend_from_slice(encoded);
        }
    }

    /// Counts a reply, and returns whether the client wants it.
    #[inline]
    pub(crate) fn begin_reply(&mut self) -> bool {
        if self.muted_replies == 0 {
            return true;
        }
        self.muted_replies -= 1;
        false
    }

    /// Drops all further replies.
    pub(crate) fn mute(&mut self) {
        self.muted_replies = u64::MAX;
    }

    /// Returns how many of the next replies will be dropped.
    pub(crate) fn muted_replies(&self) -> u64 {
        self.muted_replies
    }

    pub(crate) fn unmute(&mut self) {
        self.muted_replies = 0;
    }

    /// Drops at least this many of the next replies.
    pub(crate) fn skip_replies(&mut self, count: u64) {
        self.muted_replies = self.muted_replies.max(count);
    }

    pub(crate) async fn flush_if_full(&mut self) -> Result<(), Closed> {
        if self.output.len() < FREE_BYTES {
            return Ok(());
        }
        self.flush().await
    }

    pub(crate) async fn flush(&mut self) -> Result<(), Closed> {
        // Output that the stream takes at once needs neither a timer nor a reservation.
        let mut sent = 0;
        let outcome = match poll_fn(|context| self.poll_write(context, &mut sent)).now_or_never() {
            Some(outcome) => outcome,
            None => Box::pin(self.flush_slowly(sent)).await,
        };

        self.output.clear();
        self.output.shrink_to(READ_BYTES);
        outcome
    }

    /// Writes the output from `sent` on, within a timeout. Keeps reading meanwhile, since many
    /// clients send a whole pipeline before they read any reply.
    async fn flush_slowly(&mut self, mut sent: usize) -> Result<(), Closed> {
        let mut reservation = Reservation::default();
        let is_paid = match &self.payer {
            Some(payer) => payer.reserve(&mut reservation, self.output.len()).is_ok(),
            None => false,
        };
        // Output without a memory reservation may only be held for a short time.
        let timeout = if is_paid { self.timeout } else { GRACE };

        let mut is_reading = true;
        let exchange = poll_fn(|context| {
            let written = self.poll_write(context, &mut sent);
            while written.is_pending() && is_reading {
                is_reading = ready!(self.poll_read(context)).is_ok();
            }
            written
        });
        tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or(Err(Closed))
    }

    /// Writes the output from `sent` on, and advances that.
    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        sent: &mut usize,
    ) -> Poll<Result<(), Closed>> {
        let mut stream = Pin::new(&mut self.stream);
        while *sent < self.output.len() {
            match ready!(stream.as_mut().poll_write(context, &self.output[*sent..])) {
                Ok(0) | Err(_) => return Poll::Ready(Err(Closed)),
                Ok(written) => *sent += written,
            }
        }
        stream.poll_flush(context).map_err(|_| Closed)
    }
}
