//! Reads complete bodies of HTTP requests.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, BodyDataStream, HttpBody as _};
use bytes::Bytes;
use cirrus_gateway::{ArrivingBody, Bodies};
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
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_long(bytes_max));
    }

    let mut arriving = bodies.begin(tenant)?;
    let mut parts = body.into_data_stream();
    // A single growing buffer would take up to twice as much memory.
    let mut buffers: Vec<Vec<u8>> = Vec::new();
    let mut total_bytes = 0;
    while let Some(part) = poll_fn(|context| poll_part(&mut parts, &mut arriving, context)).await? {
        total_bytes += part.len();
        if total_bytes > bytes_max {
            return Err(too_long(bytes_max));
        }
        arriving.add(part.len());
        append(&mut buffers, &part);
    }
    Ok(buffers.concat().into())
}

/// Waits for room and for the body's next part, until its deadline. Returns `None` at its end.
fn poll_part(
    parts: &mut BodyDataStream,
    arriving: &mut ArrivingBody,
    context: &mut Context<'_>,
) -> Poll<Result<Option<Bytes>, Failure>> {
    ready!(arriving.poll_room(context))?;

    match Pin::new(parts).poll_next(context) {
        Poll::Ready(Some(Ok(part))) => Poll::Ready(Ok(Some(part))),
        Poll::Ready(Some(Err(error))) => Poll::Ready(Err(Failure::invalid_field("body", error))),
        Poll::Ready(None) => Poll::Ready(Ok(None)),
        Poll::Pending => arriving.poll_deadline(context).map(Err),
    }
}

/// Appends a copy of the part, since the part itself may keep a larger buffer in memory.
fn append(buffers: &mut Vec<Vec<u8>>, part: &[u8]) {
    // Small parts share a buffer, since a client may send one byte at a time.
    if let Some(last) = buffers.last_mut()
        && last.capacity() - last.len() >= part.len()
    {
        last.extend_from_slice(part);
        return;
    }

    let mut buffer = Vec::with_capacity(part.len().max(PART_BYTES));
    buffer.extend_from_slice(part);
    buffers.push(buffer);
}

fn too_long(bytes_max: usize) -> Failure {
    let problem = format!("the request body exceeds the limit of {bytes_max} bytes");
    Failure::new(Reason::ValueTooLarge, problem).with("limit", bytes_max)
}
