//! A connection whose last answers reach its client.
//!
//! If a socket is closed with unread input, or gets input afterwards, the kernel resets the
//! connection and drops the answers that it has not delivered yet. So a stopping node closes only
//! its own direction, and discards the input until the client closes the other. That is known as a
//! lingering close. It ends with the process at the latest.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use super::{Drain, Hold, Phase};

/// How much input a lingering connection discards at a time.
const DISCARD_BYTES: usize = 16 << 10;

/// A client's connection, as [`Drain::track`] returns it.
pub struct TrackedStream<S> {
    stream: S,
    drain: Drain,
    /// Counts the connection as open. `None` if it is late.
    open: Option<Hold>,
    /// Set while there is output for which the socket has no room.
    unsent: Option<Hold>,
    is_half_closed: bool,
}

impl<S> TrackedStream<S> {
    pub(super) fn new(stream: S, drain: &Drain) -> TrackedStream<S> {
        // Count it before looking at the phase. Then either the stop sees the connection, or the
        // connection sees the stop.
        let open = Hold::on(&drain.0.connections);
        let is_late = drain.has_reached(Phase::Closing);
        TrackedStream {
            stream,
            drain: drain.clone(),
            open: if is_late { None } else { Some(open) },
            unsent: None,
            is_half_closed: false,
        }
    }

    /// Whether the connection came after [`Phase::Closing`]. The stop does not wait for such a
    /// connection, so none of its requests may take effect.
    pub fn is_late(&self) -> bool {
        self.open.is_none()
    }

    fn is_draining(&self) -> bool {
        self.drain.has_reached(Phase::Unready) && !self.is_late()
    }

    fn record_transfer(&self) {
        if self.is_draining() {
            self.drain.0.transfers.fetch_add(1, Relaxed);
        }
    }

    /// Records whether output waits for the client. This is also done before a stop, since a
    /// blocked writer is not polled again when the stop begins.
    fn record_backpressure<T>(&mut self, outcome: &Poll<T>) {
        if outcome.is_ready() {
            self.unsent = None;
        } else if self.unsent.is_none() && !self.is_late() {
            self.unsent = Some(self.drain.hold());
        }
    }

    fn record_write(&mut self, outcome: &Poll<io::Result<usize>>) {
        self.record_backpressure(outcome);
        if outcome.is_ready() {
            self.record_transfer();
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TrackedStream<S> {
    /// Ends the connection. If the node is stopping, this lingers until the client has closed it.
    pub async fn close(mut self) {
        if self.is_draining() {
            // If this fails, the client has left.
            let _ = self.shutdown().await;
        }
    }

    /// Discards input until the client has closed the connection, or it has broken.
    fn poll_linger(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut discarded = [0; DISCARD_BYTES];
        loop {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                return Poll::Ready(());
            }
            self.record_transfer();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_write(&outcome);
        outcome
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.record_write(&outcome);
        outcome
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS keeps output in a buffer of its own, so flushing can block, too.
        let outcome = Pin::new(&mut self.stream).poll_flush(context);
        self.record_backpressure(&outcome);
        outcome
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_half_closed {
            let outcome = Pin::new(&mut self.stream).poll_shutdown(context);
            self.record_backpressure(&outcome);
            ready!(outcome)?;
            self.is_half_closed = true;
        }

        if self.is_draining() {
            ready!(self.poll_linger(context));
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;
    use crate::drain::Activity;

    #[tokio::test]
    async fn a_stopping_node_takes_input_until_the_client_has_closed() {
        let drain = Drain::default();
        let (mut client, server) = duplex(16);
        let mut server = drain.track(server);
        drain.advance(Phase::Closing);
        server.write_all(b"reply").await.unwrap();
        let closing = tokio::spawn(server.close());

        client.write_all(&[0; 1000]).await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"reply");
        assert_eq!(drain.activity().connections, 1);

        drop(client);
        closing.await.unwrap();
        assert_eq!(drain.activity().connections, 0);
    }

    #[tokio::test]
    async fn output_that_waits_for_its_client_holds_the_stop() {
        let drain = Drain::default();
        let (mut client, server) = duplex(4);
        let mut server = drain.track(server);
        assert!(server.write_all(b"too long").now_or_never().is_none());
        assert_eq!(drain.activity().holds, 1);

        client.read_exact(&mut [0; 4]).await.unwrap();
        server.write_all(b"long").await.unwrap();
        assert_eq!(drain.activity().holds, 0);
    }

    #[tokio::test]
    async fn a_late_connection_does_not_delay_the_stop() {
        let drain = Drain::default();
        drain.advance(Phase::Closing);
        let (_client, server) = duplex(4);
        let mut server = drain.track(server);
        assert!(server.is_late());
        assert!(server.write_all(b"too long").now_or_never().is_none());
        assert_eq!(drain.activity(), Activity::default());
    }
}
