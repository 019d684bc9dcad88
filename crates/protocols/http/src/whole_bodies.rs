//! Reads complete bodies of HTTP requests.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use cirrus_gateway::Bodies;
use cirrus_limiter::Tenant;
use cirrus_proto::{Failure, Reason};
use futures::Stream as _;

/// Minimum size of a buffer, in bytes. Small parts of a body share a buffer.
const PART_BYTES: usize = 16 * 1024;

/// Reads a body completely.
///
/// # Errors
/// VALUE_TOO_LARGE if the body is too long, DEADLINE_EXCEEDED if it is too slow, TOO_MANY_REQUESTS
/// or SHARE_EXCEEDED if there is no room for it, and INVALID_FIELD if reading it fails.
pub(super) async fn read(
    body: Body,
    bytes_max: usize,
    bodies: &Arc<Bodies>,
    tenant: Tenant,
) -> Result<Bytes, Failure> {
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let too_long = || {
        let problem = format!("the body has more than {} bytes, the limit", bytes_max);
        Err(Failure::new(Reason::ValueTooLarge, problem).with("limit", bytes_max))
    };
    if body.size_hint().lower() > bytes_max as u64 {
        return too_long();
    }
    let mut arriving = bodies.begin(tenant)?;
    let mut parts = body.into_data_stream();
    // A single growing buffer would take up to twice as much memory.
    let mut whole: Vec<Vec<u8>> = Vec::new();
    let mut bytes = 0;
    loop {
        let next = poll_fn(|context| match ready!(arriving.poll_room(context)) {
            Ok(()) => match Pin::new(&mut parts).poll_next(context) {
                Poll::Pending => arriving.poll_deadline(context).map(Err),
                ready => ready.map(Ok),
            },
            Err(failure) => Poll::Ready(Err(failure)),
        });
        match next.await {
            Ok(Some(Ok(part))) if bytes + part.len() > bytes_max => return too_long(),
            Ok(Some(Ok(part))) => {
                arriving.add(part.len());
                bytes += part.len();
                // Copy the part, since it may keep a larger buffer in memory.
                match whole.last_mut() {
                    // Small parts share a buffer, since a client may send one byte at a time.
                    Some(last) if last.capacity() - last.len() >= part.len() => {
                        last.extend_from_slice(&part)
                    }
                    _ => {
                        let mut next = Vec::with_capacity(part.len().max(PART_BYTES));
                        next.extend_from_slice(&part);
                        whole.push(next);
                    }
                }
            }
            Ok(Some(Err(error))) => return Err(Failure::invalid_field("body", error)),
            Ok(None) => return Ok(whole.concat().into()),
            Err(failure) => return Err(failure),
        }
    }
}
