//! Runs one feed for each shard that has subscribers on this node.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::{Retries, RetryPolicy};
use cirrus_proto::internal::v1::{LogCursor, LogSegment};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::LogTail;
use cirrus_routing::ReplicaReader;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::index::Interest;
use super::shard_feed::{ShardFeed, Subscriber};

/// The pause between two reads of a shard, in which entries gather.
pub(super) const READ_PAUSE: Duration = Duration::from_millis(3);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
const RETRY: RetryPolicy = RetryPolicy::fixed(RETRY_PAUSE).without_margin();
/// After a shard could not be read for this long, the client should try another node.
const FAILING_MAX: Duration = Duration::from_secs(5);
/// After this long without entries, a feed checks that its replica is not cut off.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Returns the pause before a shard is read again, or the failure if it is not worth another
/// attempt. The first failure in a row starts `retries`. They are boxed, since each subscription
/// has them for each of its shards.
pub(super) fn tolerate(
    failure: Failure,
    retries: &mut Option<Box<Retries>>,
) -> Result<Duration, Failure> {
    let retries =
        retries.get_or_insert_with(|| Box::new(RETRY.start_until(Instant::now() + FAILING_MAX)));
    if failure.is_safe_to_retry() && retries.can_retry() {
        Ok(retries.next_pause())
    } else {
        Err(failure)
    }
}

pub(super) struct Feeds {
    reader: Arc<ReplicaReader>,
    /// By shard.
    running: Mutex<BTreeMap<u32, RunningFeed>>,
}

struct RunningFeed {
    /// The branch of the history to which it belongs.
    branch: String,
    /// Its subscribers keep it alive.
    feed: Weak<ShardFeed>,
}

impl Feeds {
    pub(super) fn new(reader: &Arc<ReplicaReader>) -> Feeds {
        Feeds {
            reader: reader.clone(),
            running: Mutex::default(),
        }
    }

    /// Subscribes to a shard's feed, which begins at the cursor if it does not run yet. The cursor
    /// must be a replica's own position, never a client's: a forged one would decide what all later
    /// subscribers see. `branch` is the present one.
    pub(super) fn subscribe(
        &self,
        branch: &str,
        cursor: &LogCursor,
        interest: &Interest,
    ) -> Option<Subscriber> {
        let mut running = self.running.lock();
        if let Some(existing) = running.get(&cursor.shard_id)
            && let Some(feed) = existing.feed.upgrade()
        {
            if existing.branch != branch {
                feed.fail(recovered());
            } else if let Some(subscriber) = feed.subscribe(interest.clone()) {
                return Some(subscriber);
            }
        }

        // The shard has no feed, or one that has ended.
        let feed = ShardFeed::new(*cursor);
        let started = RunningFeed {
            branch: branch.to_owned(),
            feed: Arc::downgrade(&feed),
        };
        running.insert(cursor.shard_id, started);

        let source = Source {
            reader: self.reader.clone(),
            cursor: *cursor,
            tail: None,
        };
        tokio::spawn(source.feed(Arc::downgrade(&feed)));
        feed.subscribe(interest.clone())
    }
}

pub(super) fn recovered() -> Failure {
    Failure::new(
        Reason::HistoryPurged,
        "the cluster was recovered after quorum loss, and may have lost changes that this watch \
         has sent; read the data again, and start a new watch",
    )
}

/// Where a feed's entries come from: from this node's replica as it applies them, or else from the
/// log of another one.
struct Source {
    reader: Arc<ReplicaReader>,
    cursor: LogCursor,
    tail: Option<LogTail>,
}

impl Source {
    /// Runs until the last subscriber has left, the feed is replaced, or the shard cannot be read.
    async fn feed(mut self, feed: Weak<ShardFeed>) {
        let mut retries = None;
        while feed.upgrade().is_some_and(|feed| !feed.has_ended()) {
            let next = self.next().await;
            let Some(feed) = feed.upgrade() else { return };
            match next {
                Ok(segment) => {
                    retries = None;
                    self.cursor.finish(&segment);
                    feed.publish(segment);
                }
                Err(failure) => match tolerate(failure, &mut retries) {
                    Ok(pause) => tokio::time::sleep(pause).await,
                    Err(failure) => return feed.fail(failure),
                },
            }
        }
    }

    /// Returns the next entries, or none after a while.
    async fn next(&mut self) -> Result<LogSegment, Failure> {
        let Source {
            reader,
            cursor,
            tail,
        } = self;
        if let Some(mut open_tail) = tail.take().or_else(|| reader.tail_log(cursor.shard_id)) {
            match tokio::time::timeout(SILENCE_MAX, open_tail.next(cursor)).await {
                Ok(Ok(Some(segment))) => {
                    *tail = Some(open_tail);
                    return Ok(segment);
                }
                // The replica was silent. The next call asks for a new tail, which it only gets if
                // the replica still follows its leader.
                Err(_) => return Ok(LogSegment::empty_at(cursor)),
                // Another replica may have what this one lacks.
                Ok(Ok(None) | Err(_)) => {}
            }
        }

        tokio::time::sleep(READ_PAUSE).await;
        let applied_index = reader.await_log(cursor, cursor.index + 1).await?.index;
        if applied_index > cursor.index {
            reader.read_replicas(cursor).await
        } else {
            Ok(LogSegment::empty_at(cursor))
        }
    }
}
