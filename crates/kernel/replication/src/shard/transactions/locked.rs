//! Reads a replica's locks outside its executor.

use cirrus_kv::transactions::{Footprint, locks};
use cirrus_kv::{ShardHead, View};
use cirrus_proto::internal::v1::StoredLock;
use cirrus_proto::{Failure, Reason};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{Contention, ContentionMeter};
use crate::shard::Shard;
use crate::shard::mailbox::Message;
use crate::state_view::MemoryView;

impl Shard {
    /// Returns the locks in the applied state that a read with this footprint must wait for. If
    /// `footprint` is `None`, returns all locks.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub async fn locks(&self, footprint: Option<Footprint>) -> Result<Vec<StoredLock>, Failure> {
        let read = move |view: &dyn View| {
            let buckets = ShardHead::load(view)?.lock_buckets;
            match &footprint {
                Some(footprint) => locks::against_read(view, buckets, footprint),
                None => locks::all(view, buckets),
            }
        };
        if let Ok(locks) = read(&MemoryView::new(&self.state)) {
            return Ok(locks);
        }

        // What is not in memory is read from the disk, which may block.
        self.read_state(read).await
    }

    /// Whether the applied state may have locks. Never reads the disk: if the shard's head is not
    /// in memory, returns true.
    #[inline]
    pub fn may_have_locks(&self) -> bool {
        self.head_in_memory()
            .is_none_or(|head| head.lock_buckets != 0)
    }

    /// Waits until the locks that are now in a read's way are released. Their transactions may have
    /// been acknowledged already. Later locks do not matter, since their transactions can be
    /// ordered after the read.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED; NOT_LEADER or NO_LEADER if the replica stops.
    pub fn await_unlocked(
        &self,
        footprint: Footprint,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            // The index is taken before the locks are read, so that no Unlock in between is
            // missed.
            let mut next_index = self.applied_next();
            let mut awaited = self.locks(Some(footprint.clone())).await?;
            if awaited.is_empty() {
                return Ok(());
            }
            if let Some(user) = footprint.users.first() {
                self.contention.note_wait(user);
            }

            // The executor holds no Unlock back while a read waits.
            let _waiting = self.contention.begin_read_wait();
            self.mailbox.tell(Message::Due);

            while !awaited.is_empty() {
                if self.wait_applied(next_index, deadline).await.is_err() {
                    return Err(self.failure_of_lock_wait(deadline));
                }

                next_index = self.applied_next();
                let held = self.locks(Some(footprint.clone())).await?;
                awaited.retain(|lock| held.iter().any(|other| other.token == lock.token));
            }
            Ok(())
        })
    }

    /// Returns why a read's wait for a lock has failed. Before the deadline, it only does so if the
    /// replica stops.
    fn failure_of_lock_wait(&self, deadline: Instant) -> Failure {
        if Instant::now() < deadline {
            return self.elsewhere();
        }
        let text = format!(
            "the deadline passed while the read waited for a lock in shard {}; retry the request",
            self.id
        );
        Failure::new(Reason::DeadlineExceeded, text)
    }

    /// Returns how much the requests get in each other's way, while this replica leads.
    pub fn contention(&self) -> Contention {
        self.contention.get()
    }

    /// Returns what measures [`Shard::contention`].
    pub fn contention_meter(&self) -> &ContentionMeter {
        &self.contention
    }
}
