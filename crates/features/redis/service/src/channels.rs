//! One caller's subscribers on this node.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::RedisFamily;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::KeyValuePair;
use cirrus_redis_commands::{Reply, names, request};
use parking_lot::Mutex;

use crate::backend::Backend;
use crate::client::Client;
use crate::command::{Command, Request};
use crate::matching::{self, MatchCost};
use crate::metering::measured;

/// What a subscription names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Channel,
    Pattern,
    ShardChannel,
}

impl Family {
    pub(crate) const ALL: [Family; 3] = [Family::Channel, Family::Pattern, Family::ShardChannel];

    pub(crate) fn encode(self) -> i32 {
        let encoded = match self {
            Family::Channel => RedisFamily::Channel,
            Family::Pattern => RedisFamily::Pattern,
            Family::ShardChannel => RedisFamily::ShardChannel,
        };
        encoded.into()
    }

    pub(crate) fn decode(encoded: i32) -> Option<Family> {
        Family::ALL
            .into_iter()
            .find(|family| family.encode() == encoded)
    }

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

/// One value for each family.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct ByFamily<T> {
    pub(crate) channels: T,
    pub(crate) patterns: T,
    pub(crate) shard_channels: T,
}

impl<T> Index<Family> for ByFamily<T> {
    type Output = T;

    fn index(&self, family: Family) -> &T {
        match family {
            Family::Channel => &self.channels,
            Family::Pattern => &self.patterns,
            Family::ShardChannel => &self.shard_channels,
        }
    }
}

impl<T> IndexMut<Family> for ByFamily<T> {
    fn index_mut(&mut self, family: Family) -> &mut T {
        match family {
            Family::Channel => &mut self.channels,
            Family::Pattern => &mut self.patterns,
            Family::ShardChannel => &mut self.shard_channels,
        }
    }
}

/// A channel or a pattern to which clients can subscribe.
struct Topic {
    family: Family,
    name: Bytes,
}

impl Topic {
    /// Returns what its subscribers get for a PUBLISH or an SPUBLISH.
    fn message(&self, publish: &Command) -> Reply {
        let mut elements: Vec<Reply> = match self.family {
            Family::Channel => vec!["message".into()],
            Family::Pattern => vec!["pmessage".into(), self.name.clone().into()],
            Family::ShardChannel => vec!["smessage".into()],
        };
        elements.extend(publish.arguments().iter().map(Reply::from));
        Reply::Push(elements)
    }
}

/// The subscribers of each name, by their ids. A name without subscribers has no entry.
type Subscribers = BTreeMap<Bytes, BTreeMap<u64, Arc<Client>>>;

#[derive(Default)]
pub(crate) struct Channels {
    subscribers: Mutex<ByFamily<Subscribers>>,
    /// That of all patterns in `subscribers`, under whose lock it changes.
    pattern_cost: Mutex<MatchCost>,
}

impl Channels {
    pub(crate) fn add(&self, family: Family, name: Bytes, client: &Arc<Client>) {
        let mut subscribers = self.subscribers.lock();
        if family == Family::Pattern && !subscribers.patterns.contains_key(&name) {
            self.pattern_cost.lock().include(&name);
        }
        let clients = subscribers[family].entry(name).or_default();
        clients.insert(client.id, client.clone());
    }

    pub(crate) fn remove(&self, family: Family, name: &[u8], client: &Client) {
        let mut subscribers = self.subscribers.lock();
        let Some(clients) = subscribers[family].get_mut(name) else {
            return;
        };

        clients.remove(&client.id);
        if clients.is_empty() {
            subscribers[family].remove(name);
            if family == Family::Pattern {
                self.pattern_cost.lock().exclude(name);
            }
        }
    }

    pub(crate) fn pattern_cost(&self) -> MatchCost {
        *self.pattern_cost.lock()
    }

    pub(crate) fn count_names(&self, family: Family) -> usize {
        self.subscribers.lock()[family].len()
    }

    pub(crate) fn names(&self, family: Family) -> Vec<Bytes> {
        self.subscribers.lock()[family].keys().cloned().collect()
    }

    pub(crate) fn count_subscribers(&self, family: Family, name: &[u8]) -> usize {
        let subscribers = self.subscribers.lock();
        subscribers[family].get(name).map_or(0, BTreeMap::len)
    }

    /// Returns the topics that a PUBLISH or an SPUBLISH concerns: its channel, and the patterns
    /// that match it.
    async fn topics(&self, backend: &dyn Backend, family: Family, channel: &Bytes) -> Vec<Topic> {
        let mut topics = vec![Topic {
            family,
            name: channel.clone(),
        }];

        // Patterns do not apply to shard channels.
        if family != Family::Channel {
            return topics;
        }
        let globs = self.names(Family::Pattern);
        if globs.is_empty() || matching::check_length(channel).is_err() {
            return topics;
        }

        let matched = measured(backend, matching::filter_patterns(backend, &globs, channel)).await;
        for name in matched {
            topics.push(Topic {
                family: Family::Pattern,
                name,
            });
        }
        topics
    }

    /// Counts the subscribers of those of some patterns that match a channel.
    pub(crate) async fn count_matching(
        &self,
        backend: &dyn Backend,
        globs: &[Bytes],
        channel: &[u8],
    ) -> usize {
        let matched = measured(backend, matching::filter_patterns(backend, globs, channel)).await;
        matched
            .iter()
            .map(|glob| self.count_subscribers(Family::Pattern, glob))
            .sum()
    }

    /// Delivers the message in a changed key, if it has one.
    pub(crate) async fn deliver(&self, backend: &dyn Backend, pair: KeyValuePair) {
        let Some(publish) = publish_command_in(backend, &pair) else {
            return;
        };

        let family = Family::of(publish.spec.name);
        for topic in self.topics(backend, family, &publish.words[1]).await {
            let message = topic.message(&publish);
            let mut next_id = 0;
            while let Some(id) = self.send_to_next(backend, &topic, next_id, &message) {
                next_id = id + 1;
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Sends a message to a topic's first subscriber with at least this id, and returns its id.
    fn send_to_next(
        &self,
        backend: &dyn Backend,
        topic: &Topic,
        id_min: u64,
        message: &Reply,
    ) -> Option<u64> {
        // Sending under the lock keeps a message from following its client's UNSUBSCRIBE.
        let subscribers = self.subscribers.lock();
        let clients = subscribers[topic.family].get(&topic.name)?;
        let (id, client) = clients.range(id_min..).next()?;
        client.send(backend, message);
        Some(*id)
    }
}

/// Returns the PUBLISH or SPUBLISH that a changed key holds, if it is meant for this caller.
fn publish_command_in(backend: &dyn Backend, pair: &KeyValuePair) -> Option<Command> {
    // Other users' names may begin like those of the databases.
    let user = routing_key(&pair.key);
    let is_own =
        backend.caller().only_user == user || names::database_of(&key_of_user(user)).is_some();
    if !is_own {
        return None;
    }

    let words = request::take(&mut pair.value.clone()).ok()?;
    let command = Command::new(Request {
        encoded: Bytes::new(),
        words,
    })
    .ok()?;
    command.spec.name.ends_with("publish").then_some(command)
}
