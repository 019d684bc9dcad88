//! Keeps all inputs of a live call, so that it can run again on another thread.
//!
//! That includes what the call has read in other shards. A shadow fetches nothing more, since that
//! data would be of another moment, and counts a call that needs more as incomparable.

use std::sync::Arc;

use cirrus_auth::Policy;
use cirrus_catalog::Found;
use cirrus_evaluator::{Callee, Origin};
use cirrus_kv::timers::Timer;
use cirrus_kv::transactions::{Clocks, Isolation, RemoteData};
use cirrus_kv::{Scope, ShardHead, Transaction};
use cirrus_platform::chance::Seed;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{CallRequest, ReadConsistency, SlotRange, TimerId, Trigger};
use cirrus_proto::{Failure, OwnedPrincipal};
use cirrus_replication::OwnedSnapshot;
use prost::Message as _;
use tokio::time::Instant;

use super::tally::Skip;
use super::{LoadedCandidate, LocalShadow, ShadowContext};

/// Maximum size of a call's request, together with what it has read in other shards.
const INPUT_BYTES_MAX: usize = 512 * 1024;

/// A live call that waits for its comparison.
pub(super) struct Job {
    pub(super) shadow: Arc<LocalShadow>,
    pub(super) candidate: Arc<LoadedCandidate>,
    pub(super) captured_at: Instant,
    pub(super) key_ring_version: Option<u64>,

    pub(super) request: CallRequest,
    /// It differs if a handler's declaration does.
    pub(super) candidate_request: CallRequest,
    pub(super) principal: OwnedPrincipal,
    pub(super) trigger: Trigger,
    /// The timer or message that it has handled.
    timer: Option<TimerId>,
    /// Whether it is a live query, or has asked for a consistency.
    pub(super) must_be_read_only: bool,
    /// The version and the rights with which it has run.
    pub(super) active: Found,
    pub(super) policy: Option<Arc<Policy>>,

    pub(super) shard_id: u32,
    /// The shard's applied state. It lacks the writes that were still on their way through the log.
    snapshot: OwnedSnapshot,
    remote: Option<RemoteData>,
    limits: Limits,
    seed: Seed,
    pub(super) time_ms: u64,
}

impl Job {
    /// Captures a call that has just ended. Reads nothing from the disk.
    pub(super) fn capture(
        context: &ShadowContext,
        shadow: &Arc<LocalShadow>,
        candidate: Arc<LoadedCandidate>,
        shard_id: u32,
        request: &CallRequest,
        callee: &Callee<'_>,
        transaction: &Transaction<'_>,
    ) -> Result<Job, Skip> {
        let remote = transaction.remote_data();
        if request.encoded_len() + remote.map_or(0, RemoteData::bytes) > INPUT_BYTES_MAX {
            return Err(Skip::Incomparable);
        }
        let mut remote = remote.cloned();
        if let Some(remote) = &mut remote {
            // With it, a run would ask for locks even in its own shard.
            remote.fixed_time_ms = None;
        }

        // If the library is gone, the candidate's run reports that.
        let runnable = candidate.release.runnable(callee.procedure.library).ok();
        let declaration = runnable
            .as_ref()
            .and_then(|runnable| runnable.declaration(callee.procedure.function));
        let has_consistency = request.consistency() != ReadConsistency::Unspecified;

        Ok(Job {
            shadow: shadow.clone(),
            candidate,
            captured_at: Instant::now(),
            key_ring_version: context.node.rights.key_ring_version(),
            request: request.clone(),
            candidate_request: callee.origin.request_for(request, declaration)?,
            principal: callee.principal.into_owned(),
            trigger: callee.origin.trigger(),
            timer: match callee.origin {
                Origin::Timer(timer) => Some(timer.id.clone()),
                Origin::Request | Origin::Tick(..) => None,
            },
            must_be_read_only: has_consistency || callee.is_live_query(),
            active: callee.found.clone(),
            policy: callee.policy.clone(),
            shard_id,
            snapshot: OwnedSnapshot::of(context.node.catalog.replica(shard_id)?.state()),
            remote,
            limits: *transaction.limits(),
            seed: transaction.seed().unwrap_or_else(Seed::draw),
            time_ms: transaction.request_time_ms(),
        })
    }

    /// Returns the head with which both runs begin. They ignore all locks.
    pub(super) fn head(&self) -> Result<ShardHead, Failure> {
        let stored = ShardHead::load(&self.snapshot)?;
        let remote_revision = self.remote.as_ref().map_or(0, RemoteData::revision);
        Ok(ShardHead {
            clock_ms: stored.clock_ms.max(self.time_ms),
            revision: stored.revision.max(remote_revision),
            lock_buckets: 0,
            ..stored
        })
    }

    /// Returns the view for one run. Of other shards, it only has what the live call has read.
    pub(super) fn isolation(&self, head: &ShardHead, shard_slots: SlotRange) -> Isolation<'_> {
        let scope = Scope::Keys(&self.request.key, &self.request.more_keys);
        let isolation = Isolation::new(&self.snapshot, head, shard_slots, scope);
        match &self.remote {
            Some(remote) => isolation.with_remote(remote, Clocks::Shared),
            None => isolation,
        }
    }

    /// Begins a run, with the time and the random numbers of the live call.
    pub(super) fn begin<'v>(
        &self,
        isolation: &'v Isolation<'_>,
        head: ShardHead,
    ) -> Result<Transaction<'v>, Failure> {
        let mut transaction = Transaction::isolated(isolation, head, &self.limits);
        transaction.set_seed(Some(self.seed));
        transaction.fix_time(self.time_ms);

        // A handler finds its own timer gone.
        if let Some(id) = &self.timer
            && let Some(timer) = Timer::due(&transaction, id)?
        {
            timer.begin_attempt(&mut transaction)?;
        }
        Ok(transaction)
    }
}
