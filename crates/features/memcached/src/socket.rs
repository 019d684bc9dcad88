//! Reads lines and values, and writes replies, in bounded memory and time.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cirrus_gateway::Session;
use cirrus_gateway::drain::{DrainWatch, Phase, TrackedStream};
use cirrus_limiter::Permit;
use cirrus_platform::Stream;
use cirrus_proto::{Failure, Reason};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};

use crate::read_buffer::ReadBuffer;
use crate::request;
use crate::service::Service;
use crate::store::Access;

/// A line, a value or a reply up to this size needs no permit.
const SMALL_BYTES: usize = 8 << 10;
/// Maximum length of a line. A get may have thousands of keys.
const LINE_BYTES_MAX: usize = 1 << 20;
/// The first byte of a request in the binary protocol.
const BINARY_MAGIC: u8 = 0x80;
/// A client must take a reply that has no permit in this time.
const GRACE: Duration = Duration::from_millis(250);
const LINE_END: &[u8; 2] = b"\r\n";

/// Why a connection ends.
pub(crate) enum End {
    Closed,
    /// The client gets this line first.
    With(String),
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        End::With(crate::reply::of_failure(&failure))
    }
}

/// A complete command.
pub(crate) struct Frame {
    pub(crate) line: Vec<u8>,
    /// Empty if the command has none.
    pub(crate) value: Bytes,
    /// The length of both, with their line ends.
    input_bytes: usize,
}

impl Frame {
    fn parse(input: &[u8]) -> Option<Frame> {
        let line_end = input.iter().position(|byte| *byte == b'\n')?;
        let line = &input[..line_end];
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let after_line = &input[line_end + 1..];

        let (value, rest) = match request::value_bytes(line).ok()? {
            Some(value_bytes) => {
                let (value, after_value) = after_line.split_at_checked(value_bytes)?;
                (value, after_value.strip_prefix(LINE_END)?)
            }
            None => (&[][..], after_line),
        };
        Some(Frame {
            line: line.to_vec(),
            value: Bytes::copy_from_slice(value),
            input_bytes: input.len() - rest.len(),
        })
    }
}

pub(crate) struct Socket<'s> {
    service: &'s Service,
    stream: ReadBuffer<TrackedStream<Box<dyn Stream>>>,
    drain_watch: DrainWatch,
    unsent: Vec<u8>,
    /// For the current request.
    permits: Vec<Permit>,
    /// For the values among the unsent replies.
    reply_permit: Option<Permit>,
    /// Whether the unsent replies need a permit, but have none.
    lacks_reply_permit: bool,
    /// `None` until the client is authenticated.
    pub(crate) session: Option<Arc<Session>>,
}

/// Runs a transfer. If it fails or takes too long, the connection is closed.
async fn within<T>(
    timeout: Duration,
    transfer: impl Future<Output = io::Result<T>>,
) -> Result<T, End> {
    match tokio::time::timeout(timeout, transfer).await {
        Ok(Ok(transferred)) => Ok(transferred),
        Ok(Err(_)) | Err(_) => Err(End::Closed),
    }
}

/// Runs the skipping of refused input at the caller's expense, until its credentials are revoked.
async fn charged<T>(
    session: Option<Arc<Session>>,
    skipping: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let Some(session) = session else {
        return skipping.await;
    };

    // Tokio ends each poll after a bounded number of reads, however fast the client sends.
    let mut skipping = pin!(skipping);
    poll_fn(|context| {
        if session.revocation().is_some() {
            return Poll::Ready(Err(io::Error::from(io::ErrorKind::PermissionDenied)));
        }
        let mut polled = Poll::Pending;
        session.measure(&mut || polled = skipping.as_mut().poll(context));
        polled
    })
    .await
}

impl<'s> Socket<'s> {
    pub(crate) fn new(service: &'s Service, stream: TrackedStream<Box<dyn Stream>>) -> Self {
        Socket {
            service,
            stream: ReadBuffer::with_capacity(SMALL_BYTES, stream),
            drain_watch: service.gateway.drain().watch(),
            unsent: Vec::new(),
            permits: Vec::new(),
            reply_permit: None,
            lacks_reply_permit: false,
            session: None,
        }
    }

    pub(crate) fn into_stream(self) -> TrackedStream<Box<dyn Stream>> {
        self.stream.inner
    }

    /// Takes a permit for a buffer, unless it is small. Only authenticated clients get large ones.
    fn reserve(&self, bytes: usize) -> Result<Option<Permit>, Failure> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let Some(session) = &self.session else {
            return Err(Failure::too_large(
                Reason::Unauthenticated,
                "a request before authentication",
                bytes,
                SMALL_BYTES,
            ));
        };

        let tenant = session.client().tenant();
        let size_kib = bytes >> 10;
        let permit = self.service.buffers.try_acquire_many(tenant, size_kib)?;
        Ok(Some(permit))
    }

    /// Reserves a buffer until the current request ends.
    fn reserve_for_request(&mut self, bytes: usize) -> Result<(), Failure> {
        if let Some(permit) = self.reserve(bytes)? {
            self.permits.push(permit);
        }
        Ok(())
    }

    /// Reserves room for values that are about to be pushed, until they are sent. Only a read is
    /// refused: an error would deny that a change was made, so its reply gets [`GRACE`] instead.
    pub(crate) fn reserve_for_reply(
        &mut self,
        bytes: usize,
        access: Access,
    ) -> Result<(), Failure> {
        match self.reserve(bytes) {
            Ok(permit) => self.reply_permit = permit,
            Err(no_room) if access == Access::Read => return Err(no_room),
            Err(_) => self.lacks_reply_permit = true,
        }
        Ok(())
    }

    /// Fails if no further command may begin.
    pub(crate) fn check_open(&self) -> Result<(), End> {
        if self.drain_watch.has_reached(Phase::Overdue) {
            return Err(End::Closed);
        }
        Ok(())
    }

    /// Returns the next command without consuming it, if it has arrived completely, is framed
    /// correctly, and fits into the buffer. Never waits.
    pub(crate) fn peek(&mut self) -> Option<Frame> {
        loop {
            let frame = Frame::parse(self.stream.buffer());
            if frame.is_some() || !self.stream.try_read_more() {
                return frame;
            }
        }
    }

    /// Consumes the command that [`Socket::peek`] has just returned.
    pub(crate) fn consume(&mut self, frame: &Frame) {
        self.stream.consume(frame.input_bytes);
    }

    /// Ends the last request, and returns the next one's line without its end. A get that is too
    /// long is skipped, and the inner error is its refusal.
    pub(crate) async fn line(&mut self) -> Result<Result<Vec<u8>, Failure>, End> {
        self.permits.clear();
        self.check_open()?;

        // Replies are collected while further commands are buffered, and sent before any wait.
        if !self.stream.buffer().contains(&b'\n') {
            self.flush().await?;
        }
        let buffered = tokio::select! {
            // A stopping node still serves what has arrived, so that it does not cut a pipeline.
            biased;
            buffered = self.stream.fill_buf() => buffered.or(Err(End::Closed))?,
            () = self.drain_watch.reached(Phase::Closing) => return Err(End::Closed),
        };
        if buffered.first() == Some(&BINARY_MAGIC) {
            return Err(End::With(
                "CLIENT_ERROR the binary protocol is not supported".to_owned(),
            ));
        }

        let mut line: Vec<u8> = Vec::new();
        while line.last() != Some(&b'\n') {
            // Each round at most doubles the line, and reserves the memory for that first.
            let part_bytes = line.len().max(SMALL_BYTES);
            if let Err(refusal) = self.reserve_for_line(line.len(), part_bytes) {
                // Any other long line is malformed, and a value of unknown length may follow it.
                if !request::is_get(&line) {
                    return Err(refusal.into());
                }
                let timeout = self.service.transfer_timeout;
                within(timeout, charged(self.session.clone(), self.skip_line())).await?;
                return Ok(Err(refusal));
            }

            let timeout = self.service.transfer_timeout;
            let mut part = (&mut self.stream).take(part_bytes as u64);
            let read_bytes = within(timeout, part.read_until(b'\n', &mut line)).await?;
            if read_bytes == 0 {
                return Err(End::Closed);
            }
        }

        // A line ends with "\n" or "\r\n".
        line.pop();
        line.pop_if(|last| *last == b'\r');
        Ok(Ok(line))
    }

    fn reserve_for_line(&mut self, read_bytes: usize, more_bytes: usize) -> Result<(), Failure> {
        if read_bytes >= LINE_BYTES_MAX {
            let problem = format!("is longer than {LINE_BYTES_MAX} bytes");
            return Err(Failure::invalid_field("line", problem));
        }
        self.reserve_for_request(more_bytes)
    }

    /// Discards the rest of a line.
    async fn skip_line(&mut self) -> io::Result<()> {
        let mut part = Vec::new();
        while part.last() != Some(&b'\n') {
            part.clear();
            let mut limited = (&mut self.stream).take(SMALL_BYTES as u64);
            if limited.read_until(b'\n', &mut part).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Reads a value. One that is refused is skipped, so that the connection can go on. The inner
    /// error is that refusal.
    pub(crate) async fn value(&mut self, bytes: usize) -> Result<Result<Bytes, Failure>, End> {
        // The earlier replies are sent before any wait.
        if self.stream.buffer().len() < bytes + LINE_END.len() {
            self.flush().await?;
        }

        let timeout = self.service.transfer_timeout;
        let mut value = self.allocate_value(bytes);
        let reading = async {
            if let Ok(buffer) = &mut value {
                self.stream.read_exact(buffer).await?;
            } else {
                let mut refused = (&mut self.stream).take(bytes as u64);
                let mut sink = tokio::io::sink();
                let skipping = tokio::io::copy_buf(&mut refused, &mut sink);
                charged(self.session.clone(), skipping).await?;
            }
            self.stream.read_u16().await
        };

        let terminator = within(timeout, reading).await?.to_be_bytes();
        if terminator != *LINE_END {
            return Err(End::With("CLIENT_ERROR bad data chunk".to_owned()));
        }
        Ok(value.map(Bytes::from))
    }

    /// Returns a buffer for a value, unless it is too large or there is no room for it.
    fn allocate_value(&mut self, bytes: usize) -> Result<Vec<u8>, Failure> {
        let limit = self.service.gateway.limits().value_bytes;
        Failure::check_size(Reason::ValueTooLarge, "value", bytes, limit)?;
        self.reserve_for_request(bytes)?;
        Ok(vec![0; bytes])
    }

    /// Adds a reply and its line end to what is sent next.
    pub(crate) fn push(&mut self, reply: impl AsRef<[u8]>) {
        self.unsent.extend_from_slice(reply.as_ref());
        self.unsent.extend_from_slice(LINE_END);
    }

    /// Sends the collected replies once they fill half of the size that needs no permit.
    pub(crate) async fn flush_if_full(&mut self) -> Result<(), End> {
        if self.unsent.len() < SMALL_BYTES / 2 {
            Ok(())
        } else {
            self.flush().await
        }
    }

    pub(crate) async fn flush(&mut self) -> Result<(), End> {
        let _permit = self.reply_permit.take();
        let timeout = if self.lacks_reply_permit {
            GRACE
        } else {
            self.service.transfer_timeout
        };
        self.lacks_reply_permit = false;

        let unsent = std::mem::take(&mut self.unsent);
        if unsent.is_empty() {
            return Ok(());
        }

        let writing = async {
            self.stream.inner.write_all(&unsent).await?;
            self.stream.inner.flush().await
        };
        within(timeout, writing).await
    }
}
