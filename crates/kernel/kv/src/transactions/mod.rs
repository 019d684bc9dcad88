//! What a shard stores and checks for transactions across shards.
//!
//! ```text
//! home                                                          another shard
//! Transaction ─► Isolation ─┬─ own key: checked against locks
//!                           ├─ in RemoteData ◄───── Locked ───── participant::lock
//!                           └─ else: noted in Needs ─ Lock ────►
//! commits::store ──────────────────────────────────── Unlock ──► participant::unlock
//! ```
//!
//! Invariants:
//! - A run that has met a lock, or has missed data of another shard, has no effects.
//! - A lock on a user is exclusive, except among the transactions that share a grant: see
//!   `sharing`. A lock on a range only keeps writers out: its holder locks each user that it
//!   writes.
//! - Only an Unlock drops a lock, and it applies its writes only if it finds a lock with one of its
//!   tokens.
//!
//! A request that only reads first tries to do without locks: see `lock_free`.

mod clocks;
pub mod commits;
mod contested;
mod delivery;
mod footprint;
pub mod forecasts;
mod isolation;
mod lock_free;
pub mod locks;
mod needs;
pub mod participant;
mod read_ahead;
mod recent_writes;
mod remote_data;
mod settling;
mod sharing;
mod wide_scans;

pub use self::clocks::{Clocks, FOLLOWED_GAP_MAX_MS};
pub use self::contested::Contested;
pub use self::delivery::{DeliveryView, SenderData};
pub(crate) use self::footprint::only_user;
pub use self::footprint::{Footprint, lock_name_of_user};
pub use self::isolation::{Blocked, Interruption, Isolation};
pub use self::lock_free::{FetchedData, Stalls, WatchedData};
pub use self::needs::{Needs, answer_bytes_max, steps_of_round};
pub use self::recent_writes::RecentWrites;
pub use self::remote_data::RemoteData;
pub use self::settling::Settling;
pub use self::sharing::{Inheritance, SharedLock};
pub use crate::state::isolated::{IsolatedView, Reach, RemoteUse};
