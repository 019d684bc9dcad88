//! Encrypts users' data at rest, with a data key for each user that can be destroyed.
//!
//! A shard's leader seals the values in its effects, so logs, states, snapshots and backups contain
//! the same sealed bytes, and readers of the state open them. This crate owns the format of a
//! sealed value (`sealing`), the users' keys (`key_ring`), and the handle through which a node uses
//! them (`keys`). It does no I/O.
//!
//! Invariants:
//! - Once a user is erased, the user's earlier keys cannot be computed from the key ring.
//! - A value whose key was destroyed reads as missing. Any other value that cannot be opened is an
//!   error.
//! - Key rings with the same id give the same keys after the same erasures, in whatever order these
//!   came.

mod key_cache;
mod key_ring;
mod keys;
mod sealing;

pub use cirrus_proto::cipher::is_sealed;
pub use key_ring::KeyRing;
pub use keys::Keys;
pub use sealing::{SecretKey, plain_bytes, unwrap, wrap};
