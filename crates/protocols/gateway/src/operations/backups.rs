//! Backups, and restores of the whole cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_auth::Action;
use cirrus_history::{ClusterRestore, RestoreProgress};
use cirrus_limiter::Permit;
use cirrus_proto::v1::{self, RestoreRequest, RestoreResponse};
use tokio::sync::mpsc;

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
}

/// Runs the restore in a task of its own, so that it can empty the cluster after the client has
/// left.
fn start_restore(
    restore: Arc<ClusterRestore>,
    mut stopping: Stopping,
    permit: Permit,
    request: RestoreRequest,
) -> Messages<RestoreResponse> {
    let (messages, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        let progress = RestoreProgress::default();
        let report = |restored| RestoreResponse {
            read_bytes: progress.read_bytes.load(Ordering::Relaxed),
            total_bytes: progress.total_bytes.load(Ordering::Relaxed),
            restored,
        };
        let cancelled = async {
            tokio::select! {
                () = messages.closed() => {}
                _ = stopping.wait() => {}
            }
        };

        let mut restoring = Box::pin(restore.restore(request, &progress, cancelled));
        let outcome = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut restoring).await {
                Ok(outcome) => break outcome,
                // If this fails, the client still has an earlier message to read, or has left.
                Err(_) => drop(messages.try_send(Ok(report(None)))),
            }
        };
        drop(permit);

        if let Err(failure) = &outcome {
            tracing::warn!(%failure, "a restore failed");
        }
        // If this fails, the client has left and needs no answer.
        let _ = messages
            .send(outcome.map(|origin| report(Some(origin))))
            .await;
    });
    messages_of(stream)
}
