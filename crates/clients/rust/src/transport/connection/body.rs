//! The body of an answer, in the form that tonic reads.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http_body::Frame;
use tokio::task::AbortHandle;

/// An answer's data and trailers.
pub(crate) struct AnswerBody {
    stream: RecvStream,
    data_ended: bool,
    /// The task that sends the rest of the request's body, if the answer began before everything
    /// was sent.
    upload: Option<AbortHandle>,
}

impl AnswerBody {
    pub(super) fn new(stream: RecvStream, upload: Option<AbortHandle>) -> Self {
        AnswerBody {
            stream,
            data_ended: false,
            upload,
        }
    }
}

impl http_body::Body for AnswerBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if !self.data_ended {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    // These bytes have been read, so allow the node to send as many more.
                    let released = self.stream.flow_control().release_capacity(data.len());
                    return Poll::Ready(Some(released.map(|()| Frame::data(data))));
                }
                // A node that has answered may reset the stream without an error, to stop the
                // upload (RFC 9113, section 8.1).
                Some(Err(error)) if error.reason() == Some(Reason::NO_ERROR) => {
                    return Poll::Ready(None);
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => self.data_ended = true,
            }
        }

        match ready!(self.stream.poll_trailers(context))? {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

impl Drop for AnswerBody {
    fn drop(&mut self) {
        // Nobody is waiting for the answer any more. Stop the upload. This resets the stream, so
        // that the node stops working on the request.
        if let Some(upload) = &self.upload {
            upload.abort();
        }
    }
}
