//! The view through which one message of a batch is delivered.
//!
//! Each delivery is a transaction nested in that of its batch, with limits and a seed of its own.
//!
//! | whose data | a read | a write |
//! | --- | --- | --- |
//! | the receiver's | passes | passes, unless it sends a message to a third user |
//! | the sender's | passes if the batch has fetched it | passes for the records of messages |
//! | anybody else's | discards the delivery | discards the delivery |
//!
//! Invariant: once a delivery has counted, nothing discards the run of its batch. So no handler is
//! counted twice, and a batch never waits for another lock while it has its sender locked.

use std::cell::Cell;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::{SlotRange, TimerId};

use super::footprint::{lock_name, only_user};
use super::{Footprint, RemoteData, locks};
use crate::state::isolated::{IsolatedView, Reach, RemoteUse, Within};
use crate::tables::stash_keys;
use crate::tables::timer_keys::{id_of_record, is_timer_entry};
use crate::{Transaction, View, ViewError, Visit};

/// What happens if a handler reads an entry of its sender that the batch has not fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderData {
    /// The batch fetches it, and runs again. The other handlers probably read the same entry.
    MayBeFetched,
    /// Only this delivery is discarded, since others have counted already.
    AsFetched,
}

/// Passes a delivery's reads on to the transaction of its batch.
pub struct DeliveryView<'b> {
    batch: &'b Transaction<'b>,
    batch_view: &'b dyn IsolatedView,
    remote: &'b RemoteData,
    sender: &'b [u8],
    receiver: &'b [u8],
    sender_data: SenderData,
    is_discarded: Cell<bool>,
}

impl<'b> DeliveryView<'b> {
    /// Returns the view for the first message of a queue; `None` if the batch cannot deliver that
    /// without waiting, or without data of further shards.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn new(
        batch: &'b Transaction<'b>,
        queue: &'b TimerId,
        sender_data: SenderData,
    ) -> Result<Option<Self>, Failure> {
        let (Some(batch_view), Some(remote)) = (batch.isolation(), batch.remote_data()) else {
            return Ok(None);
        };
        // With a fixed time, a run must lock even the users of its own shard.
        if remote.refusal.is_some() || remote.fixed_time_ms.is_some() {
            return Ok(None);
        }
        if !batch_view.has_slots(SlotRange::of_key(&queue.receiver)) {
            return Ok(None);
        }

        let buckets = batch.head().lock_buckets;
        if buckets != 0 {
            let receiver = Footprint::of_key(&queue.receiver);
            let transaction_id = remote.transaction_id();
            let obstacles = locks::against_lock(batch_view, buckets, transaction_id, &receiver)?;
            if !obstacles.is_empty() {
                return Ok(None);
            }
        }

        Ok(Some(DeliveryView {
            batch,
            batch_view,
            remote,
            sender: &queue.user,
            receiver: &queue.receiver,
            sender_data,
            is_discarded: Cell::new(false),
        }))
    }

    /// Begins the delivery's transaction. Unless that is discarded, pass its result to the batch's
    /// [`Transaction::commit_nested`].
    pub fn begin(&self) -> Transaction<'_> {
        let mut nested = Transaction::isolated(self, *self.batch.head(), self.batch.limits());
        nested.set_scheduling(self.batch.scheduling());
        nested
    }

    /// Discards the delivery, and returns the error that unwinds its handler.
    fn discard(&self) -> ViewError {
        self.is_discarded.set(true);
        ViewError(
            "the message cannot be delivered in a batch, and will be delivered separately; no \
             action is needed"
                .to_owned(),
        )
    }

    /// Whether reading an entry cannot discard the batch's run.
    fn is_at_hand(&self, table: Table, key: &[u8]) -> bool {
        let Some(user) = lock_name(table, key) else {
            return true;
        };
        if *user == *self.receiver {
            return true;
        }
        *user == *self.sender
            && (self.batch.has_written(table, key) || self.remote.get(table, key, &user).is_known())
    }

    fn may_fetch(&self, table: Table, key: &[u8]) -> bool {
        self.sender_data == SenderData::MayBeFetched
            && lock_name(table, key).is_some_and(|user| *user == *self.sender)
    }

    fn may_write(&self, table: Table, key: &[u8]) -> bool {
        let Some(user) = lock_name(table, key) else {
            return true;
        };
        if !is_timer_entry(table, key) {
            return *user == *self.receiver;
        }
        if *user == *self.sender {
            return true;
        }

        // A restore of the sender looks in the sender's log for the users whom its messages have
        // reached. That log would not show a message that a receiver has passed on.
        let reaches_third_user = id_of_record(key)
            .is_some_and(|id| !id.receiver.is_empty() && id.receiver != self.sender);
        *user == *self.receiver && !reaches_third_user
    }

    fn sees_only_receiver(&self, reach: Reach<'_>, start: &[u8], end: Option<&[u8]>) -> bool {
        match (only_user(start, end), reach) {
            (Some(user), _) => user == self.receiver,
            (None, Reach::Users(users)) => users.iter().all(|user| *user == self.receiver),
            (None, Reach::Shard | Reach::Cluster) => false,
        }
    }
}

impl View for DeliveryView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if !self.is_at_hand(table, key) && !self.may_fetch(table, key) {
            return Err(self.discard());
        }
        self.batch.read_over(self.batch_view, table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        match table {
            Table::Data => self.scan_keys(direction, Reach::Cluster, start, end, visit),
            Table::Objects if start.starts_with(&stash_keys::entries_prefix()) => {
                Err(self.discard())
            }
            _ => self
                .batch
                .scan_over(self.batch_view, direction, table, start, end, visit),
        }
    }
}

impl IsolatedView for DeliveryView<'_> {
    fn is_discarded(&self) -> bool {
        self.is_discarded.get() || self.batch_view.is_discarded()
    }

    fn remote_data(&self) -> Option<&RemoteData> {
        Some(self.remote)
    }

    /// The batch has compared the clocks before its first delivery.
    fn note_time_read(&self) {}

    fn has_slots(&self, slots: SlotRange) -> bool {
        self.batch_view.has_slots(slots)
    }

    fn skip_run(&self) {
        self.is_discarded.set(true);
    }

    fn remote_use(&self) -> RemoteUse {
        RemoteUse::Unknown
    }

    fn is_remote(&self, table: Table, key: &[u8]) -> bool {
        self.batch_view.is_remote(table, key)
    }

    fn remote_stored_bytes(&self, table: Table, key: &[u8], owner: &[u8]) -> Option<u64> {
        self.batch_view.remote_stored_bytes(table, key, owner)
    }

    fn check_write(&self, table: Table, key: &[u8]) -> Result<(), ViewError> {
        if !self.may_write(table, key) {
            return Err(self.discard());
        }
        Ok(())
    }

    fn get_if_known(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if self.batch.has_written(table, key) {
            return self.batch.read_over(self.batch_view, table, key);
        }
        self.batch_view.get_if_known(table, key)
    }

    fn scan_keys(
        &self,
        direction: Direction,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if !self.sees_only_receiver(reach, start, end) {
            return Err(self.discard());
        }

        let of_receiver = Within {
            view: self.batch_view,
            reach: Reach::Users(&[self.receiver]),
        };
        self.batch
            .scan_over(&of_receiver, direction, Table::Data, start, end, visit)
    }
}
