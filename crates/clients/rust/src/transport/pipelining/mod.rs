//! Lets a connection's concurrent requests share a stream of `KeyValue.Pipeline`, which costs both
//! sides much less than a gRPC call for each.
//!
//! The stream is only a shortcut, and no request waits for it. A request gets a plain call if it is
//! alone or large, or if the stream is not open, or full. So a node that refuses the stream, or is
//! too old for it, needs no special treatment.

mod messages;
mod queue;
mod stream;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_proto::{PipelineFields, Rpc};
use parking_lot::Mutex;

pub(crate) use self::queue::PendingAnswer;
use self::stream::SharedStream;
use crate::transport::connection::Connection;

/// A stream is opened for a request that finds this many others under way. A node allows few
/// streams, and fewer requests would gain little from one.
const OPENING_COMPANY_MIN: usize = 4;

/// One connection's stream, and the count of the requests that could use it.
#[derive(Default)]
pub(crate) struct Pipelining {
    under_way: AtomicUsize,
    stream: Mutex<Option<SharedStream>>,
}

/// An attempt that the stream could carry. It counts as under way until this is dropped.
pub(crate) struct Candidate<'a, R> {
    pipelining: &'a Pipelining,
    request: &'a R,
    fields: PipelineFields,
    /// The number of other candidates that were under way when this one came.
    company: usize,
}

impl Pipelining {
    /// Counts an attempt. Returns `None` if the stream cannot carry its request.
    pub(crate) fn enter<'a, R: Rpc>(&'a self, request: &'a R) -> Option<Candidate<'a, R>> {
        let fields = R::PIPELINE_FIELDS?;
        if request.encoded_len() > queue::REQUEST_BYTES_MAX {
            return None;
        }
        Some(Candidate {
            pipelining: self,
            request,
            fields,
            company: self.under_way.fetch_add(1, Ordering::Relaxed),
        })
    }
}

impl<R: Rpc> Candidate<'_, R> {
    /// Sends the request on the stream, with the node's timeout. Returns `None` if it needs a plain
    /// call.
    pub(crate) fn try_send(&self, timeout: Duration) -> Option<PendingAnswer> {
        // The way through the stream's task would only add to a lone request's latency.
        if self.company == 0 {
            return None;
        }
        let stream = self.pipelining.stream.lock();
        stream.as_ref()?.send(self.request, self.fields, timeout)
    }

    /// Begins to open a stream for later requests, if they would gain from it.
    pub(crate) fn open_stream_if_needed(&self, connection: &Connection) {
        if self.company < OPENING_COMPANY_MIN {
            return;
        }
        let mut stream = self.pipelining.stream.lock();
        if stream.as_ref().is_none_or(SharedStream::may_be_replaced) {
            *stream = Some(SharedStream::open(connection.clone()));
        }
    }
}

impl<R> Drop for Candidate<'_, R> {
    fn drop(&mut self) {
        self.pipelining.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}
