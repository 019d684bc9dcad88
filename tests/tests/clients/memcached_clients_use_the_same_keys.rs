//! memcached's protocols reach the keys of gRPC, under the same roles, and a change of leader is
//! invisible to their connections.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::{PATIENCE, eventually};
use cirrus_tests::writers::Writers;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// Sends lines, and returns all that the node answers. `|` stands for a line end.
pub(super) async fn exchange(address: std::net::SocketAddr, lines: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    // After a half-close, a slow machine's delay would discard the remaining lines.
    let input = format!("{lines}quit|").replace('|', "\r\n");
    stream.write_all(input.as_bytes()).await?;

    let mut replies = Vec::new();
    let ended = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut replies)).await?;
    // If the node closes the connection before it has read `quit`, a reset follows its replies.
    if let Err(error) = ended
        && error.kind() != std::io::ErrorKind::ConnectionReset
    {
        return Err(error.into());
    }
    Ok(String::from_utf8(replies)?.replace("\r\n", "|"))
}

async fn start(config: &str) -> Result<TestCluster> {
    TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 2,
        config: config.to_owned(),
        ..Default::default()
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_are_those_of_memcached() -> TestResult {
    let cluster = start("").await?;
    let address = cluster.memcached_address(1)?;
    for (lines, replies) in [
        (
            "replace a 0 0 1|x|add a 7 0 1|b|add a 0 0 1|x|",
            "NOT_STORED|STORED|NOT_STORED|",
        ),
        (
            "append a 0 -1 1 noreply|c|prepend a 0 0 1|a|get none a|",
            "STORED|VALUE a 7 3|abc|END|",
        ),
        (
            "cas a 0 0 1 0|x|cas none 0 0 1 1|x|delete noreply|",
            "EXISTS|NOT_FOUND|NOT_FOUND|",
        ),
        (
            "incr a 1|",
            "CLIENT_ERROR cannot increment or decrement non-numeric value|",
        ),
        (
            "set n 0 0 20|18446744073709551615|incr n 3|decr n 9|gat -1 n|incr n 1|",
            "STORED|2|0|VALUE n 0 1|0|END|NOT_FOUND|",
        ),
        (
            "set e 0 2592000 0||touch e 2592001|get e|",
            "STORED|TOUCHED|END|",
        ),
        (
            "mg YQ== b s v f t k Ox|mg none q|mg none|mn|",
            "VA 3 s3 f7 t-1 kYQ== b Ox|abc|EN|MN|",
        ),
        (
            "ma c|ma c N0 J4 q v|ma c q v|ma c MD D2 v|ms c 1 ME|x|md c C0|md c|",
            "NF|VA 1|4|VA 1|3|NS|EX|HD|",
        ),
    ] {
        assert_eq!(exchange(address, lines).await?, replies, "{lines}");
    }
    let cas = exchange(address, "mg a c|")
        .await?
        .replace("HD c", "cas a 0 0 3 ")
        + "new|";
    assert_eq!(exchange(address, &cas.repeat(2)).await?, "STORED|EXISTS|");
    assert!(
        exchange(address, "flush_all|")
            .await?
            .contains("flush_all not allowed")
    );
    assert_eq!(
        cluster.client(true).await?.get("a").await?,
        Some("new".into())
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_value_is_never_run_and_a_flush_stays_within_its_user() -> TestResult {
    let cluster = start("[memcached]\nuser = 'cache'\nallow_flush = true\n").await?;
    let address = cluster.memcached_address(1)?;
    let client = cluster.client(true).await?;
    client.put("a", "other").await?;
    assert_eq!(exchange(address, "set a 0 0 4|item|").await?, "STORED|");
    assert_eq!(client.get("{cache}a").await?, Some("item".into()));
    for lines in [
        "set k 0 0 9223372036854775808|flush_all|".to_owned(),
        "set two words 0 0 11||flush_all|".to_owned(),
        "set k 0 0 0|xxflush_all|".to_owned(),
        "ms k 9 Z|flush_all|".to_owned(),
        "POST / HTTP/1.1|Host: x||flush_all|".to_owned(),
        format!("set k 0 0 1100000|{}|", "flush_all|".repeat(100_000)),
        "x".repeat(1 << 20),
    ] {
        let replies = exchange(address, &lines).await?;
        assert!(
            replies.contains("_ERROR ") && replies.matches('|').count() == 1,
            "{lines:.50}: {replies}"
        );
    }
    assert_eq!(
        exchange(address, "mg a v|flush_all|mg a v|").await?,
        "VA 4|item|OK|EN|"
    );
    assert_eq!(client.get("a").await?, Some("other".into()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_fails_no_command_on_another_node_and_repeats_none() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(1)).await?;
    let leader = cluster.leader_of_shard(1).await?;
    let address = cluster.memcached_address(leader % 3 + 1)?;
    let writers = Writers::start(16, move |_, _| async move {
        let reply = exchange(address, "ma n N0 J1|").await?;
        ensure!(reply == "HD|", "{reply:?}");
        Ok(())
    });
    writers.wait_for(200).await?;
    cluster.kill9(leader).await?;
    writers.wait_for(200).await?;
    let count = writers.end().await?.count();
    assert_eq!(exchange(address, "incr n 0|").await?, format!("{count}|"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_reach_no_item_need_quota_and_valid_credentials() -> TestResult {
    let cluster = TestCluster::secure(1, 1, "").await?;
    let cirrus = cluster.command_line();
    cirrus
        .succeeds(&["quota", "set", "ada", "--requests-per-second", "2"])
        .await?;
    let token = cirrus.token(&["--only-user", "ada"]).await?;

    let connector = cluster.config_as(&cluster.anonymous()?)?.connector;
    let mut stream = BufReader::new(
        connector
            .connect(&cluster.memcached_address(1)?.to_string())
            .await?,
    );
    let mut ask = async |command: &str| {
        stream
            .write_all(format!("{command}\r\n").as_bytes())
            .await?;
        stream.flush().await?;
        let mut reply = String::new();
        tokio::time::timeout(PATIENCE, stream.read_line(&mut reply)).await??;
        anyhow::Ok(reply)
    };
    let secret = format!("_token {token}");
    assert_eq!(
        ask(&format!("set login 0 0 {}\r\n{secret}", secret.len())).await?,
        "STORED\r\n"
    );

    // Three commands pass at once, and each further one waits for half a second.
    let began = Instant::now();
    for _ in 0..6 {
        assert_eq!(ask("mn").await?, "MN\r\n");
    }
    assert!(
        began.elapsed() >= Duration::from_secs(1),
        "the commands got around the quota"
    );

    cirrus.succeeds(&["token", "revoke", &token]).await?;
    let refusal = ask("version").await?;
    assert!(refusal.starts_with("CLIENT_ERROR"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_removes_only_what_was_stored_as_cache() -> TestResult {
    let cluster = start("[memcached]\nallow_flush = true\n").await?;
    let address = cluster.memcached_address(1)?;
    let client = cluster.client(true).await?;
    let mut redis = cluster.redis(1).await?;

    client.put("counted", "1").await?;
    let writes = "ms page 1|x|touch page 0|ma hits N0|incr counted 1|ms put 1|x|ms {db0}s 1|x|";
    assert_eq!(exchange(address, writes).await?, "HD|TOUCHED|HD|2|HD|HD|");
    client.put("put", "y").await?;
    redis.expect("RPUSH jobs a\nAPPEND s y", "2").await?;

    assert_eq!(
        exchange(address, "flush_all|mg page|mg hits|mg counted|mg put|").await?,
        "OK|EN|EN|HD|HD|"
    );
    Ok(redis.expect("EXISTS jobs s", "2").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_drops_only_a_stale_item_and_spares_the_next_command() -> TestResult {
    let cluster = start("").await?;
    let address = cluster.memcached_address(1)?;
    cluster.client(true).await?.put("other", "kept").await?;

    let value = "x".repeat(1_100_000);
    for (refused, errors, found) in [
        (format!("set k 0 0 1100000|{value}"), 1, "EN"),
        (format!("ms k 1100000 q|{value}"), 1, "EN"),
        (format!("set k 0 0 1100000 noreply|{value}"), 0, "EN"),
        (format!("add k 0 0 1100000|{value}"), 1, "HD"),
        (format!("set other 0 0 1100000|{value}"), 1, "HD"),
        (format!("get{}", " key".repeat(300_000)), 1, "HD"),
        ("incr k 1 noreply".to_owned(), 0, "HD"),
    ] {
        let replies = exchange(address, &format!("ms k 3|old|{refused}|mg k|mg other|")).await?;
        assert_eq!(replies.matches("_ERROR ").count(), errors, "{refused:.30}");
        assert!(
            replies.ends_with(&format!("|{found}|HD|")),
            "{refused:.30}: {replies}"
        );
    }

    let stats = exchange(address, "stats|").await?;
    assert!(stats.contains("|STAT cmd_set 7|"), "{stats}");
    assert!(stats.contains("|STAT noreply_errors 2|"), "{stats}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_touch_that_has_taken_effect_is_answered_even_without_room() -> TestResult {
    let cluster = start("[limits]\nanswer_bytes = 524288\nanswer_idle_ms = 600000\n").await?;
    let address = cluster.memcached_address(1)?;
    let value = "x".repeat(9000);
    let writes = format!("ms a 9000|{value}|ms b 9000|{value}|");
    assert_eq!(exchange(address, &writes).await?, "HD|HD|");

    // A value that never arrives holds all the room for buffers.
    let mut stalled = TcpStream::connect(address).await?;
    stalled.write_all(b"ms large 1000000\r\n").await?;
    eventually("a read finds no room", async || {
        let reply = exchange(address, "get a|").await?;
        ensure!(reply.contains("TOO_MANY_REQUESTS"), "{reply:.80}");
        Ok(())
    })
    .await?;

    assert_eq!(
        exchange(address, "gat -1 a|mg b v T-1|mg a|mg b|").await?,
        format!("VALUE a 0 9000|{value}|END|VA 9000|{value}|EN|EN|")
    );
    Ok(())
}
