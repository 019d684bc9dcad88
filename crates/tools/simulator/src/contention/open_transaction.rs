//! Checks that an open transaction, and all the work that waits for it, holds up no other user of
//! the shard.

use std::time::Duration;

use anyhow::{Context as _, Result};
use cirrus_client::sql::Transaction;
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::Contention;
use super::writers::{Method, Writer};

/// Longer than the deadline of timers and ticks, so that they come a second time.
const OPEN_TIME: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// There are more waiting timers and schedules than a shard runs at once.
const TIMER_BATCHES: usize = 8;
const TIMERS_PER_BATCH: usize = 250;
const SCHEDULES: usize = 24;
const REQUESTS_PER_METHOD: usize = 50;

/// How long the other user's work may take. That is enough to create a schedule, see its tick and
/// delete it, but not to wait for the deadline of somebody else's timer.
const DELAY_MAX: Duration = Duration::from_secs(3);
const PROBE_PAUSE: Duration = Duration::from_millis(300);

/// Keeps a transaction open in a healthy cluster. Returns a line for each kind of another user's
/// work that was held up.
pub(crate) async fn run(contention: &Contention) -> Result<Vec<String>> {
    let held = &contention.layout.own;
    let schedule = Writer::of_one(Method::Schedule, held);
    let schedule_ids = join_all((0..SCHEDULES).map(|_| contention.write(&schedule))).await;
    if let Some(error) = schedule_ids.iter().find_map(|id| contention.error_of(*id)) {
        return Err(error).context("a schedule was not created");
    }

    let transaction = held.database(&contention.client).begin().await?;
    let until = Instant::now() + OPEN_TIME;
    let ((), (), violations) = tokio::try_join!(
        hold(transaction, until),
        pile_up(contention),
        probe_neighbour(contention, until)
    )?;

    try_join_all(
        schedule_ids
            .into_iter()
            .map(|id| contention.delete_schedule(id)),
    )
    .await?;
    Ok(violations)
}

async fn hold(mut transaction: Transaction, until: Instant) -> Result<()> {
    while Instant::now() < until {
        transaction
            .query("SELECT 1", ())
            .await
            .context("the open transaction could not go on")?;
        sleep(KEEP_ALIVE_INTERVAL).await;
    }
    transaction
        .commit()
        .await
        .context("the open transaction could not commit")
}

/// Makes timers and requests wait for the open transaction. The cluster may refuse requests that
/// exceed the user's share.
async fn pile_up(contention: &Contention) -> Result<()> {
    let held = &contention.layout.own;
    let timer = Writer::of_one(Method::Timer, held);
    for _ in 0..TIMER_BATCHES {
        let first_id = contention.next_id();
        for _ in 0..TIMERS_PER_BATCH {
            contention.register(&timer);
        }
        let ids = first_id..contention.next_id();
        contention
            .set_timers(ids.clone(), &timer)
            .await
            .context("timers were not set")?;
        for write in &mut contention.writes.borrow_mut()[ids] {
            write.answer = Some(Ok(()));
        }
    }

    let writers = [Method::Execute, Method::Call, Method::Transaction]
        .map(|method| Writer::of_one(method, held));
    let requests = (0..REQUESTS_PER_METHOD).flat_map(|_| &writers);
    join_all(requests.map(|writer| contention.write(writer))).await;
    Ok(())
}

async fn probe_neighbour(contention: &Contention, until: Instant) -> Result<Vec<String>> {
    let neighbour = &contention.layout.neighbour;
    let puts = probe("a put", until, async || {
        Ok(contention
            .client
            .put(&neighbour.user, "present")
            .await
            .map(drop)?)
    });
    let writes = [
        Method::Transaction,
        Method::Call,
        Method::Timer,
        Method::Schedule,
    ]
    .map(async |method| {
        let writer = Writer::of_one(method, neighbour);
        probe(writer.kind, until, async || {
            let id = contention.write_and_wait(&writer).await?;
            match contention.error_of(id) {
                Some(error) => Err(error.into()),
                None => Ok(()),
            }
        })
        .await
    });

    let (of_puts, of_writes) = tokio::try_join!(puts, try_join_all(writes))?;
    Ok(of_writes.into_iter().flatten().chain(of_puts).collect())
}

/// Repeats some work. Returns a violation if it ever took too long.
async fn probe(
    kind: &str,
    until: Instant,
    work: impl AsyncFn() -> Result<()>,
) -> Result<Option<String>> {
    let mut longest = Duration::ZERO;
    while Instant::now() < until {
        let began = Instant::now();
        work()
            .await
            .with_context(|| format!("{kind} failed beside another user's open transaction"))?;
        longest = longest.max(began.elapsed());
        sleep(PROBE_PAUSE).await;
    }

    let line = format!(
        "{kind} took {longest:?} beside another user's open transaction (limit {DELAY_MAX:?})"
    );
    tracing::info!("{line}");
    Ok((longest > DELAY_MAX).then_some(line))
}
