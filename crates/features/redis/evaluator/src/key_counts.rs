//! Counts keys for Redis's DBSIZE and INFO.
//!
//! A few keys are simply read. For more, the leader keeps its tally together with the snapshot that
//! it has counted. The next request finds in the log which keys were written since, and compares
//! only those with a new snapshot.
//!
//! Invariant: a baseline is exact for its snapshot, so dropping one only costs a scan.
//!
//! The sums for quotas cannot serve here: they are estimates, and a DBSIZE after a write must be
//! exact.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, Policy, Resource};
use cirrus_evaluator::{Claim, NodeContext, ReadPool};
use cirrus_kv::ShardHead;
use cirrus_kv::key_counts::{ChangedKeys, Selection, Tally};
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{Caller, CountKeys, KeyCount, Query};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_redis_commands::names;
use cirrus_replication::{BriefView, OwnedSnapshot, Shard};
use cirrus_storage::{Coverage, ShardState};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A node keeps at most this many baselines, since each holds on to its shard's write buffers.
const BASELINES_MAX: usize = 128;
/// A scan with less work, about a thousand small keys, is repeated instead.
const BASELINE_WORK_MIN: usize = 128 << 10;
/// An update may take as much work as its tally's scan did, within these bounds.
const UPDATE_WORK_MIN: usize = 4 << 20;
const UPDATE_WORK_MAX: usize = 512 << 20;
/// A snapshot keeps old values on the disk. This is long enough for a scrape each minute.
const UNUSED_MAX: Duration = Duration::from_secs(90);
const EVICTION_INTERVAL: Duration = Duration::from_millis(500);

/// Requests with the same subject share a baseline.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Subject {
    shard_id: u32,
    request: CountKeys,
    /// `None` for all who may read every key.
    caller: Option<Caller>,
}

/// What can hide keys without a write.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Visibility {
    /// Each erasure changes it.
    key_ring_version: Option<u64>,
    /// `None` if the subject has no caller.
    policy_version: Option<u64>,
}

/// A tally, with the state that it describes.
struct Baseline {
    tally: Tally,
    snapshot: OwnedSnapshot,
    visibility: Visibility,
    term: u64,
    counted: Instant,
    _permit: Permit,
}

/// It is locked while its subject is counted, so that concurrent requests cause one scan.
type SharedBaseline = Arc<tokio::sync::Mutex<Option<Baseline>>>;

/// Counts keys in the shards that this node leads.
pub(crate) struct KeyCounts {
    node: NodeContext,
    /// A scan may take seconds, so it does not use the threads of other reads.
    pool: ReadPool<()>,
    permits: Limiter,
    baselines: Mutex<HashMap<Subject, SharedBaseline>>,
    has_baselines: Notify,
}

impl KeyCounts {
    pub(crate) fn new(context: &NodeContext) -> KeyCounts {
        KeyCounts {
            node: context.clone(),
            pool: ReadPool::with_size("count of keys", 1),
            permits: Limiter::new("counts of keys", BASELINES_MAX),
            baselines: Mutex::default(),
            has_baselines: Notify::new(),
        }
    }

    /// Answers a query that was authorized, and has passed its read barrier.
    pub(crate) async fn count(
        &self,
        shard: &Shard,
        query: &Query,
        request: &CountKeys,
        deadline: Instant,
    ) -> Result<KeyCount, Failure> {
        let job = self.job(shard.id(), query, request)?;
        let claim = Claim::of_query(query);
        if let Some(count) = self.node.shares.measure(claim, || job.run_briefly()) {
            return count;
        }

        let shared = self.baseline_of(&job.subject);
        let Ok(mut baseline) = tokio::time::timeout_at(deadline, shared.lock_owned()).await else {
            let problem = "the deadline passed while the keys were being counted; retry shortly";
            return Err(Failure::new(Reason::DeadlineExceeded, problem));
        };

        // The thread has the lock, so a scan that outlasts its request still serves the next one.
        let shares = self.node.shares.clone();
        let query = query.clone();
        let run = move |(): &mut (), _: &ShardState| {
            shares.measure(Claim::of_query(&query), || job.run(&mut baseline))
        };
        self.pool
            .run_without_snapshot(shard, claim.user(), deadline, || Ok(()), run)
            .await
    }

    fn job(&self, shard_id: u32, query: &Query, request: &CountKeys) -> Result<Job, Failure> {
        let policy = self.node.rights.policy();
        let caller = match query.principal() {
            // A renewed token has the same rights.
            Principal::Client(caller) if !policy.may_read_everything(caller) => Some(Caller {
                token_ids: Vec::new(),
                expires_at_ms: 0,
                ..caller.clone()
            }),
            _ => None,
        };
        let user = Resource::Prefix(&request.prefix).user().unwrap_or_default();

        Ok(Job {
            shard: self.node.catalog.replica(shard_id)?,
            visibility: Visibility {
                key_ring_version: self.node.rights.key_ring_version(),
                policy_version: caller.is_some().then_some(policy.stored().version),
            },
            subject: Subject {
                shard_id,
                request: request.clone(),
                caller,
            },
            policy,
            permits: self.permits.clone(),
            tenant: Tenant::of_principal_for_user(query.principal(), user),
        })
    }

    fn baseline_of(&self, subject: &Subject) -> SharedBaseline {
        let mut baselines = self.baselines.lock();
        self.has_baselines.notify_one();
        baselines.entry(subject.clone()).or_default().clone()
    }

    /// Drops the baselines that are no longer useful, until the future is dropped.
    pub(crate) async fn evict_periodically(&self) {
        let _clears_at_stop = ClearOnDrop(self);
        loop {
            self.has_baselines.notified().await;
            while !self.baselines.lock().is_empty() {
                tokio::time::sleep(EVICTION_INTERVAL).await;
                self.evict();
            }
        }
    }

    fn evict(&self) {
        let mut baselines = self.baselines.lock();
        let evicted: Vec<_> = baselines
            .extract_if(|subject, shared| !self.is_useful(subject, shared))
            .collect();
        if !evicted.is_empty() {
            // The last snapshot of a replaced state closes its files.
            drop(threads::spawn_blocking(move || drop(evicted)));
        }
    }

    fn is_useful(&self, subject: &Subject, shared: &SharedBaseline) -> bool {
        let Ok(unlocked) = shared.try_lock() else {
            return true;
        };
        let Some(baseline) = &*unlocked else {
            // A request may be about to lock it.
            return Arc::strong_count(shared) > 1;
        };

        let replica = self.node.catalog.replica(subject.shard_id);
        let still_leads = replica.is_ok_and(|shard| shard.leads() && shard.term() == baseline.term);
        still_leads && baseline.counted.elapsed() < UNUSED_MAX
    }
}

/// Releases all snapshots, so that a node that stops can close its states.
struct ClearOnDrop<'a>(&'a KeyCounts);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.baselines.lock().clear();
    }
}

/// One request, with all that another thread needs for it.
struct Job {
    shard: Arc<Shard>,
    subject: Subject,
    policy: Arc<Policy>,
    visibility: Visibility,
    permits: Limiter,
    tenant: Tenant,
}

impl Job {
    /// Counts on the runtime's thread. Returns `None` unless the keys are few, and in memory.
    fn run_briefly(&self) -> Option<Result<KeyCount, Failure>> {
        let view = BriefView::new(self.shard.state());
        let now_ms = self.now_ms(&self.shard.head_in_memory()?);
        let selection = Selection {
            prefix: &self.subject.request.prefix,
            filter: &|key| self.includes(key),
        };

        let scanned = Tally::scan(&view, selection, now_ms);
        if view.has_given_up() {
            return None;
        }
        Some(scanned.map(|tally| tally.count()))
    }

    /// Counts in a new snapshot, which replaces the baseline. Blocks the calling thread.
    fn run(&self, baseline: &mut Option<Baseline>) -> Result<KeyCount, Failure> {
        let snapshot = OwnedSnapshot::of(self.shard.state());
        let now_ms = self.now_ms(&ShardHead::load(&snapshot)?);
        let selection = Selection {
            prefix: &self.subject.request.prefix,
            filter: &|key| self.includes(key),
        };

        let updated = match baseline.take() {
            Some(old) => self.update(&old, &snapshot, selection, now_ms)?,
            None => None,
        };
        let tally = match updated {
            Some(tally) => tally,
            None => Tally::scan(&snapshot, selection, now_ms)?,
        };

        // Without a permit, the next request scans again.
        if tally.scan_work() >= BASELINE_WORK_MIN
            && let Ok(permit) = self.permits.try_acquire(self.tenant)
        {
            *baseline = Some(Baseline {
                tally,
                snapshot,
                visibility: self.visibility,
                term: self.shard.term(),
                counted: Instant::now(),
                _permit: permit,
            });
        }
        Ok(tally.count())
    }

    /// Returns a snapshot's tally, unless a scan is necessary or cheaper.
    fn update(
        &self,
        old: &Baseline,
        snapshot: &OwnedSnapshot,
        selection: Selection<'_>,
        now_ms: u64,
    ) -> Result<Option<Tally>, Failure> {
        if old.visibility != self.visibility {
            return Ok(None);
        }

        let budget = old
            .tally
            .scan_work()
            .clamp(UPDATE_WORK_MIN, UPDATE_WORK_MAX);
        let mut changed = ChangedKeys::new(selection, budget);
        let coverage = self.shard.visit_written_keys(
            old.snapshot.applied_log_id()?,
            snapshot.applied_log_id()?,
            budget,
            &mut |key| changed.add(key),
        )?;
        match coverage {
            Coverage::Complete => old.tally.update(&old.snapshot, snapshot, changed, now_ms),
            Coverage::GaveUp => Ok(None),
        }
    }

    fn now_ms(&self, head: &ShardHead) -> u64 {
        self.shard.clock().now().now_ms.max(head.clock_ms)
    }

    /// Whether KEYS would show a key that has the prefix.
    fn includes(&self, key: &[u8]) -> bool {
        let Subject {
            request, caller, ..
        } = &self.subject;
        let may_read = |caller: &Caller| {
            let decision = self
                .policy
                .decide(caller, Action::Read, &Resource::Key(key));
            decision.allowed
        };
        !key.starts_with(names::FUNCTIONS)
            && request.slots.is_none_or(|slots| slots.has_key(key))
            && caller.as_ref().is_none_or(may_read)
    }
}
