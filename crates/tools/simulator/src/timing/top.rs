//! Checks that `cirrus top` counts exactly, finds who waits for whom, and kills as it says.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientConfig, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::{Activity, ActivityKind, KillActivityRequest, TopRequest, TopResponse};
use cirrus_tests::shards::keys_of_shard;
use tokio::time::sleep;

use super::cluster::Cluster;

const DBNAME: &str = "notes";
const INSERT: &str = "INSERT INTO notes VALUES ('secret')";
const LIBRARY: &str = "local M = {}
function M.add(key)
    sql.exec({ user = 'OWNER', dbname = 'notes' }, 'INSERT INTO notes VALUES (1)')
    return true
end
return M";

/// Long enough for a request to reach its place, and far less than a transaction may be idle.
const ARRIVAL_TIME: Duration = Duration::from_secs(1);
const READS: u64 = 7;
const RACES: u64 = 20;

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // A kill ends one attempt, so the client must not send a second one meanwhile.
    let config = ClientConfig {
        timeout: Duration::from_secs(30),
        attempt_timeout: Duration::from_secs(30),
        ..cluster.client_config()
    };
    let client = cluster.block_on(Client::connect(config))??;

    cluster.block_on(async move {
        let status = client.admin().status().await?;
        let owner = keys_of_shard(&status, 1, "owner", 1).remove(0);
        let caller = keys_of_shard(&status, 2, "caller", 1).remove(0);
        let library = LIBRARY.replace("OWNER", &owner);
        client.admin().upload_library("notes", library).await?;
        let database = client.database(&owner, DBNAME);
        database.execute("CREATE TABLE notes (body)", ()).await?;

        check_counts(&client).await?;
        check_forgotten_transaction(&client, &owner, &caller).await?;
        check_kills_beside_commits(&client, &owner).await
    })??;

    check_cut_off_leader_promises_nothing(cluster)?;
    check_hung_node_is_named(cluster)
}

async fn top(client: &Client, window_ms: u32) -> Result<TopResponse> {
    let request = TopRequest {
        window_ms,
        limit: 0,
    };
    Ok(client.admin().top(request).await?)
}

fn find(top: &TopResponse, kind: ActivityKind) -> Result<&Activity> {
    let found = top.activities.iter().find(|found| found.kind() == kind);
    found.with_context(|| format!("no {kind:?} is in {top:?}"))
}

fn check_failed<T>(outcome: Result<T, ClientError>, expected: Reason) -> Result<()> {
    let error = outcome.err().context("killed work has succeeded")?;
    ensure!(error.reason() == Some(expected), "{error:?}");
    Ok(())
}

async fn row_count(client: &Client, owner: &str) -> Result<usize> {
    let database = client.database(owner, DBNAME);
    Ok(database.query("SELECT * FROM notes", ()).await?.len())
}

async fn check_counts(client: &Client) -> Result<()> {
    client.put("{ada}before", "1").await?;
    let load = async {
        sleep(ARRIVAL_TIME).await;
        client.put("{ada}hot", "1").await?;
        for _ in 0..READS {
            client.get("{ada}hot").await?;
        }
        anyhow::Ok(())
    };
    let (seen, ()) = tokio::try_join!(top(client, 10_000), load)?;

    ensure!(seen.keys.len() == 1 && seen.gaps.is_empty(), "{seen:?}");
    let key = &seen.keys[0];
    ensure!(key.reads == READS && key.writes == 1, "{seen:?}");
    ensure!(seen.users[0].name == "ada", "{seen:?}");
    Ok(())
}

async fn check_forgotten_transaction(client: &Client, owner: &str, caller: &str) -> Result<()> {
    let database = client.database(owner, DBNAME);
    let mut forgotten = database.begin().await?;
    forgotten.execute(INSERT, ()).await?;

    let (written, called, killed) = tokio::join!(
        database.execute(INSERT, ()),
        client.call("notes.add", caller, ()),
        kill_waiters_and_holder(client),
    );
    killed?;
    check_failed(written, Reason::SqlKilled)?;
    check_failed(called, Reason::CallKilled)?;
    check_failed(forgotten.commit().await, Reason::TransactionAborted)?;
    ensure!(
        row_count(client, owner).await? == 0,
        "killed work is stored"
    );
    Ok(())
}

async fn kill_waiters_and_holder(client: &Client) -> Result<()> {
    sleep(ARRIVAL_TIME).await;
    let seen = top(client, 0).await?;
    let holder = find(&seen, ActivityKind::SqlTransaction)?;
    ensure!(holder.description == "INSERT INTO notes VALUES (?)");
    ensure!(holder.idle_us.is_some() && holder.waiters > 0, "{seen:?}");

    let call = find(&seen, ActivityKind::CrossShardTransaction)?;
    let write = seen
        .lock_waits
        .iter()
        .find(|wait| wait.description == "sql");
    let write = write.with_context(|| format!("no write waits in {seen:?}"))?;
    ensure!(write.holder_ids.contains(&holder.id), "{seen:?}");

    for id in [&write.id, &call.id, &holder.id] {
        ensure!(client.admin().kill_activity(id).await?, "{id} goes on");
    }
    sleep(2 * ARRIVAL_TIME).await;
    let after = top(client, 0).await?;
    ensure!(
        after.activity_count + after.lock_wait_count == 0,
        "{after:?}"
    );
    Ok(())
}

async fn check_kills_beside_commits(client: &Client, owner: &str) -> Result<()> {
    let mut commits = 0;
    for race in 0..RACES {
        let mut transaction = client.database(owner, DBNAME).begin().await?;
        transaction.execute(INSERT, ()).await?;
        let seen = top(client, 0).await?;
        let id = &find(&seen, ActivityKind::SqlTransaction)?.id;

        let commit = async {
            sleep(Duration::from_millis(2 * race)).await;
            transaction.commit().await
        };
        let (committed, killed) = tokio::join!(commit, client.admin().kill_activity(id));
        if killed? {
            check_failed(committed, Reason::TransactionAborted)?;
        } else {
            committed?;
            commits += 1;
        }
        let rows = row_count(client, owner).await?;
        ensure!(rows == commits, "{commits} commits have left {rows} rows");
    }
    Ok(())
}

fn check_cut_off_leader_promises_nothing(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let activity = cluster.block_on(async move {
        let database = client.database("eve", DBNAME);
        database.execute("CREATE TABLE notes (body)", ()).await?;
        let mut transaction = database.begin().await?;
        transaction.execute(INSERT, ()).await?;
        // Dropping it would roll it back.
        std::mem::forget(transaction);
        let seen = top(&client, 0).await?;
        let found = seen
            .activities
            .into_iter()
            .find(|found| found.user == "eve");
        found.context("the transaction is not listed")
    })??;

    let leader = activity.node_id as usize;
    let mut node = cluster.client(leader, Duration::from_secs(10))?;
    cluster.isolate(leader);
    let request = KillActivityRequest { id: activity.id };
    let answer = cluster.block_on(async move { node.cluster.kill_activity(request).await })?;
    let status = answer.err().context("the kill has not failed")?;
    ensure!(status.message().contains("may continue"), "{status:?}");

    cluster.network().cut(BTreeSet::new());
    cluster.run_for(Duration::from_secs(20))
}

fn check_hung_node_is_named(cluster: &mut Cluster) -> Result<()> {
    let mut node = cluster.client(1, Duration::from_secs(10))?;
    cluster.pause(3);
    let asking = async move { node.cluster.top(TopRequest::default()).await };
    let seen = cluster.block_on(asking)??.into_inner();

    let is_named = seen.gaps.iter().any(|gap| gap.starts_with("node 3 "));
    ensure!(is_named && seen.nodes.len() == 2, "{seen:?}");
    Ok(())
}
