//! The interface through which an executor runs commands.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::{ShardHead, Transaction};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, Effect, Reply};
use cirrus_proto::v1::SlotRange;

/// Runs commands. Owns the tools that they need, such as Luau VMs and SQLite connections.
pub trait Evaluator: Send + 'static {
    /// Runs one command. Unless it is done, the executor discards the transaction, so no effect
    /// remains.
    fn evaluate(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome;

    /// Whether the command may keep the processor busy for a long time, as users' code can, and
    /// therefore needs the shard's own thread.
    fn may_run_long(&self, command: &Command) -> bool;

    /// Returns up to `count_max` keys whose values the command is likely to read. If one of its
    /// values must be prefetched from the disk, these are prefetched at the same time.
    fn named_keys(&self, _command: &Command, _count_max: usize) -> Vec<Bytes> {
        Vec::new()
    }

    /// Returns the shard's slots. Data outside them needs a transaction across shards.
    fn shard_slots(&self, _head: &ShardHead) -> Result<SlotRange, Failure> {
        Ok(SlotRange::ALL)
    }

    /// Returns the user with whose key one of a command's effects is sealed, if the cluster
    /// encrypts. `None`: it holds no user's data.
    fn sealed_for<'a>(&self, _command: &'a Command, _effect: &'a Effect) -> Option<Cow<'a, [u8]>> {
        None
    }
}

/// The conditions under which a command is evaluated.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// Whether the command's [`Preparation`](cirrus_kv::Preparation) has just delivered its result.
    pub is_prepared: bool,
    /// Whether the command may ask for a preparation. If not, it holds its shard up for as long
    /// as it takes.
    pub may_yield: bool,
    /// How much has been prefetched from the disk for the command since its last run.
    pub prefetched_bytes: usize,
}

/// The thread on which a command is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThreadKind {
    /// A runtime thread. A command that must wait for the disk, or needs more than a few
    /// milliseconds, moves to the shard's own.
    Shared,
    /// The shard's own thread.
    Own,
}

/// What an evaluator returns. It does not count if the run is
/// [discarded](Transaction::is_discarded).
pub type Outcome = Result<Evaluated, Failure>;

/// A command that is done, before it is proposed.
#[derive(Debug)]
pub struct Evaluated {
    /// The reply for the client, to be sent once the effects are committed.
    pub reply: Reply,
    /// The procedure and version that ran, for the history.
    pub procedure: Option<(String, u64)>,
}
