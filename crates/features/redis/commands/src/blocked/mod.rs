//! Lets blocked clients go first.
//!
//! Only a blocked client's own node runs its command, since only that knows whether the client is
//! still there. The leader keeps the client's place, and postpones a unit that would take away what
//! has arrived for it: the unit is undone, and its node sends it again.
//!
//! | unit | outcome | the list `q` | its queue |
//! | --- | --- | --- | --- |
//! | A: `BLPOP q 0` | finds nothing | | A |
//! | B: `BLPOP q 0` | finds nothing | | A, B |
//! | C: `RPUSH q x y` | runs, which wakes A and B | x y | A, B |
//! | C: `RPUSH q z` | runs, since it takes nothing | x y z | A, B |
//! | C: `DEL q` | postponed | x y z | A, B |
//! | B again | postponed | x y z | A, B |
//! | A again | gets x | y z | B |
//! | B again | gets y | z | |
//! | C again | runs | | |
//!
//! Invariants:
//! - The queues only decide when a unit runs. Losing them loses no element, and repeats none.
//! - A waiter yields only to earlier ones, so waiters never wait for each other in a circle.
//! - The queues hold hashes of keys and groups, and so nothing that an erasure must remove.

mod jobs;
mod queues;
mod tracker;

use std::time::Duration;

use cirrus_platform::retry::{Retries, RetryPolicy};

pub use self::jobs::rank_of_job;
pub(crate) use self::jobs::{Jobs, postponed};
pub(crate) use self::queues::WaitQueues;
pub(crate) use self::tracker::{Notes, Tracker};

/// How a node repeats a postponed unit.
const POSTPONED_RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(1), Duration::from_millis(16));
/// A unit that has been postponed for this long is overdue, and runs whoever waits.
pub const POSTPONEMENT_MAX: Duration = Duration::from_secs(2);
/// How often a node renews the places of its blocked clients.
pub const RENEWAL_PERIOD: Duration = Duration::from_secs(5);

/// Paces the further attempts of a unit that was postponed.
pub struct Postponement(Retries);

impl Postponement {
    /// Starts the time after which the unit is overdue.
    pub fn begin() -> Postponement {
        Postponement(POSTPONED_RETRY.start_for(POSTPONEMENT_MAX))
    }

    /// Sleeps until the next attempt is due. It may be cancelled.
    pub async fn pause(&mut self) {
        self.0.pause().await;
    }

    /// Whether the next attempt is to run whoever waits.
    pub fn is_overdue(&self) -> bool {
        !self.0.can_retry()
    }
}
