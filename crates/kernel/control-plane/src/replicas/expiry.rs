//! Removes expired values and idle client sessions: each shard's leader proposes the deletions.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Transaction, View, ViewError, Visit, evaluate};
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, SweepExpired, SweepOutcome, Table, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_replication::{Shard, StateView};
use cirrus_routing::RequestPath;
use cirrus_storage::{Miss, PREFETCH_BYTES_TARGET, ShardState};
use tokio::time::{Instant, timeout};

/// A sleeping shard is only checked at one of this many rounds. Reads hide its expired values all
/// the same.
const SLEEPING_ROUNDS: u64 = 6;
/// Maximum number of removals in one shard's turn. That may take several sweeps, since each ends
/// when its time is up.
const TURN_REMOVALS: u32 = 1000;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// What expires within this time is prefetched, too, since it may be due when the sweep begins.
const READ_AHEAD_MS: u64 = 1000;
/// The name under which sweeps take their turns at the disk. No key's user has such a name.
const DISK_USER: &[u8] = b"{expiry}";

/// The task that removes expired data from the shards that this node leads.
pub(crate) struct ExpirySweep {
    path: RequestPath,
    round: u64,
}

impl ExpirySweep {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(path: &RequestPath) -> Self {
        ExpirySweep {
            path: path.clone(),
            round: 0,
        }
    }
}

impl Task for ExpirySweep {
    const NAME: &str = "the check for expired data";
    const CADENCE: Cadence = Cadence::every_ms(500);

    async fn run(&mut self) -> Result<Next, Failure> {
        let checks_all = self.round.is_multiple_of(SLEEPING_ROUNDS);
        self.round += 1;

        let mut shards = self.path.replication.shards();
        let limits = self.path.cluster.limits();
        if !checks_all {
            shards.retain(|_, shard| !shard.is_asleep());
        }

        // Check all shards on one thread, since changing threads costs more than checking an idle
        // shard. A shard whose check fails is swept, too, since its turn reports any failure.
        let checking = threads::spawn_blocking(move || {
            shards.retain(|_, shard| shard.leads() && is_due(shard, &limits).unwrap_or(true));
            shards
        });
        let due_shards = checking.await?;

        // The shards take turns, so that one with a backlog does not starve the others.
        let mut next = Next::Period;
        for (shard_id, shard) in due_shards {
            match take_turn(&shard).await {
                Ok(Backlog::Remains) => next = Next::After(Duration::ZERO),
                Ok(Backlog::Cleared) => {}
                Err(failure) => log_failure(shard_id, "removing expired data", &failure),
            }
        }
        Ok(next)
    }
}

/// Whether a shard still has expired data after its turn.
enum Backlog {
    Remains,
    Cleared,
}

/// Proposes sweeps until they have made [`TURN_REMOVALS`] removals, or nothing is left.
async fn take_turn(shard: &Shard) -> Result<Backlog, Failure> {
    let mut removals_left = TURN_REMOVALS;
    let mut prefetched_until = Instant::now();
    while removals_left > 0 {
        // If the node does not know yet that its disk is slow, the first sweep finds out.
        if Instant::now() >= prefetched_until && shard.state().is_disk_slow() {
            let horizon = Instant::now() + Duration::from_millis(READ_AHEAD_MS);
            // After a timeout, the sweep makes progress with what has been prefetched so far.
            if let Ok(bytes) = timeout(COMMAND_TIMEOUT, read_ahead(shard, removals_left)).await
                && bytes? < PREFETCH_BYTES_TARGET
            {
                prefetched_until = horizon;
            }
        }

        let outcome = shard
            .execute(
                sweep_command(removals_left),
                Instant::now() + COMMAND_TIMEOUT,
            )
            .await?;
        let swept = SweepOutcome::try_from(outcome.reply.kind)?;
        metrics::counter!("cirrus_expired_total", "shard" => shard.id().to_string())
            .increment(swept.removed.into());
        if !swept.more {
            return Ok(Backlog::Cleared);
        }
        removals_left = removals_left.saturating_sub(swept.removed);
    }
    Ok(Backlog::Remains)
}

/// Brings what the next removals read into the block cache, so that the executor need not wait for
/// the disk. Returns its size in bytes.
async fn read_ahead(shard: &Shard, removals: u32) -> Result<usize, Failure> {
    let clock = shard.clock().clone();
    let limits = shard.limits();
    let find_misses = move |state: &ShardState| -> Result<Vec<Miss>, Failure> {
        let mut head = clock.head_now(&StateView(state))?;
        head.clock_ms = head.clock_ms.saturating_add(READ_AHEAD_MS);
        let view = IndexView {
            state,
            misses: RefCell::default(),
        };
        evaluate(
            &sweep_command(removals),
            &mut Transaction::new(&view, head, &limits),
        )?;
        Ok(view.misses.take())
    };

    let misses = shard.state().read_on_pool(DISK_USER, find_misses).await??;
    shard.state().prefetch(DISK_USER, misses).await
}

/// Shows a sweep its indexes, and notes the entries that it looks up. All of those seem to be
/// missing, as after an erasure, so the sweep goes on to the next.
struct IndexView<'a> {
    state: &'a ShardState,
    misses: RefCell<Vec<Miss>>,
}

impl View for IndexView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.misses.borrow_mut().push(Miss::key(table, key));
        Ok(None)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        StateView(self.state).scan_in(direction, table, start, end, visit)
    }
}

fn sweep_command(limit: u32) -> Command {
    Command::own(Kind::SweepExpired(SweepExpired { limit }))
}

/// Whether a sweep would remove anything. Evaluates a sweep of one item on the applied state, and
/// discards its effects. This keeps sweeps out of an idle shard's log. It may wait for the disk.
fn is_due(shard: &Shard, limits: &Limits) -> Result<bool, Failure> {
    let view = shard.view();
    let mut transaction = Transaction::new(&view, shard.clock().head_now(&view)?, limits);
    let reply = evaluate(&sweep_command(1), &mut transaction)?;
    Ok(matches!(reply.kind, Some(reply::Kind::Sweep(outcome)) if outcome.removed > 0))
}
