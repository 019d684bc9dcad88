//! Figures that a comparison with Redis cannot check, since they differ from server to server.

use std::collections::BTreeSet;

use anyhow::Result;
use cirrus_tests::redis::show;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn large_seeds_give_sequences_of_their_own() -> Result<()> {
    let mut client = connect(&Node::new());
    let script = "EVAL \"math.randomseed(ARGV[1]) return math.random(1e9)\" 0";

    let mut drawn = BTreeSet::new();
    for step in 1..=8_i64 {
        for seed in [1_800_000_000_000 + step, step << 32, -step << 40] {
            let command = format!("{script} {seed}");
            let number = show(&client.call(&command).await?);
            client.expect(&command, &number).await?;
            drawn.insert(number);
        }
    }
    assert_eq!(drawn.len(), 24);
    Ok(())
}

#[tokio::test]
async fn time_rises_strictly_between_commands_transactions_and_scripts() -> Result<()> {
    let mut client = connect(&Node::new());
    let round = "TIME\nMULTI\nTIME\nEXEC\nEVAL \"return redis.call('TIME')\" 0\n";
    client.send(&round.repeat(100)).await?;

    let mut times = Vec::new();
    for _ in 0..500 {
        let reply = show(&client.read().await?);
        if let Some((seconds, microseconds)) = reply.trim_matches(['[', ']']).split_once(' ') {
            times.push(seconds.parse::<u64>()? * 1_000_000 + microseconds.parse::<u64>()?);
        }
    }
    assert_eq!(times.len(), 300);
    assert!(
        times.is_sorted_by(|earlier, later| earlier < later),
        "{times:?}"
    );
    Ok(())
}

#[tokio::test]
async fn info_counts_keys_commands_and_connections() -> Result<()> {
    let node = Node::new();
    connect(&node)
        .call("SET a 1\nSELECT 3\nSET b 1 EX 9999")
        .await?;

    let mut client = connect(&node);
    for (sections, commands) in ["", "default", "all", "everything"].into_iter().zip(4..) {
        let info = show(&client.call(&format!("INFO {sections}")).await?);
        for expected in [
            "db0:keys=1,expires=0,avg_ttl=0\r",
            "db3:keys=1,expires=1,avg_ttl=9",
            "total_connections_received:2\r",
            &format!("total_commands_processed:{commands}\r"),
        ] {
            assert!(info.contains(expected), "{expected} is not in {info}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn memory_usage_is_close_to_what_a_key_stores() -> Result<()> {
    let mut client = connect(&Node::new());
    client.expect("MEMORY USAGE k", "nil").await?;
    client.expect("SET k abcd\nMEMORY USAGE k", "10").await?;
    client
        .expect("MEMORY USAGE k SAMPLES -1", "-ERR syntax error")
        .await?;

    let elements = format!(" {}", "x".repeat(100)).repeat(100);
    for _ in 0..100 {
        client.call(&format!("RPUSH list{elements}")).await?;
    }
    for option in ["", "SAMPLES 1", "SAMPLES 0"] {
        let reply = client.call(&format!("MEMORY USAGE list {option}")).await?;
        let bytes: u64 = show(&reply).parse()?;
        assert!((1_000_000..1_300_000).contains(&bytes), "{option}: {bytes}");
    }
    Ok(())
}

#[tokio::test]
async fn clients_settings_and_commands_are_described_as_they_are() -> Result<()> {
    let node = Node::new();
    let [mut client, mut other] = [&node; 2].map(connect);
    for (command, is_flagged) in [("MULTI", true), ("EXEC", false)] {
        other.call(command).await?;
        let list = show(&client.call("CLIENT LIST").await?);
        assert_eq!(list.contains("flags=x"), is_flagged, "{list}");
    }
    let info = show(&client.call("CLIENT INFO").await?);
    assert!(
        info.contains(" argv-mem=10 ") && !info.contains("tot-mem=0"),
        "{info}"
    );

    client
        .expect("COMMAND GETKEYS SORT a BY store STORE b", "[a b]")
        .await?;
    client
        .expect("CONFIG GET databases", "[databases 16]")
        .await?;
    client
        .expect("AUTH ada\nCONFIG GET databases", "[databases 1]")
        .await
}
