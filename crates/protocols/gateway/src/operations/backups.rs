//! Backups, and restores of the whole cluster.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Action;
use cirrus_history::ClusterRestore;
use cirrus_limiter::Permit;
use cirrus_proto::Failure;
use cirrus_proto::v1::{self, RestoreRequest, RestoreResponse};
use tokio::sync::{mpsc, watch};

use crate::authorization::Need;
use crate::streams::{Messages, Stopping, messages_of};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

operations! {
    v1::CreateBackupRequest => one, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.node.backups().create_backup(request, context.deadline).await
        };
    v1::GetBackupStatusRequest => one, Need::RightToLook(Action::Backup),
        |gateway, context, request| {
            gateway.node.backups().get_backup_status(request, context.deadline).await
        };
    v1::ScheduleBackupsRequest => one, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.node.backups().schedule_backups(request, context.deadline).await
        };
    v1::StopBackupsRequest => one, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.node.backups().stop_backups(request, context.deadline).await
        };
    v1::RestoreRequest => stream, Need::Right(Action::Backup),
        |gateway, context, request| {
            gateway.node.cluster().check_speaks_for_cluster()?;
            let permit = gateway.capacity.restores.try_acquire(context.tenant)?;
            let restore = gateway.node.cluster_restore().clone();
            Ok(start_restore(restore, gateway.stopping.clone(), permit, request))
        };
    v1::CancelRestoreRequest => one, Need::Right(Action::Backup),
        |gateway, context, request| {
            Box::pin(gateway.node.cluster_restore().cancel(request, context.deadline)).await
        };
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
