//! Stores Redis's collections. A large one takes several requests, so readers may see it grow.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_client::{Client, ClientError, Failure};
use cirrus_proto::limits::Limits;
use cirrus_redis_commands::Reply;
use futures::{StreamExt as _, stream};

use super::checks::{Checks, checked};
use super::keys::is_refused;
use super::source::{Content, Sink, Stored};
use crate::collection_dump::{BYTES_TARGET, COMMANDS, WORDS_TARGET, Words, execute, with_key};
use crate::moments::now_ms;
use crate::output::cell;

const AT_ONCE: usize = 64;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Collection {
    pub(super) key: Bytes,
    /// Unix time; 0 if it never expires.
    pub(super) expires_at_ms: u64,
    pub(super) commands: Vec<Words>,
}

impl Content for Collection {
    fn bytes(&self) -> usize {
        self.key.len()
            + self
                .commands
                .iter()
                .flatten()
                .map(|word| word.len() + size_of::<Bytes>())
                .sum::<usize>()
    }

    fn name(&self) -> String {
        format!("key {}", cell(&self.key))
    }
}

impl Collection {
    /// A file must not be able to run commands on other keys.
    fn check_commands(&self) -> Result<(), Failure> {
        match self
            .commands
            .iter()
            .all(|words| words.len() > 1 && COMMANDS.iter().any(|name| words[0] == name))
        {
            true => Ok(()),
            false => Err(Failure::invalid_field(
                "commands",
                format!(
                    "each must be one of {}, with arguments",
                    COMMANDS.join(", ")
                ),
            )),
        }
    }
}

impl Sink<Collection> for Checks {
    async fn store(&self, entries: Vec<(u64, Collection)>) -> Result<Stored, ClientError> {
        Ok(checked(entries, |collection| {
            let longest = collection.commands.iter().flatten().map(Bytes::len).max();
            let Limits {
                key_bytes,
                value_bytes,
                ..
            } = Limits::DEFAULT;
            match (collection.key.len(), longest.unwrap_or(0)) {
                (actual, _) if actual > key_bytes => Err(Failure::too_large(
                    cirrus_client::Reason::KeyTooLarge,
                    "key",
                    actual,
                    key_bytes,
                )),
                (_, actual) if actual > value_bytes => Err(Failure::too_large(
                    cirrus_client::Reason::ValueTooLarge,
                    "element",
                    actual,
                    value_bytes,
                )),
                _ => collection.check_commands(),
            }
        }))
    }
}

pub(super) struct Collections {
    pub(super) client: Client,
    pub(super) if_absent: bool,
}

impl Collections {
    async fn run(&self, key: &Bytes, commands: Bytes) -> Result<Reply, ClientError> {
        match execute(&self.client, key, commands).await? {
            Reply::Error(text) => Err(Failure::invalid_field("commands", text).into()),
            reply => Ok(reply),
        }
    }

    async fn store_one(&self, collection: &Collection) -> Result<Stored, ClientError> {
        let Collection {
            key,
            expires_at_ms,
            commands,
        } = collection;
        collection.check_commands()?;
        if (1..=now_ms()).contains(expires_at_ms) {
            return Ok(Stored {
                expired: 1,
                ..Stored::default()
            });
        } else if self.if_absent
            && self.run(key, with_key(key, &["EXISTS".into()])).await? == Reply::Integer(1)
        {
            return Ok(Stored {
                existing: 1,
                ..Stored::default()
            });
        }
        let delete = vec!["DEL".into()];
        let expire = (*expires_at_ms > 0)
            .then(|| vec!["PEXPIREAT".into(), expires_at_ms.to_string().into()]);
        let mut commands = [&delete]
            .into_iter()
            .chain(commands)
            .chain(&expire)
            .peekable();
        while commands.peek().is_some() {
            let mut part = Vec::new();
            let mut words = 0;
            while let Some(command) =
                commands.next_if(|_| part.len() < BYTES_TARGET && words < WORDS_TARGET)
            {
                part.extend(with_key(key, command));
                words += command.len();
            }
            if let Err(error) = self.run(key, part.into()).await {
                // A part must not pass for the whole.
                return self.run(key, with_key(key, &delete)).await.and(Err(error));
            }
        }
        Ok(Stored {
            stored: 1,
            ..Stored::default()
        })
    }
}

impl Sink<Collection> for Collections {
    async fn store(&self, entries: Vec<(u64, Collection)>) -> Result<Stored, ClientError> {
        // SCAN may repeat a key, and the parts of two copies must not mix.
        let last = BTreeMap::from_iter(entries.iter().map(|entry| (&entry.1.key, entry)));
        let mut stored = Stored {
            existing: (entries.len() - last.len()) as u64,
            ..Stored::default()
        };
        let mut outcomes = stream::iter(last.into_values())
            .map(async |entry| (entry, self.store_one(&entry.1).await))
            .buffer_unordered(AT_ONCE);
        while let Some(((number, collection), outcome)) = outcomes.next().await {
            match outcome {
                Ok(one) => stored.add(one),
                Err(error) if is_refused(&error) => stored.refuse(*number, collection, error),
                Err(error) => return Err(error),
            }
        }
        Ok(stored)
    }
}
