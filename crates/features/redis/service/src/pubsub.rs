//! Adds up the subscribers of all nodes, for PUBSUB and for the replies to PUBLISH.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{
    RedisAudience, RedisCountSubscribers, RedisListTopics, RedisTopic,
};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Error, Reply, names};

use crate::channels::Family;
use crate::command::Command;
use crate::session::Session;
use crate::tenant::Tenant;
use crate::{matching, peers};

/// A request with a script carries all subscriptions only if each node's fit into this size.
const AUDIENCE_BYTES_MAX: u64 = 32 << 10;
/// One request counts the subscribers of at most this many channels.
pub(crate) const COUNTED_CHANNELS_MAX: usize = 10_000;
/// The limit for all their names together.
pub(crate) const COUNTED_BYTES_MAX: usize = 1 << 20;

pub(crate) fn topic(family: Family, name: &Bytes) -> RedisTopic {
    RedisTopic {
        family: family.encode(),
        name: name.clone(),
        subscribers: 0,
    }
}

/// Returns the hash tag of a session's messages. Those of a Redis Cluster are in database 0.
fn home(prefix: &Bytes) -> Bytes {
    if prefix.is_empty() {
        names::FIRST_DATABASE
    } else {
        prefix.clone()
    }
}

/// `PUBSUB subcommand [argument ...]`
pub(crate) async fn describe(session: &Session, command: &Command) -> Result<Reply, Error> {
    let prefix = home(&session.prefix);
    // It needs the same right as subscribing.
    let messages = names::stored(names::MESSAGES, &prefix);
    session.backend().check_read(&messages)?;

    let family = Family::of(command.spec.name);
    if command.spec.name.ends_with("numsub") {
        return list_counts(&session.tenant, prefix, family, command.arguments()).await;
    }

    let glob = match command.arguments() {
        [] => None,
        [glob] => {
            matching::check_length(glob)?;
            Some(glob.clone())
        }
        _ => return Err(Error::arity(command.spec.name)),
    };
    let query = RedisListTopics {
        prefix,
        family: family.encode(),
        glob,
        bytes_max: session.backend().limits().call_reply_bytes as u64,
    };
    let topics = list_topics(&session.tenant, query).await?;

    if family == Family::Pattern {
        return Ok(topics.len().into());
    }
    Ok(Reply::array(topics.into_iter().map(|topic| topic.name)))
}

/// `PUBSUB NUMSUB | SHARDNUMSUB [channel ...]`
async fn list_counts(
    tenant: &Tenant,
    prefix: Bytes,
    family: Family,
    channels: &[Bytes],
) -> Result<Reply, Error> {
    let count = channels.len();
    if count > COUNTED_CHANNELS_MAX {
        let problem = format!("{count} channels, above the limit of {COUNTED_CHANNELS_MAX}");
        return Err(Failure::new(Reason::TooManyOperations, problem).into());
    }
    let bytes = channels.iter().map(Bytes::len).sum();
    Failure::check_size(
        Reason::ValueTooLarge,
        "list of channels",
        bytes,
        COUNTED_BYTES_MAX,
    )?;

    let query = RedisCountSubscribers {
        prefix,
        channels: channels.iter().map(|name| topic(family, name)).collect(),
        with_patterns: false,
    };
    let topics = count_on_all_nodes(tenant, query).await?;

    let mut elements = Vec::new();
    for topic in topics {
        elements.push(topic.name.into());
        elements.push(topic.subscribers.into());
    }
    Ok(Reply::Array(elements))
}

/// Returns all subscriptions, unless they are too many to go with a request.
pub(crate) async fn whole_audience(tenant: &Tenant, prefix: &Bytes) -> Option<RedisAudience> {
    let query = RedisListTopics {
        prefix: home(prefix),
        bytes_max: AUDIENCE_BYTES_MAX,
        ..RedisListTopics::default()
    };
    let topics = list_topics(tenant, query).await.ok()?;
    Some(RedisAudience {
        topics,
        is_complete: true,
    })
}

/// Counts the receivers of some channels. Fails if a node refuses to.
pub(crate) async fn audience_of(
    tenant: &Tenant,
    prefix: &Bytes,
    channels: Vec<RedisTopic>,
) -> Result<RedisAudience, Error> {
    let query = RedisCountSubscribers {
        prefix: home(prefix),
        channels: merged(channels),
        with_patterns: true,
    };
    let topics = count_on_all_nodes(tenant, query).await?;
    Ok(RedisAudience {
        topics,
        is_complete: false,
    })
}

async fn count_on_all_nodes(
    tenant: &Tenant,
    query: RedisCountSubscribers,
) -> Result<Vec<RedisTopic>, Error> {
    let mut topics = tenant.listeners.count(&*tenant.backend, &query).await?;
    for response in peers::try_ask(tenant, Kind::CountSubscribers(query)).await? {
        // All nodes keep the query's order.
        for (sum, counted) in topics.iter_mut().zip(response.topics) {
            sum.subscribers += counted.subscribers;
        }
    }
    Ok(topics)
}

async fn list_topics(tenant: &Tenant, query: RedisListTopics) -> Result<Vec<RedisTopic>, Error> {
    let mut topics = tenant.listeners.list(&*tenant.backend, &query).await?;
    for response in peers::try_ask(tenant, Kind::ListTopics(query)).await? {
        topics.extend(response.topics);
    }
    Ok(merged(topics))
}

/// Sorts topics by family and name, and joins equal ones.
fn merged(topics: Vec<RedisTopic>) -> Vec<RedisTopic> {
    let mut sums = BTreeMap::new();
    for topic in topics {
        *sums.entry((topic.family, topic.name)).or_insert(0) += topic.subscribers;
    }
    sums.into_iter()
        .map(|((family, name), subscribers)| RedisTopic {
            family,
            name,
            subscribers,
        })
        .collect()
}
