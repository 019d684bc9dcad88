//! The services of `cirrus.v1`. Each method passes its request to the frontend, whose tables say what it needs and what it does.

use std::convert::identity;
use std::sync::Arc;

use cirrus_frontend::trace::TraceParent;
use cirrus_frontend::{Frontend, Import, Messages, Operation, Pipeline, RequestHead, Routed};
use cirrus_proto::{FORWARDED_METADATA, Failure, LEADER_METADATA, v1};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use futures::stream::ErrInto;
use tonic::{Request, Response, Status, Streaming};

use super::timeout;
use crate::listener::RequestInfo;

/// Implements all services.
pub(super) struct Services(pub(super) Arc<Frontend>);

type Stream<M> = ErrInto<Messages<M>, Status>;
type Answer<'a, R> = BoxFuture<'a, Result<Response<R>, Status>>;

impl Services {
    /// Serves a request, and passes its answer through `convert`.
    fn serve<O: Operation + 'static, R>(
        &self,
        request: Request<O>,
        convert: impl FnOnce(O::Response) -> R + Send + 'static,
    ) -> Answer<'_, R> {
        Box::pin(async move {
            let (head, operation) = split(request)?;
            Ok(response(self.0.serve(head, operation).await?)?.map(convert))
        })
    }
}

fn split<O>(request: Request<O>) -> Result<(RequestHead, O), Failure> {
    let (metadata, mut extensions, operation) = request.into_parts();
    let info = extensions.get_mut::<RequestInfo>().and_then(|info| Some((info.client.take()?, info.origin())));
    let (client, origin) = info.ok_or_else(|| Failure::internal("the request was not authenticated"))?;
    let head = RequestHead {
        client,
        timeout: timeout::of(&metadata)?,
        is_forwarded: metadata.contains_key(FORWARDED_METADATA),
        origin,
        trace: TraceParent::read(|name| metadata.get(name)?.to_str().ok()),
    };
    Ok((head, operation))
}

fn response<R>(routed: Routed<R>) -> Result<Response<R>, Failure> {
    let mut response = Response::new(routed.value);
    if let Some(address) = routed.leader_address {
        let address = address.parse().map_err(|_| Failure::internal("the leader's address is not ASCII"))?;
        response.metadata_mut().insert(LEADER_METADATA, address);
    }
    Ok(response)
}

fn messages<M: 'static>(requests: Streaming<M>) -> Messages<M> {
    let broken = |status: Status| {
        Failure::from_status(&status)
            .unwrap_or_else(|| Failure::invalid_field("request", format!("the stream broke: {}", status.message())))
    };
    Box::pin(requests.map_err(broken))
}

/// Writes a method in the form that `tonic::async_trait` would give it, but without an `async` block of its own. The compiler needs three
/// seconds for each such block, to prove once more that all parts of a node are `Sync`.
macro_rules! method {
    ($name:ident($request:ty) -> $response:ty, $operation:expr, $convert:expr) => {
        fn $name<'own: 'future, 'future>(&'own self, request: Request<$request>) -> Answer<'future, $response>
        where
            Self: 'future,
        {
            self.serve(request.map($operation), $convert)
        }
    };
}

/// Implements a service from a list of its methods. Those that answer with a stream begin with its type. Braces contain any others.
macro_rules! service {
    (
        $module:ident::$service:ident;
        $($method:ident($request:ident) -> $response:ident;)*
        $([$stream:ident] $streaming:ident($opening:ident) -> $message:ident;)*
        $({ $($others:tt)* })?
    ) => {
        impl v1::$module::$service for Services {
            $(method!($method(v1::$request) -> v1::$response, identity, identity);)*

            $(
                type $stream = Stream<v1::$message>;

                method!($streaming(v1::$opening) -> Self::$stream, identity, Messages::err_into);
            )*

            $($($others)*)?
        }
    };
}

service! {
    key_value_server::KeyValue;
    get(GetRequest) -> GetResponse;
    put(PutRequest) -> PutResponse;
    delete(DeleteRequest) -> DeleteResponse;
    increment(IncrementRequest) -> IncrementResponse;
    batch(BatchRequest) -> BatchResponse;
    transact(TransactRequest) -> TransactResponse;
    [ScanStream] scan(ScanRequest) -> ScanResponse;
    [WatchStream] watch(WatchRequest) -> WatchResponse;
    {
        type PipelineStream = Stream<v1::PipelineResponse>;

        method!(pipeline(Streaming<v1::PipelineRequest>) -> Self::PipelineStream, |all| Pipeline(messages(all)), Messages::err_into);
    }
}

service! {
    changes_server::Changes;
    [FollowStream] follow(FollowRequest) -> FollowResponse;
}

service! {
    procedures_server::Procedures;
    upload_library(UploadLibraryRequest) -> UploadLibraryResponse;
    activate_library(ActivateLibraryRequest) -> ActivateLibraryResponse;
    rollback_library(RollbackLibraryRequest) -> RollbackLibraryResponse;
    set_library_limits(SetLibraryLimitsRequest) -> SetLibraryLimitsResponse;
    list_libraries(ListLibrariesRequest) -> ListLibrariesResponse;
    list_library_versions(ListLibraryVersionsRequest) -> ListLibraryVersionsResponse;
    get_library(GetLibraryRequest) -> GetLibraryResponse;
    delete_library(DeleteLibraryRequest) -> DeleteLibraryResponse;
    call(CallRequest) -> CallResponse;
    list_running_calls(ListRunningCallsRequest) -> ListRunningCallsResponse;
    kill_call(KillCallRequest) -> KillCallResponse;
    schedule_procedure(ScheduleProcedureRequest) -> ScheduleProcedureResponse;
    list_schedules(ListSchedulesRequest) -> ListSchedulesResponse;
    delete_schedule(DeleteScheduleRequest) -> DeleteScheduleResponse;
    [FollowLogsStream] follow_logs(FollowLogsRequest) -> FollowLogsResponse;
}

service! {
    sql_server::Sql;
    execute(SqlExecuteRequest) -> SqlExecuteResponse;
    query(SqlQueryRequest) -> SqlQueryResponse;
    remove(SqlRemoveRequest) -> SqlRemoveResponse;
    describe(SqlDescribeRequest) -> SqlDescribeResponse;
    list(SqlListRequest) -> SqlListResponse;
    put_schema(SqlPutSchemaRequest) -> SqlPutSchemaResponse;
    get_schema(SqlGetSchemaRequest) -> SqlGetSchemaResponse;
    list_schemas(SqlListSchemasRequest) -> SqlListSchemasResponse;
    schema_status(SqlSchemaStatusRequest) -> SqlSchemaStatusResponse;
    put_sphivedb_settings(SqlPutSphivedbSettingsRequest) -> SqlPutSphivedbSettingsResponse;
    [QueryStreamStream] query_stream(SqlQueryStreamRequest) -> SqlQueryStreamResponse;
    [ExportStream] export(SqlExportRequest) -> SqlExportResponse;
    [MigrateDatabasesStream] migrate_databases(SqlMigrateDatabasesRequest) -> SqlMigrateDatabasesResponse;
    {
        method!(import(Streaming<v1::SqlImportRequest>) -> v1::SqlImportResponse, |parts| Import(messages(parts)), identity);
    }
}

service! {
    cluster_server::Cluster;
    status(StatusRequest) -> StatusResponse;
    add_node(AddNodeRequest) -> AddNodeResponse;
    drain_node(DrainNodeRequest) -> DrainNodeResponse;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    split_shards(SplitShardsRequest) -> SplitShardsResponse;
    get_plan(GetPlanRequest) -> GetPlanResponse;
    pause_moves(PauseMovesRequest) -> PauseMovesResponse;
    list_events(ListEventsRequest) -> ListEventsResponse;
    get_settings(GetSettingsRequest) -> GetSettingsResponse;
    change_settings(ChangeSettingsRequest) -> ChangeSettingsResponse;
    finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse;
    recover(RecoverRequest) -> RecoverResponse;
    [VerifyStream] verify(VerifyRequest) -> VerifyResponse;
}

service! {
    history_server::History;
    get(HistoryGetRequest) -> HistoryGetResponse;
    query(HistoryQueryRequest) -> HistoryQueryResponse;
    [RestoreUsersStream] restore_users(RestoreUsersRequest) -> RestoreUsersResponse;
}

service! {
    backups_server::Backups;
    create_backup(CreateBackupRequest) -> CreateBackupResponse;
    get_backup_status(GetBackupStatusRequest) -> GetBackupStatusResponse;
    schedule_backups(ScheduleBackupsRequest) -> ScheduleBackupsResponse;
    stop_backups(StopBackupsRequest) -> StopBackupsResponse;
    [RestoreStream] restore(RestoreRequest) -> RestoreResponse;
}

service! {
    access_server::Access;
    get_access(GetAccessRequest) -> GetAccessResponse;
    change_access(ChangeAccessRequest) -> ChangeAccessResponse;
    create_token(CreateTokenRequest) -> CreateTokenResponse;
    test_access(TestAccessRequest) -> TestAccessResponse;
    get_usage(GetUsageRequest) -> GetUsageResponse;
    [FollowAuditStream] follow_audit(FollowAuditRequest) -> FollowAuditResponse;
}

service! {
    security_server::Security;
    get_security_status(GetSecurityStatusRequest) -> GetSecurityStatusResponse;
    invite_node(InviteNodeRequest) -> InviteNodeResponse;
    enroll(EnrollRequest) -> EnrollResponse;
    issue_certificate(IssueCertificateRequest) -> IssueCertificateResponse;
    rotate_authority(RotateAuthorityRequest) -> RotateAuthorityResponse;
    rotate_cluster_keys(RotateClusterKeysRequest) -> RotateClusterKeysResponse;
    forget_cluster_key(ForgetClusterKeyRequest) -> ForgetClusterKeyResponse;
    erase_users(EraseUsersRequest) -> EraseUsersResponse;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_names_the_leader_where_it_was_forwarded() {
        let forwarded = response(Routed { value: 1, leader_address: Some("node-2:7100".to_owned()) }).unwrap();
        assert_eq!(forwarded.metadata().get(LEADER_METADATA).unwrap(), "node-2:7100");
        assert!(response(Routed::anywhere(1)).unwrap().metadata().is_empty());
    }
}
