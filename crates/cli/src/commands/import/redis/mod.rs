//! Reads the keys of a running Redis, with ordinary commands. Hosted ones allow nothing else.

mod connection;

use std::collections::VecDeque;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use cirrus_proto::routing::key_of_user;
use cirrus_redis_commands::{Reply, names, request};

use self::connection::Connection;
use super::collections::Collection;
use super::everything::Item;
use super::keys::Pair;
use super::source::{Entry, Source};
use crate::collection_dump::dump;
use crate::moments::now_ms;

pub(super) struct Redis {
    connection: Connection,
    /// Those that have not been begun, each with the prefix that its keys get.
    databases: VecDeque<(i64, Bytes)>,
    prefix: Bytes,
    /// `None` between databases.
    cursor: Option<Bytes>,
    /// The keys of the last step with their types. Only a string has its value already.
    found: VecDeque<(String, Pair)>,
    count: u64,
    total: u64,
}

impl Redis {
    pub(super) fn open(url: &str, user: Option<&str>) -> Result<Redis> {
        // No message repeats the URL, which may have a password.
        let url = reqwest::Url::parse(url)
            .ok()
            .filter(|url| matches!(url.scheme(), "redis" | "rediss"));
        let url = url.context(
            "URL: must be redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS",
        )?;
        let only = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
        let only: Option<i64> = only
            .map(str::parse)
            .transpose()
            .context("URL: its path must be the number of a database")?;
        ensure!(
            user.is_none_or(|user| !user.is_empty() && !user.contains('}')),
            "--user: must be a name without a }}"
        );
        let mut connection = Connection::open(&url)?;
        let info = String::from_utf8_lossy(&connection.call(&["INFO"])?.word().unwrap_or_default())
            .into_owned();
        ensure!(
            only.is_some() || info.contains("# Keyspace"),
            "the server does not list its databases: name one in the URL"
        );
        let size = |line: &str| {
            let (index, count) = line
                .strip_prefix("db")?
                .split(',')
                .next()?
                .split_once(":keys=")?;
            index
                .parse::<i64>()
                .ok()
                .zip(count.parse::<u64>().ok())
                .filter(|(index, _)| only.is_none_or(|only| only == *index))
        };
        let (listed, sizes): (Vec<_>, Vec<_>) = info.lines().filter_map(size).unzip();
        let indexes = only.map_or(listed, |only| vec![only]);
        ensure!(
            user.is_none() || indexes.len() <= 1,
            "--user: the server has the databases {indexes:?}; name one in the URL"
        );
        let prefix = |index| match user {
            Some(user) => Ok(key_of_user(user.as_bytes()).into()),
            None if info.contains("cluster_enabled:1") => Ok(Bytes::new()),
            None if index < names::DATABASES => Ok(names::database_prefix(index)),
            None => {
                bail!(
                    "Cirrus has only {} databases: import database {index} by itself, with --user",
                    names::DATABASES
                )
            }
        };
        let databases = indexes
            .into_iter()
            .map(|index| Ok((index, prefix(index)?)))
            .collect::<Result<_>>()?;
        Ok(Redis {
            connection,
            databases,
            prefix: Bytes::new(),
            cursor: None,
            found: VecDeque::new(),
            count: 0,
            total: sizes.iter().sum(),
        })
    }

    fn scan(&mut self, cursor: Bytes) -> Result<()> {
        let step = self
            .connection
            .call(&["SCAN".into(), cursor, "COUNT".into(), "200".into()])?;
        let [next, keys] = step.elements() else {
            bail!("the reply to SCAN is malformed")
        };
        let keys = Vec::from_iter(keys.elements().iter().filter_map(Reply::word));
        let commands = keys.iter().flat_map(|key| {
            ["TYPE", "GET", "PTTL"].map(|name| request::to_bytes(&[name.as_bytes(), key]))
        });
        self.connection.send(&Vec::from_iter(commands).concat())?;
        for key in keys {
            let (value_type, value, ttl_ms) = match [
                self.connection.read()?,
                self.connection.read()?,
                self.connection.read()?,
            ] {
                // It has expired, or was deleted.
                [_, Reply::Null, _] | [_, _, Reply::Integer(-2)] => continue,
                [_, Reply::Bulk(value), Reply::Integer(ttl_ms)] => {
                    ("string".to_owned(), value, ttl_ms)
                }
                [Reply::Status(name), _, Reply::Integer(ttl_ms)] if name != "string" => {
                    (name.escape_ascii().to_string(), Bytes::new(), ttl_ms)
                }
                other => bail!(
                    "key {}: TYPE, GET and PTTL gave {other:?}",
                    key.escape_ascii()
                ),
            };
            let expires_at_ms = u64::try_from(ttl_ms).map_or(0, |ttl_ms| now_ms() + ttl_ms);
            self.found.push_back((
                value_type,
                Pair {
                    key,
                    value,
                    flags: 0,
                    expires_at_ms,
                },
            ));
        }
        self.cursor = next.word().filter(|next| next != "0");
        Ok(())
    }

    fn next_item(&mut self) -> Result<Option<Result<Item, String>>> {
        let (value_type, pair) = loop {
            if let Some(found) = self.found.pop_front() {
                break found;
            } else if let Some(cursor) = self.cursor.take() {
                self.scan(cursor)?;
            } else {
                let Some((index, prefix)) = self.databases.pop_front() else {
                    return Ok(None);
                };
                self.connection.call(&["SELECT", &index.to_string()])?;
                self.prefix = prefix;
                self.cursor = Some("0".into());
            }
        };
        let key = names::stored(&self.prefix, &pair.key);
        let mut is_broken = false;
        if value_type == "string" {
            return Ok(Some(Ok(Item::Key(Pair { key, ..pair }))));
        }
        let ask = async |command: Bytes| {
            self.connection
                .send(&command)
                .and_then(|()| self.connection.read())
                .inspect_err(|_| is_broken = true)
        };
        match futures::executor::block_on(dump(&pair.key, &value_type, ask)) {
            Ok(commands) => Ok(Some(Ok(Item::Collection(Collection {
                key,
                expires_at_ms: pair.expires_at_ms,
                commands,
            })))),
            Err(error) if is_broken => Err(error),
            Err(error) => Ok(Some(Err(format!("{}: {error}", pair.key.escape_ascii())))),
        }
    }
}

impl Source for Redis {
    type Content = Item;
    const HAS_FIXED_ORDER: bool = false;

    fn unit(&self) -> &'static str {
        "key"
    }

    fn next(&mut self) -> Result<Option<Entry<Item>>, String> {
        self.count += 1;
        Ok(self
            .next_item()
            .map_err(|error| format!("{error:#}"))?
            .map(|content| Entry {
                number: self.count,
                content,
            }))
    }

    fn progress(&self) -> (u64, Option<u64>) {
        (self.count, Some(self.total.max(self.count)))
    }
}
