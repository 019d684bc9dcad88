//! A failed call leaves its error, its stack and its sender, on whichever node it has run.

use anyhow::ensure;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

const DESK: &str = "function title(ticket)
    return ticket.title
end
function open(key)
    return 'a ' .. title(nil)
end
function close(key) error('NOT_FOUND', 'no ticket of ' .. key) end";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_failures_of_all_nodes_are_grouped_by_their_causes() -> TestResult {
    let options = ClusterOptions {
        nodes: 3,
        shards: 4,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    cluster.wait_spread().await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("desk", DESK).await?;

    for number in 0..20 {
        let closed = client.call("desk.close", format!("user{number}"), ()).await;
        assert!(closed.is_err());
    }
    assert!(client.call("desk.open", "{acme}7", ()).await.is_err());
    assert!(client.call("desk.made_up", "acme", ()).await.is_err());

    let shown = cluster.command_line().succeeds(&["proc", "errors"]).await?;
    for expected in [
        "desk@1.close: refused with NOT_FOUND, 20 times",
        "desk@1.open: PROCEDURE_FAILED, once\n  desk:2: attempt to index nil",
        "at desk:2 in title\n    at desk:5 in open\n",
        "user acme, caller (anonymous), request ",
    ] {
        assert!(shown.contains(expected), "{shown}");
    }
    assert!(!shown.contains("made_up"), "{shown}");
    assert_eq!(client.admin().list_call_errors("shop").await?.groups, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_meets_an_expired_value_counts_once() -> TestResult {
    const LOGIN: &str = "---@procedure begin
function begin(key) kv.put(key, 'yes', { ttl_ms = 20 }) end
---@procedure check
---@read_only
function check(key) return assert(kv.get(key)) end";
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("login", LOGIN).await?;

    client.call("login.begin", "ada", ()).await?;
    eventually("the value has expired", async || {
        ensure!(client.call("login.check", "ada", ()).await.is_err());
        Ok(())
    })
    .await?;
    assert_eq!(
        client.admin().list_call_errors("").await?.groups[0].count,
        1
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_drops_them() -> TestResult {
    let options = ClusterOptions {
        nodes: 1,
        secure: true,
        encrypted: true,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("desk", DESK).await?;
    assert!(client.call("desk.close", "ada", ()).await.is_err());
    assert_eq!(client.admin().list_call_errors("").await?.groups.len(), 1);

    cluster
        .command_line()
        .succeeds(&["erase-user", "ada", "--yes"])
        .await?;
    assert_eq!(client.admin().list_call_errors("").await?.groups, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_whose_handler_is_no_longer_declared_is_among_them() -> TestResult {
    const CLOCK: &str = "function tick() timer.set('t', now() + 50, 'clock.tick') end";
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("clock", CLOCK).await?;
    client.call("clock.tick", "ada", ()).await?;

    let hiding = format!("{CLOCK}\n---@procedure other\nfunction other() end");
    client.admin().upload_library("clock", hiding).await?;
    eventually("the timer's failure is listed", async || {
        // Until then, the command says on standard error that there is none.
        let shown = cluster
            .command_line()
            .run(&["proc", "errors"])
            .await?
            .output;
        ensure!(
            shown.contains("clock@2.tick: FUNCTION_NOT_FOUND"),
            "{shown}"
        );
        Ok(())
    })
    .await?;
    Ok(())
}
