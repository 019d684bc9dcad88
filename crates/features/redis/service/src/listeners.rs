//! Finds this node's subscribers who get the messages of a database or a user, whatever their
//! credentials are.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Caller, RedisCountSubscribers, RedisListTopics, RedisTopic};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::names;
use hashbrown::HashMap;
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use crate::backend::Backend;
use crate::channels::{Channels, Family};
use crate::matching::{self, CALLER_STEPS_MAX, FEED_STEPS_MAX, MatchCost, REQUEST_STEPS_MAX};
use crate::tenant::Tenant;

/// What a topic in a list counts as, besides its name.
const TOPIC_BYTES: usize = 16;

#[derive(Default)]
pub(crate) struct Listeners {
    /// By the prefix of the messages that they follow.
    by_feed: Mutex<HashMap<Bytes, LinkedHashMap<Caller, Listener>>>,
    /// Held from checking new patterns until they are added, so that no two take the same room.
    pub(crate) adding_patterns: Mutex<()>,
}

/// A caller who follows messages.
struct Listener {
    channels: Arc<Channels>,
    /// At least 1.
    registrations: usize,
}

impl Listeners {
    /// Returns the channels to which the messages that are published under a hash tag go.
    fn reached_from(&self, prefix: &[u8]) -> Vec<Arc<Channels>> {
        let mut feeds = vec![names::stored(names::MESSAGES, prefix)];
        if names::database_of(prefix).is_some() {
            feeds.push(names::stored(names::MESSAGES, names::ANY_DATABASE));
        }

        let by_feed = self.by_feed.lock();
        let mut reached = Vec::new();
        for listeners in feeds.iter().filter_map(|feed| by_feed.get(feed)) {
            reached.extend(listeners.values().map(|listener| listener.channels.clone()));
        }
        reached
    }

    /// Returns the query's channels with their numbers of subscribers. Fails if the patterns are
    /// too costly to match.
    pub(crate) async fn count(
        &self,
        backend: &dyn Backend,
        query: &RedisCountSubscribers,
    ) -> Result<Vec<RedisTopic>, Failure> {
        let reached = self.reached_from(&query.prefix);
        if query.with_patterns {
            check_matching_cost(&reached, &query.channels)?;
        }

        let mut topics = query.channels.clone();
        for channels in reached {
            let globs = if query.with_patterns {
                channels.names(Family::Pattern)
            } else {
                Vec::new()
            };
            for topic in &mut topics {
                let family = Family::decode(topic.family).unwrap_or(Family::Channel);
                let mut count = channels.count_subscribers(family, &topic.name);
                if family == Family::Channel && !globs.is_empty() {
                    count += channels.count_matching(backend, &globs, &topic.name).await;
                }
                topic.subscribers += count as u64;
                tokio::task::consume_budget().await;
            }
        }
        Ok(topics)
    }

    /// Returns the topics that have subscribers, once for each caller.
    pub(crate) async fn list(
        &self,
        backend: &dyn Backend,
        query: &RedisListTopics,
    ) -> Result<Vec<RedisTopic>, Failure> {
        let families = match Family::decode(query.family) {
            Some(family) => vec![family],
            None => Family::ALL.to_vec(),
        };

        let mut topics = Vec::new();
        let mut bytes = 0;
        for channels in self.reached_from(&query.prefix) {
            for &family in &families {
                for name in matching_names(backend, &channels, family, query).await? {
                    bytes += name.len() + TOPIC_BYTES;
                    check_size(bytes, query)?;
                    topics.push(RedisTopic {
                        family: family.encode(),
                        subscribers: channels.count_subscribers(family, &name) as u64,
                        name,
                    });
                }
            }
        }
        Ok(topics)
    }
}

fn check_matching_cost(reached: &[Arc<Channels>], topics: &[RedisTopic]) -> Result<(), Failure> {
    // Patterns do not apply to shard channels.
    let matched = topics
        .iter()
        .filter(|topic| topic.family != Family::ShardChannel.encode());
    let count = matched.clone().count();
    let bytes: usize = matched.map(|topic| topic.name.len()).sum();

    let steps = reached
        .iter()
        .map(|channels| channels.pattern_cost().steps(count, bytes))
        .sum();
    matching::check_steps("the channels", steps, REQUEST_STEPS_MAX)
}

async fn matching_names(
    backend: &dyn Backend,
    channels: &Channels,
    family: Family,
    query: &RedisListTopics,
) -> Result<Vec<Bytes>, Failure> {
    if let Some(glob) = &query.glob {
        return Ok(matching::filter_names(backend, channels.names(family), glob).await);
    }

    // A list that is certain to be refused is not even copied.
    check_size(channels.count_names(family) * TOPIC_BYTES, query)?;
    Ok(channels.names(family))
}

fn check_size(bytes: usize, query: &RedisListTopics) -> Result<(), Failure> {
    let limit = query.bytes_max as usize;
    Failure::check_size(Reason::ResultTooLarge, "list of channels", bytes, limit)
}

/// Keeps a tenant among the listeners of a feed.
pub(crate) struct Registration {
    tenant: Arc<Tenant>,
    feed_prefix: Bytes,
}

impl Registration {
    pub(crate) fn new(tenant: &Arc<Tenant>, feed_prefix: &Bytes) -> Registration {
        let mut by_feed = tenant.listeners.by_feed.lock();
        let listeners = by_feed.entry(feed_prefix.clone()).or_default();
        let entry = listeners.entry(tenant.backend.caller().clone());
        let listener = entry.or_insert_with(|| Listener {
            channels: Arc::default(),
            registrations: 0,
        });
        // The caller may have a new tenant before the last registration of its old one has ended.
        listener.channels = tenant.channels.clone();
        listener.registrations += 1;

        Registration {
            tenant: tenant.clone(),
            feed_prefix: feed_prefix.clone(),
        }
    }

    /// Refuses further patterns with which a message's receivers could no longer be counted.
    pub(crate) fn check_patterns(&self, globs: &[Bytes]) -> Result<(), Failure> {
        let channels = &self.tenant.channels;
        let mut added = MatchCost::default();
        for glob in globs {
            if channels.count_subscribers(Family::Pattern, glob) == 0 {
                added.include(glob);
            }
        }
        let added_steps = added.steps_for_longest_channel();

        let own_steps = channels.pattern_cost().steps_for_longest_channel() + added_steps;
        matching::check_steps("the caller's patterns", own_steps, CALLER_STEPS_MAX)?;

        let all_steps = self.steps_of_feed() + added_steps;
        matching::check_steps("all subscribers' patterns", all_steps, FEED_STEPS_MAX)
    }

    fn steps_of_feed(&self) -> usize {
        let by_feed = self.tenant.listeners.by_feed.lock();
        let listeners = by_feed
            .get(&self.feed_prefix)
            .expect("a registration keeps its feed's entry");
        listeners
            .values()
            .map(|listener| listener.channels.pattern_cost().steps_for_longest_channel())
            .sum()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let caller = self.tenant.backend.caller();
        let mut by_feed = self.tenant.listeners.by_feed.lock();
        let listeners = by_feed
            .get_mut(&self.feed_prefix)
            .expect("a registration keeps its feed's entry");
        let listener = listeners
            .get_mut(caller)
            .expect("a registration keeps its listener");

        listener.registrations -= 1;
        if listener.registrations == 0 {
            listeners.remove(caller);
        }
        if listeners.is_empty() {
            by_feed.remove(&self.feed_prefix);
        }
    }
}
