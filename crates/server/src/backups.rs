//! Implements the service `Backups`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_history::RestoreProgress;
use cirrus_proto::Failure;
use cirrus_proto::v1::backups_server::Backups;
use cirrus_proto::v1::{self, RestoreRequest, RestoreResponse};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::admission::Admission;
use crate::edge::{Edge, code_of};
use crate::handlers::handlers;
use crate::observation::Rpc;
use crate::stop::stops;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Backs the cluster up, and restores backups.
pub(crate) struct BackupsService {
    edge: Arc<Edge>,
    restores: Admission,
    restore: Rpc,
    stopping: watch::Receiver<bool>,
    rpcs: Rpcs,
}

handlers! {
    Backups for BackupsService {
        type RestoreStream = ReceiverStream<Result<RestoreResponse, Status>>;

        async fn restore(&self, request: Request<RestoreRequest>) -> Result<Response<Self::RestoreStream>, Status> {
            Ok(Response::new(self.start_restore(request.into_inner())?))
        }
    }

    create_backup CreateBackup(v1::CreateBackupRequest) -> v1::CreateBackupResponse: node.backups;
    get_backup_status GetBackupStatus(v1::GetBackupStatusRequest) -> v1::GetBackupStatusResponse: node.backups;
    schedule_backups ScheduleBackups(v1::ScheduleBackupsRequest) -> v1::ScheduleBackupsResponse: node.backups;
    stop_backups StopBackups(v1::StopBackupsRequest) -> v1::StopBackupsResponse: node.backups;
}

impl BackupsService {
    pub(crate) fn new(edge: Arc<Edge>, stopping: watch::Receiver<bool>) -> Self {
        let (restores, restore) = (Admission::new("restores", 1), Rpc::new("Backups/Restore"));
        BackupsService { edge, restores, restore, stopping, rpcs: Rpcs::new() }
    }

    /// Returns the limit on restores. A node that stops waits for a cancelled restore to empty the cluster.
    pub(crate) fn admission(&self) -> &Admission {
        &self.restores
    }

    /// Runs the restore in a task of its own, so that it can empty the cluster after the client has left.
    fn start_restore(
        &self,
        request: RestoreRequest,
    ) -> Result<ReceiverStream<Result<RestoreResponse, Status>>, Failure> {
        let observation = self.restore.begin();
        let admitted = self.edge.node.cluster().check_speaks_for_cluster().and_then(|()| self.restores.admit());
        observation.answer(code_of(&admitted));
        let (admitted, node, mut stopping) = (admitted?, Arc::clone(&self.edge.node), self.stopping.clone());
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
                    _ = stops(&mut stopping) => {}
                }
            };
            let mut restoring = Box::pin(node.cluster_restore().restore(request, &progress, cancelled));
            let outcome = loop {
                match tokio::time::timeout(PROGRESS_INTERVAL, &mut restoring).await {
                    Ok(outcome) => break outcome,
                    // If this fails, the client still has an earlier message to read, or has left.
                    Err(_) => drop(messages.try_send(Ok(report(None)))),
                }
            };
            drop(admitted);
            if let Err(failure) = &outcome {
                tracing::warn!(%failure, "a restore failed");
            }
            // If this fails, the client has left and needs no answer.
            let _ = messages.send(outcome.map(|origin| report(Some(origin))).map_err(Status::from)).await;
        });
        Ok(ReceiverStream::new(stream))
    }
}
