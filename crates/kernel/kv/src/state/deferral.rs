//! What a command needs if it cannot run now, or not here.
//!
//! Code inside a command passes that to [`Transaction::defer`], and unwinds with the error that it
//! gets. So no error has to carry the need through Lua or SQLite, and a script that catches the
//! error changes nothing. The executor discards the run, and its scheduler meets the need.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, Reply};

use crate::Transaction;
use crate::transactions::{Blocked, Needs};

/// What the scheduler runs as a task, beside the executor.
pub type Work<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Returns the work that takes the place of a command.
pub type StartOffload = Box<dyn FnOnce(Arc<Command>) -> Work<Result<Reply, Failure>> + Send>;

/// What a deferred command needs.
pub enum Deferral {
    /// The shard's own thread.
    OwnThread,
    /// Data from the disk, which this task brings into memory. It returns the data's size in bytes,
    /// and is dropped if the command fails.
    Prefetch(Work<usize>),
    /// The node's new key ring, which the next batch has.
    KeyRing,
    /// This slow work, on another thread.
    Preparation(Box<dyn Preparation>),
    /// Users that transactions across shards have locked.
    UserLocks(Blocked),
    /// An entry on which somebody holds a lock in the leader's memory.
    LocalLock {
        /// The lock's key.
        key: Bytes,
        /// How long the command may wait for it.
        limit: WaitLimit,
    },
    /// The end of a task, such as a database's upgrade. If the task fails, so does the command. It
    /// is dropped at the command's deadline.
    Task(Work<Result<(), Failure>>),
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
    Offload(StartOffload),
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
    fn run(&mut self, command: &Command, transaction: &mut Transaction<'_>) -> Result<(), Failure>;

    /// Passes the result to its evaluator, whose next command is the prepared one. The evaluator
    /// must check that the result still holds.
    fn deliver(self: Box<Self>);
}
