//! Sends the same random commands to a real Redis, and compares the replies.

use anyhow::Result;
use cirrus_redis_commands::{Reply, request, table};
use cirrus_tests::redis::{COMMAND_TEMPLATES, Comparison, RealRedis, show};

use crate::client::connect;
use crate::memory::Node;

async fn compare(protocol: u64) -> Result<()> {
    let node = Node::new();
    let comparison = Comparison {
        protocol,
        steps: cirrus_tests::tier::size(25_000, 100_000),
        templates: COMMAND_TEMPLATES.lines().collect(),
        clients: vec![connect(&node)],
        subscribers: Vec::new(),
    };
    comparison.run().await
}

#[tokio::test]
async fn random_commands_get_the_replies_of_a_real_redis_in_resp2() -> Result<()> {
    compare(2).await
}

#[tokio::test]
async fn random_commands_get_the_replies_of_a_real_redis_in_resp3() -> Result<()> {
    compare(3).await
}

#[tokio::test]
async fn each_row_of_the_table_has_the_arity_and_the_keys_that_redis_reports() -> Result<()> {
    let (_server, mut real) = RealRedis::start().await?;
    let mut own = connect(&Node::new());
    // CLIENT SETINFO and WITHSCORE came with 7.2. Shard channels work on any node, so they are no
    // keys here.
    let differs = [
        "client|setinfo",
        "zrank",
        "zrevrank",
        "command|list",
        "command|getkeys",
        "spublish",
        "ssubscribe",
        "sunsubscribe",
    ];
    for spec in table::COMMANDS
        .iter()
        .filter(|spec| !differs.contains(&spec.name))
    {
        let command = format!("COMMAND INFO {}", spec.name);
        let shape =
            |reply: Reply| [0, 1, 3, 4, 5].map(|at| show(&reply.elements()[0].elements()[at]));
        assert_eq!(
            shape(own.call(&command).await?),
            shape(real.call(&command).await?)
        );
    }
    Ok(())
}

#[tokio::test]
async fn each_restores_what_the_other_has_dumped() -> Result<()> {
    let (_server, real) = RealRedis::start().await?;
    let own = connect(&Node::new());
    let mut both = [real, own];
    let numbers = "0 127 -1 4095 -4096 30000 -8000000 2000000000 -9000000000 1";
    for more in [
        String::new(),
        " 5 text".to_owned(),
        format!(" 6 {} 7 {}", "ab".repeat(100), "c".repeat(20_000)),
    ] {
        let kinds = [
            ("RPUSH", "LRANGE k 0 -1"),
            ("SADD", "SORT k ALPHA"),
            ("HSET", "HMGET k 0 -1 5 7"),
            ("ZADD", "ZRANGE k 0 -1 WITHSCORES"),
        ];
        for (add, read) in kinds.into_iter().flat_map(|kind| [kind; 2]) {
            let expected = both[0]
                .call(&format!("DEL k\n{add} k {numbers}{more}\n{read}"))
                .await?;
            let payload = both[0].call("DUMP k").await?.word().unwrap();
            both.reverse();
            both[0]
                .write(&request::to_bytes(&[
                    "RESTORE".into(),
                    "k".into(),
                    "0".into(),
                    payload,
                    "REPLACE".into(),
                ]))
                .await?;
            both[0].expect("", "OK").await?;
            assert_eq!(both[0].call(read).await?, expected);
        }
    }
    Ok(())
}

#[test]
fn the_documentation_lists_the_commands_of_the_table() {
    let rows = table::COMMANDS
        .chunk_by(|one, next| one.group == next.group)
        .map(|group| {
            let names = Vec::from_iter(
                group
                    .iter()
                    .map(|spec| spec.name.replace('|', " ").to_uppercase()),
            );
            format!("| {} | {} |\n", group[0].group, names.join(", "))
        });
    let rows = String::from_iter(rows);
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../../docs/migrating/from-redis.md"
    );
    assert!(
        std::fs::read_to_string(page).unwrap().contains(&rows),
        "docs/migrating/from-redis.md needs these rows:\n{rows}"
    );
}
