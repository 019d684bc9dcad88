//! Buffers a stream's input. Unlike tokio's `BufReader`, it can read more while input is left.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncBufRead, AsyncRead, ReadBuf};

pub(crate) struct ReadBuffer<S> {
    pub(crate) inner: S,
    bytes: Box<[u8]>,
    /// The unread input is `bytes[start..end]`.
    start: usize,
    end: usize,
}

impl<S: AsyncRead + Unpin> ReadBuffer<S> {
    pub(crate) fn with_capacity(capacity_bytes: usize, inner: S) -> Self {
        ReadBuffer {
            inner,
            bytes: vec![0; capacity_bytes].into(),
            start: 0,
            end: 0,
        }
    }

    /// Returns the unread input.
    pub(crate) fn buffer(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Adds input that has arrived, without waiting. Returns whether there was some, and room for
    /// it. If the stream has ended or broken, the next ordinary read finds that out again.
    pub(crate) fn try_read_more(&mut self) -> bool {
        if self.buffer().len() == self.bytes.len() {
            return false;
        }
        let read = self.poll_read_more(&mut Context::from_waker(Waker::noop()));
        matches!(read, Poll::Ready(Ok(1..)))
    }

    /// Returns the number of bytes that were added.
    fn poll_read_more(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.bytes.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;

        let mut room = ReadBuf::new(&mut self.bytes[self.end..]);
        ready!(Pin::new(&mut self.inner).poll_read(context, &mut room))?;
        let added_bytes = room.filled().len();
        self.end += added_bytes;
        Poll::Ready(Ok(added_bytes))
    }
}

impl<S: AsyncRead + Unpin> AsyncBufRead for ReadBuffer<S> {
    fn poll_fill_buf(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        if this.buffer().is_empty() {
            ready!(this.poll_read_more(context))?;
        }
        Poll::Ready(Ok(this.buffer()))
    }

    fn consume(mut self: Pin<&mut Self>, bytes: usize) {
        self.start += bytes;
        debug_assert!(self.start <= self.end, "only buffered input is consumed");
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadBuffer<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A large value bypasses the buffer.
        if self.buffer().is_empty() && target.remaining() >= self.bytes.len() {
            return Pin::new(&mut self.inner).poll_read(context, target);
        }

        let unread = ready!(self.as_mut().poll_fill_buf(context))?;
        let copied_bytes = unread.len().min(target.remaining());
        target.put_slice(&unread[..copied_bytes]);
        self.consume(copied_bytes);
        Poll::Ready(Ok(()))
    }
}
