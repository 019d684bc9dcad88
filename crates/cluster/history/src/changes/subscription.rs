//! Follows the data shards for one client.
//!
//! On each shard, a subscription reads the log or the archive until it has caught up, and then
//! takes its entries from the shard's feed. It waits for all its shards at once, but only takes
//! entries when its client has taken the last message. A slow client therefore holds nobody up: it
//! falls behind, and reads the log again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cirrus_encryption::Keys;
use cirrus_platform::retry::Retries;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::LogCursor;
use cirrus_proto::v1::{Change, FollowResponse};
use cirrus_routing::{ClusterView, ReplicaReader};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::time::Instant;

use super::feeds::{Feeds, READ_PAUSE, RETRY_PAUSE, recovered, tolerate};
use super::filter::Filter;
use super::position;
use super::shard_feed::Subscriber;
use super::unsent::{Entries, Ticket, Unsent, memory_bytes};
use crate::backup::archiver::Archivers;
use crate::log_reader::LogReader;

const BATCH_CHANGES_MAX: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// The maximum size of the changes in a message while there is no room for large ones.
const SMALL_BATCH_BYTES: usize = 2048;
/// How often a subscription without changes reports its position.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The interval is this long for each subscription on the node, so that a node sends a few hundred
/// of these reports a second.
const PROGRESS_INTERVAL_EACH: Duration = Duration::from_millis(3);

/// About the processor time that reading and decoding the log takes, for each byte of its entries
/// in memory.
const READ_BYTE_NS: u64 = 4;
/// After this much of it, a message is sent even without changes, so that the stream's user pays
/// before it goes on.
const UNPAID_MAX: Duration = Duration::from_millis(4);

/// Tells whether the client's connection has room for a large message.
pub type HasRoom = Box<dyn Fn() -> bool + Send + Sync>;

/// What all subscriptions of a node share.
pub(super) struct Sources {
    pub(super) keys: Keys,
    pub(super) cluster: Arc<ClusterView>,
    pub(super) reader: Arc<ReplicaReader>,
    pub(super) archivers: Arc<Archivers>,
    feeds: Feeds,
    unsent: Arc<Unsent>,
    subscriptions: AtomicU32,
}

impl Sources {
    pub(super) fn new(
        keys: Keys,
        cluster: &Arc<ClusterView>,
        reader: &Arc<ReplicaReader>,
        archivers: &Arc<Archivers>,
    ) -> Arc<Sources> {
        metrics::describe_gauge!("cirrus_watchers", "Open streams of changes");
        metrics::describe_counter!(
            "cirrus_watcher_log_reads_total",
            "Reads of the log or the archive for streams of changes that are behind"
        );
        let cluster = cluster.clone();
        let reader = reader.clone();
        let archivers = archivers.clone();
        Arc::new(Sources {
            keys,
            cluster,
            feeds: Feeds::new(&reader),
            reader,
            archivers,
            unsent: Default::default(),
            subscriptions: Default::default(),
        })
    }

    /// Names the history in which this cluster's log indexes have their meaning.
    pub(super) fn branch(&self) -> Result<String, Failure> {
        let cluster_id = &self.cluster.require_info()?.cluster_id;
        Ok(match self.cluster.history_id_and_recoveries()? {
            // The positions that an earlier version has sent stay valid.
            (0, recoveries) => format!("{cluster_id:.8}.{recoveries}"),
            (history_id, recoveries) => format!("{cluster_id:.8}.{recoveries}.{history_id:x}"),
        })
    }
}

/// Where a subscription begins.
#[derive(Default)]
pub(super) struct Beginning {
    pub(super) cursors: Vec<LogCursor>,
    /// Whether the cursors are at the ends of the logs.
    pub(super) is_now: bool,
    /// Earlier changes are left out.
    pub(super) since_ms: u64,
    /// For the first message.
    pub(super) begins_at_ms: u64,
}

/// The state of one stream of changes.
pub struct Subscription {
    sources: Arc<Sources>,
    filter: Filter,
    branch: String,
    since_ms: u64,
    batch_size: usize,
    until_now: bool,
    has_room: HasRoom,
    /// Set until the first message is sent.
    begins_at_ms: Option<u64>,
    shards: BTreeMap<u32, Followed>,
    /// Has a future for each shard, apart from the one that is `sending`.
    waiting: FuturesUnordered<BoxFuture<'static, (u32, Ready)>>,
    /// The shard of which only some entries fitted into the last message, and the others.
    sending: Option<(u32, Ticket)>,
    /// Whether the next of these changes is too large to be sent without room.
    needs_room: bool,
    reader: LogReader,
    unpaid: Duration,
}

#[derive(Default)]
struct Followed {
    cursor: LogCursor,
    /// Set once the subscription has caught up with the shard.
    subscriber: Option<Subscriber>,
    /// With `until_now`: the last entry to read, once it is known.
    last_index: Option<u64>,
    /// Set while the shard cannot be read.
    retries: Option<Box<Retries>>,
}

/// Where a shard's next entries are.
enum Ready {
    Feed,
    /// Has a replica's position; `None` if it has not applied the entry that was waited for.
    Log(Result<Option<LogCursor>, Box<Failure>>),
}

impl Subscription {
    pub(super) fn new(
        sources: &Arc<Sources>,
        filter: Filter,
        branch: String,
        beginning: Beginning,
        (batch_size, until_now): (u32, bool),
        has_room: HasRoom,
    ) -> Subscription {
        sources.subscriptions.fetch_add(1, Ordering::Relaxed);
        metrics::gauge!("cirrus_watchers").increment(1);
        let mut subscription = Subscription {
            sources: sources.clone(),
            filter,
            branch,
            since_ms: beginning.since_ms,
            batch_size: if batch_size == 0 {
                BATCH_CHANGES_MAX
            } else {
                BATCH_CHANGES_MAX.min(batch_size as usize)
            },
            until_now,
            has_room,
            begins_at_ms: Some(beginning.begins_at_ms),
            shards: BTreeMap::new(),
            waiting: FuturesUnordered::new(),
            sending: None,
            needs_room: false,
            reader: LogReader::new(&sources.cluster, &sources.reader, &sources.archivers),
            unpaid: Duration::ZERO,
        };
        beginning
            .cursors
            .into_iter()
            .for_each(|cursor| subscription.add(cursor, beginning.is_now));
        subscription
    }

    /// Returns after how long without changes the stream reports its position: a second, or up to
    /// 30 on a node with many streams.
    pub fn progress_interval(&self) -> Duration {
        let interval = PROGRESS_INTERVAL_EACH * self.sources.subscriptions.load(Ordering::Relaxed);
        interval.clamp(PROGRESS_INTERVAL_MIN, PROGRESS_INTERVAL_MAX)
    }

    /// Returns about the processor time that other tasks and nodes have spent on reading the log
    /// for this stream since the last call.
    pub fn take_read_time(&mut self) -> Duration {
        std::mem::take(&mut self.unpaid)
    }

    /// Returns the next message, which has no changes if there were none for
    /// [`Self::progress_interval`]. Returns `None` at the end.
    ///
    /// # Errors
    /// HISTORY_PURGED, ARCHIVE_DAMAGED; NO_LEADER or ARCHIVE_UNAVAILABLE if that lasts.
    pub async fn next(&mut self) -> Result<Option<FollowResponse>, Failure> {
        if let Some(begins_at_ms) = self.begins_at_ms.take() {
            return Ok(Some(FollowResponse {
                begins_at_ms,
                ..self.message(Vec::new())?
            }));
        }
        // Streams that were opened together must not report together.
        let reports_at = Instant::now()
            + self
                .progress_interval()
                .mul_f32(rand::random_range(0.75..=1.0));
        let mut changes = Vec::new();
        let unpaid_max = self.unpaid + UNPAID_MAX;
        while changes.is_empty() && Instant::now() < reports_at && self.unpaid < unpaid_max {
            if self.needs_room && !(self.has_room)() {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            self.needs_room = false;
            if let Some((shard_id, ticket)) = self.sending.take() {
                match ticket.redeem() {
                    Some((entries, bytes)) => changes = self.take_changes(entries, Some(bytes))?,
                    None => self.wait_for(shard_id, Duration::ZERO),
                }
                continue;
            }
            let entries = match tokio::time::timeout_at(reports_at, self.waiting.next()).await {
                Ok(Some((shard_id, Ready::Feed))) => self.read_feed(shard_id)?,
                // Boxed, since each idle stream would otherwise keep the memory for this future.
                Ok(Some((shard_id, Ready::Log(applied)))) => {
                    Box::pin(self.read_log(shard_id, applied)).await?
                }
                Ok(None) => return Ok(None),
                Err(_) => break,
            };
            changes = entries
                .map(|entries| self.take_changes(entries, None))
                .transpose()?
                .unwrap_or_default();
        }
        self.message(changes).map(Some)
    }

    fn check_branch(&self) -> Result<(), Failure> {
        if self.sources.branch()? == self.branch {
            Ok(())
        } else {
            Err(recovered())
        }
    }

    fn message(&mut self, changes: Vec<Change>) -> Result<FollowResponse, Failure> {
        for Followed {
            cursor, subscriber, ..
        } in self.shards.values_mut()
        {
            subscriber
                .iter()
                .for_each(|subscriber| subscriber.skip(cursor));
        }
        self.check_branch()?;
        let cursors = self.shards.values().map(|followed| followed.cursor);
        Ok(FollowResponse {
            changes,
            position: position::encode(&self.branch, cursors, self.since_ms),
            begins_at_ms: 0,
        })
    }

    fn add(&mut self, cursor: LogCursor, is_at_end: bool) {
        if self.shards.contains_key(&cursor.shard_id) {
            return;
        }
        let subscriber = is_at_end.then(|| self.subscribe(&cursor)).flatten();
        self.shards.insert(
            cursor.shard_id,
            Followed {
                cursor,
                subscriber,
                ..Followed::default()
            },
        );
        self.wait_for(cursor.shard_id, Duration::ZERO);
    }

    fn subscribe(&self, cursor: &LogCursor) -> Option<Subscriber> {
        (!self.until_now).then(|| {
            self.sources
                .feeds
                .subscribe(&self.branch, cursor, &self.filter.interest())
        })?
    }

    /// Waits for a shard's next entries, unless the stream needs no more of them.
    fn wait_for(&mut self, shard_id: u32, pause: Duration) {
        let Some(Followed {
            cursor,
            subscriber,
            last_index,
            ..
        }) = self.shards.get(&shard_id)
        else {
            return;
        };
        if last_index.is_some_and(|last| last <= cursor.index) {
            return;
        }
        let ready = match subscriber {
            Some(subscriber) if subscriber.covers(cursor) => subscriber
                .wait(cursor)
                .map(move |()| (shard_id, Ready::Feed))
                .boxed(),
            _ => {
                // The first read needs no new entry. It checks that the cursor fits the log, which
                // a feed cannot.
                let index = cursor.index + u64::from(subscriber.is_some() || last_index.is_some());
                let reader = self.sources.reader.clone();
                let cursor = *cursor;
                let needs_end = self.until_now && last_index.is_none();
                Box::pin(async move {
                    // A stream that ends by itself needs no feed, and so no position to begin one.
                    let own = LogCursor {
                        index,
                        ..LogCursor::default()
                    };
                    let applied = if needs_end {
                        Ok(own)
                    } else {
                        reader.await_log(&cursor, index).await
                    };
                    let reached =
                        applied.map(|applied| (applied.index >= index).then_some(applied));
                    (shard_id, Ready::Log(reached.map_err(Box::new)))
                })
            }
        };
        self.waiting.push(if pause.is_zero() {
            ready
        } else {
            tokio::time::sleep(pause).then(|()| ready).boxed()
        });
    }

    /// Returns a shard's next entries, or else waits for the shard again.
    fn read_feed(&mut self, shard_id: u32) -> Result<Option<Entries>, Failure> {
        let Some(Followed {
            cursor, subscriber, ..
        }) = self.shards.get_mut(&shard_id)
        else {
            return Ok(None);
        };
        match subscriber
            .as_ref()
            .map(|subscriber| subscriber.entries_after(cursor))
        {
            Some(Ok(Some(entries))) => return Ok(Some(entries)),
            // The feed has tried for long enough.
            Some(Err(failure)) if failure.is_safe_to_retry() => return Err(failure),
            // The archive may have what the logs have lost.
            Some(Err(_)) => *subscriber = None,
            Some(Ok(None)) | None => {}
        }
        self.wait_for(shard_id, Duration::ZERO);
        Ok(None)
    }

    /// Like [`Self::read_feed`]. Subscribes to the feed if the entries reach up to `applied`.
    async fn read_log(
        &mut self,
        shard_id: u32,
        applied: Result<Option<LogCursor>, Box<Failure>>,
    ) -> Result<Option<Entries>, Failure> {
        let Some(followed) = self.shards.get_mut(&shard_id) else {
            return Ok(None);
        };
        let read = async {
            if self.until_now && followed.last_index.is_none() {
                followed.last_index =
                    Some(self.sources.reader.log_end_after(&followed.cursor).await?);
            }
            let Some(applied) = applied.map_err(|failure| *failure)? else {
                return Ok(None);
            };
            metrics::counter!("cirrus_watcher_log_reads_total").increment(1);
            Ok(Some((
                self.reader.read(&followed.cursor, self.since_ms).await?,
                applied,
            )))
        };
        let read = match read.await {
            Ok(read) => {
                followed.retries = None;
                read
            }
            Err(failure) => {
                let pause = tolerate(failure, &mut followed.retries)?;
                self.wait_for(shard_id, pause);
                return Ok(None);
            }
        };
        let has_subscriber = followed.subscriber.is_some();
        let Some((segment, applied)) = read else {
            self.wait_for(shard_id, RETRY_PAUSE);
            return Ok(None);
        };
        self.check_branch()?;
        self.unpaid += Duration::from_nanos(
            READ_BYTE_NS * segment.entries.iter().map(memory_bytes).sum::<usize>() as u64,
        );
        if segment.last_index >= applied.index && !has_subscriber {
            let subscriber = self.subscribe(&applied);
            self.shards
                .entry(shard_id)
                .and_modify(|followed| followed.subscriber = subscriber);
        }
        Ok(Some(segment.into()))
    }

    /// Takes the next changes from entries that were read, and moves their shard's cursor past
    /// them. `size` is theirs, if it is known.
    fn take_changes(
        &mut self,
        mut unsent: Entries,
        size: Option<usize>,
    ) -> Result<Vec<Change>, Failure> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let has_room = (self.has_room)();
        let shard_id = unsent.end.shard_id;
        let Some(mut cursor) = self.shards.get(&shard_id).map(|followed| followed.cursor) else {
            return Ok(changes);
        };
        let slot = self.filter.slot();
        let is_wanted = |cursor: &LogCursor| slot.is_none_or(|slot| cursor.follows(slot));
        'entries: while let Some(entry) = unsent.entries.front().filter(|_| is_wanted(&cursor)) {
            if entry.index <= cursor.index {
                unsent.entries.pop_front();
                continue;
            }
            let read = if entry.index == cursor.index + 1 {
                cursor.commands_read
            } else {
                0
            };
            for command in entry
                .commands(shard_id)
                .skip(read as usize)
                .filter(|command| command.at_ms >= self.since_ms)
            {
                let is_full = changes.len() == self.batch_size || bytes >= BATCH_BYTES;
                let change = if is_full {
                    None
                } else {
                    self.filter.change(&command, &cursor, &self.sources.keys)?
                };
                bytes += change.as_ref().map_or(0, Change::encoded_len);
                if is_full || !has_room && bytes > SMALL_BATCH_BYTES {
                    self.needs_room = changes.is_empty();
                    cursor.enter(entry, command.address.number);
                    break 'entries;
                }
                changes.extend(change);
            }
            if let Some(child) = cursor.pass(entry).filter(is_wanted) {
                self.add(child, false);
            }
            unsent.entries.pop_front();
        }
        if !is_wanted(&cursor) {
            self.shards.remove(&shard_id);
            return Ok(changes);
        }
        if unsent.entries.is_empty() {
            cursor.finish(&unsent.end);
        }
        self.shards
            .entry(shard_id)
            .and_modify(|followed| followed.cursor = cursor);
        if unsent.entries.is_empty() {
            self.wait_for(shard_id, READ_PAUSE);
        } else {
            let size = size
                .unwrap_or_else(|| unsent.entries.iter().map(|entry| memory_bytes(entry)).sum());
            self.sending = Some((shard_id, self.sources.unsent.keep(unsent, size)));
        }
        Ok(changes)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.sources.subscriptions.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!("cirrus_watchers").decrement(1);
    }
}
