//! Takes the node's audit events from their queue, writes them, and streams them to subscribers.

mod allowance;
pub(crate) mod files;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, AuditLevel, Resource};
use cirrus_evaluator::Evaluators;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{AuditEvent, FollowAuditRequest, FollowAuditResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_routing::ClusterView;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, broadcast, mpsc};

use self::allowance::Allowances;
use self::files::Series;

/// How long an event waits at most. A crash loses the waiting events.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_secs(1);
const PRUNE_TICKS: u64 = 50;
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(1);
/// A subscriber that is more ticks behind than this misses events.
const BATCHES_KEPT: usize = 32;
const MESSAGE_EVENTS_MAX: usize = 500;

/// The audit log of a node.
pub struct AuditLog {
    cluster: Arc<ClusterView>,
    evaluators: Arc<Evaluators>,
    /// Locked from writing a batch until it is sent, so that a new subscriber gets it only once.
    files: Arc<Mutex<Files>>,
    batches: broadcast::Sender<Arc<[AuditEvent]>>,
}

struct Files {
    /// Administrators' requests, the other events, and those of users who have used up their
    /// allowance.
    series: [Series; 3],
    allowances: Allowances,
}

impl AuditLog {
    /// Creates a log in a directory. Administrators' events may take `keep_bytes`, and all others
    /// together as much again.
    pub fn new(
        cluster: &Arc<ClusterView>,
        evaluators: &Arc<Evaluators>,
        directory: &Path,
        keep_ms: u64,
        keep_bytes: u64,
    ) -> Arc<AuditLog> {
        let series = [
            ("administration", keep_bytes),
            ("requests", keep_bytes / 2),
            ("busy", keep_bytes / 2),
        ]
        .map(|(kind, bytes)| Series::new(directory, kind, keep_ms, bytes));
        let files = Arc::new(Mutex::new(Files {
            series,
            allowances: Allowances::new(keep_ms, keep_bytes / 2),
        }));
        Arc::new(AuditLog {
            cluster: cluster.clone(),
            evaluators: evaluators.clone(),
            files,
            batches: broadcast::channel(BATCHES_KEPT).0,
        })
    }

    /// Empties the queue regularly, until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut has_failed = false;
        for tick in 0..u64::MAX {
            tokio::time::sleep(if self.evaluators.rights().policy().is_enforced() {
                TICK
            } else {
                IDLE_TICK
            })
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

    /// Writes and sends the waiting events. Returns whether there were any. With `prunes`, also
    /// deletes old files.
    ///
    /// # Errors
    /// INTERNAL if a file cannot be written.
    pub async fn flush(&self, prunes: bool) -> Result<bool, Failure> {
        let mut files = self.files.clone().lock_owned().await;
        let audit = self.evaluators.rights().audit();
        let now_ms = self.cluster.now_ms();
        let mut queued = audit.take(now_ms);
        if queued.is_empty() && !prunes {
            return Ok(false);
        }
        queued
            .iter_mut()
            .for_each(|(_, event)| event.node_id = self.cluster.node_id());

        let mut kept = [Vec::new(), Vec::new(), Vec::new()];
        for (level, event) in queued.iter().filter(|(level, _)| audit.keeps(*level)) {
            let series = match level {
                AuditLevel::Administration => 0,
                _ if files.allowances.take(event, now_ms) => 1,
                _ => 2,
            };
            kept[series].push(event.clone());
        }

        let denied = queued
            .iter()
            .filter(|(_, event)| !event.allowed)
            .map(|(_, event)| event.dropped.max(1));
        metrics::counter!("cirrus_denied_total").increment(denied.sum());
        let has_events = !queued.is_empty();
        // If this fails, nobody follows.
        drop(
            self.batches
                .send(queued.into_iter().map(|(_, event)| event).collect()),
        );

        let write = move || {
            for ((series, events), is_synced) in
                files.series.iter_mut().zip(kept).zip([true, false, false])
            {
                if prunes {
                    series.prune(now_ms)?;
                }
                series.append(events, now_ms, is_synced)?;
            }
            std::io::Result::Ok(has_events)
        };
        threads::spawn_blocking(write)
            .await
            .map_err(Failure::internal)?
            .map_err(Failure::internal)
    }

    /// Sends the wanted events until the receiver is dropped. The first message without events
    /// follows the kept ones.
    ///
    /// # Errors
    /// PERMISSION_DENIED or UNAUTHENTICATED once the caller has lost its right; STREAM_IDLE if it
    /// reads too slowly; INTERNAL.
    pub async fn follow(
        &self,
        caller: &Caller,
        request: FollowAuditRequest,
        messages: &mpsc::Sender<Result<FollowAuditResponse, Failure>>,
    ) -> Result<(), Failure> {
        let rights = self.evaluators.rights();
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
            let is_wanted = |event: &&AuditEvent| {
                event.at_ms >= request.since_ms && !(request.denied_only && event.allowed)
            };
            for part in events
                .iter()
                .filter(is_wanted)
                .cloned()
                .collect::<Vec<_>>()
                .chunks(MESSAGE_EVENTS_MAX)
            {
                send(part.to_vec()).await?;
            }
            Ok::<_, Failure>(())
        };

        // The caller may be looking for what has just happened. A failure to write is logged by
        // `run`.
        drop(self.flush(false).await);
        let files = self.files.clone().lock_owned().await;
        let mut batches = self.batches.subscribe();
        let _listening =
            (!request.denied_only && !request.until_now).then(|| rights.audit().listen());

        let list = move || {
            files
                .series
                .iter()
                .filter(|_| request.since_ms > 0)
                .map(|series| series.list(request.since_ms))
                .collect()
        };
        let listed: std::io::Result<Vec<_>> = threads::spawn_blocking(list)
            .await
            .map_err(Failure::internal)?;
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
                    Err(RecvError::Lagged(_)) => {
                        let text = "the client reads too slowly, and has missed events";
                        return Err(Failure::new(Reason::StreamIdle, text));
                    }
                    Err(RecvError::Closed) => return Ok(()),
                },
            }
        }
    }
}
