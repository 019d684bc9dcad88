//! Counts the bytes of an answer until its client has read them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use cirrus_gateway::Origin;
use http_body::{Body, Frame, SizeHint};

/// The body of an answer. Its bytes are counted until they have been sent.
pub struct CountedBody<B> {
    body: B,
    origin: Option<Origin>,
}

impl<B> CountedBody<B> {
    /// Wraps the body of an answer to the request `origin`. Its bytes count towards the limit of
    /// that request's connection. Without an origin, they are not counted.
    pub fn new(body: B, origin: Option<Origin>) -> Self {
        CountedBody { body, origin }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(match (frame, &self.origin) {
            (Some(Ok(frame)), Some(origin)) => Some(Ok(frame.map_data(|bytes| origin.hold(bytes)))),
            (frame, _) => frame,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
