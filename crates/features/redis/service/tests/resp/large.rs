//! Whatever could be built in small steps can be read, trimmed and deleted in one.

use std::sync::atomic::Ordering::Relaxed;

use anyhow::Result;
use cirrus_tests::redis::{COMMAND_TEMPLATES, Comparison, RealRedis, RedisClient, show};

use crate::client::connect;
use crate::memory::Node;

fn with_only_large_units() -> RedisClient {
    let node = Node::new();
    node.standing.lock().are_all_units_large = true;
    connect(&node)
}

/// Returns commands that build a key of each type.
fn building(count: usize, element_bytes: usize) -> String {
    let add = |n| {
        let name = format!("{n:0element_bytes$}x");
        format!(
            "RPUSH l {name}\nHSET h {name} {n}\nSADD s {name}\nZADD z {n} {name}\nXADD x {n}-1 f {name}\n"
        )
    };
    (0..count).map(add).collect()
}

#[tokio::test]
async fn random_commands_get_the_replies_of_a_real_redis_as_large_units() -> Result<()> {
    let comparison = Comparison {
        protocol: 3,
        steps: cirrus_tests::tier::size(5_000, 50_000),
        templates: COMMAND_TEMPLATES.lines().collect(),
        clients: vec![with_only_large_units()],
        subscribers: Vec::new(),
    };
    comparison.run().await
}

#[tokio::test]
async fn streamed_replies_are_those_of_a_real_redis() -> Result<()> {
    let (_server, mut real) = RealRedis::start().await?;
    let mut own = with_only_large_units();
    for client in [&mut real, &mut own] {
        client
            .call(&format!("MULTI\n{}EXEC", building(3000, 300)))
            .await?;
    }

    for protocol in [2, 3] {
        for commands in [
            "LRANGE l 5 -7",
            "LRANGE l 7 5",
            "ZRANGE z 0 -1 WITHSCORES",
            "ZREVRANGEBYSCORE z 2900 (10 LIMIT 3 2500",
            "XREVRANGE x + 20 COUNT 2700",
            "MULTI\nLRANGE l 0 -1\nCLIENT GETNAME\nLTRIM l 9 -1\nLRANGE l 0 -1\nINCR l\nEXEC",
        ] {
            let commands = format!("HELLO {protocol}\n{commands}");
            assert!(
                own.call(&commands).await? == real.call(&commands).await?,
                "{commands}"
            );
        }

        for (command, width) in [
            ("HGETALL h", 2),
            ("HKEYS h", 1),
            ("HVALS h", 1),
            ("SMEMBERS s", 1),
        ] {
            let replies = [own.call(command).await?, real.call(command).await?];
            let [found, expected] = replies.map(|reply| {
                let words = Vec::from_iter(reply.elements().iter().map(show));
                let mut elements = Vec::from_iter(words.chunks(width).map(<[_]>::to_vec));
                elements.sort();
                (std::mem::discriminant(&reply), elements)
            });
            assert!(found == expected, "{command}");
        }
    }

    own.send("CLIENT REPLY SKIP\nLRANGE l 0 -1").await?;
    own.expect("PING", "PONG").await
}

#[tokio::test]
async fn what_exceeds_a_log_entry_runs_between_its_neighbours() -> Result<()> {
    let mut client = connect(&Node::new());
    client.call(&building(3000, 2000)).await?;

    let take_due = "local due = redis.call('ZRANGE', 'z', 0, 2499) \
                    redis.call('ZREMRANGEBYRANK', 'z', 0, 2499) return due";
    client
        .send(&format!("ZCARD z\nEVAL \"{take_due}\" 0\nZCARD z"))
        .await?;
    client.expect("", "3000").await?;
    assert_eq!(client.read().await?.elements().len(), 2500);
    client.expect("", "500").await?;

    let fields = String::from_iter((0..2500).map(|n| format!(" {n:02000}x")));
    client.expect(&format!("HDEL h{fields}"), "2500").await?;
    client
        .expect("SUNIONSTORE copy s\nSCARD copy", "3000")
        .await?;
    assert_eq!(client.call("SPOP s 2500").await?.elements().len(), 2500);
    client.expect("SINTERCARD 2 s copy", "500").await?;

    let popped = client.call("BLMPOP 0 1 l LEFT COUNT 2500").await?;
    assert_eq!(popped.elements()[1].elements().len(), 2500);
    Ok(())
}

#[tokio::test]
async fn a_large_unit_behind_others_tries_the_executor_only_once() -> Result<()> {
    let node = Node::new();
    let mut client = connect(&node);
    client.expect("SETRANGE k 999999 x", "1000000").await?;
    let large = format!("MULTI\nINCR n\n{}EXEC", "GET k\n".repeat(6));

    let mut request_counts = Vec::new();
    for earlier in ["", "INCR n\n"] {
        node.requests.store(0, Relaxed);
        client.call(&format!("{earlier}{large}")).await?;
        client.expect("EXISTS n", "1").await?;
        request_counts.push(node.requests.load(Relaxed));
    }
    assert_eq!(request_counts[0], request_counts[1]);
    Ok(())
}

#[tokio::test]
async fn a_large_transaction_respects_its_watches() -> Result<()> {
    let mut client = with_only_large_units();
    client
        .expect("WATCH k\nSET k 1\nDEL k\nMULTI\nINCR n\nEXEC", "nil")
        .await?;
    client.expect("WATCH k\nMULTI\nINCR n\nEXEC", "[1]").await
}

#[tokio::test]
async fn a_consumer_gets_each_entry_of_a_large_backlog_once() -> Result<()> {
    let mut client = connect(&Node::new());
    let body = "x".repeat(100_000);
    client
        .call(&String::from_iter(
            (1..=100).map(|n| format!("XADD x {n} f {body}\n")),
        ))
        .await?;
    client.expect("XGROUP CREATE x g 0", "OK").await?;

    let mut ids = Vec::new();
    while let [stream] = client
        .call("XREADGROUP GROUP g c COUNT 100 STREAMS x >")
        .await?
        .elements()
    {
        let entries = stream.elements()[1].elements();
        ids.extend(entries.iter().map(|entry| show(&entry.elements()[0])));
        client
            .expect("XPENDING x g", &format!("[{} …", ids.len()))
            .await?;
    }
    assert_eq!(ids, Vec::from_iter((1..=100).map(|n| format!("{n}-0"))));
    Ok(())
}
