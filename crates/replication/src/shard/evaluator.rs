//! The interface through which an executor runs commands.

use std::any::Any;
use std::borrow::Cow;
use std::sync::Arc;

use cirrus_engine::transactions::Boundary;
use cirrus_engine::{ShardHead, Transaction};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, Effect, Reply};
use cirrus_proto::v1::SlotRange;
use futures::future::BoxFuture;

/// Runs commands. Owns the tools that they need, such as Luau VMs and SQLite connections.
pub trait Evaluator: Send + 'static {
    /// Runs one command. Returns the reply, and the procedure that created the effects, if any. If this fails, the executor discards the
    /// transaction, so no effect remains.
    fn evaluate(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Evaluated, Stopped>;

    /// Whether the command may keep the processor busy for a long time, as users' code can, and therefore needs the shard's own thread.
    fn may_run_long(&self, command: &Command) -> bool;

    /// Returns where the shard ends.
    fn boundary(&self, _head: &ShardHead) -> Result<Boundary, Failure> {
        Ok(Boundary { slots: SlotRange::ALL, is_open: false })
    }

    /// Returns the work that prepares a command which has [yielded](Stopped::Yielded).
    fn preparation(&mut self, _command: Arc<Command>) -> Preparation {
        Box::new(|_| Box::new(()))
    }

    /// Announces that the next command is one that has yielded, and passes the result of its preparation. Unless `may_yield` is set, it
    /// must not yield again.
    fn resume(&mut self, _prepared: Prepared, _may_yield: bool) {}

    /// Returns what the last command [waits](Stopped::Waits) for.
    fn take_wait(&mut self) -> Option<Wait> {
        None
    }

    /// Returns the user with whose key one of a command's effects is sealed, if the cluster encrypts. `None`: it holds no user's data.
    fn sealed_for<'a>(&self, _command: &'a Command, _effect: &'a Effect) -> Option<Cow<'a, [u8]>> {
        None
    }
}

/// The slow part of a command. It runs on another thread while the shard goes on, and its transaction is dropped afterwards.
pub type Preparation = Box<dyn FnOnce(&mut Transaction<'_>) -> Prepared + Send>;

/// The result of a [`Preparation`]. The evaluator must check whether it still holds.
pub type Prepared = Box<dyn Any + Send + Sync>;

/// Ends when a command may be evaluated again, or must fail. It is dropped at the command's deadline.
pub type Wait = BoxFuture<'static, Result<Grant, Failure>>;

/// What a command has waited for, such as its turn at a lock. It is kept until the command has been evaluated.
pub type Grant = Box<dyn Any + Send + Sync>;

/// The thread on which a command is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadKind {
    /// A runtime thread. A command that takes longer than a few milliseconds there must return [`Stopped::NeedsOwnThread`]. Reads that
    /// would need the disk fail with INTERNAL, and the command is evaluated again.
    Shared,
    /// The shard's own thread.
    Own,
}

/// The reason why the evaluation of a command stopped.
#[derive(Clone, Debug, PartialEq)]
pub enum Stopped {
    /// The command failed.
    Failed(Failure),
    /// The command would block a [`ThreadKind::Shared`] thread, because it runs long or must wait: evaluate it again on the shard's own
    /// thread.
    NeedsOwnThread,
    /// The command is slow: run its [`Evaluator::preparation`] in the background, and then evaluate it again.
    Yielded,
    /// The command needs a database that is in use: park it until its [`Wait`] has ended, and then evaluate it again.
    Waits,
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Stopped::Failed(failure)
    }
}

/// A command's outcome before it is proposed.
#[derive(Debug)]
pub struct Evaluated {
    /// The reply for the client, to be sent once the effects are committed.
    pub reply: Reply,
    /// The procedure and version that ran, for the history.
    pub procedure: Option<(String, u64)>,
}
