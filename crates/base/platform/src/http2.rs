//! Stops reading from an HTTP/2 peer that does not read our replies.
//!
//! h2 answers an invalid frame with a reset, and queues resets without a bound (RUSTSEC-2024-0003).
//! Its own defence limits the resets in a connection's whole life. But the late frames of cancelled
//! or refused calls count, too, so that limit ends healthy connections. Whoever lifts the limit
//! must use [`Http2Backpressure`] instead.
//!
//! h2 reads until a read is pending, and then writes until its queue is empty or a write is
//! pending. So if no write was pending since a read was, the queue has been emptied.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A server reads on until this many frames have arrived since its queue was last empty.
const SERVER_FRAMES_MAX: usize = 1024;
/// A client's limit is far higher, since a connection stalls if both sides stop reading.
const CLIENT_FRAMES_MAX: usize = 64 * SERVER_FRAMES_MAX;

/// The length of "PRI * HTTP/2.0…", which a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
/// A frame's header begins with the length of its payload, in three bytes, and then its type.
const LENGTH_AND_TYPE_BYTES: usize = 4;
const RST_STREAM: u8 = 3;

/// The stream right below h2. It takes a limited number of frames while h2 has unsent output.
pub struct Http2Backpressure<S> {
    stream: S,
    frames_max: usize,
    /// How many frames have arrived since h2's queue was last empty.
    frames: usize,
    input: FrameCounter,
    /// `None` in a client, whose resets nobody counts.
    output: Option<FrameCounter>,
    resets: ResetCounter,
    /// Whether the last read was pending, and no write has been since.
    is_queue_emptied: bool,
}

impl<S> Http2Backpressure<S> {
    /// Wraps a connection that a server has accepted.
    pub fn server(stream: S) -> Self {
        let mut server = Self::new(stream, SERVER_FRAMES_MAX);
        server.input.bytes_to_skip = PREFACE_BYTES;
        server.output = Some(FrameCounter::default());
        server
    }

    /// Wraps a connection that a client has opened.
    pub fn client(stream: S) -> Self {
        Self::new(stream, CLIENT_FRAMES_MAX)
    }

    fn new(stream: S, frames_max: usize) -> Self {
        Http2Backpressure {
            stream,
            frames_max,
            frames: 0,
            input: FrameCounter::default(),
            output: None,
            resets: ResetCounter::default(),
            is_queue_emptied: false,
        }
    }

    /// Returns a server's counter, which can still be read once h2 owns the stream.
    pub fn resets(&self) -> ResetCounter {
        self.resets.clone()
    }

    fn is_paused(&self) -> bool {
        self.frames >= self.frames_max
    }
}

/// Counts a connection's RST_STREAM frames, in both directions.
#[derive(Clone, Default)]
pub struct ResetCounter(Arc<AtomicUsize>);

impl ResetCounter {
    /// Returns the number of resets since the connection was opened.
    pub fn total(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn add(&self, resets: usize) {
        if resets > 0 {
            self.0.fetch_add(resets, Ordering::Relaxed);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Http2Backpressure<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_queue_emptied {
            self.frames = 0;
        }

        let filled_before = buffer.filled().len();
        let read = if self.is_paused() {
            // h2 writes next. Either a pending write or `poll_flush` wakes the task.
            Poll::Pending
        } else {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        };
        self.is_queue_emptied = read.is_pending();
        ready!(read)?;

        let received = self.input.count(&buffer.filled()[filled_before..]);
        self.frames += received.frames;
        self.resets.add(received.resets);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Http2Backpressure<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if written.is_pending() {
            self.is_queue_emptied = false;
        }
        let written_bytes = ready!(written)?;

        if let Some(output) = &mut self.output {
            let sent = output.count(&bytes[..written_bytes]);
            self.resets.add(sent.resets);
        }
        Poll::Ready(Ok(written_bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        if flushed.is_pending() {
            self.is_queue_emptied = false;
        } else if self.is_paused() {
            context.waker().wake_by_ref();
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Counts the frames in one direction of a connection, whose bytes pass in arbitrary pieces.
#[derive(Default)]
struct FrameCounter {
    /// The distance to the next frame.
    bytes_to_skip: usize,
    /// The beginning of the next frame, of which `bytes_seen` bytes have passed.
    length_and_type: [u8; LENGTH_AND_TYPE_BYTES],
    bytes_seen: usize,
}

#[derive(Default)]
struct FrameCount {
    frames: usize,
    resets: usize,
}

impl FrameCounter {
    /// Counts the frames whose type is in this piece.
    fn count(&mut self, mut piece: &[u8]) -> FrameCount {
        let mut count = FrameCount::default();
        while let Some(&byte) = piece.get(self.bytes_to_skip) {
            piece = &piece[self.bytes_to_skip + 1..];
            self.bytes_to_skip = 0;
            self.length_and_type[self.bytes_seen] = byte;
            self.bytes_seen += 1;
            if self.bytes_seen < LENGTH_AND_TYPE_BYTES {
                continue;
            }

            let [high, middle, low, frame_type] = self.length_and_type;
            let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.bytes_to_skip = HEADER_BYTES - LENGTH_AND_TYPE_BYTES + payload_bytes;
            self.bytes_seen = 0;

            count.frames += 1;
            if frame_type == RST_STREAM {
                count.resets += 1;
            }
        }
        self.bytes_to_skip -= piece.len();
        count
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;

    // The types of frames.
    const DATA: u8 = 0;
    const PRIORITY: u8 = 2;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;

    const SOCKET_BYTES: usize = 4096;

    fn frame(kind: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, 0], &stream_id.to_be_bytes(), payload].concat()
    }

    /// Returns invalid frames: each stream names itself as its dependency.
    fn invalid_frames(count: usize) -> Vec<u8> {
        let invalid = |id: u32| frame(PRIORITY, id, &[&id.to_be_bytes()[..], &[1]].concat());
        (1..).step_by(2).take(count).flat_map(invalid).collect()
    }

    /// Checks that a flood is not taken while few of its replies are read, and is taken whole once
    /// all are. The paused clock advances only when all tasks wait.
    async fn check_flood_waits_for_reader(mut peer: DuplexStream, flood: &[u8]) {
        const WAIT: Duration = Duration::from_secs(1);
        peer.write_all(&frame(SETTINGS, 0, &[])).await.unwrap();
        let (mut replies, mut requests) = tokio::io::split(peer);
        let mut sending = std::pin::pin!(requests.write_all(flood));

        for _ in 0..20 {
            assert!(timeout(WAIT, &mut sending).await.is_err());
            replies.read_exact(&mut [0; 100]).await.unwrap();
        }

        tokio::spawn(async move { replies.read_to_end(&mut Vec::new()).await });
        timeout(WAIT, sending).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_takes_frames_only_as_fast_as_its_replies_are_read() {
        let count = 8 * SERVER_FRAMES_MAX;
        let pings = frame(PING, 0, &[0; 8]).repeat(count);
        let settings = frame(SETTINGS, 0, &[]).repeat(count);
        for flood in [invalid_frames(count), pings, settings] {
            let (mut client, socket) = duplex(SOCKET_BYTES);
            let handshake = h2::server::Builder::new()
                .max_local_error_reset_streams(None)
                .handshake::<_, &[u8]>(Http2Backpressure::server(socket));
            tokio::spawn(async move { handshake.await.unwrap().accept().await.is_some() });

            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
            client.write_all(preface).await.unwrap();
            check_flood_waits_for_reader(client, &flood).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_takes_frames_only_as_fast_as_its_replies_are_read() {
        let (server, socket) = duplex(SOCKET_BYTES);
        let handshake = h2::client::Builder::new()
            .max_local_error_reset_streams(None)
            .handshake::<_, &[u8]>(Http2Backpressure::client(socket));
        let (_requests, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        let flood = invalid_frames(CLIENT_FRAMES_MAX + SOCKET_BYTES);
        check_flood_waits_for_reader(server, &flood).await;
    }

    #[test]
    fn frames_are_counted_wherever_the_input_is_cut() {
        let mut input = Vec::new();
        for payload_bytes in [0, 1, 300, 70_000, 0] {
            input.extend(frame(RST_STREAM, 1, &[0; 4]));
            input.extend(frame(DATA, 1, &vec![RST_STREAM; payload_bytes]));
        }

        for piece_bytes in [1, 2, 7, 9, 100_000] {
            let mut counter = FrameCounter::default();
            let mut total = FrameCount::default();
            for piece in input.chunks(piece_bytes) {
                let count = counter.count(piece);
                total.frames += count.frames;
                total.resets += count.resets;
            }
            assert_eq!(total.frames, 10);
            assert_eq!(total.resets, 5);
            assert_eq!(counter.bytes_to_skip, 0);
        }
    }
}
