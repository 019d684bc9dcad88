//! What the protos do not say about a unary request: where it goes, and how it is retried.

use bytes::Bytes;
use cirrus_proto::Rpc;
use cirrus_proto::v1::{
    self, RequestId, SqlDatabase, TransactRequest, transact_operation, write_operation,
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
pub trait UnaryRequest: Rpc {
    /// Whether an attempt keeps waiting for a node that is not ready. Otherwise, the request moves
    /// to another node.
    const IS_SLOW: bool = false;
    /// Returns where the request should go.
    fn route(&self) -> Route<'_> {
        Route::Any
    }
    /// Returns the field for the request id, or `None` if the request has none. There is no
    /// default, since a write that forgot its id would be retried like a read.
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
}

/// Implements [`UnaryRequest`] in the same way for several requests.
macro_rules! unary_requests {
    ([$($request:ident),+ $(,)?] $items:tt) => {
        $(impl UnaryRequest for v1::$request $items)+
    };
}

macro_rules! has_request_id {
    () => {
        fn request_id(&mut self) -> Option<&mut Option<RequestId>> {
            Some(&mut self.request_id)
        }
    };
}

macro_rules! no_request_id {
    () => {
        fn request_id(&mut self) -> Option<&mut Option<RequestId>> {
            None
        }
    };
}

// Requests that are retried like reads.

impl UnaryRequest for v1::GetRequest {
    no_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Key(&self.key)
    }
}

unary_requests!([
    ListUsersRequest, ListCallErrorsRequest, ListRunningCallsRequest, ListTimersRequest,
    LintLibraryRequest, StatusRequest, GetMetricsRequest, SqlSchemaStatusRequest, SqlListRequest,
] {
    no_request_id!();
});

unary_requests!([
    ListLibraryVersionsRequest, ListSchedulesRequest, ListTimerJobsRequest, ListTimerPausesRequest,
    ListLibrariesRequest, GetLibraryRequest, ListReleasesRequest, GetShadowRequest, GetPlanRequest,
    ListEventsRequest, GetSettingsRequest, SqlGetSchemaRequest, SqlListSchemasRequest,
    ListUserRestoresRequest, ListBackfillsRequest, ListJobsRequest,
] {
    no_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Catalog
    }
});

unary_requests!([
    TestLibraryRequest, TopRequest, GetLogFilterRequest, GetDiagnosticsRequest,
    GetBackupStatusRequest, HistoryGetRequest, HistoryQueryRequest, GetAccessRequest,
    CreateTokenRequest, TestAccessRequest, GetUsageRequest, GetSecurityStatusRequest,
    InviteNodeRequest, EnrollRequest, IssueCertificateRequest, SqlTrySchemaRequest,
] {
    no_request_id!();

    const IS_SLOW: bool = true;
});

unary_requests!([SqlQueryRequest, SqlDescribeRequest] {
    no_request_id!();

    fn route(&self) -> Route<'_> {
        user(self.database.as_ref())
    }
});

// Writes with a request id.

unary_requests!([
    PutRequest, DeleteRequest, IncrementRequest, ExpireRequest, RedisExecuteRequest, CallRequest,
] {
    has_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Key(&self.key)
    }
});

impl UnaryRequest for v1::DeleteRangeRequest {
    has_request_id!();
}

impl UnaryRequest for v1::DeleteUserRequest {
    has_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Key(&self.user)
    }
}

impl UnaryRequest for v1::BatchRequest {
    has_request_id!();

    fn route(&self) -> Route<'_> {
        use write_operation::Operation;
        let Some(first) = self.operations.first() else {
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
}

impl UnaryRequest for v1::TransactRequest {
    has_request_id!();

    fn route(&self) -> Route<'_> {
        transact_key(self).map_or(Route::Any, |key| Route::Key(key))
    }
}

unary_requests!([
    UploadLibraryRequest,
    DeleteLibraryRequest,
    SetLibraryLimitsRequest, ScheduleProcedureRequest, DeleteScheduleRequest,
    SqlChangeRolloutRequest, SqlWithdrawSchemaRequest, SqlPutSchemaRequest,
    SqlPutSphivedbSettingsRequest, StartBackfillRequest, ChangeBackfillRequest,
] {
    has_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Catalog
    }
});

unary_requests!([DeployRequest, PromoteRequest, RollbackRequest] {
    const IS_SLOW: bool = true;

    fn request_id(&mut self) -> Option<&mut Option<RequestId>> {
        (!self.dry_run).then_some(&mut self.request_id)
    }
});

unary_requests!([SqlExecuteRequest, SqlRemoveRequest] {
    has_request_id!();

    fn route(&self) -> Route<'_> {
        user(self.database.as_ref())
    }
});

impl UnaryRequest for v1::SqlRunRequest {
    // A statement may wait for a lock, and an attempt that is given up would end its transaction.
    const IS_SLOW: bool = true;

    has_request_id!();

    fn route(&self) -> Route<'_> {
        user(self.database.as_ref())
    }
}

// Writes that can safely be repeated.

unary_requests!([KillCallRequest, KillActivityRequest] {
    no_request_id!();

    fn is_idempotent_write(&self) -> bool {
        true
    }

    fn is_missed_kill(response: &Self::Response) -> bool {
        !response.killed
    }
});

unary_requests!([
    ChangeTimersRequest, ChangeMatchingTimersRequest, ImportTimersRequest, LiftQuarantineRequest,
] {
    no_request_id!();

    fn is_idempotent_write(&self) -> bool {
        true
    }
});

unary_requests!([
    CancelTimerJobRequest, PauseTimersRequest, ResumeTimersRequest, StopShadowRequest,
    PauseMovesRequest, ChangeSettingsRequest, FinalizeUpgradeRequest, ScheduleBackupsRequest,
    StopBackupsRequest, CancelRestoreRequest, CancelUserRestoreRequest,
] {
    no_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Catalog
    }

    fn is_idempotent_write(&self) -> bool {
        true
    }
});

unary_requests!([AddNodeRequest, DrainNodeRequest, RemoveNodeRequest, SplitShardsRequest] {
    no_request_id!();

    fn route(&self) -> Route<'_> {
        Route::Catalog
    }

    fn is_idempotent_write(&self) -> bool {
        !self.dry_run
    }
});

unary_requests!([
    SetLogFilterRequest, InitClusterRequest, CreateBackupRequest, ChangeAccessRequest,
    StopNodeRequest,
    RotateAuthorityRequest, RotateClusterKeysRequest, ForgetClusterKeyRequest, EraseUsersRequest,
    ConfirmSavedKeyRequest,
] {
    no_request_id!();

    const IS_SLOW: bool = true;

    fn is_idempotent_write(&self) -> bool {
        true
    }
});

impl UnaryRequest for v1::RestartNodeRequest {
    no_request_id!();

    const IS_SLOW: bool = true;

    fn is_idempotent_write(&self) -> bool {
        !self.dry_run
    }
}

impl UnaryRequest for v1::RecoverRequest {
    no_request_id!();

    const IS_SLOW: bool = true;

    fn is_idempotent_write(&self) -> bool {
        self.accept_data_loss
    }
}

/// Routes a request by the database's user, since a database is in the same shard as its user's
/// keys.
pub(crate) fn user(database: Option<&SqlDatabase>) -> Route<'_> {
    database.map_or(Route::Any, |database| Route::User(&database.user))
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
