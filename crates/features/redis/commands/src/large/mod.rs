//! Units that need more time, memory or space than a shard's executor can give them.
//!
//! Such a unit runs on a snapshot, with the same code as any other. Its writes become a
//! [`StagedChange`], and its replies are fetched in parts. This module has the steps, which do no
//! I/O of their own. `cirrus-redis-evaluator` takes them on a shard's leader:
//!
//! | step | where | |
//! | --- | --- | --- |
//! | lock | executor | [`KeyLocks`] makes other writers of its keys wait |
//! | run | another thread | [`Runner::run_large`](crate::Runner::run_large), then [`Outcome::new`] |
//! | stage, finish | executor | [`Runner::take_step`](crate::Runner::take_step) |
//! | fetch | another thread, even if the node no longer leads | [`Replies::part`] |

mod key_locks;
mod replies;
mod streamed_range;

use cirrus_kv::Transaction;
use cirrus_kv::staged_changes::{ReadSet, StagedChange};
use cirrus_proto::Failure;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{RedisResult, RedisRoute};

pub use self::key_locks::{KeyLocks, lock_name, named_keys};
pub use self::replies::Replies;
pub(crate) use self::streamed_range::{Shape, StreamedRange, stream_range};

/// A large unit's scripts get this many times their ordinary CPU time.
const SCRIPT_TIME_FACTOR: u64 = 10;

/// Returns the limits for a large unit's transaction.
pub fn limits(ordinary: &Limits) -> Limits {
    Limits {
        write_set_bytes: ordinary.redis_memory_bytes,
        call_cpu_ms: ordinary.call_cpu_ms.saturating_mul(SCRIPT_TIME_FACTOR),
        call_memory_bytes: ordinary
            .call_memory_bytes
            .max(ordinary.redis_memory_bytes / 2),
        ..*ordinary
    }
}

/// Returns the result of a unit that must be sent again on another route.
pub fn rerouted(route: RedisRoute) -> RedisResult {
    RedisResult {
        is_aborted: true,
        reroute: Some(route.into()),
        ..RedisResult::default()
    }
}

/// What a large unit answers.
pub struct Answer {
    /// For its response.
    pub result: RedisResult,
    /// Set if the result only names their first part.
    pub replies: Option<Replies>,
    /// Whether the unit was aborted at a limit that rises with its memory.
    pub is_out_of_memory: bool,
}

impl From<RedisResult> for Answer {
    fn from(result: RedisResult) -> Answer {
        Answer {
            result,
            replies: None,
            is_out_of_memory: false,
        }
    }
}

/// A large unit that has run, and has not taken effect yet.
pub struct Outcome {
    /// It only holds once the change is committed.
    pub answer: Answer,
    /// `None` if the unit has written nothing.
    pub change: Option<StagedChange>,
}

impl Outcome {
    /// Ends a run whose transaction has read through `reads`. `limits` are the ordinary ones.
    ///
    /// # Errors
    /// That of the run, unless the executor may yet succeed.
    pub fn new(
        user: &[u8],
        answer: Result<Answer, Failure>,
        transaction: Transaction<'_>,
        reads: &ReadSet<'_>,
        limits: &Limits,
    ) -> Result<Outcome, Failure> {
        if reads.has_scanned() {
            return Ok(Outcome::for_executor());
        }
        let answer = answer?;
        if answer.result.is_aborted || transaction.write_set_bytes() == 0 {
            return Ok(Outcome {
                answer,
                change: None,
            });
        }

        let change = StagedChange::plan(user, rand::random(), transaction, reads, limits)?;
        if change.is_none() {
            return Ok(Outcome::for_executor());
        }
        Ok(Outcome { answer, change })
    }

    /// Returns the outcome of a unit that only the executor can run, within its ordinary limits.
    pub fn for_executor() -> Outcome {
        Outcome {
            answer: rerouted(RedisRoute::Unspecified).into(),
            change: None,
        }
    }
}
