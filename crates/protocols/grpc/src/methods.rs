//! The methods of `cirrus.v1`. Each decodes its request, and passes it to the gateway, which
//! knows what it needs and what it does.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use cirrus_gateway::registered::AnyAnswer;
use cirrus_gateway::{
    Authenticated, Decoded, Gateway, LARGE_REQUEST_BYTES, Messages, Operation, RequestHead,
    RequestPermit,
};
use cirrus_proto::codec::framing::OneMessage;
use cirrus_proto::codec::{RequestDecoder, Shaped};
use cirrus_proto::{Failure, ListedRpc, RPCS, Reason, Rpc as _, UNORDERED_METADATA, v1};
use futures::TryStreamExt as _;
use futures::future::{BoxFuture, Either};
use futures::stream::BoxStream;
use hashbrown::HashMap;
use http::HeaderValue;
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tokio::time::Instant;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::{Status, Streaming};

use super::answer::{self, Answer};
use super::whole_messages::{Expected, RequestBody};
use crate::MESSAGE_BYTES_MAX;

/// What tonic allows by default. Only data and code need more.
const ADMIN_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Anonymous clients may send a request to `Enroll`.
const SECURITY_MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of all messages of a pipeline that arrive as one body of gRPC-Web.
const WEB_PIPELINE_BYTES_MAX: usize = 256 * 1024;
/// How often a stream of requests checks whether there is room for its next message.
const ROOM_POLL: Duration = Duration::from_millis(20);

/// An authenticated request.
pub(super) struct Call {
    pub(super) gateway: Arc<Gateway>,
    pub(super) head: RequestHead,
    pub(super) body: CallBody,
    pub(super) message_bytes_max: usize,
}

// There is one for each request, and boxing the body would cost an allocation.
#[allow(clippy::large_enum_variant)]
pub(super) enum CallBody {
    /// From HTTP/2. It is read frame by frame.
    Arriving(RequestBody),
    /// From gRPC-Web.
    Whole(Bytes),
    /// The messages, without their prefixes: from a client that uses gzip, or from a pipeline over
    /// gRPC-Web.
    Decompressed(BoxStream<'static, Result<Bytes, Status>>),
}

/// The answer to a request that is being served.
pub(super) type Pending = BoxFuture<'static, Result<Answer, Status>>;

/// How a method is served.
#[derive(Clone, Copy)]
pub(super) struct Method {
    pub(super) expected: Expected,
    pub(super) message_bytes_max: usize,
    name: &'static str,
    /// `None` if the method is registered at the gateway.
    built_in: Option<fn(Call) -> Pending>,
}

impl Method {
    fn of(rpc: ListedRpc) -> Method {
        let message_bytes_max = match rpc.name.split('/').next() {
            Some("KeyValue" | "Procedures" | "Sql" | "History" | "Redis") => MESSAGE_BYTES_MAX,
            Some("Security") => SECURITY_MESSAGE_BYTES_MAX,
            _ => ADMIN_MESSAGE_BYTES_MAX,
        };
        let expected = if rpc.takes_stream {
            Expected::Stream
        } else {
            Expected::One
        };
        Method {
            expected,
            message_bytes_max,
            name: rpc.name,
            built_in: built_in(rpc.name),
        }
    }

    #[inline]
    pub(super) fn serve(&self, call: Call) -> Pending {
        match self.built_in {
            Some(serve) => serve(call),
            None if self.expected == Expected::Stream => registered_with_stream(self.name, call),
            None => registered(self.name, call),
        }
    }
}

/// Returns all methods, by their paths.
pub(super) fn all() -> HashMap<String, Method> {
    let entry = |rpc: &ListedRpc| (format!("/cirrus.v1.{}", rpc.name), Method::of(*rpc));
    RPCS.iter().map(entry).collect()
}

/// Returns the code that was compiled for one of the gateway's own methods.
fn built_in(name: &str) -> Option<fn(Call) -> Pending> {
    Some(match name {
        v1::GetRequest::NAME => unary::<v1::GetRequest, _>,
        v1::PutRequest::NAME => unary::<v1::PutRequest, _>,
        v1::DeleteRequest::NAME => unary::<v1::DeleteRequest, _>,
        v1::IncrementRequest::NAME => unary::<v1::IncrementRequest, _>,
        v1::ExpireRequest::NAME => unary::<v1::ExpireRequest, _>,
        v1::DeleteRangeRequest::NAME => unary::<v1::DeleteRangeRequest, _>,
        v1::BatchRequest::NAME => unary::<v1::BatchRequest, _>,
        v1::TransactRequest::NAME => unary::<v1::TransactRequest, _>,
        v1::CallRequest::NAME => unary::<v1::CallRequest, _>,
        v1::ListUsersRequest::NAME => unary::<v1::ListUsersRequest, _>,
        v1::DeleteUserRequest::NAME => unary::<v1::DeleteUserRequest, _>,
        v1::ScanRequest::NAME => scan,
        v1::PipelineRequest::NAME => pipeline,
        _ => return None,
    })
}

/// Serves a method with one request and one response.
fn unary<O, R>(mut call: Call) -> Pending
where
    O: Operation<Response = R> + Message + Default + Shaped + 'static,
    R: Message,
{
    pin_in_place(move || async move {
        let message = read_single_message(&mut call.body, call.message_bytes_max).await?;
        drop(call.body);

        // This repeats `decode_single` on purpose. That `async fn` would add a nested future to
        // every request, such as each put.
        let decoder = RequestDecoder::<O>::TYPED;
        let operation = if message.len() < LARGE_REQUEST_BYTES {
            let head = &mut call.head;
            decode(
                &call.gateway,
                &head.client,
                &mut head.memory,
                decoder,
                message,
            )?
        } else {
            decode_large(&call.gateway, &mut call.head, decoder, message).await?
        };

        let response = call.gateway.serve(call.head, operation).await?;
        answer::message(response)
    })
}

/// Like `Box::pin(make())`, but allocates first. The compiler then builds the future in its box,
/// instead of copying several kilobytes there that are mostly not initialized yet.
#[inline]
fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let memory = Box::new_uninit();
    Box::into_pin(Box::write(memory, make()))
}

/// Serves `KeyValue.Scan`, which has one request and a stream of responses.
fn scan(mut call: Call) -> Pending {
    Box::pin(async move {
        let message = read_single_message(&mut call.body, call.message_bytes_max).await?;
        drop(call.body);
        let decoder = RequestDecoder::<v1::ScanRequest>::TYPED;
        let request = decode_single(&call.gateway, &mut call.head, decoder, message).await?;

        let memory = call.head.memory.clone();
        let responses = call.gateway.serve(call.head, request).await?;
        answer::stream(responses.map(|messages| holding_permit(messages, memory)))
    })
}

/// Serves a registered method with one request.
fn registered(name: &'static str, mut call: Call) -> Pending {
    pin_in_place(move || async move {
        let endpoint = call.gateway.endpoint(name)?;
        let message = read_single_message(&mut call.body, call.message_bytes_max).await?;
        drop(call.body);
        let request =
            decode_single(&call.gateway, &mut call.head, endpoint.decoder, message).await?;

        let memory = call.head.memory.clone();
        let routed = call
            .gateway
            .serve(call.head, endpoint.operation(request))
            .await?;
        answer::any(routed.map(|answer| match answer {
            AnyAnswer::Stream(messages) => AnyAnswer::Stream(holding_permit(messages, memory)),
            AnyAnswer::One(_) => answer,
        }))
    })
}

/// Serves a registered method with a stream of requests. Its handler must bound the memory of the
/// requests that it has taken.
fn registered_with_stream(name: &'static str, call: Call) -> Pending {
    Box::pin(async move {
        let gateway = &call.gateway;
        let endpoint = gateway.endpoint(name)?;
        let client = &call.head.client;
        let requests = decode_stream(
            gateway,
            client,
            endpoint.decoder,
            call.body,
            call.message_bytes_max,
        )?;

        let requests = Box::pin(requests.map_ok(|decoded| decoded.message));
        let operation = endpoint.operation_on_stream(requests);
        answer::any(gateway.serve(call.head, operation).await?)
    })
}

/// Decodes a method's only request, on this thread unless it is large.
async fn decode_single<M: Send + 'static>(
    gateway: &Arc<Gateway>,
    head: &mut RequestHead,
    decoder: RequestDecoder<M>,
    message: Bytes,
) -> Result<M, Status> {
    if message.len() < LARGE_REQUEST_BYTES {
        return decode(gateway, &head.client, &mut head.memory, decoder, message);
    }
    decode_large(gateway, head, decoder, message).await
}

/// Returns the same stream, which keeps its request's permit until it ends.
fn holding_permit<M: 'static>(messages: Messages<M>, permit: RequestPermit) -> Messages<M> {
    Box::pin(messages.inspect_ok(move |_| {
        // This use moves the permit into the closure, which the stream owns.
        let _held = &permit;
    }))
}

/// Decodes a request on this thread, once its permit has grown to the decoded size.
#[inline]
fn decode<M>(
    gateway: &Gateway,
    client: &Authenticated,
    permit: &mut RequestPermit,
    decoder: RequestDecoder<M>,
    message: Bytes,
) -> Result<M, Status> {
    gateway.resize_permit(client, permit, (decoder.decoded_bytes)(&message))?;
    (decoder.decode)(message)
}

/// Decodes a large request on another thread. The future is boxed, so that those of small requests
/// stay small.
fn decode_large<'a, M: Send + 'static>(
    gateway: &'a Arc<Gateway>,
    head: &'a mut RequestHead,
    decoder: RequestDecoder<M>,
    message: Bytes,
) -> BoxFuture<'a, Result<M, Status>> {
    Box::pin(async move {
        let began = Instant::now();
        gateway.resize_permit(&head.client, &mut head.memory, message.len())?;
        let request = gateway
            .parse_body(head, message, decoder.decoded_bytes, decoder.decode)
            .await??;

        // Decoding has used up some of the client's timeout.
        if let Some(timeout) = &mut head.timeout {
            *timeout = timeout.saturating_sub(began.elapsed());
        }
        Ok(request)
    })
}

/// Serves `KeyValue.Pipeline`, which has a stream in each direction.
fn pipeline(mut call: Call) -> Pending {
    Box::pin(async move {
        if let CallBody::Whole(body) = call.body {
            call.body = split_web_pipeline(&mut call.head, body)?;
        }

        let client = &call.head.client;
        let decoder = RequestDecoder::<v1::PipelineRequest>::TYPED;
        let requests = decode_stream(
            &call.gateway,
            client,
            decoder,
            call.body,
            call.message_bytes_max,
        )?;

        let responses = call.gateway.open_pipeline(call.head, requests).await?;
        let mut answer = answer::stream(responses)?;
        answer
            .headers_mut()
            .insert(UNORDERED_METADATA, HeaderValue::from_static("1"));
        Ok(answer)
    })
}

/// Turns the body of a gRPC-Web request into a pipeline's messages.
fn split_web_pipeline(head: &mut RequestHead, body: Bytes) -> Result<CallBody, Status> {
    if head.client.caller().end_user().is_some() {
        return Err(Status::unimplemented(
            "an end user's pipeline requires gRPC over HTTP/2",
        ));
    }
    Failure::check_size(
        Reason::ValueTooLarge,
        "request",
        body.len(),
        WEB_PIPELINE_BYTES_MAX,
    )?;

    // The limit on pipelines bounds these bodies. If they kept their permits, their messages could
    // wait for each other's room for ever.
    head.memory = RequestPermit::default();
    let messages = Streaming::new_request(PassThroughDecoder, Full::new(body), None, None);
    Ok(CallBody::Decompressed(Box::pin(messages)))
}

/// Reads a body to its end. It must contain exactly one message.
async fn read_single_message(body: &mut CallBody, bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = OneMessage::new(bytes_max);
    match body {
        CallBody::Arriving(body) => {
            while let Some(frame) = body.frame().await {
                if let Some(part) = frame?.data_ref() {
                    add_part(&mut message, part, bytes_max)?;
                }
            }
        }
        CallBody::Whole(body) => add_part(&mut message, body, bytes_max)?,
        CallBody::Decompressed(messages) => {
            if let Some(decompressed) = messages.try_next().await? {
                return Ok(decompressed);
            }
        }
    }
    message.finish()
}

#[inline]
fn add_part(message: &mut OneMessage, part: &[u8], bytes_max: usize) -> Result<(), Status> {
    message
        .push(part)
        .map_err(|status| explain_refusal(status, message, bytes_max))
}

/// Gives a reason to the refusal of a message that is too large, since a client cannot tell from a
/// bare status code that its request has had no effect.
#[cold]
pub(super) fn explain_refusal(status: Status, message: &OneMessage, bytes_max: usize) -> Status {
    let bytes = message.announced_bytes().unwrap_or_default();
    match Failure::check_size(Reason::ValueTooLarge, "request", bytes, bytes_max) {
        Ok(()) => status,
        Err(failure) => failure.into(),
    }
}

/// Turns a body into a stream of requests. Large ones are decoded on other threads.
fn decode_stream<M: Send + 'static>(
    gateway: &Arc<Gateway>,
    client: &Authenticated,
    decoder: RequestDecoder<M>,
    body: CallBody,
    bytes_max: usize,
) -> Result<Messages<Decoded<M>>, Status> {
    let encoded = match body {
        CallBody::Arriving(body) => {
            let messages = Streaming::new_request(PassThroughDecoder, body, None, Some(bytes_max));
            Either::Left(messages)
        }
        CallBody::Decompressed(messages) => Either::Right(messages),
        CallBody::Whole(_) => {
            return Err(Status::unimplemented(
                "client-streaming methods require gRPC over HTTP/2",
            ));
        }
    };

    let gateway = gateway.clone();
    let client = client.clone();
    let decode_next = move |message: Bytes| {
        let mut permit = RequestPermit::default();
        if message.len() < LARGE_REQUEST_BYTES {
            let bytes = (decoder.decoded_bytes)(&message);
            if gateway.resize_permit(&client, &mut permit, bytes).is_ok() {
                let decoded = (decoder.decode)(message).map(|message| Decoded { message, permit });
                return Either::Left(ready(decoded));
            }
        }
        let decoding = decode_with_backpressure(gateway.clone(), client.clone(), decoder, message);
        Either::Right(Box::pin(decoding))
    };

    Ok(Box::pin(
        encoded.and_then(decode_next).map_err(stream_failure),
    ))
}

/// Decodes a stream's message. A refusal would end the whole stream, so a service's message waits
/// for room. An end user's message must not, since a waiting message has no permit.
async fn decode_with_backpressure<M: Send + 'static>(
    gateway: Arc<Gateway>,
    client: Authenticated,
    decoder: RequestDecoder<M>,
    message: Bytes,
) -> Result<Decoded<M>, Status> {
    let may_wait = client.caller().end_user().is_none();
    loop {
        match decode_stream_message(&gateway, &client, decoder, message.clone()).await {
            Err(refusal) if may_wait && is_lack_of_room(&refusal) => {}
            outcome => return outcome,
        }
        tokio::time::sleep(ROOM_POLL).await;
    }
}

/// Whether a refusal passes once other requests release their permits.
fn is_lack_of_room(refusal: &Status) -> bool {
    let reason = Failure::from_status(refusal).map(|failure| failure.reason);
    matches!(
        reason,
        Some(Reason::ShareExceeded | Reason::TooManyRequests)
    )
}

/// Decodes a stream's message on another thread.
async fn decode_stream_message<M: Send + 'static>(
    gateway: &Arc<Gateway>,
    client: &Authenticated,
    decoder: RequestDecoder<M>,
    message: Bytes,
) -> Result<Decoded<M>, Status> {
    let mut permit = RequestPermit::default();
    gateway.resize_permit(client, &mut permit, message.len())?;

    let job = {
        let gateway = gateway.clone();
        let client = client.clone();
        move || {
            let message = decode(&gateway, &client, &mut permit, decoder, message)?;
            Ok::<_, Status>(Decoded { message, permit })
        }
    };
    gateway.parse_stream_message(client, job).await?
}

/// Returns the failure with which a stream of requests has ended.
fn stream_failure(status: Status) -> Failure {
    Failure::from_status(&status).unwrap_or_else(|| {
        let problem = format!("the client's stream cannot be read: {}", status.message());
        Failure::invalid_field("request", problem)
    })
}

/// Takes a stream's messages as they are.
struct PassThroughDecoder;

impl Decoder for PassThroughDecoder {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn a_stream_waits_only_for_refusals_that_can_pass() {
        let waits_for = |reason| is_lack_of_room(&Failure::new(reason, "refused").into());
        assert!(waits_for(Reason::ShareExceeded));
        assert!(waits_for(Reason::TooManyRequests));
        assert!(!waits_for(Reason::StorageQuotaExceeded));
        assert!(!is_lack_of_room(&Status::resource_exhausted("too large")));
    }

    #[test]
    fn the_table_has_exactly_the_methods_of_the_protocol() {
        let descriptors = FileDescriptorSet::decode(PUBLIC_FILE_DESCRIPTOR_SET).unwrap();
        let mut declared = BTreeSet::new();
        for service in descriptors.file.iter().flat_map(|file| &file.service) {
            for method in &service.method {
                let path = format!("/cirrus.v1.{}/{}", service.name(), method.name());
                declared.insert((path, method.client_streaming()));
            }
        }

        let served = all()
            .into_iter()
            .map(|(path, method)| (path, method.expected == Expected::Stream));
        assert_eq!(served.collect::<BTreeSet<_>>(), declared);
    }
}
