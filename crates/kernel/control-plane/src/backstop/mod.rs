//! What the cluster does after users' code has crashed or stalled on a node.
//!
//! 1. While the code's thread waits, the node stores the incident, and warns the other nodes.
//! 2. The request fails with QUARANTINED, as do its repetitions on any node.
//! 3. The node waits until no other one is restarting. After a stall, it also waits for the stop
//!    lease, so that its shards keep their majority. It then stops in the usual steps, and starts
//!    again.
//!
//! Nodes that have missed the warning learn of the incident later, since all who know of any keep
//! exchanging their lists.

mod file;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task, Tasks};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{Incident, IncidentList, IncidentListAnswer, execute_request};
use cirrus_proto::v1::{HealthFinding, LiftQuarantineRequest, LiftQuarantineResponse};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_quarantine::{Incidents, Quarantine, Taint, describe};
use cirrus_replication::{Node, Recipient};
use cirrus_routing::{Answers, PeerClient, RequestPath, ask_all};
use futures::future::{BoxFuture, join};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub(crate) use self::file::QuarantineFile;
use crate::health::Condition;
use crate::status::LocalStatus;
use crate::stops::lease::{StopLease, StopLeases};

/// How long the thread of aborted code waits for the disk and the other nodes. It may be the one
/// that sends heartbeats.
const ALARM_TIMEOUT: Duration = Duration::from_millis(300);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between exchanges while an incident is in force. A node that is new, or has lost its
/// file, does not know that it should ask.
const ACTIVE_EXCHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// After a crash, a node restarts after this time even if it has not had its turn, since its memory
/// cannot be trusted.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// Nodes that claim the turn at the same time all give way, each for a random time.
const TURN_BACKOFF_MS: std::ops::Range<u64> = 100..600;
/// For this long after its incident, a node that is not ready counts as restarting.
const RESTART_WINDOW_MS: u64 = 60_000;

/// Spreads and lifts incidents, and lets nodes restart one at a time.
pub struct Backstop {
    quarantine: Arc<Quarantine>,
    file: Arc<QuarantineFile>,
    path: RequestPath,
    status: Arc<LocalStatus>,
    leases: Arc<StopLeases>,
    postponements: AtomicU64,
}

impl Backstop {
    /// Begins to listen for incidents. Without any, it sends and writes nothing.
    pub fn start(
        file: QuarantineFile,
        path: &RequestPath,
        status: &Arc<LocalStatus>,
        leases: &Arc<StopLeases>,
        tasks: &Tasks,
    ) -> Arc<Backstop> {
        let backstop = Arc::new(Backstop {
            quarantine: file.quarantine.clone(),
            file: Arc::new(file),
            path: path.clone(),
            status: status.clone(),
            leases: leases.clone(),
            postponements: AtomicU64::new(0),
        });

        let weak = Arc::downgrade(&backstop);
        backstop.quarantine.on_incident(move |incident| {
            if let Some(backstop) = weak.upgrade() {
                backstop.raise_alarm(incident);
            }
        });
        tasks.start(Gossip {
            changes: backstop.quarantine.subscribe(),
            backstop: backstop.clone(),
        });
        backstop
    }

    /// Stores and spreads an incident without the node's runtime, whose only thread may be the
    /// interrupted one.
    fn raise_alarm(self: Arc<Self>, incident: &Incident) {
        let description = describe(incident);
        // Nothing is sent. Dropping `done` ends the wait below.
        let (done, finished) = mpsc::channel::<()>();
        let alarm = move || {
            let outcome = self.spread_on_own_runtime();
            drop(done);

            tracing::error!(
                %description,
                "a procedure or SQL statement has caused an incident; see `cirrus status`"
            );
            if let Err(failure) = outcome {
                tracing::error!(
                    %failure,
                    "cannot write the list of quarantined code to disk; retrying"
                );
            }
        };

        // If there is no thread, as in a simulation, or if it is slow, `Gossip` does the same a
        // little later.
        if threads::spawn("alarm", alarm).is_ok() {
            let _ = finished.recv_timeout(ALARM_TIMEOUT);
        }
    }

    fn spread_on_own_runtime(&self) -> Result<(), Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(Failure::internal)?;
        runtime.block_on(async {
            self.store_and_spread(&self.path.peers.with_own_connections())
                .await
        })
    }

    /// Stores the incidents and exchanges them at the same time, so that a slow disk delays no
    /// warning. Only the disk can make it fail, since exchanges are repeated anyway.
    async fn store_and_spread(&self, peers: &PeerClient) -> Result<(), Failure> {
        let (stored, _) = join(self.store(), self.exchange(peers)).await;
        stored
    }

    async fn store(&self) -> Result<(), Failure> {
        let file = self.file.clone();
        threads::spawn_blocking(move || file.store()).await?
    }

    /// Merges this node's incidents with those of each other node.
    async fn exchange(&self, peers: &PeerClient) -> Answers<IncidentListAnswer> {
        let others = self.path.cluster.other_members();
        ask_all(others, |node| self.exchange_with(peers, node)).await
    }

    /// Returns what the node says about itself. Its incidents are taken out of the answer.
    async fn exchange_with(
        &self,
        peers: &PeerClient,
        node: Node,
    ) -> Result<IncidentListAnswer, Failure> {
        let list = IncidentList {
            incidents: self.quarantine.incidents().all().to_vec(),
        };
        let request = execute_request::Kind::Incidents(list);
        let deadline = Instant::now() + EXCHANGE_TIMEOUT;
        let response = peers
            .ask(&Recipient::from(&node), CATALOG_SHARD, request, deadline)
            .await?;
        let mut answer = IncidentListAnswer::try_from(response)?;
        let theirs = std::mem::take(&mut answer.incidents);
        self.quarantine.change(|incidents| incidents.merge(theirs));
        Ok(answer)
    }

    /// Puts another node's incidents into force, and answers with all that are known. They are
    /// stored in the background.
    pub fn answer_exchange(&self, list: IncidentList) -> IncidentListAnswer {
        self.quarantine
            .change(|incidents| incidents.merge(list.incidents));
        IncidentListAnswer {
            incidents: self.quarantine.incidents().all().to_vec(),
            is_restarting: self.status.holds_stop_lease(),
            is_ready: self.status.not_ready().is_none() && !self.status.is_stopping(),
        }
    }

    /// Returns a finding for each incident in force.
    pub fn findings(&self) -> Vec<HealthFinding> {
        Condition::CodeQuarantined.findings(self.quarantine.incidents().active().map(describe))
    }

    /// Lifts an incident on all nodes that answer. The others follow when they are back.
    ///
    /// # Errors
    /// INVALID_FIELD for an unknown id; INTERNAL if this node's disk fails.
    pub fn lift(
        &self,
        request: LiftQuarantineRequest,
    ) -> BoxFuture<'_, Result<LiftQuarantineResponse, Failure>> {
        Box::pin(async move {
            // This node may have been down when the incident happened.
            self.exchange(&self.path.peers).await;
            let id = &request.incident_id;
            if !self.knows_incident(id) {
                let problem = format!(
                    "there is no incident \"{id:.40}\". `cirrus status` lists the incidents"
                );
                return Err(Failure::invalid_field("incident_id", problem));
            }

            self.quarantine.change(|incidents| incidents.lift(id));
            self.store().await?;

            let peers = self.exchange(&self.path.peers).await;
            Ok(LiftQuarantineResponse {
                unreachable_node_ids: peers.failures.into_keys().collect(),
            })
        })
    }

    fn knows_incident(&self, id: &str) -> bool {
        let incidents = self.quarantine.incidents();
        incidents.all().iter().any(|incident| incident.id == id)
    }

    /// Waits until code has been aborted in this process, and it is this node's turn to restart.
    pub fn restart_due(&self) -> BoxFuture<'_, StopLease> {
        Box::pin(async move {
            self.quarantine.tainted().await;
            let lease = self.wait_for_turn().await;

            let stored = match timeout(EXCHANGE_TIMEOUT, self.store()).await {
                Ok(stored) => stored,
                Err(elapsed) => Err(Failure::internal(elapsed)),
            };
            if let Err(failure) = stored {
                tracing::error!(
                    %failure,
                    "this node restarts to recover from crashed or stuck code, but could not store \
                     the quarantine of that code, so the code may run again; check this node's \
                     disk"
                );
            }
            lease
        })
    }

    /// Counts how often the restart after a stall was put off. While the count rises, the node is
    /// waiting for its turn, and does not hang.
    pub fn postponements(&self) -> u64 {
        self.postponements.load(Ordering::Relaxed)
    }

    /// Waits for the turn to restart. Only a crash limits the wait.
    async fn wait_for_turn(&self) -> StopLease {
        let began = Instant::now();
        loop {
            if let Some(lease) = self.try_claim_turn().await {
                return lease;
            }

            if self.quarantine.taint() == Taint::Stalled {
                if self.postponements() == 0 {
                    tracing::warn!(
                        "postponing this node's restart until no other node is restarting, and \
                         all shards keep a quorum without this node"
                    );
                }
                self.postponements.fetch_add(1, Ordering::Relaxed);
            } else if began.elapsed() >= TURN_TIMEOUT {
                tracing::warn!(
                    "this node restarts to recover from crashed or stuck code, although another \
                     node may also be restarting; shards may be unavailable until one of the nodes \
                     is back"
                );
                return self.leases.claim();
            }
            sleep(Duration::from_millis(rand::random_range(TURN_BACKOFF_MS))).await;
        }
    }

    /// Claims the turn to restart, and withdraws the claim if this node must wait. The claim comes
    /// before the question, so of two nodes that do this at once, at least one sees the other's
    /// claim.
    async fn try_claim_turn(&self) -> Option<StopLease> {
        // After a crash, the node's memory cannot be trusted, which is worse than a lost majority.
        let lease = if self.quarantine.taint() == Taint::Crashed {
            self.leases.claim()
        } else {
            self.leases.try_acquire().await.ok()?
        };

        let peers = self.exchange(&self.path.peers).await;
        if self.is_any_restarting(&peers) {
            return None;
        }
        Some(lease)
    }

    /// Whether a node says that it is restarting, or does not serve shortly after an incident of
    /// its own.
    fn is_any_restarting(&self, peers: &Answers<IncidentListAnswer>) -> bool {
        if peers.responses.values().any(|answer| answer.is_restarting) {
            return true;
        }

        let is_down = |node_id: u64| {
            let answer = peers.responses.get(&node_id);
            peers.failures.contains_key(&node_id) || answer.is_some_and(|answer| !answer.is_ready)
        };
        let since_ms = self.path.cluster.now_ms().saturating_sub(RESTART_WINDOW_MS);
        let incidents = self.quarantine.incidents();
        incidents
            .all()
            .iter()
            .any(|incident| incident.at_ms >= since_ms && is_down(incident.node_id))
    }
}

/// Lifts expired incidents, stores the list and exchanges it with all nodes, after each change and
/// from time to time.
struct Gossip {
    backstop: Arc<Backstop>,
    changes: watch::Receiver<Incidents>,
}

impl Task for Gossip {
    const NAME: &str = "storing and replicating the list of quarantined code";
    const CADENCE: Cadence = Cadence::every_ms(10_000).backoff_ms(1000).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        self.changes
            .wait_for(|incidents| !incidents.all().is_empty())
            .await
            .map_err(Failure::internal)?;

        let backstop = &self.backstop;
        let now_ms = backstop.path.cluster.now_ms();
        backstop
            .quarantine
            .change(|incidents| incidents.expire(now_ms));
        backstop.store_and_spread(&backstop.path.peers).await?;

        let is_urgent = backstop.quarantine.incidents().active().next().is_some();
        Ok(if is_urgent {
            Next::After(ACTIVE_EXCHANGE_INTERVAL)
        } else {
            Next::Period
        })
    }

    async fn wait(&mut self, until: Instant) {
        // The next round follows either way.
        let _ = timeout_at(until, self.changes.changed()).await;
    }
}
