//! Sends the same random commands to a real Redis, and compares the replies.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use cirrus_redis_commands::{Reply, request, table};
use cirrus_tests::redis::{RealRedis, show};
use rand::prelude::*;

use crate::client::{RedisClient, connect};
use crate::memory::Node;

const TYPES: [&str; 6] = ["string", "list", "hash", "set", "zset", "stream"];

struct Generator {
    random: StdRng,
    templates: Vec<&'static str>,
    last_id: u64,
    ttl: u64,
}

impl Generator {
    fn pick(&mut self, choices: &str) -> String {
        choices
            .split('|')
            .choose(&mut self.random)
            .unwrap()
            .to_owned()
    }

    fn word(&mut self, word: &str) -> String {
        let kind = word.strip_prefix('$').unwrap_or_default();
        let is_odd = self.random.random_bool(0.1);
        match kind {
            "" => word.to_owned(),
            _ if TYPES.contains(&kind) && !self.random.random_bool(0.03) => {
                kind.to_owned() + &self.pick("1|1|2|3")
            }
            // Long elements fill several pages.
            "value" | "member" if self.random.random_bool(0.3) => {
                self.pick("p|q|r|s|t|u|v|w|y|z").repeat(400)
            }
            "value" | "member" => self.pick("a|b|c|ab|1|2|3|10|-7|é|"),
            "integer" => self.pick("1|-1|5|0|01|1.5|9223372036854775807|-9223372036854775808"),
            "index" => self.pick("0|0|1|2|5|13|100|-1|-1|-2|-5|-100"),
            "count" => self.pick("0|1|1|2|3|5|-1"),
            "quarter" => self.pick("0.25|-1.5|3|1e2|inf|x"),
            "score" => self.pick(if is_odd {
                "inf|-inf|nan|1e300|7000000000000001|1e-7"
            } else {
                "0|1|2|2.5|-3|0.1|10"
            }),
            "bound" => self.pick("|(") + &self.pick("-inf|+inf|0|1|2|2.5|-3|10"),
            "name" => self.pick("-|+|[a|(a|[c|(ab|[2|(s|[|b"),
            "bits" => self.pick("u1|u4|i5|u8|i16|u63|i64|u64"),
            "glob" => self.pick("*|a*|*1|?|[a-l]*|*[^1]|s*t?|\\a|[a"),
            "group" => self.pick("g|g|h"),
            "consumer" => self.pick("ada|bob"),
            "timeout" => self.pick("0|1.5|1|-1"),
            "longitude" => self.random.random_range(-181.0..181.0).to_string(),
            "latitude" => self.random.random_range(-60.0..60.0).to_string(),
            "moment" | "ttl" if is_odd => self.pick("0|-1"),
            "moment" => self.pick("8000000000000000|8000000000001000"),
            // No two are close, so that the clocks decide no comparison.
            "ttl" => {
                self.ttl += 10_000_019;
                self.ttl.to_string()
            }
            "next" => {
                self.last_id += 1;
                self.last_id.to_string() + &self.pick("|-0|-*|-1")
            }
            "id" => format!(
                "{}{}",
                if is_odd { "(" } else { "" },
                self.last_id.saturating_sub(self.random.random_range(0..15))
            ),
            _ => self.pick(&TYPES.join("|")) + &self.pick("1|2|3"),
        }
    }

    fn command(&mut self) -> Vec<Bytes> {
        let template = *self.templates.choose(&mut self.random).unwrap();
        let mut words = Vec::new();
        for part in template.trim_start_matches('!').split(' ') {
            if !part.starts_with('?') || self.random.random_bool(0.35) {
                words.extend(
                    self.pick(part.trim_start_matches('?'))
                        .split(',')
                        .map(|word| self.word(word)),
                );
            }
        }
        let at = self.random.random_range(1..=words.len());
        match self.random.random_range(0..30) {
            _ if template.starts_with('!') => {}
            0 => words.truncate(at),
            1 => words.push("junk".to_owned()),
            2 if at < words.len() => words[at] = "junk".to_owned(),
            _ => {}
        }
        words.into_iter().map(Bytes::from).collect()
    }
}

/// Removes what Redis leaves open: the order of sets, times, and its own layout.
fn normalize(command: &[u8], reply: &mut Reply) {
    match (command, reply) {
        (b"ttl" | b"pttl", Reply::Integer(time @ 1..))
        | (b"expiretime" | b"pexpiretime", Reply::Integer(time @ 1..8_000_000_000_000_000)) => {
            *time = (*time as f64).log10().round() as i64
        }
        (b"xinfo", Reply::Integer(time @ 1_000_000_000_000..)) => *time = 0,
        (_, Reply::Array(elements) | Reply::Set(elements) | Reply::Map(elements)) => {
            match (command, &mut elements[..]) {
                (
                    b"keys" | b"smembers" | b"sinter" | b"sunion" | b"sdiff" | b"spop"
                    | b"srandmember",
                    all,
                ) => all.sort_by_cached_key(show),
                (b"zscan" | b"sscan", [_, Reply::Array(found)]) => found.sort_by_cached_key(show),
                (b"xpending", [Reply::Bulk(_), _, Reply::Integer(idle_ms), _]) => *idle_ms = 0,
                (b"xinfo", fields) => {
                    let is_open = |name: &Reply| {
                        name.word()
                            .is_some_and(|name| name == "idle" || name.starts_with(b"radix"))
                    };
                    fields
                        .chunks_mut(2)
                        .filter(|field| is_open(&field[0]))
                        .for_each(|field| field[1] = Reply::Null);
                }
                _ => {}
            }
            elements
                .iter_mut()
                .for_each(|element| normalize(command, element));
        }
        _ => {}
    }
}

async fn replies(client: &mut RedisClient, commands: &[Vec<Bytes>]) -> Result<Vec<Reply>> {
    client
        .write(&Vec::from_iter(
            commands.iter().flat_map(|words| request::to_bytes(words)),
        ))
        .await?;
    let mut replies = Vec::new();
    let mut queued = Vec::new();
    for words in commands {
        let mut reply = client.read().await?;
        queued.extend((reply == Reply::status("QUEUED")).then_some(&words[0]));
        match &mut reply {
            Reply::Array(each) if words[0] == "exec" => queued
                .iter()
                .zip(each)
                .for_each(|(name, reply)| normalize(name, reply)),
            reply => normalize(&words[0], reply),
        }
        replies.push(reply);
    }
    Ok(replies)
}

async fn compare(protocol: u64) -> Result<()> {
    let (_server, mut real) = RealRedis::start().await?;
    let mut own = connect(&Node::new());
    // Redis keeps the order of insertion only in its compact layouts.
    real.expect(
        "CONFIG SET hash-max-listpack-value 9999 zset-max-listpack-value 9999",
        "OK",
    )
    .await?;
    let seed =
        std::env::var("CIRRUS_TEST_SEED").map_or(Ok(0), |seed| seed.parse::<u64>())? + protocol;
    let templates = include_str!("commands.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    let mut generator = Generator {
        random: StdRng::seed_from_u64(seed),
        templates,
        last_id: 0,
        ttl: 0,
    };
    let mut differences = BTreeMap::new();
    let mut errors = 0;
    let mut starts_anew = true;
    let steps: usize = cirrus_tests::tier::size(25_000, 100_000);
    for step in 0..steps {
        for client in [&mut real, &mut own].into_iter().filter(|_| starts_anew) {
            client
                .expect(&format!("RESET\nHELLO {protocol}\nFLUSHALL"), "OK")
                .await?;
        }
        let mut commands = vec![generator.command()];
        let name = commands[0][0].clone();
        if table::find(&commands[0]).is_ok_and(|spec| spec.blocks) || step % 20 == 0 {
            commands = [
                vec![vec!["multi".into()]],
                commands,
                vec![generator.command(), vec!["exec".into()]],
            ]
            .concat();
        }
        let expected = replies(&mut real, &commands).await?;
        let found = replies(&mut own, &commands).await?;
        errors += usize::from(matches!(expected.last(), Some(Reply::Error(_))));
        starts_anew = expected != found || step % 5000 == 0;
        if expected != found {
            differences.entry(name).or_insert_with(|| {
                format!("step {step}: {commands:?}\n  Redis  {expected:?}\n  Cirrus {found:?}\n")
            });
        }
    }
    ensure!(
        differences.is_empty(),
        "\n{}",
        String::from_iter(differences.into_values())
    );
    ensure!(
        (steps / 10..steps / 2).contains(&errors),
        "{errors} errors are too few or too many for a useful test"
    );
    Ok(())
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
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/from-redis.md");
    assert!(
        std::fs::read_to_string(page).unwrap().contains(&rows),
        "docs/from-redis.md needs these rows:\n{rows}"
    );
}
