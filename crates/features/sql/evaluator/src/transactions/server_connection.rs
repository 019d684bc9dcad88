//! The leader's half of a connection. The other half is the [`SqlConnection`] that its client
//! carries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_diagnosis::KillableWork;
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::SqlConnection;
use tokio::time::Instant;

use super::last_exchange::LastExchange;
use super::target::{CopyPermit, Target};
use super::transaction::{SharedTemporaryTables, SqlTransaction};

/// What the leader keeps of a connection. It outlives a request only while it has a transaction or
/// temporary tables.
pub(super) struct ServerConnection {
    /// The open transaction. A request takes it out while its statement runs, so a request that is
    /// dropped rolls it back.
    pub(super) transaction: Option<SqlTransaction>,
    pub(super) temporary_tables: Option<SharedTemporaryTables>,
    /// The epoch in which the connection began. The rest is void in any other.
    pub(super) epoch: Epoch,
    /// `None` before the first response.
    pub(super) last_exchange: Option<LastExchange>,
    pub(super) used_at: Instant,
    pub(super) permit: CopyPermit,
}

/// A time during which a database stays in one shard, that shard stays in one term, and the
/// database's user is not erased.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Epoch {
    shard_id: u32,
    term: u64,
    /// How often the user had been erased before.
    pub(super) erasures: u32,
}

impl Epoch {
    pub(super) fn current(target: &Target) -> Epoch {
        Epoch {
            shard_id: target.shard.id(),
            term: target.shard.term(),
            erasures: target.erasures,
        }
    }
}

impl ServerConnection {
    /// Creates an empty connection. Fails if there is no permit for another one.
    pub(super) fn new(target: &Target) -> Result<ServerConnection, Failure> {
        let epoch = Epoch::current(target);
        let permit = target.permit()?;
        Ok(ServerConnection {
            transaction: None,
            temporary_tables: None,
            epoch,
            last_exchange: None,
            used_at: Instant::now(),
            permit,
        })
    }

    /// Whether it has neither a transaction nor temporary tables.
    pub(super) fn is_empty(&self) -> bool {
        self.transaction.is_none() && self.temporary_tables.is_none()
    }

    /// Rolls the transaction back, and drops the temporary tables.
    pub(super) fn clear(&mut self) {
        self.transaction = None;
        self.temporary_tables = None;
    }

    /// Returns the handle by which the client knows it. `None` if there is nothing to keep.
    pub(super) fn handle(&self) -> Option<&Bytes> {
        if self.is_empty() {
            return None;
        }
        let last_exchange = self.last_exchange.as_ref()?;
        Some(&last_exchange.state.handle)
    }

    /// Whether the connection can continue from `last_state`, the state in its last response: its
    /// epoch is current, it is not empty, and it has a transaction exactly if that state says so.
    pub(super) fn is_intact(&self, last_state: &SqlConnection, current_epoch: Epoch) -> bool {
        let expects_transaction = last_state.transaction != 0;
        self.epoch == current_epoch
            && !self.is_empty()
            && self.transaction.is_some() == expects_transaction
    }

    /// Returns the time at which the connection expires unless another request arrives. Call this
    /// again at that time, since the lease may have been extended.
    pub(super) fn lease_end(&self, limits: &SqlLimits) -> Instant {
        match &self.transaction {
            Some(transaction) => transaction.lease_end(self.used_at, limits),
            None => self.used_at + Duration::from_millis(limits.transaction_ms),
        }
    }

    /// Returns what operators see of the open transaction.
    pub(super) fn activity(&self) -> Option<Arc<KillableWork>> {
        Some(self.transaction.as_ref()?.activity.as_ref()?.share())
    }

    pub(super) fn temporary_bytes(&self) -> usize {
        match &self.temporary_tables {
            Some(tables) => tables.lock().held_bytes,
            None => 0,
        }
    }
}
