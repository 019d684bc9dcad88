//! Keeps live queries open while the faults go on. Each batch adds one to a key and to a database
//! of two users, so every result must have equal numbers, none may be lower than an earlier one,
//! and the last must be that of a fresh query.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::sql::{Database, Row, Statement};
use cirrus_client::{Advice, Batch, CallOptions, Client, Live, LuaValue, Reason};
use cirrus_tests::wait::within;

use super::Site;
use crate::progress::PATIENCE;

const USERS: [&str; 3] = ["live-a", "live-b", "live-c"];
const LIBRARY: &str = "
---@procedure both
---@read_only
function both(one, other)
    local row = sql.query({user = other, dbname = 'live'}, 'SELECT n FROM counter')[1]
    return {tonumber(kv.get(one)) or 0, row and row.n or -1}
end";
const QUERY: &str = "SELECT n FROM counter";

/// A user's key, and the next user's database.
fn pair(client: &Client, number: usize) -> (&'static str, &'static str, Database) {
    let other = USERS[(number + 1) % USERS.len()];
    (USERS[number], other, client.database(other, "live"))
}

fn number_in_rows(rows: Vec<Row>) -> Result<i64> {
    Ok(rows.first().context("a live query has no row")?.get_at(0)?)
}

fn number_in_result(result: LuaValue) -> Result<i64> {
    let numbers: Option<Vec<i64>> = result
        .as_list()
        .and_then(|list| list.iter().map(LuaValue::as_i64).collect());
    match numbers.as_deref() {
        Some([one, other]) if one == other => Ok(*one),
        _ => bail!("a live query has half a transaction: {result:?}"),
    }
}

/// Prepares the data. The returned future ends after the faults.
pub(super) async fn start(
    client: &Client,
    site: &Site,
) -> Result<impl Future<Output = Result<()>> + use<>> {
    within(PATIENCE, "the live queries' data exists", async || {
        client.admin().upload_library("live", LIBRARY).await?;
        for user in USERS {
            client
                .database(user, "live")
                .execute("CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS n", ())
                .await?;
        }
        Ok(())
    })
    .await?;
    Ok(run(client.clone(), site.clone()))
}

async fn run(client: Client, site: Site) -> Result<()> {
    // For each pair, the last numbers that its query and its call have shown, or -1 before any.
    let seen = USERS.map(|_| [Cell::new(-1), Cell::new(-1)]);
    let reading = seen
        .iter()
        .enumerate()
        .map(async |(number, [by_sql, by_call])| {
            let (one, other, database) = pair(&client, number);
            let call =
                || client.live_call_with("live.both", one, (), CallOptions::new().also_key(other));
            tokio::try_join!(
                read(|| database.live(QUERY, ()), number_in_rows, by_sql),
                read(call, number_in_result, by_call)
            )
        });

    let writing = async {
        while site.goes_on(800).await {
            let (one, _, database) = pair(&client, rand::random_range(0..USERS.len()));
            let update = Statement::new("UPDATE counter SET n = n + 1", ());
            // Any request may fail during a fault.
            let _ = client
                .batch(Batch::new().increment(one, 1).sql(&database, update))
                .await;
        }
        for (number, seen) in seen.iter().enumerate() {
            within(
                PATIENCE,
                "the live queries have the result of a fresh one",
                async || {
                    let (_, _, database) = pair(&client, number);
                    let fresh = number_in_rows(database.query(QUERY, ()).await?)?;
                    let last = seen.each_ref().map(Cell::get);
                    ensure!(last == [fresh; 2], "it is {fresh}, and they have {last:?}");
                    Ok(())
                },
            )
            .await?;
        }
        Ok(())
    };

    tokio::select! {
        biased;
        broken = futures::future::try_join_all(reading) => broken.map(drop),
        ended = writing => ended,
    }
}

/// Reads a live query, and checks that its number never decreases, even across the new
/// subscriptions that it makes now and then. Returns only if a check fails.
async fn read<T>(
    subscribe: impl Fn() -> Live<T>,
    number_of: fn(T) -> Result<i64>,
    seen: &Cell<i64>,
) -> Result<()> {
    let mut live = subscribe();
    loop {
        match live.next().await {
            Ok(result) => {
                let number = number_of(result)?;
                let before = seen.get();
                ensure!(
                    number >= before,
                    "a live query has gone back from {before} to {number}"
                );
                seen.set(number);
                metrics::counter!("live_results").increment(1);
                if rand::random_ratio(1, 8) {
                    live = subscribe();
                }
            }
            Err(error) => {
                // A node that has lost its disk knows neither the library nor the token at first.
                let may_be_new_node = matches!(
                    error.reason(),
                    Some(Reason::LibraryNotFound | Reason::Unauthenticated)
                );
                let blames_request = error
                    .failure
                    .as_ref()
                    .is_some_and(|failure| failure.advice() == Advice::FixRequest);
                ensure!(
                    may_be_new_node || !blames_request,
                    "a live query has failed: {error}"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
                if live.has_ended() {
                    live = subscribe();
                }
            }
        }
    }
}
