//! Chooses the thread on which a batch begins.

use cirrus_proto::internal::v1::command::Kind;

use crate::shard::evaluator::{Evaluator, ThreadKind};
use crate::shard::scheduler::Scheduler;

/// This many waiting commands decide. Looking at hundreds would cost as much as the log entry that
/// a slow command behind them causes, by ending the batch.
const LOOKAHEAD_COMMANDS: usize = 64;
/// If this many of those are calls, they take long enough to be worth the way to another thread.
const CALLS_FOR_OWN_THREAD: usize = 32;

/// Returns the shard's own thread if a command may run long, or if many calls wait. The executor's
/// thread then reads further requests meanwhile, and sends the replies to earlier ones.
pub(super) fn thread_for(evaluator: &dyn Evaluator, scheduler: &Scheduler) -> ThreadKind {
    let mut call_count = 0;
    for command in scheduler.upcoming().take(LOOKAHEAD_COMMANDS) {
        if evaluator.may_run_long(command) {
            return ThreadKind::Own;
        }
        call_count += usize::from(matches!(command.kind, Some(Kind::Call(_))));
    }

    let is_busy = scheduler.runnable_count() >= LOOKAHEAD_COMMANDS;
    if is_busy && call_count >= CALLS_FOR_OWN_THREAD {
        ThreadKind::Own
    } else {
        ThreadKind::Shared
    }
}
