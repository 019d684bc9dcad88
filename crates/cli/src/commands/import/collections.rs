//! Stores Redis's collections. A large one takes several requests, so readers may see it grow.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cirrus_client::{Client, ClientError, Failure};
use cirrus_redis_commands::Reply;
use futures::{StreamExt as _, stream};

use super::checks::{Checks, check_each, check_key_size, check_value_size};
use super::keys::is_refused;
use super::source::{Content, Effect, Sink, Stored};
use crate::collection_dump::{BYTES_TARGET, COMMANDS, WORDS_TARGET, Words, execute, with_key};
use crate::moments::now_ms;
use crate::output::cell;

/// Number of collections that are stored at the same time.
const AT_ONCE: usize = 64;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Collection {
    pub(super) key: Bytes,
    /// Unix time; 0 if it never expires.
    pub(super) expires_at_ms: u64,
    /// The commands that build the collection, without their key.
    pub(super) commands: Vec<Words>,
}

impl Content for Collection {
    fn bytes(&self) -> usize {
        let words = self.commands.iter().flatten();
        let command_bytes: usize = words.map(|word| word.len() + size_of::<Bytes>()).sum();
        self.key.len() + command_bytes
    }

    fn name(&self) -> String {
        format!("key {}", cell(&self.key))
    }
}

impl Collection {
    /// Checks that all commands are of the kinds that a dump has. A file must not be able to run
    /// commands on other keys.
    fn check_commands(&self) -> Result<(), Failure> {
        for words in &self.commands {
            let is_allowed = words.len() > 1 && COMMANDS.iter().any(|name| words[0] == name);
            if !is_allowed {
                let names = COMMANDS.join(", ");
                let problem = format!("each must be one of {names}, with arguments");
                return Err(Failure::invalid_field("commands", problem));
            }
        }
        Ok(())
    }

    /// Checks the collection as far as a dry run can.
    fn check(&self) -> Result<(), Failure> {
        check_key_size(self.key.len())?;
        let longest_word = self.commands.iter().flatten().map(Bytes::len).max();
        check_value_size("element", longest_word.unwrap_or(0))?;
        self.check_commands()
    }

    fn expires(&self) -> bool {
        self.expires_at_ms != 0
    }
}

impl Sink<Collection> for Checks {
    async fn store(&self, entries: Vec<(u64, Collection)>) -> Result<Stored, ClientError> {
        Ok(check_each(entries, Collection::check))
    }
}

pub(super) struct Collections {
    pub(super) client: Client,
    pub(super) if_absent: bool,
}

impl Collections {
    /// Runs commands in RESP as one unit, and returns the last reply. Fails if a reply is an error.
    async fn run(&self, key: &Bytes, commands: Bytes) -> Result<Reply, ClientError> {
        match execute(&self.client, key, commands).await? {
            Reply::Error(text) => Err(Failure::invalid_field("commands", text).into()),
            reply => Ok(reply),
        }
    }

    async fn store_one(&self, collection: &Collection) -> Result<Effect, ClientError> {
        collection.check_commands()?;
        if collection.expires() && collection.expires_at_ms <= now_ms() {
            return Ok(Effect::Expired);
        }
        if self.if_absent && self.exists(&collection.key).await? {
            return Ok(Effect::Existing);
        }

        self.replace(collection).await?;
        Ok(Effect::Written)
    }

    async fn exists(&self, key: &Bytes) -> Result<bool, ClientError> {
        let reply = self.run(key, with_key(key, &["EXISTS".into()])).await?;
        Ok(reply == Reply::Integer(1))
    }

    /// Deletes what the key holds, builds the collection, and sets its expiry.
    async fn replace(&self, collection: &Collection) -> Result<(), ClientError> {
        let key = &collection.key;
        let delete: Words = vec!["DEL".into()];
        let expiry = collection.expires_at_ms.to_string();
        let expire: Words = vec!["PEXPIREAT".into(), expiry.into()];

        let mut commands = VecDeque::from([&delete]);
        commands.extend(collection.commands.iter());
        if collection.expires() {
            commands.push_back(&expire);
        }

        while !commands.is_empty() {
            let part = take_part(key, &mut commands);
            if let Err(error) = self.run(key, part).await {
                // Delete the earlier parts, so that nobody takes them for the whole collection.
                self.run(key, with_key(key, &delete)).await?;
                return Err(error);
            }
        }
        Ok(())
    }
}

/// Takes the commands for the next request, and returns them in RESP.
fn take_part(key: &Bytes, commands: &mut VecDeque<&Words>) -> Bytes {
    let mut part: Vec<u8> = Vec::new();
    let mut words = 0;
    while part.len() < BYTES_TARGET && words < WORDS_TARGET {
        let Some(command) = commands.pop_front() else {
            break;
        };
        part.extend_from_slice(&with_key(key, command));
        words += command.len();
    }
    part.into()
}

impl Sink<Collection> for Collections {
    async fn store(&self, entries: Vec<(u64, Collection)>) -> Result<Stored, ClientError> {
        // SCAN may repeat a key, and the parts of two copies must not mix. So only the last copy is
        // stored, and the others count as existing.
        let mut last_copies = BTreeMap::new();
        for (number, collection) in &entries {
            last_copies.insert(&collection.key, (*number, collection));
        }
        let mut stored = Stored {
            existing: (entries.len() - last_copies.len()) as u64,
            ..Stored::default()
        };

        let mut outcomes = stream::iter(last_copies.into_values())
            .map(|(number, collection)| async move {
                let outcome = self.store_one(collection).await;
                (number, collection, outcome)
            })
            .buffer_unordered(AT_ONCE);
        while let Some((number, collection, outcome)) = outcomes.next().await {
            match outcome {
                Ok(effect) => stored.count(effect),
                Err(error) if is_refused(&error) => stored.refuse(number, collection, error),
                Err(error) => return Err(error),
            }
        }
        Ok(stored)
    }
}
