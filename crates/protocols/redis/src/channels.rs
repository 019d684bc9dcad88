//! One caller's subscribers on this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::KeyValuePair;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Error, Reply, names, pattern, request};
use parking_lot::Mutex;

use crate::backend::Backend;
use crate::client::Client;
use crate::command::Command;
use crate::metering::{measured, pause};

/// What a subscription names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Channel,
    Pattern,
    ShardChannel,
}

impl Family {
    pub(crate) const ALL: [Family; 3] = [Family::Channel, Family::Pattern, Family::ShardChannel];

    /// Returns the family of a command with this name in lower case.
    pub(crate) fn of(command: &str) -> Family {
        match command {
            "psubscribe" | "punsubscribe" | "pubsub|numpat" => Family::Pattern,
            "ssubscribe"
            | "sunsubscribe"
            | "spublish"
            | "pubsub|shardchannels"
            | "pubsub|shardnumsub" => Family::ShardChannel,
            _ => Family::Channel,
        }
    }
}

/// The subscribers of each name, by their ids.
type Subscribers = BTreeMap<Bytes, BTreeMap<u64, Arc<Client>>>;

#[derive(Default)]
pub(crate) struct Channels(Mutex<[Subscribers; 3]>);

/// Other tasks get the thread after this many steps of matching.
const STEPS_AT_ONCE: usize = 1 << 16;

/// Keeps the names for which `pair` gives a pattern and a text that match. Clients choose both, so
/// this lets others run.
pub(crate) async fn matching(
    backend: &dyn Backend,
    names: Vec<Bytes>,
    pair: impl Fn(Bytes) -> [Bytes; 2],
) -> Vec<Bytes> {
    let mut found = Vec::new();
    let mut steps = 0;
    for name in names {
        let [glob, text] = pair(name.clone());
        if pattern::matches(&glob, &text) {
            found.push(name);
        }

        steps += 64 + pattern::cost(&glob, &text);
        if steps >= STEPS_AT_ONCE {
            steps = 0;
            pause(backend).await;
        }
    }
    found
}

/// Checks the length of a channel or a pattern, which bounds the time of one match.
pub(crate) fn check_name(name: &[u8]) -> Result<(), Error> {
    let limit = names::CHANNEL_BYTES_MAX;
    if name.len() > limit {
        Err(Failure::too_large(Reason::KeyTooLarge, "channel or pattern", name.len(), limit).into())
    } else {
        Ok(())
    }
}

impl Channels {
    pub(crate) fn add(&self, family: Family, name: Bytes, client: &Arc<Client>) {
        self.0.lock()[family as usize]
            .entry(name)
            .or_default()
            .insert(client.id, client.clone());
    }

    pub(crate) fn remove(&self, family: Family, name: &[u8], client: &Client) {
        let all = &mut self.0.lock()[family as usize];
        if all
            .get_mut(name)
            .is_some_and(|clients| clients.remove(&client.id).is_some() && clients.is_empty())
        {
            all.remove(name);
        }
    }

    fn names(&self, family: Family) -> Vec<Bytes> {
        self.0.lock()[family as usize].keys().cloned().collect()
    }

    fn count(&self, family: Family, name: &[u8]) -> usize {
        self.0.lock()[family as usize]
            .get(name)
            .map_or(0, BTreeMap::len)
    }

    /// Returns the subscriptions that a PUBLISH or an SPUBLISH concerns.
    async fn concerned(&self, backend: &dyn Backend, publish: &Command) -> Vec<(Family, Bytes)> {
        let family = Family::of(publish.spec.name);
        let channel = &publish.words[1];
        let mut found = vec![(family, channel.clone())];
        let globs = if family == Family::Channel {
            self.names(Family::Pattern)
        } else {
            Vec::new()
        };
        if !globs.is_empty() && check_name(channel).is_ok() {
            let globs = measured(
                backend,
                matching(backend, globs, |glob| [glob, channel.clone()]),
            )
            .await;
            found.extend(globs.into_iter().map(|glob| (Family::Pattern, glob)));
        }
        found
    }

    pub(crate) async fn count_receivers(&self, backend: &dyn Backend, publish: &Command) -> usize {
        self.concerned(backend, publish)
            .await
            .iter()
            .map(|(family, name)| self.count(*family, name))
            .sum()
    }

    /// Delivers the message in a changed key, if it has one.
    pub(crate) async fn deliver(&self, backend: &dyn Backend, pair: KeyValuePair) {
        // Other users' names may begin like those of the databases.
        let user = routing_key(&pair.key);
        let is_own =
            backend.caller().only_user == user || names::database_of(&key_of_user(user)).is_some();
        let command = request::take(&mut pair.value.clone())
            .and_then(|words| Command::new((Bytes::new(), words)));
        let Some(publish) = command
            .ok()
            .filter(|command| is_own && command.spec.name.ends_with("publish"))
        else {
            return;
        };
        for (family, name) in self.concerned(backend, &publish).await {
            let head = [["message", "pmessage", "smessage"][family as usize].into()]
                .into_iter()
                .chain((family == Family::Pattern).then(|| name.clone()));
            let message = Reply::Push(
                head.chain(publish.words[1..].iter().cloned())
                    .map(Reply::Bulk)
                    .collect(),
            );
            let mut next_id = 0;
            // Sending under the lock keeps a message from following its client's UNSUBSCRIBE.
            let mut send_next = || {
                let all = self.0.lock();
                let (id, client) = all[family as usize].get(&name)?.range(next_id..).next()?;
                next_id = id + 1;
                client.send(backend, &message);
                Some(())
            };
            while send_next().is_some() {
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Answers PUBSUB.
    pub(crate) async fn describe(
        &self,
        backend: &dyn Backend,
        command: &Command,
    ) -> Result<Reply, Error> {
        let name = command.spec.name;
        let family = Family::of(command.spec.name);
        let words = &command.words[2..];
        if family == Family::Pattern {
            return Ok(self.names(family).len().into());
        } else if name.ends_with("numsub") {
            return Ok(Reply::Array(
                words
                    .iter()
                    .flat_map(|channel| [channel.into(), self.count(family, channel).into()])
                    .collect(),
            ));
        } else if words.len() > 1 {
            return Err(Error::arity(name));
        }
        let glob = words.first().cloned().unwrap_or("*".into());
        check_name(&glob)?;
        Ok(Reply::array(
            matching(backend, self.names(family), |channel| {
                [glob.clone(), channel]
            })
            .await,
        ))
    }
}
