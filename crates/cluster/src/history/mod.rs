//! Reads the cluster's history, from the replicas' logs and from the archive.
//!
//! | file | does |
//! | --- | --- |
//! | `replicas` | asks a shard's replicas for their log and state, on this node or another one |
//! | `log_reader` | reads a shard's log from wherever it still is |
//! | `changes`, `position`, `follow` | turn log entries into the stream of changes |
//! | `excerpt`, `past` | rebuild a key, a database or some users at a past moment |
//! | `wanted`, `users` | return users to such a moment |
//! | `restore_plan`, `restore`, `loader` | fill an empty cluster from an archive |
//! | `erasures` | finds the erasures that such a restore must repeat |

mod changes;
mod erasures;
mod excerpt;
mod follow;
mod loader;
mod log_reader;
mod past;
mod position;
pub(crate) mod replicas;
mod restore;
mod restore_plan;
mod users;
mod wanted;

pub use self::follow::Follower;
pub use self::position::fuzz_position;
pub use self::restore::RestoreProgress;

/// Returns a random number that names one attempt to restore something. 0 names none.
fn new_token() -> u64 {
    rand::random::<u64>().max(1)
}
