//! Tries a release on this node's live calls, without any effect.
//!
//! ```text
//! a call ends ─► `job`: its inputs, and a snapshot ─► queue ─► `worker`: runs both versions
//!                                                  ─► `comparison` and `rows` ─► `tally`
//! the tallies of all nodes ─► `verdict`
//! ```
//!
//! Invariants:
//! - A live call never waits for a shadow. If the queue is full, it counts as skipped.
//! - A shadow's transactions are dropped. It reaches no executor, lock, log or other node.
//! - An example is only kept under the version of the key ring that its call has seen.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod comparison;
mod job;
mod rows;
mod tally;
#[cfg(test)]
mod tests;
mod verdict;
mod worker;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, ArcSwapOption};
use cirrus_catalog::releases::{Candidate, shadows};
use cirrus_catalog::{CATALOG_SHARD, Committed};
use cirrus_evaluator::{CallObserver, Callee, NodeContext, Rights};
use cirrus_kv::{Transaction, View};
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::ShadowFindings;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{CallRequest, ReleasePlan, Shadow, ShadowFunctionReport};
use cirrus_replication::OwnedSnapshot;
use cirrus_sql::Schema;
use cirrus_sql_evaluator::SchemasByDbname;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;

use self::job::Job;
pub use self::tally::ShadowTally;
use self::tally::Skip;
pub use self::verdict::judge;

/// Maximum number of calls that wait for their comparison.
const QUEUED_JOBS_MAX: usize = 64;

/// What shadows need of their node.
struct ShadowContext {
    node: NodeContext,
    sql_limits: SqlLimits,
}

/// This node's part in all shadows.
pub struct Shadows {
    context: Arc<ShadowContext>,
    /// Without a shadow, a call reads nothing but this.
    is_any_running: AtomicBool,
    /// One for each shadow in the catalog.
    known: ArcSwap<Vec<Arc<LocalShadow>>>,
    queue: OnceLock<mpsc::Sender<Job>>,
}

/// This node's part in one shadow.
struct LocalShadow {
    id: u64,
    percent: u32,
    ends_at_ms: u64,
    /// Empty once the shadow has ended.
    candidate: ArcSwapOption<LoadedCandidate>,
    /// What this node's counts lack.
    gaps: Vec<String>,
    tally: Mutex<ShadowTally>,
}

/// The release that a shadow tries, ready to run.
struct LoadedCandidate {
    release: Candidate,
    /// The schemas that the release adds or changes.
    schemas: SchemasByDbname,
}

impl Shadows {
    /// Creates the observer of a node's calls. It does nothing before [`Self::start`].
    pub fn new(node: &NodeContext, sql_limits: SqlLimits) -> Arc<Self> {
        let context = ShadowContext {
            node: node.clone(),
            sql_limits,
        };
        Arc::new(Shadows {
            context: Arc::new(context),
            is_any_running: AtomicBool::new(false),
            known: ArcSwap::default(),
            queue: OnceLock::new(),
        })
    }

    /// Begins to follow the catalog's shadows, and to compare calls. Call this once.
    pub fn start(self: &Arc<Self>, tasks: &Tasks, now_ms: u64) {
        let (sender, jobs) = mpsc::channel(QUEUED_JOBS_MAX);
        let is_first_start = self.queue.set(sender).is_ok();
        debug_assert!(is_first_start, "a node has one worker for its shadows");

        tasks.spawn(
            "comparing shadow calls",
            worker::run(self.context.clone(), jobs),
        );
        tasks.start(Refresh {
            shadows: self.clone(),
            applied_next: 0,
            first_new_id: now_ms,
        });
    }

    /// Returns what this node has found for a shadow.
    pub fn findings(&self, shadow_id: u64) -> ShadowFindings {
        let Some(shadow) = self.find(shadow_id) else {
            return ShadowFindings {
                functions: Vec::new(),
                gaps: vec![format!(
                    "node {} has not started comparing calls yet",
                    self.context.node.settings.node_id
                )],
            };
        };
        ShadowFindings {
            functions: shadow.tally(&self.context.node.rights).functions(),
            gaps: shadow.gaps.clone(),
        }
    }

    fn find(&self, shadow_id: u64) -> Option<Arc<LocalShadow>> {
        self.known
            .load()
            .iter()
            .find(|shadow| shadow.id == shadow_id)
            .cloned()
    }

    /// Queues a call for the shadows that choose it. It has just ended, and its effects are not
    /// applied yet.
    #[cold]
    fn offer(
        &self,
        shard_id: u32,
        request: &CallRequest,
        callee: &Callee<'_>,
        transaction: &Transaction<'_>,
    ) {
        // A call that names its version would not run the new one. And clients could make up any
        // number of functions.
        let procedure = &callee.procedure;
        if procedure.version.is_some() || !callee.found.runnable.exports(procedure.function) {
            return;
        }

        for shadow in self.known.load().iter() {
            let Some(candidate) = shadow.choose(procedure.library) else {
                continue;
            };
            let capture = || {
                Job::capture(
                    &self.context,
                    shadow,
                    candidate,
                    shard_id,
                    request,
                    callee,
                    transaction,
                )
            };
            if let Err(skip) = self.enqueue(capture) {
                shadow
                    .tally(&self.context.node.rights)
                    .add(skip.report(&request.procedure));
            }
        }
    }

    /// Captures a call only if the queue has room for it.
    fn enqueue(&self, capture: impl FnOnce() -> Result<Job, Skip>) -> Result<(), Skip> {
        let slot = self.queue.get().and_then(|queue| queue.try_reserve().ok());
        slot.ok_or(Skip::Load)?.send(capture()?);
        Ok(())
    }

    /// Adopts the shadows in a snapshot of the catalog. Blocks.
    fn adopt(&self, catalog: &dyn View, now_ms: u64, first_new_id: u64) -> Result<(), Failure> {
        let mut known = Vec::new();
        for stored in shadows::all(&Committed(catalog))?.into_values() {
            let shadow = match self.find(stored.id) {
                Some(shadow) => shadow,
                None => {
                    let mut shadow = LocalShadow::load(&self.context, &stored, catalog, now_ms);
                    if stored.id < first_new_id {
                        let node_id = self.context.node.settings.node_id;
                        shadow.gaps.push(format!(
                            "node {node_id} has lost its earlier findings, or is new"
                        ));
                    }
                    Arc::new(shadow)
                }
            };
            if !stored.running {
                shadow.candidate.store(None);
            }
            known.push(shadow);
        }
        self.known.store(Arc::new(known));
        Ok(())
    }

    /// Ends the shadows whose time is over, and drops the examples from before an erasure.
    fn expire(&self, now_ms: u64) {
        let mut is_any_running = false;
        for shadow in self.known.load().iter() {
            if now_ms >= shadow.ends_at_ms {
                shadow.candidate.store(None);
            }
            is_any_running |= shadow.candidate.load().is_some();
            drop(shadow.tally(&self.context.node.rights));
        }
        self.is_any_running.store(is_any_running, Relaxed);
    }
}

impl CallObserver for Shadows {
    fn observe(
        &self,
        shard_id: u32,
        request: &CallRequest,
        callee: &Callee<'_>,
        transaction: &Transaction<'_>,
    ) {
        if self.is_any_running.load(Relaxed) {
            self.offer(shard_id, request, callee, transaction);
        }
    }
}

impl LocalShadow {
    fn load(context: &ShadowContext, stored: &Shadow, catalog: &dyn View, now_ms: u64) -> Self {
        let node_id = context.node.settings.node_id;
        let mut shadow = LocalShadow {
            id: stored.id,
            percent: stored.percent,
            ends_at_ms: stored.ends_at_ms,
            candidate: ArcSwapOption::empty(),
            gaps: Vec::new(),
            tally: Mutex::default(),
        };

        if let Some(plan) = stored.plan.as_ref().filter(|_| stored.runs_at(now_ms))
            && let Err(failure) = shadow.load_candidate(catalog, plan, &context.sql_limits)
        {
            shadow.gaps.push(format!(
                "node {node_id} cannot load the new release, so it compares no calls: {failure}"
            ));
        }
        shadow
    }

    fn load_candidate(
        &self,
        catalog: &dyn View,
        plan: &ReleasePlan,
        limits: &SqlLimits,
    ) -> Result<(), Failure> {
        let mut candidate = Candidate::load(catalog, plan)?;
        let mut schemas = BTreeMap::new();
        for stored in candidate.schemas.drain(..) {
            let dbname = stored.dbname.clone();
            schemas.insert(dbname, Arc::new(Schema::load(stored, limits)?));
        }
        self.candidate.store(Some(Arc::new(LoadedCandidate {
            release: candidate,
            schemas: Arc::new(schemas),
        })));
        Ok(())
    }

    /// Returns the candidate, if a call of this library is to be compared this time.
    fn choose(&self, library: &str) -> Option<Arc<LoadedCandidate>> {
        let candidate = self.candidate.load();
        let candidate = candidate.as_ref()?;
        let is_chosen =
            candidate.release.concerns(library) && rand::random_range(0..100) < self.percent;
        is_chosen.then(|| candidate.clone())
    }

    /// Locks the tally. After an erasure, its examples are dropped first.
    fn tally(&self, rights: &Rights) -> MutexGuard<'_, ShadowTally> {
        let mut tally = self.tally.lock();
        tally.follow_key_ring(rights.key_ring_version());
        tally
    }

    /// Adds the report on a call that has seen this version of the key ring.
    fn record(
        &self,
        mut report: ShadowFunctionReport,
        key_ring_version: Option<u64>,
        rights: &Rights,
    ) {
        let mut tally = self.tally(rights);
        if key_ring_version != rights.key_ring_version() {
            report.examples.clear();
        }
        tally.add(report);
    }
}

/// The task that follows the catalog's shadows.
struct Refresh {
    shadows: Arc<Shadows>,
    /// The catalog's entries below this index have been seen.
    applied_next: u64,
    /// A shadow's id is the time of its start. If one below this is not known, the node may have
    /// known it before it restarted, or before its catalog was rebuilt.
    first_new_id: u64,
}

impl Task for Refresh {
    const NAME: &str = "looking for shadows";
    const CADENCE: Cadence = Cadence::every_ms(250);

    async fn run(&mut self) -> Result<Next, Failure> {
        let catalog = self.shadows.context.node.catalog.replica(CATALOG_SHARD)?;
        let now_ms = catalog.clock().now().now_ms;

        let applied_next = catalog.applied_next();
        if applied_next != self.applied_next {
            let shadows = self.shadows.clone();
            let snapshot = OwnedSnapshot::of(catalog.state());
            let first_new_id = self.first_new_id;
            threads::spawn_blocking(move || shadows.adopt(&snapshot, now_ms, first_new_id))
                .await
                .map_err(Failure::internal)??;

            self.applied_next = applied_next;
            for shadow in self.shadows.known.load().iter() {
                self.first_new_id = self.first_new_id.max(shadow.id + 1);
            }
        }

        self.shadows.expire(now_ms);
        Ok(Next::Period)
    }
}
