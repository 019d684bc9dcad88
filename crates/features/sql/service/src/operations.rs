//! The methods about databases and their schemas, each with the right that it needs.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, Resource, needs};
use cirrus_gateway::slow_log::Subject;
use cirrus_gateway::{
    Gateway, Method, Need, RequestContext, Routed, Shards, check_consistency, registered,
};
use cirrus_platform::requesters;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::{Done, SqlExecute, command, reply};
use cirrus_proto::{Failure, Principal, Reason, v1};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::SqlService;
use crate::databases::{list_databases, remove_database};
use crate::dialects::SPHIVEDB;
use crate::streams::{fleet, import, migration};
use crate::trace::{self, TransactionTrace};

const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));

pub(crate) static RUN: Method = Method::of::<v1::SqlRunRequest>(Need::Data);
static IMPORT: Method = Method::of::<v1::SqlImportRequest>(Need::Data);

impl SqlService {
    /// Registers the methods about databases and schemas.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway) {
        register(gateway, self);
        gateway.declare(&SPHIVEDB);

        let run = gateway.register(
            &RUN,
            self,
            |sql, gateway, context, request: v1::SqlRunRequest| {
                registered::routed::<v1::SqlRunRequest>(async move {
                    let _admission = sql.open_transactions.admit(request.connection.as_ref())?;
                    run_on_connection(sql, gateway, context, request).await
                })
            },
        );
        run.trace_parent = |request| trace::parent_of(request.downcast_ref()?);

        // The first message names the database, and all carry the file's bytes.
        gateway.register_with_stream(&IMPORT, self, |sql, gateway, context, parts| {
            registered::one::<v1::SqlImportRequest>(import::run(sql, gateway, context, parts))
        });

        gateway.await_at_stop(&self.capacity.imports);
        gateway.await_at_stop(&self.capacity.exports);
        gateway.await_at_stop(&self.capacity.query_streams);
    }
}

cirrus_gateway::handlers! {
    for sql: SqlService;

    v1::SqlExecuteRequest => routed, Need::Data,
        |gateway, context, request| {
            execute(&gateway.shards, context, request, Dialect::Native).await
        };
    v1::SqlQueryRequest => routed, Need::Data,
        |gateway, context, request| {
            cirrus_kv::statements(&request.statements, &gateway.shards.limits())?;
            let consistency = request.consistency;
            let shard_id = shard_of(&gateway.shards, request.database.as_ref(), consistency)?;
            gateway.shards.query(context, shard_id, request.into(), consistency).await?.typed()
        };
    v1::SqlQueryStreamRequest => stream, Need::Data,
        |gateway, context, request| {
            let permit = sql.capacity.query_streams.try_acquire(context.tenant)?;
            sql.streams.start(&gateway.shards, context, permit, request).await
        };
    v1::SqlQueryAllRequest => stream, Need::Data,
        |gateway, context, request| {
            let permit = sql.capacity.fleet_queries.try_acquire(context.tenant)?;
            fleet::start(gateway, permit, context, request)
        };
    v1::SqlRemoveRequest => routed, Need::Data,
        |gateway, context, request| remove(sql, gateway, context, request).await;
    v1::SqlDescribeRequest => routed, Need::Data,
        |gateway, context, request| {
            let consistency = request.consistency;
            let shard_id = shard_of(&gateway.shards, request.database.as_ref(), consistency)?;
            gateway.shards.query(context, shard_id, request.into(), consistency).await?.typed()
        };
    v1::SqlListRequest => one, Need::Data,
        |gateway, context, request| {
            check_consistency(request.consistency)?;
            let resource = Resource::Databases(request.dbname.as_deref());
            gateway.shards.rights().check(&context.caller, |check| check(Action::Read, resource))?;
            let principal = Principal::Client(&context.caller);
            let stopwatch = gateway.shards.slow_log().time(context, Subject::Sql(None, &[]));
            let listed = list_databases(&sql.path, principal, request, context.deadline).await;
            stopwatch.stop(&listed);
            listed
        };
    v1::SqlExportRequest => stream, Need::Data,
        |gateway, context, request| {
            let permit = sql.capacity.exports.try_acquire(context.tenant)?;
            sql.streams.start(&gateway.shards, context, permit, request).await
        };
    v1::SqlPutSchemaRequest => one, Need::Right(Action::Schema),
        |_, context, request| {
            sql.schemas.put_schema(request, context.deadline).await
        };
    v1::SqlTrySchemaRequest => one, Need::Right(Action::Schema),
        |gateway, context, request| {
            let _permit = sql.capacity.migrations.try_acquire(context.tenant)?;
            let deadline = context.long_deadline(&gateway.shards.deadlines());
            sql.rollouts.try_schema(request, deadline).await
        };
    v1::SqlChangeRolloutRequest => one, Need::Right(Action::Schema),
        |gateway, context, request| {
            let router = gateway.router();
            let reply = router.change_and_propagate(request.into(), context.deadline).await?;
            Ok(v1::SqlChangeRolloutResponse { rollout: Some(reply.try_into()?) })
        };
    v1::SqlWithdrawSchemaRequest => one, Need::Right(Action::Schema),
        |gateway, context, request| {
            let router = gateway.router();
            router.change_and_propagate(request.into(), context.deadline).await?.try_into()
        };
    v1::SqlGetSchemaRequest => one, Need::RightToLook(Action::Schema),
        |_, context, request| {
            sql.schemas.get_schema(request, context.deadline).await
        };
    v1::SqlListSchemasRequest => one, Need::RightToLook(Action::Schema),
        |_, context, request| {
            sql.schemas.list_schemas(request, context.deadline).await
        };
    v1::SqlSchemaStatusRequest => one, Need::Right(Action::Schema),
        |_, context, request| {
            sql.schemas.schema_status(request, context.deadline).await
        };
    v1::SqlMigrateDatabasesRequest => stream, Need::Right(Action::Schema),
        |_, context, request| {
            let permit = sql.capacity.migrations.try_acquire(context.tenant)?;
            migration::start(&sql.schemas, permit, request)
        };
    v1::SqlPutSphivedbSettingsRequest => one, Need::Right(Action::Schema),
        |gateway, context, request| {
            let router = gateway.router();
            let reply = router.change_and_propagate(request.into(), context.deadline).await?;
            Done::try_from(reply)?;
            Ok(v1::SqlPutSphivedbSettingsResponse {})
        };
}

/// Validates a read of one database, and returns its shard.
fn shard_of(
    shards: &Shards,
    database: Option<&v1::SqlDatabase>,
    consistency: i32,
) -> Result<u32, Failure> {
    check_consistency(consistency)?;
    shards
        .router()
        .shard_of_user(&cirrus_kv::named_database(database)?.user)
}

/// How statements are understood.
#[derive(Clone, Copy)]
pub(crate) enum Dialect {
    Native,
    /// Each statement may be a script, and may have strings in double quotes. The types of columns
    /// are reported as they were written.
    Sphivedb,
}

pub(crate) async fn execute(
    shards: &Shards,
    context: &RequestContext,
    request: v1::SqlExecuteRequest,
    dialect: Dialect,
) -> Result<Routed<v1::SqlExecuteResponse>, Failure> {
    let is_like_sphivedb = matches!(dialect, Dialect::Sphivedb);
    let execute = SqlExecute {
        request: Some(request),
        scripts: is_like_sphivedb,
        types_as_written: is_like_sphivedb,
    };
    shards.command(context, execute.into()).await?.typed()
}

/// Runs the statement of `Sql.Run`.
pub(crate) async fn run_on_connection(
    sql: &SqlService,
    gateway: &Gateway,
    context: &RequestContext,
    mut request: v1::SqlRunRequest,
) -> Result<Routed<v1::SqlRunResponse>, Failure> {
    let cluster = gateway.cluster();

    // With an id, the statement takes effect at most once, however often it is sent.
    let mut own_id = None;
    if request.request_id.is_none() {
        own_id = Some(sql.request_ids.next(cluster.now_ms()));
        request.request_id.clone_from(&own_id);
    }

    let trace = TransactionTrace::take(request.connection.as_mut());
    let before = request.connection.clone();
    let routed = send_until_known(gateway, context, request.into()).await?;
    if let Some(id) = own_id {
        sql.request_ids.note_answered(id);
    }

    let mut routed = routed.typed::<v1::SqlRunResponse>()?;
    if let Some(failure) = &mut routed.value.failure {
        context.audience.redact_embedded(failure);
    }
    trace.pass_on(routed.value.connection.as_mut());
    let after = routed.value.connection.as_ref();
    sql.open_transactions
        .record(before.as_ref(), after, Instant::now());
    Ok(routed)
}

/// Sends a connection's command, which must have a request id, and repeats it while its outcome is
/// unknown. An ORM does not retry, so this node finds out what has become of a command whose leader
/// has failed. After any other error than OUTCOME_UNKNOWN, no attempt has had an effect.
pub(crate) fn send_until_known<'a>(
    gateway: &'a Gateway,
    context: &RequestContext,
    kind: command::Kind,
) -> BoxFuture<'a, Result<Routed<reply::Kind>, Failure>> {
    let mut context = context.clone();
    context.deadline = context.long_deadline(&gateway.shards.deadlines());

    Box::pin(async move {
        let mut retries = RETRY.start_until(context.deadline);
        let mut unknown_outcome = None;
        loop {
            let failure = match gateway.shards.command(&context, kind.clone()).await {
                Ok(routed) => return Ok(routed),
                Err(failure) if failure.reason == Reason::OutcomeUnknown && retries.can_retry() => {
                    failure
                }
                // This failure only proves that the last attempt had no effect. If an earlier
                // outcome is unknown, that is reported instead.
                Err(failure) => return Err(unknown_outcome.unwrap_or(failure)),
            };
            retries.pause().await;

            requesters::note_delay();
            if requesters::all_have_left() {
                return Err(failure);
            }
            unknown_outcome = Some(failure);
        }
    })
}

pub(crate) async fn remove(
    sql: &SqlService,
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::SqlRemoveRequest,
) -> Result<Routed<v1::SqlRemoveResponse>, Failure> {
    if let Some(id) = &request.request_id {
        cirrus_kv::sessions::check_request_id(id)?;
    }
    gateway.shards.rights().check(&context.caller, |check| {
        let resource = needs::database(request.database.as_ref())?;
        check(Action::Write, resource)?;
        check(Action::Ddl, resource)
    })?;

    let database = request.database.clone();
    let subject = Subject::Sql(database.as_ref(), &[]);
    let stopwatch = gateway.shards.slow_log().time(context, subject);
    let removed = remove_database(
        &sql.path,
        &context.caller,
        request,
        context.deadline,
        !context.is_forwarded,
    )
    .await;
    stopwatch.stop(&removed);
    Ok(removed?.map(|()| v1::SqlRemoveResponse {}))
}
