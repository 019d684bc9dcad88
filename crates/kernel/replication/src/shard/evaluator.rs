//! The interface through which an executor runs commands.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::transactions::{Blocked, Needs};
use cirrus_kv::{ShardHead, Transaction};
use cirrus_proto::internal::v1::{Command, Effect, Reply};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};
use futures::future::BoxFuture;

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
    /// The calling thread.
    pub thread: ThreadKind,
    /// Whether the command's [`Preparation`] has just delivered its result.
    pub is_prepared: bool,
    /// Whether the command may ask for a [`Preparation`]. If not, it holds its shard up for as long
    /// as it takes.
    pub may_yield: bool,
    /// How much has been prefetched from the disk for the command since its last run.
    pub prefetched_bytes: usize,
}

/// The thread on which a command is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadKind {
    /// A runtime thread. A command that must wait for the disk, or needs more than a few
    /// milliseconds, is deferred with [`Deferral::OwnThread`].
    Shared,
    /// The shard's own thread.
    Own,
}

/// How an evaluation ends: the command is done, has failed, or is deferred.
pub type Outcome = Result<Evaluated, Stopped>;

/// A command that is done, before it is proposed.
#[derive(Debug)]
pub struct Evaluated {
    /// The reply for the client, to be sent once the effects are committed.
    pub reply: Reply,
    /// The procedure and version that ran, for the history.
    pub procedure: Option<(String, u64)>,
}

/// Why a command is not done.
pub enum Stopped {
    /// Its client gets this error.
    Failed(Failure),
    /// It cannot run now, or not here. The shard's scheduler takes it.
    Deferred(Box<Deferral>),
}

impl Stopped {
    /// Whether an operator has killed the command. It must not run again, even if its run was also
    /// deferred.
    pub fn is_killed(&self) -> bool {
        let Stopped::Failed(failure) = self else {
            return false;
        };
        matches!(failure.reason, Reason::CallKilled | Reason::SqlKilled)
    }
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        match failure.reason {
            Reason::Deferred => Deferral::Noted.into(),
            _ => Stopped::Failed(failure),
        }
    }
}

impl From<Deferral> for Stopped {
    fn from(deferral: Deferral) -> Self {
        Stopped::Deferred(Box::new(deferral))
    }
}

/// What a deferred command needs.
pub enum Deferral {
    /// What was noted when its run was [discarded](Transaction::is_discarded). Whoever has that
    /// note, the evaluator or the executor, puts the actual need in its place.
    Noted,
    /// The shard's own thread.
    OwnThread,
    /// Data from the disk, which this task brings into memory. It returns the data's size in bytes,
    /// and is dropped if the command fails.
    Prefetch(BoxFuture<'static, usize>),
    /// The node's new key ring, which the next batch has.
    KeyRing,
    /// This slow work, on another thread.
    Preparation(Box<dyn Preparation>),
    /// Users that transactions across shards have locked.
    UserLocks(Blocked),
    /// An entry on which somebody holds a [`LocalLock`](crate::LocalLock).
    LocalLock {
        /// The lock's key.
        key: Bytes,
        /// How long the command may wait for it.
        limit: WaitLimit,
    },
    /// The end of a task, such as a database's upgrade. If the task fails, so does the command. It
    /// is dropped at the command's deadline.
    Task(BoxFuture<'static, Result<(), Failure>>),
    /// Data of other shards, which the coordinator locks and reads.
    OtherShards {
        /// What the command has missed.
        needs: Needs,
        /// The first slot of this shard.
        home_slot: u32,
    },
    /// A new attempt of its transaction across shards, since this one cannot commit any more.
    NewTransaction,
    /// More time or space than one log entry has. This task does the command's work instead, and
    /// goes on if the client leaves.
    Offload(BoxFuture<'static, Result<Reply, Failure>>),
}

/// How long a command may wait for a lock.
pub enum WaitLimit {
    /// Until its deadline.
    Deadline,
    /// For a shorter time.
    Timeout {
        /// That time.
        after: Duration,
        /// The command's answer once it has passed.
        failure: Failure,
    },
    /// Not at all, since the lock's holder needs a lock of the command's transaction. That
    /// transaction must begin again.
    WouldDeadlock,
}

/// The slow part of a command.
pub trait Preparation: Send + Sync {
    /// Does the work, on another thread, while the shard goes on. The transaction is dropped
    /// afterwards.
    ///
    /// # Errors
    /// Only a failure that holds whatever the shard's state, such as a kill. It ends the command,
    /// whereas a result may be discarded, and the work repeated.
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Result<(), Failure>;

    /// Passes the result to its evaluator, whose next command is the prepared one. The evaluator
    /// must check that the result still holds.
    fn deliver(self: Box<Self>);
}
