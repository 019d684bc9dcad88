//! Reads of the past, and restores of users. The node sets no deadlines here, since the time
//! depends on the size of a backup. The work stops when the client leaves.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, Resource, needs};
use cirrus_evaluator::Running;
use cirrus_history::UserRestore;
use cirrus_limiter::Permit;
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::v1::{self, RestoreUsersRequest, RestoreUsersResponse};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::authorization::Need;
use crate::context::RequestContext;
use crate::gateway::Gateway;
use crate::metering::Meter;
use crate::streams::{Messages, Stopping, messages_of};

/// A client that does not read for this long loses its permit.
const UNREAD_MAX: Duration = Duration::from_secs(20);
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(1);

operations! {
    "History/Get": v1::HistoryGetRequest => one v1::HistoryGetResponse, Need::Data,
        |gateway, context, request| {
            let (meter, _held) = begin_read(gateway, context, Resource::Key(&request.key)).await?;
            let answer = gateway.stopping.or(meter.measure_future(gateway.node.past().get_past(request))).await?;
            meter.charge_answer(answer.encoded_len());
            Ok(answer)
        };
    "History/Query": v1::HistoryQueryRequest => one v1::HistoryQueryResponse, Need::Data,
        |gateway, context, request| {
            let (meter, held) = begin_read(gateway, context, needs::database(request.database.as_ref())?).await?;
            let query = gateway.stopping.or(meter.measure_future(gateway.node.past().prepare_query(request))).await?;
            let run = move || {
                // The thread keeps the permit, even if the client leaves.
                let _held = held;
                meter.run_sql(query).inspect(|answer| meter.charge_answer(answer.encoded_len()))
            };
            gateway.stopping.or(async { threads::spawn_blocking(run).await.map_err(Failure::internal)? }).await
        };
    "History/RestoreUsers": v1::RestoreUsersRequest => stream v1::RestoreUsersResponse, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.node.cluster().check_speaks_for_cluster()?;
            let permit = gateway.capacity.past.try_acquire(context.tenant)?;
            Ok(start_restore(gateway.node.user_restore().clone(), gateway.stopping.clone(), permit, request))
        };
}

/// Authorizes a read of the past, and counts it like a read of the present.
async fn begin_read(
    gateway: &Gateway,
    context: &RequestContext,
    resource: Resource<'_>,
) -> Result<(Meter, (Running, Permit)), Failure> {
    gateway
        .authorizer
        .check_with_latest(&context.caller, Action::Read, resource)
        .await?;
    // A database's past is only read with SQL.
    if matches!(resource, Resource::Database(..)) {
        gateway
            .authorizer
            .rights()
            .check(&context.caller, |check| check(Action::Sql, resource))?;
    }
    gateway.node.cluster().check_speaks_for_cluster()?;
    let meter = Meter::new(
        gateway.node.evaluators(),
        &context.caller,
        resource.user().unwrap_or_default(),
    );
    // A user who waits for its debt to be paid holds none of the few permits meanwhile.
    let running = meter.enter(context.deadline).await?;
    Ok((
        meter,
        (running, gateway.capacity.past.try_acquire(context.tenant)?),
    ))
}

fn start_restore(
    restore: Arc<UserRestore>,
    mut stopping: Stopping,
    permit: Permit,
    request: RestoreUsersRequest,
) -> Messages<RestoreUsersResponse> {
    let (messages, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        let (finished, mut users) = mpsc::channel(1);
        // Ends when the restore has dropped `finished`, or the client has left or does not read.
        // The restore then stops.
        let forwarding = async {
            let sign_of_life = |_| Some(RestoreUsersResponse::default());
            while let Some(user) = tokio::time::timeout(SIGN_OF_LIFE_INTERVAL, users.recv())
                .await
                .unwrap_or_else(sign_of_life)
                && messages.send_timeout(Ok(user), UNREAD_MAX).await.is_ok()
            {}
            users.close();
        };
        let outcome = tokio::select! {
            (outcome, ()) = futures::future::join(restore.restore_users(request, finished), forwarding) => outcome,
            () = messages.closed() => return,
            failure = stopping.wait() => Err(failure),
        };
        drop(permit);
        if let Err(failure) = outcome {
            // If this fails, the client has left and needs no answer.
            let _ = messages.send(Err(failure)).await;
        }
    });
    messages_of(stream)
}
