//! How the clocks of a transaction's shards relate.
//!
//! Invariant: a run that reads the time sees no data from a later time, and leaves none in a shard
//! whose time stays earlier. Usually the shards ensure that by following each other's clocks. But
//! none follows a clock that is far ahead, since its own values would expire and its timers fire. A
//! run across such a gap is discarded as soon as it has read the time:
//!
//! | the home shard | the run uses the other shard | it may read the time |
//! | --- | --- | --- |
//! | is far behind | in any way | no: it may find a stamp from its future |
//! | is far ahead | to read | yes |
//! | is far ahead | to write | no: a later call there would find such a stamp |

/// A shard follows a clock that is at most this far ahead of its own.
pub const FOLLOWED_GAP_MAX_MS: u64 = 2000;

/// Whether the shards of a transaction are known to agree on the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Clocks {
    /// The home shard has followed the other shards' clocks, and they will follow it when their
    /// locks are released. All values expire by its clock.
    #[default]
    Shared,
    /// One of the clocks is so far ahead of the nodes' that others may not follow it. Another
    /// shard's values expire by the time at which that shard was locked.
    Separate,
}
