//! Takes the node's audit events from their queue, writes them, and streams them to subscribers.

mod allowance;
pub(crate) mod files;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, AuditLevel, Queued, Resource};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{AuditEvent, FollowAuditRequest, FollowAuditResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_routing::RequestPath;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, broadcast, mpsc};

use self::allowance::Allowances;
use self::files::{Listed, Series};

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
    path: RequestPath,
    /// Locked from writing a batch until it is sent, so that a new subscriber gets it only once.
    files: Arc<Mutex<Files>>,
    batches: broadcast::Sender<Arc<[AuditEvent]>>,
}

struct Files {
    administration: Series,
    requests: Series,
    /// The requests of users who have used up their allowance.
    busy: Series,
    allowances: Allowances,
}

/// The events for each series of [`Files`].
#[derive(Default)]
struct EventsBySeries {
    administration: Vec<AuditEvent>,
    requests: Vec<AuditEvent>,
    busy: Vec<AuditEvent>,
}

impl Files {
    /// Appends events to their series. With `prunes`, first deletes each one's old files.
    fn write(&mut self, events: EventsBySeries, now_ms: u64, prunes: bool) -> io::Result<()> {
        let writes = [
            (&mut self.administration, events.administration, true),
            (&mut self.requests, events.requests, false),
            (&mut self.busy, events.busy, false),
        ];
        for (series, events, is_synced) in writes {
            if prunes {
                series.prune(now_ms)?;
            }
            series.append(events, now_ms, is_synced)?;
        }
        Ok(())
    }

    /// Returns the files that may have events from a time on. 0 asks only for new events.
    fn list(&self, since_ms: u64) -> io::Result<Vec<Listed>> {
        let mut listed = Vec::new();
        if since_ms > 0 {
            for series in [&self.administration, &self.requests, &self.busy] {
                listed.extend(series.list(since_ms)?);
            }
        }
        Ok(listed)
    }
}

/// Returns the number of denials. One event may stand for many that were dropped.
fn count_denials(queued: &[Queued]) -> u64 {
    queued
        .iter()
        .filter(|(_, event)| !event.allowed)
        .map(|(_, event)| event.dropped.max(1))
        .sum()
}

impl AuditLog {
    /// Creates a log in a directory. Administrators' events may take `keep_bytes`, and all others
    /// together as much again.
    pub fn new(
        path: &RequestPath,
        directory: &Path,
        keep_ms: u64,
        keep_bytes: u64,
    ) -> Arc<AuditLog> {
        let files = Arc::new(Mutex::new(Files {
            administration: Series::new(directory, "administration", keep_ms, keep_bytes),
            requests: Series::new(directory, "requests", keep_ms, keep_bytes / 2),
            busy: Series::new(directory, "busy", keep_ms, keep_bytes / 2),
            allowances: Allowances::new(keep_ms, keep_bytes / 2),
        }));
        Arc::new(AuditLog {
            path: path.clone(),
            files,
            batches: broadcast::channel(BATCHES_KEPT).0,
        })
    }

    /// Empties the queue regularly, until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut has_failed = false;
        for tick in 0..u64::MAX {
            let is_enforced = self.path.evaluators.rights().policy().is_enforced();
            tokio::time::sleep(if is_enforced { TICK } else { IDLE_TICK }).await;

            // A failure is logged only once, until events have been written again.
            match self.flush(tick.is_multiple_of(PRUNE_TICKS)).await {
                Ok(has_written) => {
                    if has_written {
                        has_failed = false;
                    }
                }
                Err(failure) => {
                    metrics::counter!("cirrus_audit_failures_total").increment(1);
                    if !has_failed {
                        tracing::error!(
                            %failure,
                            "cannot write the audit log; audit events are being dropped. Check \
                             the disk that holds the audit log"
                        );
                    }
                    has_failed = true;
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
        let audit = self.path.evaluators.rights().audit();
        let now_ms = self.path.cluster.now_ms();
        let mut queued = audit.take(now_ms);
        if queued.is_empty() && !prunes {
            return Ok(false);
        }
        for (_, event) in &mut queued {
            event.node_id = self.path.cluster.node_id();
        }

        let mut to_write = EventsBySeries::default();
        for (level, event) in &queued {
            if !audit.keeps(*level) {
                continue;
            }
            // The deletion of a user is always recorded, but any writer can repeat it.
            if *level == AuditLevel::Administration && event.action != Action::Write.name() {
                to_write.administration.push(event.clone());
                continue;
            }
            let is_within_allowance = files.allowances.take(event, now_ms);
            if is_within_allowance {
                to_write.requests.push(event.clone());
            } else {
                to_write.busy.push(event.clone());
            }
        }

        metrics::counter!("cirrus_denied_total").increment(count_denials(&queued));
        let has_events = !queued.is_empty();
        let batch = queued.into_iter().map(|(_, event)| event).collect();
        // Sending only fails if there is no subscriber, which is fine.
        drop(self.batches.send(batch));

        let write = move || files.write(to_write, now_ms, prunes).map(|()| has_events);
        threads::spawn_blocking(write)
            .await?
            .map_err(Failure::internal)
    }

    /// Streams the audit events that match the request, first the stored ones and then new ones,
    /// until the receiver is dropped. The first message without events marks the end of the stored
    /// ones. With `until_now`, only the stored events are sent.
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
        let rights = self.path.evaluators.rights();
        let send = async |events: Vec<AuditEvent>| {
            rights.check_quietly(&rights.policy(), caller, |check| {
                check(Action::Audit, Resource::Request("Access/FollowAudit"))
            })?;
            messages
                .send(Ok(FollowAuditResponse { events }))
                .await
                .map_err(|_| Failure::new(Reason::StreamIdle, "the client has disconnected"))
        };
        let send_wanted = async |events: &[AuditEvent]| {
            let is_wanted = |event: &&AuditEvent| {
                event.at_ms >= request.since_ms && !(request.denied_only && event.allowed)
            };
            let wanted: Vec<AuditEvent> = events.iter().filter(is_wanted).cloned().collect();
            for part in wanted.chunks(MESSAGE_EVENTS_MAX) {
                send(part.to_vec()).await?;
            }
            Ok::<_, Failure>(())
        };

        // The caller may be looking for what has just happened. A failure to write is logged by
        // `run`.
        drop(self.flush(false).await);

        // No batch is written between subscribing and listing, so none is sent twice.
        let files = self.files.clone().lock_owned().await;
        let mut batches = self.batches.subscribe();
        let wants_all_decisions = !request.denied_only && !request.until_now;
        let _listening = wants_all_decisions.then(|| rights.audit().listen());
        let since_ms = request.since_ms;
        let listed = threads::spawn_blocking(move || files.list(since_ms))
            .await?
            .map_err(Failure::internal)?;

        for file in listed {
            let events = threads::spawn_blocking(move || file.read())
                .await?
                .map_err(Failure::internal)?;
            send_wanted(&events).await?;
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
                        let text = "the client reads too slowly, and has missed audit events; \
                                    follow the audit log again, and read without pauses";
                        return Err(Failure::new(Reason::StreamIdle, text));
                    }
                    Err(RecvError::Closed) => return Ok(()),
                },
            }
        }
    }
}
