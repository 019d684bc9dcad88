//! Reads one of Redis's collections, from Redis or from Cirrus, as the commands that build it
//! again. The commands lack their key.

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use cirrus_client::v1::{RedisExecuteRequest, RedisUnit};
use cirrus_client::{Client, ClientError};
use cirrus_redis_commands::{Reply, request};

/// A command's words.
pub(crate) type Words = Vec<Bytes>;

/// The commands that a dump can have.
pub(crate) const COMMANDS: [&str; 9] = [
    "RPUSH", "HSET", "SADD", "ZADD", "XADD", "XDEL", "XSETID", "XGROUP", "XCLAIM",
];
/// A command takes no further element once it has this many words or bytes.
pub(crate) const WORDS_TARGET: usize = 1000;
pub(crate) const BYTES_TARGET: usize = 256 << 10;
const PAGE_ELEMENTS: usize = 8192;
const LIST_ATTEMPTS: usize = 5;

/// Returns a whole command in RESP.
pub(crate) fn with_key(key: &Bytes, words: &[Bytes]) -> Bytes {
    let (name, rest) = words.split_at(words.len().min(
        if words[0] == "XGROUP" || words[0] == "XINFO" {
            2
        } else {
            1
        },
    ));
    request::to_bytes(&[name, std::slice::from_ref(key), rest].concat())
}

/// Runs commands in a cluster, as one unit. Returns the first error, or else the last reply.
pub(crate) async fn execute(
    client: &Client,
    key: &Bytes,
    commands: Bytes,
) -> Result<Reply, ClientError> {
    let units = vec![RedisUnit {
        commands,
        ..Default::default()
    }];
    let request = RedisExecuteRequest {
        key: key.clone(),
        units,
        ..Default::default()
    };
    let replies = client
        .raw()
        .send(request)
        .await?
        .results
        .pop()
        .unwrap_or_default()
        .replies;
    let decisive = replies
        .iter()
        .find(|reply| reply.starts_with(b"-"))
        .or(replies.last())
        .and_then(Reply::decode);
    Ok(decisive
        .ok_or_else(|| cirrus_client::Failure::internal("a node's reply is no RESP"))?
        .0)
}

/// `ask` answers a command in RESP2. A key that has vanished gives no commands.
pub(crate) async fn dump(
    key: &Bytes,
    value_type: &str,
    ask: impl AsyncFnMut(Bytes) -> Result<Reply>,
) -> Result<Vec<Words>> {
    let mut dump = Dump {
        key,
        ask,
        commands: Vec::new(),
        last_bytes: 0,
    };
    match value_type {
        "list" => dump.list().await?,
        "hash" => dump.scan("HSCAN", "HSET", &[0, 1]).await?,
        "set" => dump.scan("SSCAN", "SADD", &[0]).await?,
        "zset" => dump.scan("ZSCAN", "ZADD", &[1, 0]).await?,
        "stream" => dump.stream().await?,
        other => bail!("Cirrus has no type {other}"),
    }
    Ok(dump.commands)
}

/// Fills in each `?` of a command.
fn words(template: &str, values: &[Bytes]) -> Words {
    let mut values = values.iter().cloned();
    template
        .split(' ')
        .filter_map(|word| {
            if word == "?" {
                values.next()
            } else {
                Some(word.to_owned().into())
            }
        })
        .collect()
}

fn strings(reply: &Reply) -> Words {
    reply.elements().iter().filter_map(Reply::word).collect()
}

fn field(record: &Reply, name: &'static str) -> Option<Bytes> {
    record
        .elements()
        .chunks_exact(2)
        .find(|pair| pair[0] == name.into())?[1]
        .word()
}

struct Dump<'k, A> {
    key: &'k Bytes,
    ask: A,
    commands: Vec<Words>,
    last_bytes: usize,
}

impl<A: AsyncFnMut(Bytes) -> Result<Reply>> Dump<'_, A> {
    /// Returns `None` if the reply would be too large.
    async fn try_ask(&mut self, template: &str, values: &[Bytes]) -> Result<Option<Reply>> {
        match (self.ask)(with_key(self.key, &words(template, values))).await? {
            Reply::Error(text) if text.starts_with("ERR RESULT_TOO_LARGE") => Ok(None),
            Reply::Error(text) => bail!(text),
            reply => Ok(Some(reply)),
        }
    }

    async fn ask(&mut self, template: &str, values: &[Bytes]) -> Result<Reply> {
        self.try_ask(template, values)
            .await?
            .with_context(|| format!("the reply to {template} is too large"))
    }

    /// Asks for fewer elements until they fit into a reply.
    async fn page(
        &mut self,
        count: &mut usize,
        template: impl Fn(usize) -> String,
    ) -> Result<Reply> {
        while *count > 1 {
            match self.try_ask(&template(*count), &[]).await? {
                Some(reply) => return Ok(reply),
                None => *count /= 2,
            }
        }
        self.ask(&template(1), &[]).await
    }

    fn add(&mut self, command: &'static str, element: Words) {
        let is_full = self.last_bytes >= BYTES_TARGET;
        let mut last = self
            .commands
            .pop_if(|last| last.len() < WORDS_TARGET && !is_full)
            .unwrap_or_else(|| vec![command.into()]);
        self.last_bytes = if last.len() == 1 { 0 } else { self.last_bytes }
            + element.iter().map(Bytes::len).sum::<usize>();
        last.extend(element);
        self.commands.push(last);
    }

    async fn list(&mut self) -> Result<()> {
        let elements = match self.try_ask("LRANGE 0 -1", &[]).await? {
            Some(whole) => strings(&whole),
            None => self.large_list().await?,
        };
        elements
            .into_iter()
            .for_each(|element| self.add("RPUSH", vec![element]));
        Ok(())
    }

    /// Any change shifts the indexes, so the list must keep its version meanwhile.
    async fn large_list(&mut self) -> Result<Words> {
        for _ in 0..LIST_ATTEMPTS {
            let version = self.ask("WATCH", &[]).await?;
            let mut elements = Words::new();
            let mut count = PAGE_ELEMENTS;
            while let page @ [_, ..] = &strings(
                &self
                    .page(&mut count, |count| {
                        format!("LRANGE {} {}", elements.len(), elements.len() + count - 1)
                    })
                    .await?,
            )[..]
            {
                elements.extend_from_slice(page);
            }
            if self.ask("WATCH", &[]).await? == version {
                return Ok(elements);
            }
        }
        bail!(
            "the list is too large to read at once, and keeps changing: stop its writers for a \
             moment, or export a restored backup"
        )
    }

    /// `order` says how an element's words in the reply become those of the command.
    async fn scan(&mut self, scan: &str, command: &'static str, order: &[usize]) -> Result<()> {
        let mut cursor = Some(Bytes::from("0"));
        while let Some(current) = cursor {
            let step = self
                .ask(&format!("{scan} ? COUNT {PAGE_ELEMENTS}"), &[current])
                .await?;
            let [next, found] = step.elements() else {
                bail!("the reply to {scan} is malformed")
            };
            for element in strings(found).chunks_exact(order.len()) {
                self.add(
                    command,
                    order.iter().map(|at| element[*at].clone()).collect(),
                );
            }
            cursor = next.word().filter(|next| next != "0");
        }
        Ok(())
    }

    /// The groups are read before the entries, so that what happens meanwhile is delivered again
    /// rather than never.
    async fn stream(&mut self) -> Result<()> {
        if self.ask("EXISTS", &[]).await? == Reply::Integer(0) {
            return Ok(());
        }
        let mut groups = Vec::new();
        let mut start = "-".to_owned();
        let mut count = PAGE_ELEMENTS;
        for group in self.ask("XINFO GROUPS", &[]).await?.elements() {
            self.group(group, &mut groups).await?;
        }
        // Nothing else creates a stream that has no entries.
        self.commands.extend(
            ["XGROUP CREATE new 0 MKSTREAM", "XGROUP DESTROY new"]
                .map(|command| words(command, &[])),
        );
        loop {
            let page = self
                .page(&mut count, |count| {
                    format!("XRANGE {start} + COUNT {count}")
                })
                .await?;
            for entry in page.elements() {
                let [Reply::Bulk(id), fields] = entry.elements() else {
                    bail!("the reply to XRANGE is malformed")
                };
                self.commands
                    .push([vec!["XADD".into(), id.clone()], strings(fields)].concat());
                start = format!("({}", id.escape_ascii());
            }
            if page.elements().len() < count {
                break;
            }
        }
        // An entry can be pending although it was deleted. It must exist while it is claimed.
        let mut deleted = std::collections::BTreeSet::from_iter(
            groups
                .iter()
                .filter(|words| words[0] == "XCLAIM")
                .map(|claim| claim[4].clone()),
        );
        self.commands
            .iter()
            .for_each(|add| _ = deleted.remove(&add[1]));
        self.commands.extend(
            deleted
                .iter()
                .map(|id| words("XADD ? deleted 1", std::slice::from_ref(id))),
        );
        self.commands[2..].sort_by_cached_key(|add| {
            Vec::from_iter(
                add[1]
                    .split(|byte| *byte == b'-')
                    .map(|digits| (digits.len(), digits.to_vec())),
            )
        });
        self.commands.extend(
            groups
                .into_iter()
                .chain(deleted.into_iter().map(|id| words("XDEL ?", &[id]))),
        );
        let info = self.ask("XINFO STREAM", &[]).await?;
        let known = Vec::from_iter(
            ["last-generated-id", "entries-added", "max-deleted-entry-id"]
                .iter()
                .filter_map(|name| field(&info, name)),
        );
        self.commands.push(words(
            if known.len() == 3 {
                "XSETID ? ENTRIESADDED ? MAXDELETEDID ?"
            } else {
                "XSETID ?"
            },
            &known,
        ));
        Ok(())
    }

    async fn group(&mut self, group: &Reply, commands: &mut Vec<Words>) -> Result<()> {
        let state = ["name", "last-delivered-id", "entries-read"]
            .map(|name| field(group, name).unwrap_or("-1".into()));
        let name = &state[..1];
        let mut start = "-".to_owned();
        commands.push(words("XGROUP CREATE ? ? ENTRIESREAD ?", &state));
        for consumer in self.ask("XINFO CONSUMERS ?", name).await?.elements() {
            commands.push(words(
                "XGROUP CREATECONSUMER ? ?",
                &[name, field(consumer, "name").as_slice()].concat(),
            ));
        }
        while let page @ [_, ..] = self
            .ask(&format!("XPENDING ? {start} + {PAGE_ELEMENTS}"), name)
            .await?
            .elements()
        {
            for pending in page {
                let Ok([id, consumer, idle_ms, count]) = <[Bytes; 4]>::try_from(strings(pending))
                else {
                    bail!("the reply to XPENDING is malformed")
                };
                start = format!("({}", id.escape_ascii());
                commands.push(words(
                    "XCLAIM ? ? 0 ? IDLE ? RETRYCOUNT ? FORCE JUSTID",
                    &[name[0].clone(), consumer, id, idle_ms, count],
                ));
            }
        }
        Ok(())
    }
}
