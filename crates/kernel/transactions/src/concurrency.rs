//! Limits how many transactions a node runs at once.
//!
//! The more transactions hold locks, the more often they meet, wait and begin again, until hardly
//! any of them ends. So further ones wait here, where they hold nothing that others need.
//!
//! Transactions that all need one hot user would take every place, and only wait for its lock
//! there. So each counts for a user that it must lock, and half of the places are shared fairly.

use std::time::Duration;

use cirrus_limiter::{FairPermit, FairSemaphore, ServiceTime};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_replication::{CommandResult, Handover};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Enough to keep the logs and the processors busy.
const RUNNING_MAX: usize = 256;
/// A transaction that takes longer probably waits for a shard without a leader, or for an open SQL
/// transaction. It goes on, but leaves its place to the next one.
const COUNTED_FOR: Duration = Duration::from_secs(1);

/// The places of a node's running transactions.
pub(crate) struct ConcurrencyLimit {
    places: FairSemaphore,
    service_time: Mutex<ServiceTime>,
}

/// The right to run a transaction.
pub(crate) struct Place<'l> {
    limit: &'l ConcurrencyLimit,
    permit: FairPermit,
}

impl ConcurrencyLimit {
    pub(crate) fn new() -> Self {
        ConcurrencyLimit {
            places: FairSemaphore::new(RUNNING_MAX),
            service_time: Mutex::default(),
        }
    }

    /// Waits for a place.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED if none is free while the transaction could still end in time.
    pub(crate) async fn acquire(&self, handover: &Handover) -> Result<Place<'_>, Failure> {
        let deadline = handover.deadline();
        let user = handover.needs.first_user().unwrap_or_default();
        let Ok(acquired) = tokio::time::timeout_at(deadline, self.places.acquire(user)).await
        else {
            let text = "the request had no effect, since its deadline passed while it waited for \
                        other transactions of this node; retry with a longer timeout, or send \
                        fewer transactions at a time";
            return Err(Failure::new(Reason::DeadlineExceeded, text));
        };
        let permit = acquired?;

        let is_from_client = matches!(handover.command().principal(), Principal::Client(_));
        let service_time = self.service_time.lock();
        if is_from_client
            && service_time.is_too_late(handover.queued_at(), deadline, Instant::now())
        {
            return Err(service_time.refuse("coordinator"));
        }
        Ok(Place {
            limit: self,
            permit,
        })
    }
}

impl Place<'_> {
    /// Runs a transaction's attempts, and keeps the place meanwhile, but only for [`COUNTED_FOR`].
    pub(crate) async fn hold_during(
        self,
        attempts: impl Future<Output = CommandResult>,
    ) -> CommandResult {
        let Place { limit, permit } = self;
        let began = Instant::now();

        let result = hold_at_most(permit, COUNTED_FOR, attempts).await;
        if result.is_ok() {
            limit.service_time.lock().record(began.elapsed());
        }
        result
    }
}

/// Does some work, and keeps `guard` meanwhile. After `limit`, drops the guard, and finishes the
/// work without it.
pub(crate) async fn hold_at_most<G, T>(
    guard: G,
    limit: Duration,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    if let Ok(outcome) = tokio::time::timeout(limit, &mut work).await {
        return outcome;
    }

    drop(guard);
    work.await
}
