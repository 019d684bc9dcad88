//! Reads of a replica: the barriers before a read of its state, and reads of its hash.

use std::time::Duration;

use cirrus_kv::{ShardHead, Transaction, View};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, LogId, SweepExpired};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::StateHash;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Shard;
use crate::errors::no_quorum;
use crate::raft::state_hash::{Pause, hash_paused};
use crate::state_view::{MemoryView, StateView};

/// How often a read checks whether the split for which it waits has ended.
const SPLIT_POLL: Duration = Duration::from_millis(2);

/// The head that [`Shard::head_in_memory`] has loaded last.
pub(super) type CachedHead = Mutex<Option<LoadedHead>>;

/// The state's applied log id, and the head that was read right after it.
#[derive(Clone, Copy)]
pub(super) struct LoadedHead {
    applied: Option<LogId>,
    head: ShardHead,
}

impl Shard {
    /// Reads the applied state on a thread that may wait for the disk.
    pub async fn read_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let state = self.state.clone();
        let reading = threads::spawn_blocking(move || read(&StateView(&state)));
        reading.await?
    }

    /// Like [`Self::read_state`], in a transaction at the shard's time. Its writes are discarded.
    pub async fn dry_run<T: Send + 'static>(
        &self,
        limits: Limits,
        run: impl FnOnce(&mut Transaction<'_>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let clock = self.clock.clone();
        self.read_state(move |view| {
            let head = clock.head_now(view)?;
            run(&mut Transaction::new(view, head, &limits))
        })
        .await
    }

    /// Returns the state's head; `None` if reading it would need the disk, or fails. The head is
    /// cached until the state applies another entry, since each read would otherwise need a second
    /// lookup in RocksDB.
    pub fn head_in_memory(&self) -> Option<ShardHead> {
        // The log id is read first, so that the head is at least as new.
        let applied = self.state.applied_log_id();
        if let Some(cached) = &*self.head.lock()
            && cached.applied == applied
        {
            return Some(cached.head);
        }

        let head = ShardHead::load(&MemoryView::new(&self.state)).ok()?;
        *self.head.lock() = Some(LoadedHead { applied, head });
        Some(head)
    }

    /// Returns once reads of [`Shard::view`] are linearizable.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER (no quorum), MAILBOX_FULL, DEADLINE_EXCEEDED.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), Failure> {
        // A follower may have applied this entry already, and shown it to the caller.
        let commit_index = self.followers.announced_commit_index();
        self.bounded_read(deadline, self.reads.barrier(self.id))
            .await?;
        if self.applied_next() > commit_index {
            return Ok(());
        }

        // Boxed, since this is rare, and each read would otherwise need the memory for this future.
        let caught_up = Box::pin(self.wait_applied(commit_index, deadline)).await;
        if caught_up.is_ok() {
            return Ok(());
        }

        // A wait that fails before the deadline means that the replica has stopped.
        if Instant::now() < deadline {
            return Err(self.elsewhere());
        }
        let text = format!(
            "the read timed out, because the leader of shard {} is still applying earlier writes \
             (up to log entry {commit_index}); retry the request",
            self.id
        );
        Err(Failure::new(Reason::DeadlineExceeded, text))
    }

    /// Returns once the leader's lease covers reads. This is cheaper than [`Shard::read_barrier`],
    /// but relies on clocks that run at the same rate.
    ///
    /// # Errors
    /// Like [`Shard::read_barrier`].
    pub fn lease_barrier(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            // Only the group's own heartbeats renew the lease.
            self.sleep.stay_awake();

            let confirmed = async {
                self.lease
                    .confirm(self.id, &self.group, &self.applied)
                    .await?;
                // openraft's check is not enough, since it also counts requests that were dropped
                // or never answered. If our own lease has expired, a quorum must confirm the
                // leadership.
                if self.holds_lease() {
                    Ok(())
                } else {
                    self.reads.barrier(self.id).await
                }
            };
            self.bounded_read(deadline, confirmed).await
        })
    }

    fn holds_lease(&self) -> bool {
        let members = self.stored_membership();
        let voters = members.membership().get_joint_config();
        self.lease.is_held(self.replica_id, voters)
    }

    /// Stores the shard's clock, so that later leaders agree about which values have expired. This
    /// replica must lead.
    ///
    /// # Errors
    /// Like [`Shard::execute`], but never OUTCOME_UNKNOWN, since the caller only reads.
    pub fn store_clock(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            // A sweep removes expired values, and every change to the state also stores the clock.
            // If many reads wait at the same time, their commands share one log entry.
            let sweep = Command::own(Kind::SweepExpired(SweepExpired { limit: 1 }));
            match self.execute(sweep, deadline).await {
                Ok(_) => Ok(()),
                Err(failure) if failure.reason == Reason::OutcomeUnknown => Err(no_quorum(self.id)),
                Err(failure) => Err(failure),
            }
        })
    }

    /// Returns the hash of this replica's state after the entry at `index`. Reads the whole state
    /// on a blocking thread, at a rate of at most `bytes_per_second` of keys and values. Dropping
    /// the future stops the hashing. If the replica is already past `index`, or a snapshot installs
    /// a later state, the hash belongs to a later entry, which the result names.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED if the entry is not applied within `wait`; INTERNAL if the state is
    /// unreadable.
    pub async fn hash_state(
        &self,
        index: u64,
        wait: Duration,
        bytes_per_second: u64,
    ) -> Result<StateHash, Failure> {
        let pause = self.pause_after(index, wait).await?;
        hash_paused(self.state.clone(), pause, bytes_per_second).await
    }

    /// Waits until the entry at `index` is applied, and pauses the state machine there. Returns
    /// `None` if it has gone on already.
    pub(crate) async fn pause_after(
        &self,
        index: u64,
        wait: Duration,
    ) -> Result<Option<Pause>, Failure> {
        let applied = self.wait_applied(index, Instant::now() + wait);
        self.apply_stops
            .pause_at(index, &self.applied, applied)
            .await
    }

    /// Waits for `barrier` on a leader that is not being split, but not beyond the deadline.
    async fn bounded_read(
        &self,
        deadline: Instant,
        barrier: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        // A read that arrives before a split is proposed needs no wait, since it can be ordered
        // before the split.
        while self.is_splitting() && self.leads() {
            if Instant::now() >= deadline {
                let text = format!(
                    "the deadline passed while shard {} was being split; retry the request",
                    self.id
                );
                return Err(Failure::new(Reason::DeadlineExceeded, text));
            }
            Box::pin(tokio::time::sleep(SPLIT_POLL)).await;
        }
        if !self.leads() {
            return Err(self.elsewhere());
        }

        match tokio::time::timeout_at(deadline, barrier).await {
            Ok(Err(failure)) if failure.reason == Reason::NotLeader => Err(self.elsewhere()),
            Ok(result) => result,
            Err(_elapsed) => {
                let text = format!(
                    "the leader of shard {} did not reach a quorum before the deadline; retry, and \
                     check `cirrus status` if the error persists",
                    self.id
                );
                Err(Failure::new(Reason::DeadlineExceeded, text))
            }
        }
    }

    /// Whether this leader has proposed a split, and has not applied it. The followers may be
    /// faster, and the new shard may already accept writes on their nodes. A read here would miss
    /// these writes.
    fn is_splitting(&self) -> bool {
        self.splits
            .proposed_in()
            .is_some_and(|term| term == self.leader.borrow().term)
    }
}
