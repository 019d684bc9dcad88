//! Generates Redis's scripts and transactions over the data of all users.
//!
//! On Redis's port, the commands between MULTI and EXEC stay within one shard. The gRPC method
//! `Redis.Execute` runs the same units without that limit, so they are sent there.

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::v1::{RedisExecuteRequest, RedisUnit};
use cirrus_redis_commands::request;
use cirrus_tests::node_client::NodeClient;

use super::grammar::{Grammar, USERS, user};
use crate::randomness::Dice;

const SCRIPT_PRELUDE: &str = r#"
local notes = {}
local function note(value)
    table.insert(notes, type(value) == "table" and cjson.encode(value) or tostring(value))
end
local function key(number, name) return "{u" .. number % USERS .. "}" .. name end
"#;

const SCRIPT_GRAMMAR: Grammar = Grammar(&[
    (
        "number",
        &[
            "$literal",
            "math.random(100)",
            "(tonumber(redis.call('GET', $key)) or 0)",
            "(tonumber(redis.call('SRANDMEMBER', key($number, 'set'))) or 0)",
            "(tonumber(redis.call('HRANDFIELD', key($number, 'hash'))) or 0)",
        ],
    ),
    ("key", &["key($number, 'k' .. $number % 3)"]),
    ("token", &["math.random(1000000000)"]),
    (
        "time",
        &[
            "table.concat(redis.call('TIME'))",
            "redis.call('XADD', key($number, '~stream'), '*', 'field', 1)",
        ],
    ),
    (
        "statement",
        &[
            "note(redis.call('INCRBY', $key, $number))",
            "note($number)",
            "note(redis.call('SPOP', key($number, 'set')))",
            "note(redis.call('RPUSH', key($number, 'list'), $token))",
            "note(redis.call('ZRANDMEMBER', key($number, 'zset'), -2))",
            "note(redis.call('INCR', 'made/' .. $token))",
            "note(redis.call('SETNX', 'timed/' .. $token .. '/' .. $time, $number))",
            "if math.random() < 0.5 then $statement else $statement end",
            "for _ = 1, $number % 3 do $statement end",
        ],
    ),
]);

const TRANSACTION_GRAMMAR: Grammar = Grammar(&[
    ("key", &["{$name}k0", "{$name}k1", "{$name}k2"]),
    (
        "command",
        &[
            "INCRBY $key $literal",
            "MGET $key $key",
            "MSET $key $literal $key $literal",
            "DEL $key $key",
            "SPOP {$name}set",
            "SRANDMEMBER {$name}set -3",
            "SMOVE {$name}set {$name}set $literal",
            "SINTERCARD 2 {$name}set {$name}set",
            "HRANDFIELD {$name}hash 2",
            "ZRANDMEMBER {$name}zset",
            "RPUSH {$name}list $literal",
            "LMOVE {$name}list {$name}list LEFT RIGHT",
        ],
    ),
]);

/// Commands that run with nothing in between.
#[derive(Clone, Debug)]
pub(super) struct Unit {
    /// The user in whose shard they run.
    home: String,
    /// The words of each command.
    commands: Vec<Vec<String>>,
}

impl Unit {
    /// Returns an EVAL of a random script.
    pub(super) fn draw_script(dice: &mut Dice) -> Unit {
        let lines = "$statement\n".repeat(dice.within(2..=6) as usize);
        let body = SCRIPT_GRAMMAR.expand(dice, &lines);
        let source =
            format!("local USERS = {USERS}{SCRIPT_PRELUDE}{body}return table.concat(notes, ' ')");

        Unit {
            home: user(dice.within(0..=USERS - 1)),
            commands: vec![vec!["EVAL".to_owned(), source, "0".to_owned()]],
        }
    }

    /// Returns random commands, as between MULTI and EXEC.
    pub(super) fn draw_transaction(dice: &mut Dice) -> Unit {
        // A unit that only reads is first tried outside the executor, which takes a seed, too.
        let mut lines = "INCR $key\n".to_owned();
        lines.push_str(&"$command\n".repeat(dice.within(2..=6) as usize));

        let text = TRANSACTION_GRAMMAR.expand(dice, &lines);
        let words_of = |line: &str| line.split(' ').map(str::to_owned).collect();
        Unit {
            home: user(dice.within(0..=USERS - 1)),
            commands: text.lines().map(words_of).collect(),
        }
    }

    /// Runs the unit, and returns its replies. Fails if one of them is an error.
    pub(super) async fn send(self, mut client: NodeClient) -> Result<String> {
        let mut encoded = Vec::new();
        for words in &self.commands {
            encoded.extend_from_slice(&request::to_bytes(words));
        }
        let request = RedisExecuteRequest {
            key: self.home.into(),
            units: vec![RedisUnit {
                commands: encoded.into(),
                abort_on_error: true,
                ..RedisUnit::default()
            }],
            ..RedisExecuteRequest::default()
        };

        let response = client.redis.execute(request).await?.into_inner();
        let result = response.results.first().context("no unit has run")?;
        let replies = result.replies.concat().escape_ascii().to_string();
        ensure!(!result.is_aborted, "the unit has failed: {replies}");
        Ok(replies)
    }

    pub(super) fn describe(&self) -> String {
        let lines: Vec<String> = self.commands.iter().map(|words| words.join(" ")).collect();
        format!("Redis's commands for {}:\n{}", self.home, lines.join("\n"))
    }
}
