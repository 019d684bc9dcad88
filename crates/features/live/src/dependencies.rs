//! Follows the changes of what a query has read: one feed for each user, database, or prefix of
//! many users' keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_gateway::Meter;
use cirrus_history::metered;
use cirrus_kv::tables::DatabaseId;
use cirrus_kv::transactions::Footprint;
use cirrus_limiter::{Permit, Tenant};
use cirrus_proto::internal::v1::{KeyRange, ReadSet};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{Change, FollowRequest, FollowResponse, SqlDatabase};
use cirrus_proto::{Failure, Reason};
use cirrus_sql_evaluator::{database_id, database_message};
use futures::stream::{self, AbortHandle, BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};

use super::Services;

/// Maximum number of feeds of one query.
const FEEDS_MAX: usize = cirrus_evaluator::READ_USERS_MAX;
/// The longest user or prefix for which there is a feed.
const NAME_BYTES_MAX: usize = 4096;
const OPENED_AT_ONCE: usize = 16;
/// A run begins after this many messages were dropped, even if more keep coming.
const SKIPPED_MAX: usize = 1000;

/// The data whose changes one feed reports.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    User(Bytes),
    Prefix(Bytes),
    Database(DatabaseId),
}

impl Source {
    /// Returns the user who has all keys of a range, or else the prefix that its bounds share.
    fn of_range(KeyRange { start, end }: &KeyRange) -> Source {
        // An empty end means that the range has none.
        let upper_bound = if end.is_empty() { None } else { Some(&end[..]) };
        if let Some(user) = Footprint::of_scan(start, upper_bound).users.pop_first() {
            return Source::User(user);
        }

        let byte_pairs = start.iter().zip(end);
        let common_length = byte_pairs.take_while(|(one, other)| one == other).count();
        Source::Prefix(start.slice(..common_length))
    }

    fn request(&self) -> FollowRequest {
        match self {
            // The name is too long for a filter, so follow all changes. `concerns` ignores those
            // that do not affect the query.
            Source::User(name) | Source::Prefix(name) if name.len() > NAME_BYTES_MAX => {
                FollowRequest::default()
            }
            Source::User(user) => FollowRequest {
                user: user.clone(),
                ..FollowRequest::default()
            },
            Source::Prefix(prefix) => FollowRequest {
                prefix: prefix.clone(),
                ..FollowRequest::default()
            },
            Source::Database(id) => FollowRequest {
                database: Some(database_message(id)),
                ..FollowRequest::default()
            },
        }
    }
}

/// Returns the feeds that together report every change of what was read.
fn sources_of(reads: &ReadSet) -> BTreeSet<Source> {
    let mut sources = BTreeSet::new();
    for key in &reads.keys {
        sources.insert(Source::User(Bytes::copy_from_slice(routing_key(key))));
    }
    sources.extend(reads.users.iter().cloned().map(Source::User));
    sources.extend(reads.ranges.iter().map(Source::of_range));

    for database in &reads.databases {
        // A user's feed also reports the changes of that user's databases.
        if !sources.contains(&Source::User(database.user.clone())) {
            sources.insert(Source::Database(database_id(database)));
        }
    }
    sources
}

/// Whether a change touches what was read. The keys and users in `reads` are sorted.
fn concerns(change: &Change, reads: &ReadSet) -> bool {
    for changed in &change.keys {
        if let Some(pair) = &changed.pair
            && was_key_read(&pair.key, reads)
        {
            return true;
        }
    }
    for changed in &change.databases {
        if let Some(database) = &changed.database
            && (reads.databases.contains(database) || is_among(&database.user, &reads.users))
        {
            return true;
        }
    }
    false
}

/// Whether a key was read by itself, with all of its user's data, or in a range.
fn was_key_read(key: &Bytes, reads: &ReadSet) -> bool {
    if is_among(key, &reads.keys) || is_among(routing_key(key), &reads.users) {
        return true;
    }
    // An empty end means that the range has none.
    reads
        .ranges
        .iter()
        .any(|KeyRange { start, end }| start <= key && (end.is_empty() || key < end))
}

fn is_among(name: &[u8], sorted: &[Bytes]) -> bool {
    sorted.binary_search_by(|entry| entry[..].cmp(name)).is_ok()
}

struct Feed {
    stop: AbortHandle,
    /// The first feed counts together with the subscriber.
    _permit: Option<Permit>,
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.stop.abort();
    }
}

/// What the last run has read, and the feeds that report its changes.
pub(crate) struct Dependencies {
    reads: ReadSet,
    feeds: BTreeMap<Source, Feed>,
    messages: SelectAll<BoxStream<'static, Result<FollowResponse, Source>>>,
}

impl Dependencies {
    pub(crate) fn new(reads: ReadSet) -> Dependencies {
        Dependencies {
            reads,
            feeds: BTreeMap::new(),
            messages: SelectAll::new(),
        }
    }

    pub(crate) fn databases(&self) -> &[SqlDatabase] {
        &self.reads.databases
    }

    /// Replaces the dependencies with what a run has read, and closes the feeds that are no longer
    /// needed. Returns whether all needed feeds were open during that run. If not, a change may
    /// have been missed.
    pub(crate) fn replace(&mut self, mut reads: ReadSet, limits: &SqlLimits) -> bool {
        // A procedure may try names that nothing can have, and catch the error.
        reads
            .databases
            .retain(|database| database_id(database).check(limits).is_ok());
        reads.users.retain(|user| !user.is_empty());

        let sources = sources_of(&reads);
        // If the run has read nothing, the previous feeds stay open, since their messages also make
        // the runner check the catalog for changes.
        if sources.is_empty() {
            return true;
        }

        self.feeds.retain(|source, _| sources.contains(source));
        self.reads = reads;
        self.feeds.len() == sources.len()
    }

    /// Opens the feeds that are missing.
    ///
    /// # Errors
    /// RESULT_TOO_LARGE if there would be too many; TOO_MANY_REQUESTS, SHARE_EXCEEDED; those of the
    /// change feed.
    pub(crate) async fn open(
        &mut self,
        services: &Services,
        meter: &Meter,
        tenant: Tenant,
    ) -> Result<(), Failure> {
        let sources = sources_of(&self.reads);
        if sources.len() > FEEDS_MAX {
            let text = format!(
                "the live query reads the data of more than {FEEDS_MAX} users, which is the limit; \
                 split it into smaller queries"
            );
            return Err(Failure::new(Reason::ResultTooLarge, text).with("limit", FEEDS_MAX));
        }

        let open = |source: Source| async move {
            let has_databases = true;
            let following =
                services
                    .feed
                    .follow(source.request(), has_databases, None, Box::new(|| true));
            Ok::<_, Failure>((source, meter.measure_future(following).await?))
        };
        let missing: Vec<_> = sources
            .into_iter()
            .filter(|source| !self.feeds.contains_key(source))
            .map(open)
            .collect();

        let mut opening = stream::iter(missing).buffer_unordered(OPENED_AT_ONCE);
        while let Some((source, subscription)) = opening.try_next().await? {
            // The first feed counts together with the subscriber.
            let _permit = if self.feeds.is_empty() {
                None
            } else {
                Some(services.watchers.try_acquire(tenant)?)
            };

            // A feed that fails yields its source, so that `next` knows which one to remove.
            let failed_source = source.clone();
            let messages = metered(subscription, meter.clone())
                .map_ok(|metered| metered.message)
                .map_err(move |failure| {
                    tracing::debug!(%failure, "a live query opens its feed again");
                    failed_source.clone()
                });
            let (messages, stop) = stream::abortable(messages);
            self.messages.push(messages.boxed());
            self.feeds.insert(source, Feed { stop, _permit });
        }
        Ok(())
    }

    /// Waits for a message of any feed, which comes every few seconds. Returns whether the query
    /// must run again.
    pub(crate) async fn next(&mut self) -> bool {
        match self.messages.next().await {
            Some(Ok(message)) => message
                .changes
                .iter()
                .any(|change| concerns(change, &self.reads)),
            Some(Err(failed)) => {
                // A change may have been missed. The next run opens the feed again.
                self.feeds.remove(&failed);
                true
            }
            // Without any feed, no change is ever reported.
            None => std::future::pending().await,
        }
    }

    /// Drops the messages that have arrived, since the run that is about to begin sees their
    /// changes.
    pub(crate) fn skip_arrived(&mut self) {
        for _ in 0..SKIPPED_MAX {
            if self.next().now_or_never().is_none() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::{ChangedDatabase, ChangedKey, KeyValuePair};

    use super::*;

    fn database(user: &'static str, dbname: &str) -> SqlDatabase {
        SqlDatabase {
            dbfile: 0,
            user: user.into(),
            dbname: dbname.to_owned(),
        }
    }

    fn reads() -> ReadSet {
        let range = |start: &'static str, end: &'static str| KeyRange {
            start: start.into(),
            end: end.into(),
        };
        ReadSet {
            keys: vec!["{ada}a".into(), "{ada}b".into()],
            users: vec!["eve".into()],
            ranges: vec![range("{bob}x", "{bob}y"), range("order1", "order5")],
            databases: vec![database("ada", "notes"), database("dan", "notes")],
            ..ReadSet::default()
        }
    }

    #[test]
    fn a_user_has_one_feed_for_keys_ranges_and_databases() {
        let expected = [
            Source::User("ada".into()),
            Source::User("bob".into()),
            Source::User("eve".into()),
            Source::Prefix("order".into()),
            Source::Database(DatabaseId::new(0, "dan", "notes")),
        ];
        assert!(sources_of(&reads()) == expected.into());
    }

    #[test]
    fn only_a_change_of_what_was_read_counts() {
        let of_key = |key: &'static str| {
            let pair = Some(KeyValuePair {
                key: key.into(),
                ..KeyValuePair::default()
            });
            concerns(
                &Change {
                    keys: vec![ChangedKey {
                        pair,
                        removed: true,
                    }],
                    ..Change::default()
                },
                &reads(),
            )
        };
        assert_eq!(
            ["{ada}b", "{eve}z", "{bob}x1", "order4"].map(of_key),
            [true; 4]
        );
        assert_eq!(
            ["{ada}c", "{bob}y", "order5", "dan"].map(of_key),
            [false; 4]
        );
        let of_database = |user, dbname| {
            let databases = vec![ChangedDatabase {
                database: Some(database(user, dbname)),
                ..ChangedDatabase::default()
            }];
            concerns(
                &Change {
                    databases,
                    ..Change::default()
                },
                &reads(),
            )
        };
        assert_eq!(
            [
                of_database("ada", "notes"),
                of_database("eve", "x"),
                of_database("ada", "x")
            ],
            [true, true, false]
        );
    }
}
