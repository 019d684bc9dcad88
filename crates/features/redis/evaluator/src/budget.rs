//! The memory that a node's large units, their Lua heaps and their open replies share.
//!
//! A unit reserves all that it may use before it locks its keys, so nobody waits for memory while
//! holding some. Its replies keep a part of that, and so always find room. By default:
//!
//! | | commands | Lua heap | together |
//! | --- | --- | --- | --- |
//! | [`Allowance::Initial`] | 64 MiB | 64 MiB | 128 MiB |
//! | [`Allowance::Full`] | 512 MiB | 256 MiB | 768 MiB |
//! | the budget | | | 1,024 MiB |

use std::sync::Arc;
use std::time::Duration;

use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_proto::Failure;
use cirrus_proto::limits::Limits;
use cirrus_redis_commands::large;
use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};

use crate::open_replies::OpenReplies;

/// Maximum number of large units that run or are staged at once on a node.
const RUNNING_MAX: usize = 4;
/// The budget is this many times [`Limits::redis_memory_bytes`].
const CAPACITY_FACTOR: usize = 2;
/// A unit's first run gets that limit divided by this.
const INITIAL_DIVISOR: usize = 8;
/// Waiters poll, since replies become overdue without any event.
const POLL_PAUSE: Duration = Duration::from_millis(20);

/// How much memory one run of a unit may use.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Allowance {
    /// Enough for most units, so that several run at once.
    Initial,
    /// For a unit that has exceeded the initial allowance.
    Full,
}

impl Allowance {
    /// Returns the limits for the unit's transaction.
    pub(crate) fn limits(self, ordinary: &Limits) -> Limits {
        let redis_memory_bytes = match self {
            Allowance::Initial => ordinary.redis_memory_bytes / INITIAL_DIVISOR,
            Allowance::Full => ordinary.redis_memory_bytes,
        };
        large::limits(&Limits {
            redis_memory_bytes,
            ..*ordinary
        })
    }

    fn bytes(self, ordinary: &Limits) -> usize {
        let limits = self.limits(ordinary);
        limits
            .redis_memory_bytes
            .saturating_add(limits.call_memory_bytes)
    }
}

pub(crate) struct Budget {
    limits: Limits,
    replies: Arc<OpenReplies>,
    /// Counts bytes. It has no tenants, since users take turns instead of being refused.
    memory: Limiter,
    /// Only one full allowance fits. The others wait here, where they hold up no smaller unit.
    full_turn: Mutex<()>,
    running: Semaphore,
    /// Only its holder takes memory, so that small units cannot starve a full one.
    queue: Mutex<()>,
}

/// Lets a unit run until it is dropped.
pub(crate) struct Grant<'a> {
    memory: Permit,
    bytes: usize,
    _running: SemaphorePermit<'a>,
    _full_turn: Option<MutexGuard<'a, ()>>,
}

impl Grant<'_> {
    /// Gives back everything but the memory of the unit's replies.
    pub(crate) fn keep(mut self, reply_bytes: usize) -> Result<Permit, Failure> {
        self.memory.try_resize(reply_bytes.min(self.bytes))?;
        Ok(self.memory)
    }
}

impl Budget {
    pub(crate) fn new(limits: &Limits, replies: &Arc<OpenReplies>) -> Budget {
        // Whatever the settings, one user's unit must leave room for another's.
        let capacity_min = Allowance::Full
            .bytes(limits)
            .saturating_add(Allowance::Initial.bytes(limits));
        let capacity = limits.redis_memory_bytes.saturating_mul(CAPACITY_FACTOR);
        Budget {
            limits: *limits,
            replies: replies.clone(),
            memory: Limiter::of_reserved_bytes(
                "large_redis_commands",
                "bytes in large Redis commands",
                capacity.max(capacity_min),
            ),
            full_turn: Mutex::new(()),
            running: Semaphore::new(RUNNING_MAX),
            queue: Mutex::new(()),
        }
    }

    /// Waits until a unit may run. The caller must have the user's slot, and no other grant.
    pub(crate) async fn reserve(
        &self,
        user: &[u8],
        allowance: Allowance,
    ) -> Result<Grant<'_>, Failure> {
        // A user who is held up by its own replies waits outside the queues.
        let spare_bytes = self.memory.capacity() - Allowance::Full.bytes(&self.limits);
        while !self
            .replies
            .fit_or_evict(spare_bytes, |reply| reply.user == user)
        {
            tokio::time::sleep(POLL_PAUSE).await;
        }

        let full_turn = match allowance {
            Allowance::Initial => None,
            Allowance::Full => Some(self.full_turn.lock().await),
        };
        let bytes = allowance.bytes(&self.limits);
        let memory = self.take_memory(bytes).await?;
        let running = self.running.acquire().await.map_err(Failure::internal)?;
        Ok(Grant {
            memory,
            bytes,
            _running: running,
            _full_turn: full_turn,
        })
    }

    async fn take_memory(&self, bytes: usize) -> Result<Permit, Failure> {
        let bytes_for_others = self.memory.capacity() - bytes;
        loop {
            // Running units end by themselves, so the queue may wait for them.
            let first_in_queue = self.queue.lock().await;
            while self.replies.fit_or_evict(bytes_for_others, |_| true) {
                if self.memory.in_use() <= bytes_for_others {
                    return self.memory.try_acquire_many(Tenant::NONE, bytes);
                }
                tokio::time::sleep(POLL_PAUSE).await;
            }

            // Replies depend on their clients, so smaller units pass meanwhile.
            drop(first_in_queue);
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::Allowance::{Full, Initial};
    use super::*;

    #[tokio::test]
    async fn small_units_pass_greedy_ones_within_the_budget() {
        let budget = Budget::new(&Limits::DEFAULT, &Arc::default());
        let greedy = budget.reserve(b"a", Full).await.unwrap();
        let mut waiting = pin!(budget.reserve(b"b", Full));
        assert!(waiting.as_mut().now_or_never().is_none());

        let _first = budget.reserve(b"c", Initial).await.unwrap();
        let _second = budget.reserve(b"d", Initial).await.unwrap();
        assert!(budget.reserve(b"e", Initial).now_or_never().is_none());
        assert_eq!(budget.memory.in_use(), 1 << 30);

        drop(greedy);
        assert!(waiting.await.is_ok());
    }

    #[tokio::test]
    async fn small_units_do_not_starve_a_full_one() {
        let budget = Budget::new(&Limits::DEFAULT, &Arc::default());
        let grant = budget.reserve(b"a", Full).await.unwrap();
        let reply = grant.keep(300 << 20).unwrap();

        let mut waiting = pin!(budget.reserve(b"b", Full));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(budget.reserve(b"c", Initial).now_or_never().is_none());

        drop(reply);
        assert!(waiting.await.is_ok());
    }
}
