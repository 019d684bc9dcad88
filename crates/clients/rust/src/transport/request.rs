//! The properties of each unary request: its method, its shard, and whether it changes anything.

use bytes::Bytes;
use cirrus_proto::v1::{self, transact_operation, write_operation};
use cirrus_proto::v1::{
    ActivateLibraryRequest, ActivateLibraryResponse, BatchRequest, BatchResponse, CallRequest,
    CallResponse, DeleteLibraryRequest, DeleteLibraryResponse, DeleteRequest, DeleteResponse,
    DeleteScheduleRequest, DeleteScheduleResponse, GetLibraryRequest, GetLibraryResponse,
    GetRequest, GetResponse, IncrementRequest, IncrementResponse, KillCallRequest,
    KillCallResponse, ListCallErrorsRequest, ListCallErrorsResponse, ListLibrariesRequest,
    ListLibrariesResponse, ListLibraryVersionsRequest, ListLibraryVersionsResponse,
    ListRunningCallsRequest, ListRunningCallsResponse, ListSchedulesRequest, ListSchedulesResponse,
    PutRequest, PutResponse, RequestId, RollbackLibraryRequest, RollbackLibraryResponse,
    ScheduleProcedureRequest, ScheduleProcedureResponse, SetLibraryLimitsRequest,
    SetLibraryLimitsResponse, SqlDatabase, SqlDescribeRequest, SqlDescribeResponse,
    SqlExecuteRequest, SqlExecuteResponse, SqlGetSchemaRequest, SqlGetSchemaResponse,
    SqlListRequest, SqlListResponse, SqlListSchemasRequest, SqlListSchemasResponse,
    SqlPutSchemaRequest, SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest,
    SqlPutSphivedbSettingsResponse, SqlQueryRequest, SqlQueryResponse, SqlRemoveRequest,
    SqlRemoveResponse, SqlSchemaStatusRequest, SqlSchemaStatusResponse, StatusRequest,
    StatusResponse, TransactRequest, TransactResponse, UploadLibraryRequest, UploadLibraryResponse,
};

/// The node to which a request should go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// To the leader of the key's shard.
    Key(&'a [u8]),
    /// To the leader of the shard that holds the user's databases.
    User(&'a [u8]),
    /// To the leader of the catalog shard.
    Catalog,
    /// To any node.
    Any,
}

/// A request of the protocol that gets exactly one answer.
/// [`RawClient::send`](crate::raw::RawClient::send) takes any of them.
pub trait UnaryRequest: prost::Message + Clone + 'static {
    /// The answer.
    type Response: prost::Message + Default + 'static;
    /// The path of the gRPC method.
    const PATH: &'static str;
    /// Whether an attempt keeps waiting for a node that is not ready. Otherwise, the request moves
    /// to another node.
    const IS_SLOW: bool = false;
    /// Returns where the request should go.
    fn route(&self) -> Route<'_>;
    /// Returns the field for the request id, or `None` if the request has none.
    fn request_id(&mut self) -> Option<&mut Option<RequestId>>;
    /// Whether the request changes something, but needs no id, since it can safely be repeated. It
    /// is retried like a read, but its error says if an attempt may have taken effect.
    fn is_idempotent_write(&self) -> bool {
        false
    }
    /// Whether this is the answer to a kill that found nothing to end. After a retry, the cause may
    /// be an earlier attempt.
    fn is_missed_kill(_response: &Self::Response) -> bool {
        false
    }

    /// Whether the request has a field that a node of version 0.3 would silently ignore.
    fn has_new_fields(&self) -> bool {
        false
    }
}

/// Declares a request that has no id. `writes` says whether a given one changes something.
macro_rules! idempotent {
    (
        $request:ty => $response:ty, $path:literal,
        route: $route:expr, is_slow: $is_slow:literal, writes: $writes:expr
        $(, is_missed_kill: $is_missed_kill:expr)?
    ) => {
        impl UnaryRequest for $request {
            type Response = $response;
            const PATH: &'static str = $path;
            const IS_SLOW: bool = $is_slow;
            fn route(&self) -> Route<'_> {
                $route
            }
            fn request_id(&mut self) -> Option<&mut Option<RequestId>> {
                None
            }
            fn is_idempotent_write(&self) -> bool {
                let writes: fn(&$request) -> bool = $writes;
                writes(self)
            }
            $(fn is_missed_kill(response: &$response) -> bool {
                let is_missed_kill: fn(&$response) -> bool = $is_missed_kill;
                is_missed_kill(response)
            })?
        }
    };
}

macro_rules! unary {
    (read $request:ty => $response:ty, $path:literal, $route:expr) => {
        unary!(@ $request, $response, $path, $route, false, |_| None);
    };
    (release $request:ty => $response:ty, $path:literal) => {
        unary!(@ $request, $response, $path, |_| Route::Any, true, |request| {
            (!request.dry_run).then_some(&mut request.request_id)
        });
    };
    (slow $request:ty => $response:ty, $path:literal) => {
        unary!(@ $request, $response, $path, |_| Route::Any, true, |_| None);
    };
    (write $request:ty => $response:ty, $path:literal, $route:expr $(, new: $is_new:expr)?) => {
        unary!(@ $request, $response, $path, $route, false, |request| {
            Some(&mut request.request_id)
        } $(, $is_new)?);
    };
    (
        @ $request:ty, $response:ty, $path:literal, $route:expr, $is_slow:literal, $id:expr
        $(, $is_new:expr)?
    ) => {
        impl UnaryRequest for $request {
            type Response = $response;
            const PATH: &'static str = $path;
            const IS_SLOW: bool = $is_slow;
            fn route(&self) -> Route<'_> {
                let route: fn(&$request) -> Route<'_> = $route;
                route(self)
            }
            fn request_id(&mut self) -> Option<&mut Option<RequestId>> {
                let id: fn(&mut $request) -> Option<&mut Option<RequestId>> = $id;
                id(self)
            }
            $(fn has_new_fields(&self) -> bool {
                let is_new: fn(&$request) -> bool = $is_new;
                is_new(self)
            })?
        }
    };
}

unary!(read GetRequest => GetResponse,
    "/cirrus.v1.KeyValue/Get", |request| Route::Key(&request.key));
unary!(write PutRequest => PutResponse,
    "/cirrus.v1.KeyValue/Put", |request| Route::Key(&request.key),
    new: |request| request.keep_ttl || request.return_previous);
unary!(write DeleteRequest => DeleteResponse,
    "/cirrus.v1.KeyValue/Delete", |request| Route::Key(&request.key),
    new: |request| request.return_previous);
unary!(write IncrementRequest => IncrementResponse,
    "/cirrus.v1.KeyValue/Increment", |request| Route::Key(&request.key));
unary!(write v1::ExpireRequest => v1::ExpireResponse,
    "/cirrus.v1.KeyValue/Expire", |request| Route::Key(&request.key));
unary!(write v1::DeleteRangeRequest => v1::DeleteRangeResponse,
    "/cirrus.v1.KeyValue/DeleteRange", |_| Route::Any);
unary!(read v1::ListUsersRequest => v1::ListUsersResponse,
    "/cirrus.v1.KeyValue/ListUsers", |_| Route::Any);
unary!(write v1::DeleteUserRequest => v1::DeleteUserResponse,
    "/cirrus.v1.KeyValue/DeleteUser", |request| Route::Key(&request.user));
unary!(write BatchRequest => BatchResponse, "/cirrus.v1.KeyValue/Batch", batch_route,
    new: batch_has_new_fields);
unary!(write TransactRequest => TransactResponse,
    "/cirrus.v1.KeyValue/Transact", |request| first_key(transact_key(request)),
    new: transact_has_new_fields);
unary!(write v1::RedisExecuteRequest => v1::RedisExecuteResponse,
    "/cirrus.v1.Redis/Execute", |request| Route::Key(&request.key));
unary!(write CallRequest => CallResponse,
    "/cirrus.v1.Procedures/Call", |request| Route::Key(&request.key));
unary!(write UploadLibraryRequest => UploadLibraryResponse,
    "/cirrus.v1.Procedures/UploadLibrary", |_| Route::Catalog);
unary!(write DeleteLibraryRequest => DeleteLibraryResponse,
    "/cirrus.v1.Procedures/DeleteLibrary", |_| Route::Catalog);
unary!(write ActivateLibraryRequest => ActivateLibraryResponse,
    "/cirrus.v1.Procedures/ActivateLibrary", |_| Route::Catalog);
unary!(write RollbackLibraryRequest => RollbackLibraryResponse,
    "/cirrus.v1.Procedures/RollbackLibrary", |_| Route::Catalog);
unary!(write SetLibraryLimitsRequest => SetLibraryLimitsResponse,
    "/cirrus.v1.Procedures/SetLibraryLimits", |_| Route::Catalog);
unary!(read ListLibraryVersionsRequest => ListLibraryVersionsResponse,
    "/cirrus.v1.Procedures/ListLibraryVersions", |_| Route::Catalog);
unary!(read ListCallErrorsRequest => ListCallErrorsResponse,
    "/cirrus.v1.Procedures/ListCallErrors", |_| Route::Any);
unary!(read ListRunningCallsRequest => ListRunningCallsResponse,
    "/cirrus.v1.Procedures/ListRunningCalls", |_| Route::Any);
idempotent!(KillCallRequest => KillCallResponse, "/cirrus.v1.Procedures/KillCall",
    route: Route::Any, is_slow: false, writes: |_| true,
    is_missed_kill: |response| !response.killed);
unary!(write ScheduleProcedureRequest => ScheduleProcedureResponse,
    "/cirrus.v1.Procedures/ScheduleProcedure", |_| Route::Catalog);
unary!(write DeleteScheduleRequest => DeleteScheduleResponse,
    "/cirrus.v1.Procedures/DeleteSchedule", |_| Route::Catalog);
unary!(read ListSchedulesRequest => ListSchedulesResponse,
    "/cirrus.v1.Procedures/ListSchedules", |_| Route::Catalog);
unary!(read v1::ListTimersRequest => v1::ListTimersResponse,
    "/cirrus.v1.Procedures/ListTimers", |_| Route::Any);
idempotent!(v1::ChangeTimersRequest => v1::ChangeTimersResponse,
    "/cirrus.v1.Procedures/ChangeTimers",
    route: Route::Any, is_slow: false, writes: |_| true);
idempotent!(v1::ChangeMatchingTimersRequest => v1::ChangeMatchingTimersResponse,
    "/cirrus.v1.Procedures/ChangeMatchingTimers",
    route: Route::Any, is_slow: false, writes: |_| true);
unary!(read v1::ListTimerJobsRequest => v1::ListTimerJobsResponse,
    "/cirrus.v1.Procedures/ListTimerJobs", |_| Route::Catalog);
idempotent!(v1::CancelTimerJobRequest => v1::CancelTimerJobResponse,
    "/cirrus.v1.Procedures/CancelTimerJob",
    route: Route::Catalog, is_slow: false, writes: |_| true);
idempotent!(v1::PauseTimersRequest => v1::PauseTimersResponse,
    "/cirrus.v1.Procedures/PauseTimers",
    route: Route::Catalog, is_slow: false, writes: |_| true);
idempotent!(v1::ResumeTimersRequest => v1::ResumeTimersResponse,
    "/cirrus.v1.Procedures/ResumeTimers",
    route: Route::Catalog, is_slow: false, writes: |_| true);
unary!(read v1::ListTimerPausesRequest => v1::ListTimerPausesResponse,
    "/cirrus.v1.Procedures/ListTimerPauses", |_| Route::Catalog);
idempotent!(v1::ImportTimersRequest => v1::ImportTimersResponse,
    "/cirrus.v1.Procedures/ImportTimers",
    route: Route::Any, is_slow: false, writes: |_| true);
unary!(read ListLibrariesRequest => ListLibrariesResponse,
    "/cirrus.v1.Procedures/ListLibraries", |_| Route::Catalog);
unary!(read GetLibraryRequest => GetLibraryResponse,
    "/cirrus.v1.Procedures/GetLibrary", |_| Route::Catalog);
unary!(read v1::LintLibraryRequest => v1::LintLibraryResponse,
    "/cirrus.v1.Procedures/LintLibrary", |_| Route::Any);
unary!(release v1::DeployRequest => v1::DeployResponse, "/cirrus.v1.Projects/Deploy");
unary!(release v1::RollbackRequest => v1::RollbackResponse, "/cirrus.v1.Projects/Rollback");
unary!(read v1::ListReleasesRequest => v1::ListReleasesResponse,
    "/cirrus.v1.Projects/ListReleases", |_| Route::Catalog);
unary!(read v1::GetShadowRequest => v1::GetShadowResponse,
    "/cirrus.v1.Projects/GetShadow", |_| Route::Catalog);
idempotent!(v1::StopShadowRequest => v1::StopShadowResponse, "/cirrus.v1.Projects/StopShadow",
    route: Route::Catalog, is_slow: false, writes: |_| true);
unary!(slow v1::TestLibraryRequest => v1::TestLibraryResponse, "/cirrus.v1.Procedures/TestLibrary");
unary!(read StatusRequest => StatusResponse, "/cirrus.v1.Cluster/Status", |_| Route::Any);
unary!(read v1::GetMetricsRequest => v1::GetMetricsResponse,
    "/cirrus.v1.Cluster/GetMetrics", |_| Route::Any);
unary!(slow v1::TopRequest => v1::TopResponse, "/cirrus.v1.Cluster/Top");
idempotent!(v1::KillActivityRequest => v1::KillActivityResponse, "/cirrus.v1.Cluster/KillActivity",
    route: Route::Any, is_slow: false, writes: |_| true,
    is_missed_kill: |response| !response.killed);
idempotent!(v1::AddNodeRequest => v1::AddNodeResponse, "/cirrus.v1.Cluster/AddNode",
    route: Route::Catalog, is_slow: false, writes: |request| !request.dry_run);
idempotent!(v1::DrainNodeRequest => v1::DrainNodeResponse, "/cirrus.v1.Cluster/DrainNode",
    route: Route::Catalog, is_slow: false, writes: |request| !request.dry_run);
idempotent!(v1::RemoveNodeRequest => v1::RemoveNodeResponse, "/cirrus.v1.Cluster/RemoveNode",
    route: Route::Catalog, is_slow: false, writes: |request| !request.dry_run);
unary!(read v1::GetPlanRequest => v1::GetPlanResponse,
    "/cirrus.v1.Cluster/GetPlan", |_| Route::Catalog);
idempotent!(v1::SplitShardsRequest => v1::SplitShardsResponse, "/cirrus.v1.Cluster/SplitShards",
    route: Route::Catalog, is_slow: false, writes: |request| !request.dry_run);
idempotent!(v1::PauseMovesRequest => v1::PauseMovesResponse, "/cirrus.v1.Cluster/PauseMoves",
    route: Route::Catalog, is_slow: false, writes: |_| true);
unary!(read v1::ListEventsRequest => v1::ListEventsResponse,
    "/cirrus.v1.Cluster/ListEvents", |_| Route::Catalog);
unary!(read v1::GetSettingsRequest => v1::GetSettingsResponse,
    "/cirrus.v1.Cluster/GetSettings", |_| Route::Catalog);
unary!(slow v1::GetLogFilterRequest => v1::GetLogFilterResponse, "/cirrus.v1.Cluster/GetLogFilter");
idempotent!(v1::SetLogFilterRequest => v1::SetLogFilterResponse, "/cirrus.v1.Cluster/SetLogFilter",
    route: Route::Any, is_slow: true, writes: |_| true);
unary!(slow v1::GetDiagnosticsRequest => v1::GetDiagnosticsResponse,
    "/cirrus.v1.Cluster/GetDiagnostics");
idempotent!(v1::ChangeSettingsRequest => v1::ChangeSettingsResponse,
    "/cirrus.v1.Cluster/ChangeSettings",
    route: Route::Catalog, is_slow: false, writes: |_| true);
idempotent!(v1::LiftQuarantineRequest => v1::LiftQuarantineResponse,
    "/cirrus.v1.Cluster/LiftQuarantine",
    route: Route::Any, is_slow: false, writes: |_| true);
idempotent!(v1::FinalizeUpgradeRequest => v1::FinalizeUpgradeResponse,
    "/cirrus.v1.Cluster/FinalizeUpgrade",
    route: Route::Catalog, is_slow: false, writes: |_| true);
idempotent!(v1::InitClusterRequest => v1::InitClusterResponse, "/cirrus.v1.Cluster/InitCluster",
    route: Route::Any, is_slow: true, writes: |_| true);
idempotent!(v1::RecoverRequest => v1::RecoverResponse, "/cirrus.v1.Cluster/Recover",
    route: Route::Any, is_slow: true, writes: |request| request.accept_data_loss);
idempotent!(v1::CreateBackupRequest => v1::CreateBackupResponse, "/cirrus.v1.Backups/CreateBackup",
    route: Route::Any, is_slow: true, writes: |_| true);
unary!(slow v1::GetBackupStatusRequest => v1::GetBackupStatusResponse,
    "/cirrus.v1.Backups/GetBackupStatus");
idempotent!(v1::ScheduleBackupsRequest => v1::ScheduleBackupsResponse,
    "/cirrus.v1.Backups/ScheduleBackups",
    route: Route::Catalog, is_slow: false, writes: |_| true);
idempotent!(v1::StopBackupsRequest => v1::StopBackupsResponse, "/cirrus.v1.Backups/StopBackups",
    route: Route::Catalog, is_slow: false, writes: |_| true);
unary!(slow v1::HistoryGetRequest => v1::HistoryGetResponse, "/cirrus.v1.History/Get");
unary!(slow v1::HistoryQueryRequest => v1::HistoryQueryResponse, "/cirrus.v1.History/Query");
unary!(slow v1::GetAccessRequest => v1::GetAccessResponse, "/cirrus.v1.Access/GetAccess");
idempotent!(v1::ChangeAccessRequest => v1::ChangeAccessResponse, "/cirrus.v1.Access/ChangeAccess",
    route: Route::Any, is_slow: true, writes: |_| true);
unary!(slow v1::CreateTokenRequest => v1::CreateTokenResponse, "/cirrus.v1.Access/CreateToken");
unary!(slow v1::TestAccessRequest => v1::TestAccessResponse, "/cirrus.v1.Access/TestAccess");
unary!(slow v1::GetUsageRequest => v1::GetUsageResponse, "/cirrus.v1.Access/GetUsage");
unary!(slow v1::GetSecurityStatusRequest => v1::GetSecurityStatusResponse,
    "/cirrus.v1.Security/GetSecurityStatus");
unary!(slow v1::InviteNodeRequest => v1::InviteNodeResponse, "/cirrus.v1.Security/InviteNode");
unary!(slow v1::EnrollRequest => v1::EnrollResponse, "/cirrus.v1.Security/Enroll");
unary!(slow v1::IssueCertificateRequest => v1::IssueCertificateResponse,
    "/cirrus.v1.Security/IssueCertificate");
idempotent!(v1::RotateAuthorityRequest => v1::RotateAuthorityResponse,
    "/cirrus.v1.Security/RotateAuthority",
    route: Route::Any, is_slow: true, writes: |_| true);
idempotent!(v1::RotateClusterKeysRequest => v1::RotateClusterKeysResponse,
    "/cirrus.v1.Security/RotateClusterKeys",
    route: Route::Any, is_slow: true, writes: |_| true);
idempotent!(v1::ForgetClusterKeyRequest => v1::ForgetClusterKeyResponse,
    "/cirrus.v1.Security/ForgetClusterKey",
    route: Route::Any, is_slow: true, writes: |_| true);
idempotent!(v1::EraseUsersRequest => v1::EraseUsersResponse, "/cirrus.v1.Security/EraseUsers",
    route: Route::Any, is_slow: true, writes: |_| true);
unary!(write SqlExecuteRequest => SqlExecuteResponse,
    "/cirrus.v1.Sql/Execute", |request| user(request.database.as_ref()));
// A statement may wait for a lock, and an attempt that is given up would end its transaction.
unary!(@ v1::SqlRunRequest, v1::SqlRunResponse,
    "/cirrus.v1.Sql/Run", |request| user(request.database.as_ref()),
    true, |request| Some(&mut request.request_id));
unary!(slow v1::SqlTrySchemaRequest => v1::SqlTrySchemaResponse, "/cirrus.v1.Sql/TrySchema");
unary!(write v1::SqlChangeRolloutRequest => v1::SqlChangeRolloutResponse,
    "/cirrus.v1.Sql/ChangeRollout", |_| Route::Catalog);
unary!(write v1::SqlWithdrawSchemaRequest => v1::SqlWithdrawSchemaResponse,
    "/cirrus.v1.Sql/WithdrawSchema", |_| Route::Catalog);
unary!(read SqlQueryRequest => SqlQueryResponse,
    "/cirrus.v1.Sql/Query", |request| user(request.database.as_ref()));
unary!(write SqlRemoveRequest => SqlRemoveResponse,
    "/cirrus.v1.Sql/Remove", |request| user(request.database.as_ref()));
unary!(read SqlDescribeRequest => SqlDescribeResponse,
    "/cirrus.v1.Sql/Describe", |request| user(request.database.as_ref()));
unary!(write SqlPutSchemaRequest => SqlPutSchemaResponse,
    "/cirrus.v1.Sql/PutSchema", |_| Route::Catalog);
unary!(read SqlGetSchemaRequest => SqlGetSchemaResponse,
    "/cirrus.v1.Sql/GetSchema", |_| Route::Catalog);
unary!(read SqlListSchemasRequest => SqlListSchemasResponse,
    "/cirrus.v1.Sql/ListSchemas", |_| Route::Catalog);
unary!(read SqlSchemaStatusRequest => SqlSchemaStatusResponse,
    "/cirrus.v1.Sql/SchemaStatus", |_| Route::Any);
unary!(write SqlPutSphivedbSettingsRequest => SqlPutSphivedbSettingsResponse,
    "/cirrus.v1.Sql/PutSphivedbSettings", |_| Route::Catalog);
unary!(read SqlListRequest => SqlListResponse, "/cirrus.v1.Sql/List", |_| Route::Any);

/// Routes a request by the database's user, since a database is in the same shard as its user's
/// keys.
pub(crate) fn user(database: Option<&SqlDatabase>) -> Route<'_> {
    database.map_or(Route::Any, |database| Route::User(&database.user))
}

/// Routes a request by its first key, or to any node if it has no key.
fn first_key(key: Option<&Bytes>) -> Route<'_> {
    key.map_or(Route::Any, |key| Route::Key(key))
}

fn batch_has_new_fields(request: &BatchRequest) -> bool {
    request
        .operations
        .iter()
        .any(|write| match &write.operation {
            Some(v1::write_operation::Operation::Put(put)) => put.has_new_fields(),
            Some(v1::write_operation::Operation::Delete(delete)) => delete.has_new_fields(),
            _ => false,
        })
}

fn transact_has_new_fields(request: &TransactRequest) -> bool {
    let mut steps = request.success.iter().chain(&request.failure);
    steps.any(|step| match &step.operation {
        Some(v1::transact_operation::Operation::Put(put)) => put.has_new_fields(),
        Some(v1::transact_operation::Operation::Delete(delete)) => delete.has_new_fields(),
        _ => false,
    })
}

fn batch_route(request: &BatchRequest) -> Route<'_> {
    use write_operation::Operation;
    let Some(first) = request.operations.first() else {
        return Route::Any;
    };
    match &first.operation {
        Some(Operation::Put(put)) => Route::Key(&put.key),
        Some(Operation::Delete(delete)) => Route::Key(&delete.key),
        Some(Operation::Increment(increment)) => Route::Key(&increment.key),
        Some(Operation::Expire(expire)) => Route::Key(&expire.key),
        Some(Operation::Sql(sql)) => user(sql.database.as_ref()),
        None => Route::Any,
    }
}

/// Returns the key of the first comparison, or else that of the first operation.
fn transact_key(request: &TransactRequest) -> Option<&Bytes> {
    use transact_operation::Operation;
    if let Some(compare) = request.compare.first() {
        return Some(&compare.key);
    }
    let first = request.success.first().or(request.failure.first())?;
    first.operation.as_ref().map(|operation| match operation {
        Operation::Get(get) => &get.key,
        Operation::Put(put) => &put.key,
        Operation::Delete(delete) => &delete.key,
        Operation::Increment(increment) => &increment.key,
        Operation::Expire(expire) => &expire.key,
    })
}
