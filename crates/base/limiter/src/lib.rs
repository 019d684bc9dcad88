//! Shares whatever a node has only so much of, such as streams, places in a queue, or bytes, among
//! accounts and users.
//!
//! A [`Limiter`] gives a [`Tenant`] a [`Permit`], or refuses at once. Shares follow what is free,
//! so that nobody has to know how many tenants there are:
//!
//! - An account, or a user without one, gets about three quarters of what it finds free.
//! - A user within an account gets about a quarter of what its account could still get.
//! - The last eighth is a reserve for tenants who hold nothing. An account's users get at most half
//!   of it, since it can invent users.
//!
//! If accounts come one after the other, and take all that they can of 64 permits:
//!
//! | account | finds free | gets | is stopped by |
//! | --- | --- | --- | --- |
//! | first | 64 | 48 | its three quarters |
//! | second | 16 | 8 | the reserve |
//! | third to tenth | 8 to 1 | 1 each | the reserve |
//!
//! What nobody gives back, such as a cursor, cannot have a permit. A [`FairCache`] keeps it, and
//! evicts from the tenant who has most. Work that should wait instead of being refused takes its
//! permit from a [`FairSemaphore`].
//!
//! Time is bounded, too. A [`Backlog`] refuses the requests that would wait beyond their deadlines,
//! and a [`ServiceTime`] those that have waited too long to end before them.

mod backlog;
mod cache;
mod holdings;
mod limiter;
mod recent_median;
mod semaphore;
mod service_time;
mod shares;
mod tenant;
mod turns;

pub use backlog::{Admitted, Backlog, Departure, Overload};
pub use cache::FairCache;
pub use limiter::{Limiter, Permit, Reservation, SteppedAside};
pub use recent_median::RecentMedian;
pub use semaphore::{FairPermit, FairSemaphore, UserSlots};
pub use service_time::ServiceTime;
pub use tenant::Tenant;
pub use turns::Turns;
