//! Checks what calls across shards promise about the time, about expiry, and about their library's
//! budget. `across_shards.lua` has the procedures.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::Reason;
use cirrus_proto::v1::SetLibraryLimitsRequest;
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::placement::set;
use cirrus_tests::shards::keys_of_shard;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::cluster::Cluster;
use crate::progress::PATIENCE;

const LIBRARY: &str = include_str!("across_shards.lua");
/// How long a call may take, although other calls keep changing what it uses.
const CALL_TIME_MAX: Duration = Duration::from_secs(10);
/// How long the nodes need to notice that a machine's clock was set.
const CLOCK_NOTICE_TIME: Duration = Duration::from_secs(5);

/// How far each machine's clock is ahead, in milliseconds. The cluster tolerates that much.
const SKEWS_MS: [i64; 3] = [0, 400, -400];
/// How often each call across shards is made.
const ROUNDS: usize = 6;
/// The number of keys among which the procedure `count` chooses by the time.
const SLOTS: &str = "97";

const JUMP_MS: i64 = 600_000;
const TTL_MS: u64 = 60_000;
/// By how much a time to live may have shrunk when it is read back.
const TTL_TOLERANCE_MS: u64 = 3000;

/// The clock that has jumped this far needs twice as long to be right again.
const SHORT_JUMP_MS: i64 = 30_000;
/// By then, it is right, and a message that has waited for it has been tried again.
const RECOVERY_TIME: Duration = Duration::from_secs(80);
/// How long the nodes need to learn of a setting.
const SETTING_TIME: Duration = Duration::from_secs(2);
/// The names in `READERS` of the library that read the request's time, and those that do not.
const TIME_READERS: [&str; 5] = ["now", "os_time", "os_date", "redis", "sql"];
const CONSTANT_READERS: [&str; 2] = ["constant", "constant_sql"];

/// The library, with a user in each of the shards 1, 2 and 3.
#[derive(Clone)]
struct App {
    client: NodeClient,
    ada: String,
    bob: String,
    eve: String,
}

impl App {
    fn deploy(cluster: &mut Cluster) -> Result<App> {
        let client = cluster.client(1, CALL_TIME_MAX)?;
        cluster.block_on(async move {
            client.upload("app", LIBRARY).await?;
            let status = client.status().await?;
            let user = |shard_id, name| keys_of_shard(&status, shard_id, name, 1).concat();
            anyhow::Ok(App {
                ada: user(1, "ada"),
                bob: user(2, "bob"),
                eve: user(3, "eve"),
                client,
            })
        })?
    }

    async fn call(&self, function: &str, key: &str, arguments: &[&str]) -> Result<String> {
        let procedure = format!("app.{function}");
        let result = self.client.call(&procedure, key, arguments).await;
        let result = result.with_context(|| format!("{function} for {key} with {arguments:?}"))?;
        Ok(String::from_utf8(result)?)
    }

    async fn number(&self, function: &str, key: &str, arguments: &[&str]) -> Result<u64> {
        Ok(self.call(function, key, arguments).await?.parse()?)
    }

    /// Fails unless the call is refused because of its shards' clocks.
    async fn check_refused(&self, function: &str, key: &str, arguments: &[&str]) -> Result<()> {
        let procedure = format!("app.{function}");
        let result = self.client.call(&procedure, key, arguments).await;
        ensure!(
            result.as_ref().err().and_then(reason) == Some(Reason::ClocksApart),
            "{function} for {key} with {arguments:?} is not refused: {result:?}"
        );
        Ok(())
    }
}

fn set_clocks(cluster: &mut Cluster, ahead_ms: [i64; 3]) -> Result<()> {
    for (host, ahead_ms) in cluster.hosts().zip(ahead_ms) {
        host.clock_ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }
    cluster.run_for(CLOCK_NOTICE_TIME)
}

/// While other calls keep stamping the same users with `now()`, no call across shards sees a stamp
/// from its future, and each ends, even if its keys depend on the time or on a busy value.
pub(super) fn time_goes_forwards(cluster: &mut Cluster) -> Result<()> {
    set_clocks(cluster, SKEWS_MS)?;
    let app = App::deploy(cluster)?;
    cluster.block_on(async move {
        app.client.put(&app.bob, app.eve.clone()).await?;
        app.call("fill_slots", &app.ada, &[SLOTS, &app.eve]).await?;
        app.call("move_pointer", &app.ada, &[]).await?;

        let is_done = Cell::new(false);
        let across = async {
            call_across_shards(&app).await?;
            is_done.set(true);
            anyhow::Ok(())
        };
        futures::future::try_join(across, keep_users_busy(&app, &is_done)).await?;
        anyhow::Ok(())
    })?
}

async fn call_across_shards(app: &App) -> Result<()> {
    for _ in 0..ROUNDS {
        app.call("follow", &app.ada, &[&app.bob]).await?;
        app.call("count", &app.ada, &[SLOTS]).await?;
        app.call("count", &app.bob, &[SLOTS]).await?;
        app.call("chase", &app.ada, &[]).await?;
    }
    Ok(())
}

async fn keep_users_busy(app: &App, is_done: &Cell<bool>) -> Result<()> {
    let repeat = async |function: &str, user: &str| {
        while !is_done.get() {
            app.call(function, user, &[]).await?;
        }
        anyhow::Ok(())
    };

    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(repeat("move_pointer", &app.ada));
    }
    clients.push(repeat("stamp", &app.bob));
    clients.push(repeat("stamp", &app.eve));
    try_join_all(clients).await?;
    Ok(())
}

/// Leaves the clock of bob's shard ahead, by a write while all machines' clocks are wrong.
fn send_bob_ahead(cluster: &mut Cluster, app: &App, jump_ms: i64) -> Result<()> {
    set_clocks(cluster, [jump_ms; 3])?;
    let writer = app.clone();
    cluster.block_on(async move { writer.call("stamp", &writer.bob, &[]).await })??;
    set_clocks(cluster, [0; 3])
}

/// While one shard's clock is far ahead, exactly those calls are refused whose time could go
/// backwards, unless the operator accepts that. A message waits, and arrives in the end.
pub(super) fn time_after_a_jump(cluster: &mut Cluster) -> Result<()> {
    let app = App::deploy(cluster)?;
    let operator = cluster.connect()?;
    let creator = app.clone();
    cluster.block_on(async move {
        creator.call("create_database", &creator.ada, &[]).await?;
        creator.call("create_database", &creator.bob, &[]).await
    })??;
    send_bob_ahead(cluster, &app, SHORT_JUMP_MS)?;

    cluster.block_on(async move {
        check_calls_across_the_gap(&app).await?;

        set(&operator, "wait_for_clocks", 0).await?;
        sleep(SETTING_TIME).await;
        app.call("write_beside_time", &app.bob, &[&app.ada, "now"])
            .await?;
        set(&operator, "wait_for_clocks", 1).await?;
        sleep(SETTING_TIME).await;

        check_message_across_the_gap(&app).await?;
        app.call("follow", &app.ada, &[&app.bob]).await?;
        anyhow::Ok(())
    })?
}

async fn check_calls_across_the_gap(app: &App) -> Result<()> {
    let App { ada, bob, eve, .. } = app;
    for reader in TIME_READERS {
        app.check_refused("read_beside_time", ada, &[bob, reader])
            .await?;
        app.check_refused("write_beside_time", bob, &[ada, reader])
            .await?;
        app.call("read_beside_time", bob, &[ada, reader]).await?;
        app.call("write_beside_time", ada, &[eve, reader]).await?;
    }
    for reader in CONSTANT_READERS {
        app.call("write_beside_time", ada, &[bob, reader]).await?;
        app.call("write_beside_time", bob, &[ada, reader]).await?;
    }
    Ok(())
}

async fn check_message_across_the_gap(app: &App) -> Result<()> {
    let mail_key = format!("{{{}}}mail", app.ada);
    app.call("post", &app.bob, &[&app.ada]).await?;
    sleep(Duration::from_secs(1)).await;
    let early = app.client.value(&mail_key).await?;
    ensure!(early.is_none(), "the message has crossed the gap");

    sleep(RECOVERY_TIME).await;
    let late = app.client.value(&mail_key).await?;
    ensure!(late.is_some(), "the message has not arrived");
    Ok(())
}

/// One shard's clock stays minutes ahead. Values still live as long as they should, whichever shard
/// sets or reads their time to live.
pub(super) fn expiry_after_a_jump(cluster: &mut Cluster) -> Result<()> {
    let app = App::deploy(cluster)?;
    send_bob_ahead(cluster, &app, JUMP_MS)?;

    cluster.block_on(async move {
        let right_ms = app.number("time", &app.ada, &[]).await?;
        let ahead_ms = app.number("time", &app.bob, &[]).await?;
        ensure!(
            ahead_ms > right_ms + 2 * TTL_MS,
            "the shards' times are {right_ms} and {ahead_ms}, which shows nothing"
        );

        let users = [app.ada.as_str(), app.bob.as_str()];
        for owner in users {
            for setter in users {
                check_time_to_live(&app, owner, setter).await?;
            }
        }
        anyhow::Ok(())
    })?
}

/// Lets a call in the shard of `setter` store a key of `owner`, and reads it from both shards.
async fn check_time_to_live(app: &App, owner: &str, setter: &str) -> Result<()> {
    let key = format!("{{{owner}}}expiring");
    let ttl_ms = TTL_MS.to_string();
    app.call("put_expiring", setter, &[&key, &ttl_ms]).await?;

    for reader in [&app.ada, &app.bob] {
        let left_ms = app.number("time_left", reader, &[&key]).await?;
        ensure!(
            (TTL_MS - TTL_TOLERANCE_MS..=TTL_MS).contains(&left_ms),
            "{setter} has stored {key} for {TTL_MS} ms, and {reader} finds {left_ms} ms left"
        );
    }
    Ok(())
}

/// A call whose first run uses up its library's budget still finishes, and pays for both runs.
pub(super) fn budget(cluster: &mut Cluster) -> Result<()> {
    let app = App::deploy(cluster)?;
    let mut admin = cluster.client(1, PATIENCE)?;
    cluster.block_on(async move {
        // The library gets 10 ms a second.
        let limits = SetLibraryLimitsRequest {
            name: "app".to_owned(),
            cpu_percent: Some(1),
            ..SetLibraryLimitsRequest::default()
        };
        admin.procedures.set_library_limits(limits).await?;
        app.call("work", &app.ada, &[&app.bob, "40"]).await?;

        // One run would be paid for after 3 s, and two are after 7 s.
        sleep(Duration::from_secs(5)).await;
        let early = app.client.call("app.time", &app.ada, &[]).await;
        ensure!(
            early.as_ref().err().and_then(reason) == Some(Reason::LibraryBudgetExceeded),
            "the discarded run was free: {early:?}"
        );

        sleep(Duration::from_secs(5)).await;
        app.call("time", &app.ada, &[]).await?;
        anyhow::Ok(())
    })?
}
