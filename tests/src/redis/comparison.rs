//! Sends the same random commands to Cirrus and to a real Redis, and compares the replies.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::Bytes;
use cirrus_redis_commands::{Reply, request, table};

use super::generator::Generator;
use super::{RealRedis, RedisClient, show};

/// The templates of the commands on keys, one in each line.
pub const COMMAND_TEMPLATES: &str = include_str!("commands.txt");

/// Each has one name, and so one confirmation.
const SUBSCRIPTION_TEMPLATES: [&str; 2] = [
    "!subscribe|unsubscribe|ssubscribe|sunsubscribe $channel",
    "!psubscribe|punsubscribe a*|*b|?",
];
const STEPS_PER_SUBSCRIPTION: usize = 25;
const STEPS_PER_TRANSACTION: usize = 20;
const STEPS_PER_FLUSH: usize = 5_000;

/// What to compare. Each connection to Cirrus gets a twin to the real Redis.
pub struct Comparison {
    /// The version of RESP.
    pub protocol: u64,
    /// The number of commands and transactions.
    pub steps: usize,
    /// In the notation of [`COMMAND_TEMPLATES`].
    pub templates: Vec<&'static str>,
    /// They send the commands in turn.
    pub clients: Vec<RedisClient>,
    /// They change their subscriptions now and then, so that commands have something to count.
    pub subscribers: Vec<RedisClient>,
}

impl Comparison {
    /// Fails with the first difference of each command.
    pub async fn run(self) -> Result<()> {
        let server = start_real_redis().await?;
        let mut clients = Twins::connect_each(self.clients, &server).await?;
        let mut subscribers = Twins::connect_each(self.subscribers, &server).await?;

        let seed = std::env::var("CIRRUS_TEST_SEED").map_or(Ok(0), |seed| seed.parse::<u64>())?;
        let mut generator = Generator::new(seed + self.protocol, self.templates);
        let mut subscriptions = Generator::new(seed + self.protocol, SUBSCRIPTION_TEMPLATES);
        let mut differences = BTreeMap::new();
        let mut errors = 0;
        start_anew(&mut clients, self.protocol).await?;
        for step in 0..self.steps {
            if step % STEPS_PER_SUBSCRIPTION == 0 {
                for subscriber in &mut subscribers {
                    subscriber
                        .change_subscription(&subscriptions.command())
                        .await?;
                }
            }

            let command = generator.command();
            let name = command[0].clone();
            // No command blocks in a transaction.
            let may_block = table::find(&command).is_ok_and(|spec| spec.blocks);
            let commands = if may_block || step % STEPS_PER_TRANSACTION == 0 {
                vec![
                    vec!["multi".into()],
                    command,
                    generator.command(),
                    vec!["exec".into()],
                ]
            } else {
                vec![command]
            };

            let turn = step % clients.len();
            let expected = replies(&mut clients[turn].real, &commands).await?;
            let found = replies(&mut clients[turn].own, &commands).await?;
            errors += usize::from(matches!(expected.last(), Some(Reply::Error(_))));
            if expected != found {
                differences.entry(name).or_insert_with(|| {
                    format!("step {step}: {commands:?}\n Redis  {expected:?}\n Cirrus {found:?}\n")
                });
            }
            if expected != found || step % STEPS_PER_FLUSH == 0 {
                start_anew(&mut clients, self.protocol).await?;
            }
        }

        ensure!(
            differences.is_empty(),
            "\n{}",
            String::from_iter(differences.into_values())
        );
        ensure!(
            (self.steps / 10..self.steps / 2).contains(&errors),
            "{errors} errors are too few or too many for a useful test"
        );
        Ok(())
    }
}

/// Two connections that get the same commands.
struct Twins {
    own: RedisClient,
    real: RedisClient,
}

impl Twins {
    async fn connect_each(clients: Vec<RedisClient>, server: &RealRedis) -> Result<Vec<Twins>> {
        let mut all = Vec::new();
        for own in clients {
            let real = RedisClient::connect(server.address).await?;
            all.push(Twins { own, real });
        }
        Ok(all)
    }

    async fn change_subscription(&mut self, command: &[Bytes]) -> Result<()> {
        let expected = confirmation(&mut self.real, command).await?;
        let found = confirmation(&mut self.own, command).await?;
        ensure!(
            expected == found,
            "{command:?} gave {found:?} instead of {expected:?}"
        );
        Ok(())
    }
}

async fn start_real_redis() -> Result<RealRedis> {
    let (server, mut client) = RealRedis::start().await?;
    // Redis keeps the order of insertion only in its compact layouts.
    let compact = "CONFIG SET hash-max-listpack-value 9999 zset-max-listpack-value 9999";
    client.expect(compact, "OK").await?;
    Ok(server)
}

/// Gives both sides the same state, so that one difference causes no others.
async fn start_anew(clients: &mut [Twins], protocol: u64) -> Result<()> {
    let commands = format!("RESET\nHELLO {protocol}\nSCRIPT FLUSH\nFLUSHALL");
    for twins in clients {
        twins.real.expect(&commands, "OK").await?;
        twins.own.expect(&commands, "OK").await?;
    }
    Ok(())
}

/// Skips messages, since Cirrus may deliver one after its PUBLISH was answered.
async fn confirmation(subscriber: &mut RedisClient, command: &[Bytes]) -> Result<Reply> {
    subscriber.write(&request::to_bytes(command)).await?;
    loop {
        let reply = subscriber.read().await?;
        let kind = reply.elements().first().map(show).unwrap_or_default();
        if !kind.ends_with("message") {
            return Ok(reply);
        }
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
                // Lists of channels have no order. The replies of NUMSUB end with a number.
                (b"pubsub", channels @ [.., Reply::Bulk(_)]) => channels.sort_by_cached_key(show),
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
