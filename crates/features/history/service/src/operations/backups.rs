//! Backups, and restores and recoveries of the whole cluster.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Action;
use cirrus_gateway::{Messages, Need, RequestContext, Stopping, messages_of};
use cirrus_limiter::Permit;
use cirrus_proto::Failure;
use cirrus_proto::v1::{self, RestoreRequest, RestoreResponse};
use tokio::sync::{mpsc, watch};

use crate::transactions::torn;
use crate::{ClusterRestore, History};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

cirrus_gateway::handlers! {
    for history: History;

    v1::CreateBackupRequest => one, Need::Right(Action::Backup),
        |_, context, request| {
            history.backups.create_backup(request, context.deadline).await
        };
    v1::GetBackupStatusRequest => one, Need::RightToLook(Action::Backup),
        |_, context, request| {
            history.backups.get_backup_status(request, context.deadline).await
        };
    v1::ScheduleBackupsRequest => one, Need::Right(Action::Backup),
        |_, context, request| {
            history.backups.schedule_backups(request, context.deadline).await
        };
    v1::StopBackupsRequest => one, Need::Right(Action::Backup),
        |_, context, request| {
            history.backups.stop_backups(request, context.deadline).await
        };
    v1::RestoreRequest => stream, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.cluster().check_speaks_for_cluster()?;
            let permit = history.running_restores.try_acquire(context.tenant)?;
            let restore = history.cluster_restore.clone();
            Ok(start_restore(restore, gateway.stopping.clone(), permit, request))
        };
    v1::CancelRestoreRequest => one, Need::Right(Action::Backup),
        |_, context, request| {
            Box::pin(history.cluster_restore.cancel(request, context.deadline)).await
        };
    v1::RecoverRequest => one, Need::LocalRight(Action::Cluster),
        |_, context, request| recover(history, context, request).await;
}

/// Begins and follows the restore in a task of its own, so that it begins even if the client leaves
/// while its request is being checked.
fn start_restore(
    restore: Arc<ClusterRestore>,
    stopping: Stopping,
    permit: Permit,
    request: RestoreRequest,
) -> Messages<RestoreResponse> {
    let (messages, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        let progress = watch::Sender::new(RestoreResponse::default());
        let following = async {
            let job_id = restore.begin(&request).await?;
            progress.send_modify(|latest| latest.job_id = job_id);
            tokio::select! {
                outcome = restore.follow(job_id, &progress) => outcome.map(Some),
                () = messages.closed() => Ok::<_, Failure>(None),
            }
        };

        let latest = || progress.borrow().clone();
        let mut following = Box::pin(stopping.or(following));
        let outcome = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut following).await {
                Ok(outcome) => break outcome,
                // If this fails, the client still has an earlier message to read, or has left.
                Err(_) => drop(messages.try_send(Ok(latest()))),
            }
        };
        drop(permit);

        let last_message = outcome.map(|restored| RestoreResponse {
            restored,
            ..latest()
        });
        // If this fails, the client has left and needs no answer.
        let _ = messages.send(last_message).await;
    });
    messages_of(stream)
}

/// Recovers the cluster or previews that, and lists the transactions that have lost a part.
async fn recover(
    history: &History,
    context: &RequestContext,
    request: v1::RecoverRequest,
) -> Result<v1::RecoverResponse, Failure> {
    let deadline = context.deadline;
    let has_consent = request.accept_data_loss;
    if let Some(page) = &request.list_torn {
        if has_consent {
            let problem = "must not be set together with accept_data_loss";
            return Err(Failure::invalid_field("list_torn", problem));
        }
        return Ok(v1::RecoverResponse {
            torn: Some(torn::list(&history.past, page, deadline).await),
            ..Default::default()
        });
    }

    let mut response = history.recovery.recover(request, deadline).await?;
    if has_consent && (response.was_interrupted || !response.shards.is_empty()) {
        response.torn = Some(torn::find(&history.past, &response, deadline).await);
    }
    Ok(response)
}
