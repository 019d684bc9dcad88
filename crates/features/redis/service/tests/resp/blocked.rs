//! Blocked clients are served first, and in order, on whatever node they are. The clock is paused,
//! so it only advances while all tasks wait.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use cirrus_redis_commands::{POSTPONEMENT_MAX, RENEWAL_PERIOD};
use rand::prelude::*;
use tokio::time::{Instant, sleep};

use crate::client::{RedisClient, connect};
use crate::memory::Node;

const GRACE: Duration = Duration::from_millis(500);
const LATENCY: Duration = Duration::from_millis(5);
/// The latency of a node that hangs.
const FOREVER: Duration = Duration::from_secs(86_400);

const READ: &str = "XREAD BLOCK 0 STREAMS k $";
const READ_GROUP: &str = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS k >";
const CREATE_GROUP: &str = "XGROUP CREATE k g $ MKSTREAM";
const ENTRY: &str = "[[k [[1-0 [f v]]]]]";

/// Returns a client that has sent commands, once its node has done all that it can.
async fn waiting(node: &Node, commands: &str) -> Result<RedisClient> {
    let mut client = connect(node);
    client.send(commands).await?;
    sleep(10 * LATENCY).await;
    Ok(client)
}

async fn time_of(client: &mut RedisClient, commands: &str, expected: &str) -> Result<Duration> {
    let began = Instant::now();
    client.expect(commands, expected).await?;
    Ok(began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_blocked_client_is_served_before_the_next_command_takes_its_data() -> Result<()> {
    let of_any_type = [
        "DEL k",
        "RENAME k other",
        "MOVE k 1",
        "SET k text",
        "PEXPIRE k 1",
        "FLUSHDB",
        "MULTI\nUNLINK k\nEXEC",
        "EVAL \"return redis.pcall('del', 'k')\" 0",
    ];
    let of_lists = ["LPOP k", "LTRIM k 1 0", "LSET k 0 b", "RPOPLPUSH k other"];
    let of_sets = [
        "ZPOPMAX k",
        "ZREM k a",
        "BZPOPMIN k 0.01",
        "ZUNIONSTORE k 1 none",
    ];
    let of_streams = [
        "XDEL k 1",
        "XTRIM k MAXLEN 0",
        "XADD k MAXLEN 1 2 f v",
        "XREADGROUP GROUP g other STREAMS k >",
    ];
    let cases = [
        ("BLPOP none k 0", "RPUSH k a", "[k a]", of_lists),
        ("BLMOVE k to LEFT LEFT 0", "RPUSH k a", "a", of_lists),
        ("BZPOPMIN k 0", "ZADD k 1 a", "[k a 1]", of_sets),
        (READ, "XADD k 1 f v", ENTRY, of_streams),
        (READ_GROUP, "XADD k 1 f v", ENTRY, of_streams),
    ];

    for (block, add, expected, removals) in cases {
        for removal in removals.into_iter().chain(of_any_type) {
            let node = Node::new();
            let mut writer = connect(&node);
            if block == READ_GROUP {
                writer.expect(CREATE_GROUP, "OK").await?;
            }
            let mut reader = waiting(&node.peer(LATENCY), block).await?;

            let time = time_of(&mut writer, &format!("{add}\n{removal}"), "…").await?;
            let served = reader.expect("", expected).await;
            assert!(
                served.is_ok() && time < GRACE,
                "{block}, {removal}: {served:?}, {time:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_groups_consumers_are_served_in_order_across_nodes() -> Result<()> {
    let node = Node::new();
    let mut writer = connect(&node);
    writer.expect(CREATE_GROUP, "OK").await?;
    let mut far = waiting(&node.peer(LATENCY), READ_GROUP).await?;
    let mut near = waiting(&node, READ_GROUP).await?;

    writer
        .expect("XADD k 1 f v\nXADD k 2 f v\nDEL k", "1")
        .await?;
    far.expect("", ENTRY).await?;
    near.expect("", "[[k [[2-0 [f v]]]]]").await
}

#[tokio::test(start_paused = true)]
async fn each_element_goes_to_the_client_that_has_waited_longest() -> Result<()> {
    for seed in 0..30 {
        let outcome = follow_model(StdRng::seed_from_u64(seed)).await;
        assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
    }
    Ok(())
}

/// Lets clients block and leave at random, and compares what they get with a single queue.
async fn follow_model(mut random: StdRng) -> Result<()> {
    let leader = Node::new();
    let nodes = [0, 1, 5].map(|ms| leader.peer(Duration::from_millis(ms)));
    let mut blocked = VecDeque::new();

    for step in 0..60 {
        // A client that leaves during an attempt may take an element with it.
        sleep(10 * LATENCY).await;

        let node = nodes.choose(&mut random).unwrap();
        match random.random_range(0..10) {
            0 => drop(blocked.remove(random.random_range(0..4))),
            1 => connect(node).expect("BLPOP k 0.001", "nil").await?,
            2 => {
                leader.change_leader();
                sleep(2 * RENEWAL_PERIOD).await;
            }
            3 | 4 => {
                let count: usize = random.random_range(1..6);
                let elements = Vec::from_iter((0..count).map(|index| format!("{step}.{index}")));
                let (served, left) = elements.split_at(count.min(blocked.len()));
                let rest = match left {
                    [] => "nil".to_owned(),
                    _ => format!("[{}]", left.join(" ")),
                };

                let commands = format!("RPUSH k {}\nLPOP k 9", elements.join(" "));
                assert!(time_of(&mut connect(node), &commands, &rest).await? < GRACE);
                for element in served {
                    let mut client: RedisClient = blocked.pop_front().unwrap();
                    client.expect("", &format!("[k {element}]")).await?;
                }
            }
            _ => blocked.push_back(waiting(node, "BLPOP k 0").await?),
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_blocked_client_is_served_before_a_large_unit_takes_its_data() -> Result<()> {
    let cases = [
        ("BLPOP k 0", "RPUSH k a", "[k a]"),
        (READ, "XADD k 1 f v", ENTRY),
    ];
    for (block, add, expected) in cases {
        for removal in ["DEL k", "EVAL \"return redis.call('del', 'k')\" 0"] {
            let node = Node::new();
            node.standing.lock().are_all_units_large = true;
            let mut reader = waiting(&node.peer(LATENCY), block).await?;

            let commands = format!("{add}\n{removal}\nEXISTS k");
            assert!(time_of(&mut connect(&node), &commands, "0").await? < GRACE);
            reader.expect("", expected).await?;
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_who_takes_a_waiters_data_waits_for_it() -> Result<()> {
    let node = Node::new();
    let hung = node.peer(LATENCY);
    let mut writer = connect(&node);
    writer.expect("XADD k 1 f v\nXADD k 2 f v", "2-0").await?;
    let _reader = waiting(&hung, READ).await?;
    let _worker = waiting(&hung, "BLPOP jobs empty 0").await?;
    *hung.latency.lock() = FOREVER;
    let _postponed = waiting(&node, "RPUSH jobs a\nDEL jobs\nSET after 1").await?;

    for (commands, expected) in [
        ("RPUSH jobs b\nEXPIRE jobs 60\nRPUSH jobs c", "3"),
        ("RPUSH other d\nRPOPLPUSH other jobs", "d"),
        ("XADD k 3 f v\nXADD k MAXLEN 3 4 f v\nXDEL k 2", "1"),
        ("MULTI\nRPUSH empty a\nLPOP empty\nEXEC", "[1 a]"),
        ("GET after", "nil"),
    ] {
        assert_eq!(
            time_of(&mut writer, commands, expected).await?,
            Duration::ZERO
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_waiters_of_hung_nodes_cost_one_grace_and_no_element() -> Result<()> {
    let node = Node::new();
    let mut lost = Vec::new();
    for hung in [LATENCY; 3].map(|latency| node.peer(latency)) {
        for command in ["BLPOP k 0", "BLPOP k 0", "BLPOP other 0"] {
            lost.push(waiting(&hung, command).await?);
        }
        *hung.latency.lock() = FOREVER;
    }
    let mut alive = waiting(&node.peer(LATENCY), "BLPOP k 0").await?;

    let commands = "RPUSH k a b\nRPOPLPUSH k other\nLPOP other";
    assert!(time_of(&mut connect(&node), commands, "b").await? < 2 * GRACE);
    alive.expect("", "[k a]").await
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_has_missed_its_turn_does_not_hold_up_the_writer_again() -> Result<()> {
    let node = Node::new();
    let slow = node.peer(LATENCY);
    let mut writer = connect(&node);
    // A caller without connections is forgotten, and its ban with it.
    let _idle = waiting(&slow, "PING").await?;
    for limit in [2 * GRACE, LATENCY] {
        *slow.latency.lock() = LATENCY;
        let _reader = waiting(&slow, READ).await?;
        *slow.latency.lock() = 2 * GRACE;

        assert!(time_of(&mut writer, "XADD k 1 f v\nDEL k", "1").await? < limit);
        sleep(6 * GRACE).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn many_slow_waiters_postpone_a_command_only_for_a_limited_time() -> Result<()> {
    let node = Node::new();
    let mut workers = Vec::new();
    for index in 1..=20 {
        let slow = node.peer(LATENCY);
        workers.push(waiting(&slow, "BLPOP k 0").await?);
        *slow.latency.lock() = index * GRACE / 2;
    }

    let commands = format!("RPUSH k{}\nDEL k", " a".repeat(20));
    assert!(time_of(&mut connect(&node), &commands, "1").await? < POSTPONEMENT_MAX + GRACE);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn blocked_workers_share_requests_when_many_jobs_arrive() -> Result<()> {
    let node = Node::new().peer(LATENCY);
    let mut workers = Vec::new();
    for _ in 0..100 {
        workers.push(waiting(&node, "BLPOP k 0").await?);
    }

    let before = node.requests.load(Relaxed);
    let pushes = String::from_iter((0..100).map(|job| format!("RPUSH k {job}\n")));
    connect(&node).call(&pushes).await?;
    for (job, worker) in workers.iter_mut().enumerate() {
        worker.expect("", &format!("[k {job}]")).await?;
    }
    assert!(node.requests.load(Relaxed) - before < 30);
    Ok(())
}
