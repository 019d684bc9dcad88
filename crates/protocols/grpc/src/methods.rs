//! The methods of `cirrus.v1`. Each decodes its request, and passes it to the gateway, whose tables
//! say what it needs and what it does.

use std::future::ready;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use cirrus_gateway::{
    Authenticated, Gateway, Import, LARGE_REQUEST_BYTES, Messages, Operation, Pipeline, RequestHead,
};
use cirrus_proto::codec::framing::OneMessage;
use cirrus_proto::codec::{Shaped, decode_request};
use cirrus_proto::{Failure, v1};
use futures::TryStreamExt as _;
use futures::future::{BoxFuture, Either};
use hashbrown::HashMap;
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::time::Instant;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::{Status, Streaming};

use super::answer::{self, Answer};
use super::whole_messages::{Expected, RequestBody};
use crate::MESSAGE_BYTES_MAX;

/// What tonic allows by default. Only data and code need more.
const ADMIN_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Strangers may send a request to `Enroll`.
const SECURITY_MESSAGE_BYTES_MAX: usize = 256 * 1024;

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
    Arriving(RequestBody),
    /// From gRPC-Web.
    Whole(Bytes),
}

pub(super) type Pending = BoxFuture<'static, Result<Answer, Status>>;

/// How a method is served.
pub(super) struct Method {
    pub(super) expected: Expected,
    pub(super) message_bytes_max: usize,
    pub(super) serve: fn(Call) -> Pending,
}

/// Returns all methods, by their paths.
pub(super) fn all() -> HashMap<String, Method> {
    macro_rules! methods {
        ($serve:ident: $($request:ident,)*) => {
            [$(method::<v1::$request>(Expected::One, $serve::<v1::$request, _>)),*]
        };
    }
    let unary = methods! {
        unary:
            GetRequest, PutRequest, DeleteRequest, IncrementRequest, BatchRequest, TransactRequest, RedisExecuteRequest,
            UploadLibraryRequest, ActivateLibraryRequest, RollbackLibraryRequest, SetLibraryLimitsRequest,
            ListLibrariesRequest, ListLibraryVersionsRequest, GetLibraryRequest, DeleteLibraryRequest, CallRequest,
            ListRunningCallsRequest, KillCallRequest, ScheduleProcedureRequest, ListSchedulesRequest,
            DeleteScheduleRequest, ListTimersRequest, ChangeTimersRequest, LintLibraryRequest, TestLibraryRequest,
            SqlExecuteRequest, SqlQueryRequest, SqlRemoveRequest, SqlDescribeRequest, SqlListRequest,
            SqlPutSchemaRequest, SqlGetSchemaRequest, SqlListSchemasRequest, SqlSchemaStatusRequest,
            SqlPutSphivedbSettingsRequest, SqlRunRequest, SqlTrySchemaRequest, SqlChangeRolloutRequest,
            StatusRequest, AddNodeRequest, DrainNodeRequest, RemoveNodeRequest, SplitShardsRequest, GetPlanRequest,
            PauseMovesRequest, ListEventsRequest, GetSettingsRequest, ChangeSettingsRequest, FinalizeUpgradeRequest,
            LiftQuarantineRequest,
            InitClusterRequest, RecoverRequest, GetMetricsRequest,
            HistoryGetRequest, HistoryQueryRequest,
            CreateBackupRequest, GetBackupStatusRequest, ScheduleBackupsRequest, StopBackupsRequest,
            GetAccessRequest, ChangeAccessRequest, CreateTokenRequest, TestAccessRequest, GetUsageRequest,
            GetSecurityStatusRequest, InviteNodeRequest, EnrollRequest, IssueCertificateRequest,
            RotateAuthorityRequest, RotateClusterKeysRequest, ForgetClusterKeyRequest, EraseUsersRequest,
    };
    let streaming = methods! {
        streaming:
            ScanRequest, WatchRequest, FollowRequest, FollowLogsRequest, SqlQueryStreamRequest, SqlExportRequest,
            SqlQueryAllRequest,
            SqlMigrateDatabasesRequest, VerifyRequest, RestoreUsersRequest, RestoreRequest, FollowAuditRequest,
            SubscribeRequest,
    };
    let uploading = [
        method::<Pipeline>(Expected::Stream, pipeline),
        method::<Import>(Expected::Stream, import),
    ];
    unary
        .into_iter()
        .chain(streaming)
        .chain(uploading)
        .collect()
}

fn method<O: Operation>(expected: Expected, serve: fn(Call) -> Pending) -> (String, Method) {
    let message_bytes_max = match O::NAME.split('/').next() {
        Some("KeyValue" | "Procedures" | "Sql" | "History" | "Redis") => MESSAGE_BYTES_MAX,
        Some("Security") => SECURITY_MESSAGE_BYTES_MAX,
        _ => ADMIN_MESSAGE_BYTES_MAX,
    };
    (
        format!("/cirrus.v1.{}", O::NAME),
        Method {
            expected,
            message_bytes_max,
            serve,
        },
    )
}

fn unary<O, R>(mut call: Call) -> Pending
where
    O: Operation<Response = R> + Message + Default + Shaped + 'static,
    R: Message,
{
    Box::pin(async move {
        let message = only_message(&mut call.body, call.message_bytes_max).await?;
        drop(call.body);
        let operation: O = match message.len() {
            ..LARGE_REQUEST_BYTES => decode_request(message)?,
            _ => decode_large(&call.gateway, &mut call.head, message).await?,
        };
        answer::message(call.gateway.serve(call.head, operation).await?)
    })
}

fn streaming<O, M>(mut call: Call) -> Pending
where
    O: Operation<Response = Messages<M>> + Message + Default + Shaped + 'static,
    M: Message + 'static,
{
    Box::pin(async move {
        let message = only_message(&mut call.body, call.message_bytes_max).await?;
        drop(call.body);
        let operation: O = match message.len() {
            ..LARGE_REQUEST_BYTES => decode_request(message)?,
            _ => decode_large(&call.gateway, &mut call.head, message).await?,
        };
        answer::stream(call.gateway.serve(call.head, operation).await?)
    })
}

/// It is boxed, so that the futures of small requests stay small.
fn decode_large<'a, M: Message + Default + Shaped + 'static>(
    gateway: &'a Gateway,
    head: &'a mut RequestHead,
    message: Bytes,
) -> BoxFuture<'a, Result<M, Status>> {
    Box::pin(async move {
        let began = Instant::now();
        let request = gateway
            .parse_request(head, message.len(), move || decode_request(message))
            .await??;

        // The client's time has been running meanwhile.
        head.timeout = head
            .timeout
            .map(|timeout| timeout.saturating_sub(began.elapsed()));
        Ok(request)
    })
}

fn pipeline(
    Call {
        gateway,
        head,
        body,
        message_bytes_max,
    }: Call,
) -> Pending {
    Box::pin(async move {
        let requests = messages(&gateway, &head.client, body, message_bytes_max)?;
        answer::stream(gateway.serve(head, Pipeline(requests)).await?)
    })
}

fn import(
    Call {
        gateway,
        head,
        body,
        message_bytes_max,
    }: Call,
) -> Pending {
    Box::pin(async move {
        let parts = messages(&gateway, &head.client, body, message_bytes_max)?;
        answer::message(gateway.serve(head, Import(parts)).await?)
    })
}

async fn only_message(body: &mut CallBody, bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = OneMessage::new(bytes_max);
    match body {
        CallBody::Arriving(body) => {
            while let Some(frame) = body.frame().await {
                frame?
                    .data_ref()
                    .map_or(Ok(()), |part| message.push(part))?;
            }
        }
        CallBody::Whole(body) => message.push(body)?,
    }
    message.finish()
}

fn messages<M: Message + Default + Shaped + 'static>(
    gateway: &Arc<Gateway>,
    client: &Authenticated,
    body: CallBody,
    bytes_max: usize,
) -> Result<Messages<M>, Status> {
    let CallBody::Arriving(body) = body else {
        return Err(Status::unimplemented("a stream of requests needs HTTP/2"));
    };
    let gateway = gateway.clone();
    let client = client.clone();
    let decode = move |message: Bytes| {
        if message.len() < LARGE_REQUEST_BYTES {
            return Either::Left(ready(decode_request(message)));
        }
        let gateway = gateway.clone();
        let client = client.clone();
        Either::Right(async move {
            gateway
                .parse_stream_message(&client, move || decode_request(message))
                .await?
        })
    };

    let broken = |status: Status| {
        Failure::from_status(&status).unwrap_or_else(|| {
            Failure::invalid_field("request", format!("the stream broke: {}", status.message()))
        })
    };
    let encoded = Streaming::new_request(PassThroughDecoder, body, None, Some(bytes_max));
    Ok(Box::pin(encoded.and_then(decode).map_err(broken)))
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

    use super::*;

    #[test]
    fn the_table_has_exactly_the_methods_of_the_protocol() {
        let files =
            prost_types::FileDescriptorSet::decode(cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET)
                .unwrap()
                .file;
        let mut declared = BTreeSet::new();
        for service in files.iter().flat_map(|file| &file.service) {
            let path = |name| format!("/cirrus.v1.{}/{name}", service.name());
            declared.extend(
                service
                    .method
                    .iter()
                    .map(|method| (path(method.name()), method.client_streaming())),
            );
        }
        let served = all()
            .into_iter()
            .map(|(path, method)| (path, method.expected == Expected::Stream));
        assert_eq!(served.collect::<BTreeSet<_>>(), declared);
    }
}
