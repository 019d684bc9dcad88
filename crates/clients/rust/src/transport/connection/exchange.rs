//! Sends a request that has or gets a stream of messages. This is the HTTP service that tonic's
//! codec uses.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::{self, Either, Ready};
use h2::client::ResponseFuture;
use h2::{Reason, SendStream};
use http::{Request, Response};
use http_body::Body as _;
use tonic::body::Body;

use super::Connection;
use super::body::AnswerBody;

impl tower_service::Service<Request<Body>> for Connection {
    type Response = Response<AnswerBody>;
    type Error = h2::Error;
    type Future = Either<Exchange, Ready<Result<Response<AnswerBody>, h2::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        self.requests.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (parts, body) = request.into_parts();
        let body_ended = body.is_end_stream();
        match self.open_stream(Request::from_parts(parts, ()), body_ended) {
            Ok((answer, stream)) => {
                let upload = (!body_ended).then(|| Upload::new(body, stream));
                Either::Left(Exchange { answer, upload })
            }
            Err(error) => Either::Right(future::err(error)),
        }
    }
}

/// Sends a request's body while it waits for the answer's headers. Dropping this future resets the
/// stream, so that the node stops working on the request.
pub(crate) struct Exchange {
    answer: ResponseFuture,
    upload: Option<Upload>,
}

impl Future for Exchange {
    type Output = Result<Response<AnswerBody>, h2::Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Exchange { answer, upload } = &mut *self;
        if let Some(running) = upload.as_mut()
            && Pin::new(running).poll(context).is_ready()
        {
            *upload = None;
        }
        let answer = ready!(Pin::new(answer).poll(context))?;

        // Continue to send the requests of a stream while answers arrive.
        let upload = upload
            .take()
            .map(|upload| tokio::spawn(upload).abort_handle());
        Poll::Ready(Ok(answer.map(|stream| AnswerBody::new(stream, upload))))
    }
}

/// Once at most this many bytes of a body are left, they are sent without waiting for flow control.
/// A new stream has no capacity until the connection's task has opened it. If a small body waited
/// for that, it would be sent separately from the request's headers.
const REST_BYTES_MAX: usize = 16 * 1024;

/// Sends a request's body as fast as the node accepts it. Errors are only logged here, since they
/// also end the answer, which reports them to the caller.
pub(crate) struct Upload {
    body: Body,
    stream: SendStream<Bytes>,
    /// Data that is waiting for capacity. `following` is the data after it.
    waiting: Bytes,
    following: Option<Bytes>,
    /// Whether `waiting` and `following` are the last data.
    ended: bool,
}

impl Upload {
    fn new(body: Body, stream: SendStream<Bytes>) -> Self {
        Upload {
            body,
            stream,
            waiting: Bytes::new(),
            following: None,
            ended: false,
        }
    }

    /// Sends the body's data until the body ends, or until the body or flow control makes it wait.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        loop {
            let is_last_data = self.ended && self.following.is_none();
            if is_last_data && self.waiting.len() <= REST_BYTES_MAX {
                let data = std::mem::take(&mut self.waiting);
                return Poll::Ready(self.stream.send_data(data, true));
            }

            while !self.waiting.is_empty() {
                let room = ready!(self.poll_room(context))?;
                let piece = self.waiting.split_to(room.min(self.waiting.len()));
                let ends_stream = is_last_data && self.waiting.is_empty();
                self.stream.send_data(piece, ends_stream)?;
                if ends_stream {
                    return Poll::Ready(Ok(()));
                }
            }

            if let Some(following) = self.following.take() {
                self.waiting = following;
                continue;
            }
            match self.poll_data(context) {
                Poll::Ready(Some(data)) => self.waiting = data,
                Poll::Ready(None) => {
                    self.ended = true;
                    continue;
                }
                // No data is ready yet. If the node resets the stream in the meantime, the upload
                // ends.
                Poll::Pending => return self.stream.poll_reset(context).map_ok(|_reason| ()),
            }

            // Check whether the body ends here, as it does after a request's only message: sending
            // the end together with the last data saves a frame.
            match self.poll_data(context) {
                Poll::Ready(Some(data)) => self.following = Some(data),
                Poll::Ready(None) => self.ended = true,
                Poll::Pending => {}
            }
        }
    }

    /// Waits until the node accepts some of the waiting bytes, and returns how many; never 0.
    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<Result<usize, h2::Error>> {
        self.stream.reserve_capacity(self.waiting.len());
        let mut room = self.stream.capacity();
        while room == 0 {
            room = match ready!(self.stream.poll_capacity(context)) {
                Some(room) => room?,
                None => return Poll::Ready(Err(Reason::STREAM_CLOSED.into())),
            };
        }
        Poll::Ready(Ok(room))
    }

    /// Waits for the body's next data, which is never empty. Returns `None` at the end. If the body
    /// fails, resets the stream, so that the node does not take the request for complete.
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                // gRPC requests have no trailers, so every frame is data.
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if !data.is_empty() => return Poll::Ready(Some(data)),
                    _ => {}
                },
                Some(Err(_)) => {
                    self.stream.send_reset(Reason::CANCEL);
                    return Poll::Ready(None);
                }
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Future for Upload {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.poll_send(context).map(|sent| {
            if let Err(error) = sent {
                tracing::trace!(%error, "a request's body was not sent to its end");
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};
    use tower_service::Service as _;

    use super::*;
    use crate::transport::connection::ClusterName;

    /// Counts the writes, each of which would be a system call on a socket.
    struct CountsWrites(DuplexStream, Arc<AtomicUsize>);

    impl AsyncRead for CountsWrites {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, buffer)
        }
    }

    impl AsyncWrite for CountsWrites {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.1.fetch_add(1, Ordering::SeqCst);
            Pin::new(&mut self.0).poll_write(cx, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    /// Answers each request with its own body.
    async fn echo(stream: DuplexStream) {
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(accepted) = connection.accept().await {
            let (request, mut respond) = accepted.unwrap();
            tokio::spawn(async move {
                let mut body = request.into_body();
                let mut echoed = Vec::new();
                while let Some(data) = body.data().await {
                    let data = data.unwrap();
                    body.flow_control().release_capacity(data.len()).unwrap();
                    echoed.extend_from_slice(&data);
                }
                let mut answer = respond.send_response(Response::new(()), false).unwrap();
                answer.send_data(echoed.into(), true).unwrap();
            });
        }
    }

    #[tokio::test]
    async fn a_small_request_is_written_together_with_its_headers_and_every_size_arrives_whole() {
        let (near, far) = duplex(1 << 20);
        tokio::spawn(echo(far));
        let writes = Arc::new(AtomicUsize::new(0));
        let (requests, driven) = h2::client::Builder::new()
            .handshake::<_, Bytes>(CountsWrites(near, Arc::clone(&writes)))
            .await
            .unwrap();
        tokio::spawn(driven);
        let mut connection = Connection {
            authorization: Default::default(),
            requests,
            origin: "http://node".parse().unwrap(),
            cluster: ClusterName::default(),
            ended: Arc::new(AtomicBool::new(false)),
        };

        // The first requests are sent before either side knows the other's settings and window.
        for bytes in [0, 1, 300, REST_BYTES_MAX, REST_BYTES_MAX + 1, 200_000, 300] {
            let request = Request::post("http://node/")
                .body(Body::new("x".repeat(bytes)))
                .unwrap();
            std::future::poll_fn(|cx| connection.poll_ready(cx))
                .await
                .unwrap();
            writes.store(0, Ordering::SeqCst);
            let answer = connection.call(request).await.unwrap();
            let written = writes.load(Ordering::SeqCst);
            let mut body = answer.into_body();
            let mut echoed = 0;
            while let Some(frame) =
                std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
            {
                echoed += frame.unwrap().into_data().unwrap().len();
            }
            assert_eq!(echoed, bytes);
            if bytes == 300 {
                assert_eq!(written, 1, "headers and body of {bytes} bytes");
            }
        }
    }
}
