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
