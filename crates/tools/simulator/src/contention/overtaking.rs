//! Checks that a writer gets its turn after a bounded number of the transactions that began later.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::writers::{Method, Writer};
use super::{Contention, Write, WriteId};

/// How many later transactions may commit in a database before a request that names this database.
const DIRECT_OVERTAKES_MAX: usize = 20;
/// The same for a procedure. It finds its databases one by one, may begin again, and may first have
/// to become due.
const PROCEDURE_OVERTAKES_MAX: usize = 60;
/// A round's transactions stop at this number for each database, on average, so that even a starved
/// writer ends.
const ROUND_TRANSACTIONS_MAX: usize = 2 * PROCEDURE_OVERTAKES_MAX;
/// They also stop after this time. A writer that still waits has starved, even if everybody else
/// was stuck, too.
const ROUND_TIME_MAX: Duration = Duration::from_secs(40);
/// How long the transactions run before the writers arrive, in milliseconds.
const HEAD_START_MS: std::ops::Range<u64> = 150..350;

/// Returns a writer of each kind, in groups that arrive together. In larger groups, timers would
/// wait beyond their deadlines.
pub(crate) fn draw_groups(contention: &Contention) -> Vec<Vec<Writer>> {
    contention
        .draw_writers()
        .chunks(rand::random_range(2..=3))
        .map(<[Writer]>::to_vec)
        .collect()
}

/// Lets the writers arrive at busy databases. Returns a line for each kind that has starved or
/// failed, including the transactions.
///
/// These are violations only if the cluster was healthy, and no leader has changed.
pub(crate) async fn run_round(contention: &Contention, writers: &[Writer]) -> Result<Vec<String>> {
    let first_id = contention.next_id();
    let last_id = first_id + ROUND_TRANSACTIONS_MAX * contention.layout.busy().len();
    let deadline = Instant::now() + ROUND_TIME_MAX;
    let waiting = Cell::new(writers.len());

    let busy = contention.keep_busy(|| {
        waiting.get() > 0 && contention.next_id() < last_id && Instant::now() < deadline
    });
    let arrivals = writers.iter().map(async |writer| {
        sleep(Duration::from_millis(rand::random_range(HEAD_START_MS))).await;
        contention.write_and_wait(writer).await?;
        waiting.set(waiting.get() - 1);
        let is_late = Instant::now() >= deadline;
        anyhow::Ok(
            is_late.then(|| format!("{} still waited after {ROUND_TIME_MAX:?}", writer.kind)),
        )
    });
    let ((), late) = tokio::join!(busy, try_join_all(arrivals));

    let mut violations: Vec<String> = late?.into_iter().flatten().collect();
    for (kind, Overtakes { count, limit }) in most_overtakes(contention, first_id).await? {
        let line = format!("{kind} was overtaken by {count} transactions (limit {limit})");
        tracing::info!("{line}");
        if count > limit {
            violations.push(line);
        }
    }
    violations.extend(failures(&contention.writes.borrow()[first_id..]));
    Ok(violations)
}

struct Overtakes {
    count: usize,
    limit: usize,
}

/// Returns the worst case of each kind of writer, in any one database.
async fn most_overtakes(
    contention: &Contention,
    first_id: WriteId,
) -> Result<BTreeMap<&'static str, Overtakes>> {
    let mut most = BTreeMap::new();
    for target in contention.layout.busy() {
        let rows = contention.rows(target, first_id).await?;
        let writes = contention.writes.borrow();

        let mut committed_transactions = Vec::new();
        // A schedule's id says nothing about when its later ticks began to wait.
        for row in rows.iter().filter(|row| row.run == 1) {
            let writer = &writes[row.id].writer;
            let limit = match writer.method {
                Method::Transaction | Method::Execute => DIRECT_OVERTAKES_MAX,
                _ => PROCEDURE_OVERTAKES_MAX,
            };
            let count = committed_transactions
                .iter()
                .filter(|id| **id > row.id)
                .count();
            let worst = most
                .entry(writer.kind)
                .or_insert(Overtakes { count, limit });
            worst.count = worst.count.max(count);

            if writer.method == Method::Transaction {
                committed_transactions.push(row.id);
            }
        }
    }
    Ok(most)
}

/// Describes the first failure of each kind of writer.
fn failures(writes: &[Write]) -> Vec<String> {
    let mut first_errors = BTreeMap::new();
    for write in writes {
        if let Some(Err(error)) = &write.answer {
            first_errors.entry(write.writer.kind).or_insert(error);
        }
    }
    first_errors
        .into_iter()
        .map(|(kind, error)| format!("{kind} failed with {error}"))
        .collect()
}
