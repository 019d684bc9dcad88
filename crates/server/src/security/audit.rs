//! Takes the node's audit events from their queue, writes them, and streams them to followers.

use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{Action, AuditLevel, Resource};
use cirrus_machine::threads;
use cirrus_node::ClusterNode;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{AuditEvent, FollowAuditRequest, FollowAuditResponse};
use cirrus_proto::{Failure, Reason};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, broadcast, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::audit_files::Series;
use crate::admission::Admission;
use crate::config::ServerConfig;
use crate::stop::stops;

/// How long an event waits at most. A crash loses the waiting events.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_secs(1);
const PRUNE_TICKS: u64 = 50;
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(1);
const FOLLOWERS_MAX: usize = 16;
/// A follower that is more ticks behind than this misses events.
const BATCHES_KEPT: usize = 32;
const MESSAGE_EVENTS_MAX: usize = 500;

type Messages = mpsc::Sender<Result<FollowAuditResponse, Status>>;

/// The audit log of a node.
pub(crate) struct AuditLog {
    node: Arc<ClusterNode>,
    /// Administrators' requests, and all others. Locked from writing a batch until it is sent, so that a new follower gets it only once.
    files: Arc<Mutex<[Series; 2]>>,
    batches: broadcast::Sender<Arc<[AuditEvent]>>,
    followers: Admission,
    stopping: watch::Receiver<bool>,
}

impl AuditLog {
    pub(crate) fn new(node: Arc<ClusterNode>, config: &ServerConfig, stopping: watch::Receiver<bool>) -> AuditLog {
        let series =
            |kind| Series::new(&config.data_dir.join("audit"), kind, config.audit.keep_ms, config.audit.keep_mib << 20);
        let files = Arc::new(Mutex::new(["administration", "requests"].map(series)));
        let followers = Admission::new("audit followers", FOLLOWERS_MAX);
        AuditLog { node, files, batches: broadcast::channel(BATCHES_KEPT).0, followers, stopping }
    }

    /// Empties the queue regularly, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut has_failed = false;
        for tick in 0..u64::MAX {
            tokio::time::sleep(if self.node.evaluators().rights().policy().is_enforced() { TICK } else { IDLE_TICK })
                .await;
            match self.flush(tick.is_multiple_of(PRUNE_TICKS)).await {
                Ok(has_written) => has_failed &= !has_written,
                Err(failure) => {
                    metrics::counter!("cirrus_audit_failures_total").increment(1);
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::error!(%failure, "cannot write the audit log, and drops its events");
                    }
                }
            }
        }
    }

    /// Writes and sends the waiting events. Returns whether there were any.
    pub(crate) async fn flush(&self, prunes: bool) -> Result<bool, Failure> {
        let (mut files, audit, now_ms) = (
            self.files.clone().lock_owned().await,
            self.node.evaluators().rights().audit(),
            self.node.cluster().now_ms(),
        );
        let mut queued = audit.take(now_ms);
        if queued.is_empty() && !prunes {
            return Ok(false);
        }
        queued.iter_mut().for_each(|(_, event)| event.node_id = self.node.replication().node().node_id);
        let mut kept = [Vec::new(), Vec::new()];
        for (level, event) in queued.iter().filter(|(level, _)| audit.keeps(*level)) {
            kept[usize::from(*level != AuditLevel::Administration)].push(event.clone());
        }
        let denied = queued.iter().filter(|(_, event)| !event.allowed).map(|(_, event)| event.dropped.max(1));
        metrics::counter!("cirrus_denied_total").increment(denied.sum());
        let has_events = !queued.is_empty();
        // If this fails, nobody follows.
        drop(self.batches.send(queued.into_iter().map(|(_, event)| event).collect()));
        let write = move || {
            for ((series, events), is_synced) in files.iter_mut().zip(kept).zip([true, false]) {
                prunes.then(|| series.prune(now_ms)).transpose()?;
                series.append(events, now_ms, is_synced)?;
            }
            std::io::Result::Ok(has_events)
        };
        threads::spawn_blocking(write).await.map_err(Failure::internal)?.map_err(Failure::internal)
    }

    /// Starts a stream. The first message without events follows the kept ones.
    pub(super) fn follow(
        self: &Arc<Self>,
        caller: Caller,
        request: FollowAuditRequest,
    ) -> Result<ReceiverStream<Result<FollowAuditResponse, Status>>, Failure> {
        let (admitted, (messages, stream), log) = (self.followers.admit_for(&caller)?, mpsc::channel(1), self.clone());
        tokio::spawn(async move {
            let mut stopping = log.stopping.clone();
            let outcome = tokio::select! {
                outcome = log.send_all(&caller, request, &messages) => outcome,
                failure = stops(&mut stopping) => Err(failure),
            };
            drop(admitted);
            if let Err(failure) = outcome {
                // If this fails, the client has left and needs no answer.
                drop(messages.send(Err(failure.into())).await);
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    async fn send_all(&self, caller: &Caller, request: FollowAuditRequest, messages: &Messages) -> Result<(), Failure> {
        let rights = self.node.evaluators().rights();
        let send = async |events: Vec<AuditEvent>| {
            rights.check_quietly(&rights.policy(), caller, |check| {
                check(Action::Audit, Resource::Request("Access/FollowAudit"))
            })?;
            messages
                .send(Ok(FollowAuditResponse { events }))
                .await
                .map_err(|_| Failure::new(Reason::StreamIdle, "the client has left"))
        };
        let send_wanted = async |events: &[AuditEvent]| {
            let is_wanted =
                |event: &&AuditEvent| event.at_ms >= request.since_ms && !(request.denied_only && event.allowed);
            for part in events.iter().filter(is_wanted).cloned().collect::<Vec<_>>().chunks(MESSAGE_EVENTS_MAX) {
                send(part.to_vec()).await?;
            }
            Ok::<_, Failure>(())
        };
        // The caller may be looking for what has just happened. A failure to write is logged by `run`.
        drop(self.flush(false).await);
        let (files, mut batches) = (self.files.clone().lock_owned().await, self.batches.subscribe());
        let _listening = (!request.denied_only && !request.until_now).then(|| rights.audit().listen());
        let list =
            move || files.iter().filter(|_| request.since_ms > 0).map(|series| series.list(request.since_ms)).collect();
        let listed: std::io::Result<Vec<_>> = threads::spawn_blocking(list).await.map_err(Failure::internal)?;
        for file in listed.map_err(Failure::internal)?.into_iter().flatten() {
            send_wanted(
                &threads::spawn_blocking(move || file.read())
                    .await
                    .map_err(Failure::internal)?
                    .map_err(Failure::internal)?,
            )
            .await?;
        }
        if request.until_now {
            return Ok(());
        }
        let mut signs = tokio::time::interval(SIGN_OF_LIFE_INTERVAL);
        signs.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = signs.tick() => send(Vec::new()).await?,
                batch = batches.recv() => match batch {
                    Ok(events) => send_wanted(&events).await?,
                    Err(RecvError::Lagged(_)) => return Err(Failure::new(Reason::StreamIdle, "the client reads too slowly, and has missed events")),
                    Err(RecvError::Closed) => return Ok(()),
                },
            }
        }
    }
}
