//! Reads of the past, and restores of users. The node sets no deadlines here, since the time
//! depends on the size of a backup. The work stops when the client leaves, unless it has become a
//! job of the cluster.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, Resource, needs};
use cirrus_evaluator::Running;
use cirrus_gateway::{Gateway, Messages, Meter, Need, RequestContext, Stopping, messages_of};
use cirrus_limiter::Permit;
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::v1::{self, RestoreUsersRequest, RestoreUsersResponse};
use futures::FutureExt as _;
use futures::future::join;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::{History, UserRestore};

/// A client that does not read for this long loses its permit.
const UNREAD_MAX: Duration = Duration::from_secs(20);
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(1);

cirrus_gateway::handlers! {
    for history: History;

    v1::HistoryGetRequest => one, Need::Data,
        |gateway, context, request| {
            let resource = Resource::Key(&request.key);
            let (meter, _permits) = begin_read(history, gateway, context, resource).await?;
            let reading = meter.measure_future(history.past.get_past(request));
            let answer = gateway.stopping.or(reading).await?;
            meter.charge_answer(answer.encoded_len());
            Ok(answer)
        };
    v1::HistoryQueryRequest => one, Need::Data,
        |gateway, context, request| {
            let resource = needs::database(request.database.as_ref())?;
            let (meter, permits) = begin_read(history, gateway, context, resource).await?;
            let preparing = meter.measure_future(history.past.prepare_query(request));
            let query = gateway.stopping.or(preparing).await?;

            let run = move || {
                // The thread keeps the permits, even if the client leaves.
                let _permits = permits;
                meter.run_sql(query).inspect(|answer| meter.charge_answer(answer.encoded_len()))
            };
            let running = async { threads::spawn_blocking(run).await? };
            gateway.stopping.or(running).await
        };
    v1::RestoreUsersRequest => stream, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.cluster().check_speaks_for_cluster()?;
            let permit = history.running_reads.try_acquire(context.tenant)?;
            let restore = history.user_restore.clone();
            Ok(start_restore(restore, gateway.stopping.clone(), permit, request))
        };
    v1::ListUserRestoresRequest => one, Need::RightToLook(Action::Backup),
        |_, context, request| {
            Box::pin(history.user_restore.list(request, context.deadline)).await
        };
    v1::CancelUserRestoreRequest => one, Need::Right(Action::Backup),
        |_, context, request| {
            Box::pin(history.user_restore.cancel(request, context.deadline)).await
        };
}

/// Counts a read of the past as running, until it is dropped.
struct ReadPermits {
    _running: Running,
    _capacity: Permit,
}

/// Authorizes a read of the past, and counts it like a read of the present.
async fn begin_read(
    history: &History,
    gateway: &Gateway,
    context: &RequestContext,
    resource: Resource<'_>,
) -> Result<(Meter, ReadPermits), Failure> {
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
    gateway.cluster().check_speaks_for_cluster()?;

    let meter = Meter::new(
        gateway.evaluators(),
        &context.caller,
        resource.user().unwrap_or_default(),
    );
    // A user who waits for its debt to be paid holds none of the few permits meanwhile.
    let running = meter.enter(context.deadline).await?;
    let permits = ReadPermits {
        _running: running,
        _capacity: history.running_reads.try_acquire(context.tenant)?,
    };
    Ok((meter, permits))
}

/// Runs the restore in a task of its own, and sends a message for each user that it finishes.
fn start_restore(
    restore: Arc<UserRestore>,
    mut stopping: Stopping,
    permit: Permit,
    request: RestoreUsersRequest,
) -> Messages<RestoreUsersResponse> {
    let is_dry_run = request.dry_run;
    let (messages, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        let (finished, mut users) = mpsc::channel(1);
        // Ends when the restore has dropped `finished`, or the client has left or does not read.
        // The restore then stops, unless it is a job.
        let forwarding = async {
            loop {
                let received = tokio::select! {
                    biased;
                    () = messages.closed() => break,
                    received = timeout(SIGN_OF_LIFE_INTERVAL, users.recv()) => received,
                };
                let message = match received {
                    Ok(Some(user)) => user,
                    Ok(None) => break,
                    // An empty message shows the client that the restore is still running.
                    Err(_) => RestoreUsersResponse::default(),
                };
                if messages
                    .send_timeout(Ok(message), UNREAD_MAX)
                    .await
                    .is_err()
                {
                    break;
                }
            }
            users.close();
        };

        let restoring = restore.restore_users(request, finished).boxed();
        let outcome = tokio::select! {
            (outcome, ()) = join(restoring, forwarding) => outcome,
            failure = stopping.wait() => Err(if is_dry_run {
                failure
            } else {
                failure.unfinished("the restore may have begun (see `cirrus jobs`)")
            }),
        };
        drop(permit);
        if let Err(failure) = outcome {
            // If this fails, the client has left and needs no answer.
            let _ = messages.send(Err(failure)).await;
        }
    });
    messages_of(stream)
}
