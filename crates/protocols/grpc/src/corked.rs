//! Sends what a connection writes in one turn of its task with one system call.
//!
//! h2 writes the head and the payload of each large frame separately, and flushes after each such
//! frame. An answer of 28 KB would take five system calls, each of which may wake the client. So
//! these flushes are ignored, as with `TCP_CORK`, and the connection's task flushes once h2 has
//! nothing more to do.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Output is sent, corked or not, once it has this many bytes.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// A write of this many bytes is probably followed by more.
const LARGE_WRITE_BYTES: usize = 4 << 10;

/// A stream that keeps its output until its [`Cork`] releases it, or it is shut down.
pub(super) struct CorkedStream<S>(Arc<Mutex<Buffered<S>>>);

/// Sends the output of a [`CorkedStream`]. The task that uses the stream must poll this whenever it
/// has polled the stream's user.
pub(super) struct Cork<S>(Arc<Mutex<Buffered<S>>>);

/// Only one task uses this, so its lock is never contended.
struct Buffered<S> {
    stream: S,
    /// Takes no memory while all of it is sent.
    output: Vec<u8>,
    /// How many bytes of `output` the stream has taken.
    sent_bytes: usize,
}

/// Wraps a stream.
pub(super) fn cork<S>(stream: S) -> (CorkedStream<S>, Cork<S>) {
    let buffered = Arc::new(Mutex::new(Buffered {
        stream,
        output: Vec::new(),
        sent_bytes: 0,
    }));
    (CorkedStream(buffered.clone()), Cork(buffered))
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    /// Passes all output to the stream.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent_bytes < self.output.len() {
            let unsent = &self.output[self.sent_bytes..];
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent_bytes += written;
        }

        self.output = Vec::new();
        self.sent_bytes = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Cork<S> {
    /// Sends all output, and flushes the stream.
    pub(super) fn poll_release(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        ready!(buffered.poll_send(context))?;
        Pin::new(&mut buffered.stream).poll_flush(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CorkedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CorkedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffered = self.0.lock();
        if buffered.output.len() == OUTPUT_BYTES_MAX {
            ready!(buffered.poll_send(context))?;
        }

        let room = OUTPUT_BYTES_MAX - buffered.output.len();
        let taken = &bytes[..bytes.len().min(room)];
        if taken.len() >= LARGE_WRITE_BYTES {
            // Growing step by step would copy the output again and again.
            buffered.output.reserve_exact(room);
        }
        buffered.output.extend_from_slice(taken);
        Poll::Ready(Ok(taken.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        ready!(buffered.poll_send(context))?;
        Pin::new(&mut buffered.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Takes everything, and records the size of each write.
    #[derive(Default)]
    struct WriteSizes(Vec<usize>);

    impl AsyncWrite for WriteSizes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn the_frames_of_one_turn_leave_in_one_write() {
        let (mut stream, cork) = cork(WriteSizes::default());
        for bytes in [20, 16_384, 9, 12_000, 15] {
            stream.write_all(&vec![0; bytes]).await.unwrap();
            stream.flush().await.unwrap();
        }
        poll_fn(|context| cork.poll_release(context)).await.unwrap();

        let buffered = cork.0.lock();
        assert_eq!(buffered.stream.0, [28_428]);
        assert_eq!(buffered.output.capacity(), 0);
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_stops_the_writer() {
        let (_client, server) = duplex(100);
        let (mut stream, cork) = cork(server);
        let too_much = vec![0; 3 * OUTPUT_BYTES_MAX];
        assert!(stream.write_all(&too_much).now_or_never().is_none());
        assert_eq!(cork.0.lock().output.len(), OUTPUT_BYTES_MAX);
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_order_before_the_end() {
        let sent: Vec<u8> = (0..200_000_u32).map(|nth| (nth % 251) as u8).collect();
        for part_bytes in [7, 5000, OUTPUT_BYTES_MAX, sent.len()] {
            let (mut client, server) = duplex(1000);
            let (mut stream, cork) = cork(server);
            let write = async {
                for part in sent.chunks(part_bytes) {
                    stream.write_all(part).await.unwrap();
                    // This sends only a part, if the client is behind.
                    let _ = poll_fn(|context| cork.poll_release(context)).now_or_never();
                }
                stream.shutdown().await.unwrap();
            };

            let mut received = Vec::new();
            let ((), read) = tokio::join!(write, client.read_to_end(&mut received));
            read.unwrap();
            assert!(received == sent, "{part_bytes} bytes at a time");
        }
    }
}
