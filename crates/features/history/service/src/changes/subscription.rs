//! Follows the data shards for one client.
//!
//! On each shard, a subscription reads the log or the archive until it has caught up, and then
//! takes its entries from the shard's feed. It waits for all its shards at once, but only takes
//! entries when its client has taken the last message. A slow client therefore holds nobody up: it
//! falls behind, and reads the log again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_platform::retry::Retries;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LogCursor, LoggedProposal};
use cirrus_proto::v1::{Change, FollowRequest, FollowResponse};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::time::Instant;

use super::feeds::{READ_PAUSE, RETRY_PAUSE, recovered, tolerate};
use super::filter::Filter;
use super::shard_feed::Subscriber;
use super::unsent::{Entries, Ticket, memory_bytes};
use super::{ChangeFeed, position};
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
/// After this much processor time for reading the log, a message is sent even without changes, so
/// that the client is charged for that time before the stream reads on.
const UNPAID_MAX: Duration = Duration::from_millis(4);

/// Tells whether the client's connection has room for a large message.
pub type HasRoom = Box<dyn Fn() -> bool + Send + Sync>;

/// Where a subscription begins.
#[derive(Default)]
pub(super) struct Beginning {
    pub(super) cursors: Vec<LogCursor>,
    /// Whether the cursors are at the ends of the logs.
    pub(super) is_now: bool,
    /// Earlier changes are left out.
    pub(super) since_ms: u64,
    /// For the first message: the time from which the stream misses nothing, if that is later than
    /// the client has asked for. Otherwise 0.
    pub(super) begins_at_ms: u64,
}

/// The state of one stream of changes.
pub struct Subscription {
    sources: Arc<ChangeFeed>,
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
    /// Set if only some of a shard's entries fitted into the last message.
    sending: Option<Remainder>,
    /// Whether the next of these changes is too large to be sent without room.
    needs_room: bool,
    reader: LogReader,
    unpaid: Duration,
}

/// The entries of a shard that did not fit into a message.
struct Remainder {
    shard_id: u32,
    ticket: Ticket,
}

/// The changes for one message.
struct Batch {
    changes: Vec<Change>,
    bytes: usize,
    /// Whether the message may be large.
    has_room: bool,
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
        sources: &Arc<ChangeFeed>,
        filter: Filter,
        branch: String,
        beginning: Beginning,
        request: &FollowRequest,
        has_room: HasRoom,
    ) -> Subscription {
        sources.subscriptions.fetch_add(1, Ordering::Relaxed);
        metrics::gauge!("cirrus_watchers").increment(1);

        let batch_size = match request.batch_size {
            0 => BATCH_CHANGES_MAX,
            requested => BATCH_CHANGES_MAX.min(requested as usize),
        };
        let mut subscription = Subscription {
            sources: sources.clone(),
            filter,
            branch,
            since_ms: beginning.since_ms,
            batch_size,
            until_now: request.until_now,
            has_room,
            begins_at_ms: Some(beginning.begins_at_ms),
            shards: BTreeMap::new(),
            waiting: FuturesUnordered::new(),
            sending: None,
            needs_room: false,
            reader: LogReader::new(&sources.path, &sources.archivers),
            unpaid: Duration::ZERO,
        };

        for cursor in beginning.cursors {
            subscription.add_shard(cursor, beginning.is_now);
        }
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
        // The first message has no changes. It only says where the stream begins.
        if let Some(begins_at_ms) = self.begins_at_ms.take() {
            return Ok(Some(FollowResponse {
                begins_at_ms,
                ..self.message(Vec::new())?
            }));
        }

        let reports_at = self.next_report_at();
        let unpaid_max = self.unpaid + UNPAID_MAX;
        let mut changes = Vec::new();
        while changes.is_empty() && Instant::now() < reports_at && self.unpaid < unpaid_max {
            if self.needs_room && !(self.has_room)() {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            self.needs_room = false;

            if let Some(remainder) = self.sending.take() {
                changes = self.take_remainder(remainder)?;
                continue;
            }

            let entries = match tokio::time::timeout_at(reports_at, self.waiting.next()).await {
                Ok(Some((shard_id, Ready::Feed))) => self.read_feed(shard_id)?,
                // Boxed, since each idle stream would otherwise keep the memory for this future.
                Ok(Some((shard_id, Ready::Log(applied)))) => {
                    Box::pin(self.read_log(shard_id, applied)).await?
                }
                // No shard is waited for any more.
                Ok(None) => return Ok(None),
                Err(_elapsed) => break,
            };
            if let Some(entries) = entries {
                changes = self.take_changes(entries, None)?;
            }
        }
        self.message(changes).map(Some)
    }

    /// Returns when the stream reports its position, unless a change comes first.
    fn next_report_at(&self) -> Instant {
        // Streams that were opened together must not report together.
        let jitter: f32 = rand::random_range(0.75..=1.0);
        Instant::now() + self.progress_interval().mul_f32(jitter)
    }

    /// Takes the next changes from the entries that did not fit into the last message. If those
    /// were evicted from memory meanwhile, returns no changes, and arranges to read them again.
    fn take_remainder(&mut self, remainder: Remainder) -> Result<Vec<Change>, Failure> {
        match remainder.ticket.redeem() {
            Some(unsent) => self.take_changes(unsent.entries, Some(unsent.bytes)),
            None => {
                self.wait_for(remainder.shard_id, Duration::ZERO);
                Ok(Vec::new())
            }
        }
    }

    fn check_branch(&self) -> Result<(), Failure> {
        if self.sources.branch()? == self.branch {
            Ok(())
        } else {
            Err(recovered())
        }
    }

    /// Returns a message with these changes and the stream's position. First moves the cursors past
    /// the entries that do not concern the stream.
    fn message(&mut self, changes: Vec<Change>) -> Result<FollowResponse, Failure> {
        for followed in self.shards.values_mut() {
            if let Some(subscriber) = &followed.subscriber {
                subscriber.skip(&mut followed.cursor);
            }
        }
        self.check_branch()?;

        let cursors = self.shards.values().map(|followed| followed.cursor);
        Ok(FollowResponse {
            changes,
            position: position::encode(&self.branch, cursors, self.since_ms),
            begins_at_ms: 0,
        })
    }

    /// Begins to follow a shard, unless the stream does already. If the cursor is at the end of the
    /// log, nothing has to be caught up with, and the shard's feed can serve at once.
    fn add_shard(&mut self, cursor: LogCursor, is_at_end: bool) {
        if self.shards.contains_key(&cursor.shard_id) {
            return;
        }

        let subscriber = if is_at_end {
            self.subscribe(&cursor)
        } else {
            None
        };
        let followed = Followed {
            cursor,
            subscriber,
            ..Followed::default()
        };
        self.shards.insert(cursor.shard_id, followed);
        self.wait_for(cursor.shard_id, Duration::ZERO);
    }

    /// Subscribes to a shard's feed. A stream that ends by itself needs none.
    fn subscribe(&self, cursor: &LogCursor) -> Option<Subscriber> {
        if self.until_now {
            return None;
        }
        let interest = self.filter.interest();
        self.sources
            .feeds
            .subscribe(&self.branch, cursor, &interest)
    }

    /// Adds a future for a shard's next entries to `waiting`, unless the stream needs no more of
    /// them. It begins after a pause.
    fn wait_for(&mut self, shard_id: u32, pause: Duration) {
        let Some(followed) = self.shards.get(&shard_id) else {
            return;
        };
        let cursor = &followed.cursor;
        if followed.last_index.is_some_and(|last| last <= cursor.index) {
            return;
        }

        let ready = match &followed.subscriber {
            Some(subscriber) if subscriber.covers(cursor) => subscriber
                .wait(cursor)
                .map(move |()| (shard_id, Ready::Feed))
                .boxed(),
            _ => self.wait_for_log(shard_id, followed),
        };
        if pause.is_zero() {
            self.waiting.push(ready);
        } else {
            let delayed = tokio::time::sleep(pause).then(|()| ready);
            self.waiting.push(delayed.boxed());
        }
    }

    /// Returns a future that waits for a moment until a shard's log can be read after its cursor.
    fn wait_for_log(&self, shard_id: u32, followed: &Followed) -> BoxFuture<'static, (u32, Ready)> {
        let cursor = followed.cursor;
        // The first read needs no new entry. It checks that the cursor fits the log, which a feed
        // cannot.
        let needs_new_entry = followed.subscriber.is_some() || followed.last_index.is_some();
        let index = cursor.index + u64::from(needs_new_entry);
        let needs_end = self.until_now && followed.last_index.is_none();
        let reader = self.sources.path.reader.clone();

        Box::pin(async move {
            // A stream that ends by itself needs no feed, and so no position to begin one.
            if needs_end {
                let placeholder = LogCursor {
                    index,
                    ..LogCursor::default()
                };
                return (shard_id, Ready::Log(Ok(Some(placeholder))));
            }

            let reached = match reader.await_log(&cursor, index).await {
                Ok(applied) if applied.index >= index => Ok(Some(applied)),
                Ok(_) => Ok(None),
                Err(failure) => Err(Box::new(failure)),
            };
            (shard_id, Ready::Log(reached))
        })
    }

    /// Returns a shard's next entries from its feed, or else waits for the shard again.
    fn read_feed(&mut self, shard_id: u32) -> Result<Option<Entries>, Failure> {
        let Some(followed) = self.shards.get_mut(&shard_id) else {
            return Ok(None);
        };
        if let Some(subscriber) = &followed.subscriber {
            match subscriber.entries_after(&followed.cursor) {
                Ok(Some(entries)) => return Ok(Some(entries)),
                // The stream has fallen behind, and goes on with the log.
                Ok(None) => {}
                // The feed has retried this failure already, so it is passed on to the client.
                Err(failure) if failure.is_safe_to_retry() => return Err(failure),
                // Leave the feed, and read the log directly. That falls back to the archive, which
                // may still have entries that the replicas have purged.
                Err(_) => followed.subscriber = None,
            }
        }
        self.wait_for(shard_id, Duration::ZERO);
        Ok(None)
    }

    /// Returns a shard's next entries from its log or the archive, or else waits for the shard
    /// again. `applied` is what [`Ready::Log`] had. Subscribes to the feed if the entries reach up
    /// to there.
    async fn read_log(
        &mut self,
        shard_id: u32,
        applied: Result<Option<LogCursor>, Box<Failure>>,
    ) -> Result<Option<Entries>, Failure> {
        let Some(followed) = self.shards.get_mut(&shard_id) else {
            return Ok(None);
        };

        let reading = async {
            if self.until_now && followed.last_index.is_none() {
                let last_index = self
                    .sources
                    .path
                    .reader
                    .log_end_after(&followed.cursor)
                    .await?;
                followed.last_index = Some(last_index);
            }
            let Some(applied) = applied.map_err(|failure| *failure)? else {
                return Ok(None);
            };
            metrics::counter!("cirrus_watcher_log_reads_total").increment(1);
            let segment = self.reader.read(&followed.cursor, self.since_ms).await?;
            Ok(Some((segment, applied)))
        };
        let found = match reading.await {
            Ok(found) => found,
            Err(failure) => {
                let pause = tolerate(failure, &mut followed.retries)?;
                self.wait_for(shard_id, pause);
                return Ok(None);
            }
        };
        followed.retries = None;
        let has_subscriber = followed.subscriber.is_some();

        let Some((segment, applied)) = found else {
            // The replica has not applied the next entry yet.
            self.wait_for(shard_id, RETRY_PAUSE);
            return Ok(None);
        };
        self.check_branch()?;

        let read_bytes: usize = segment.entries.iter().map(memory_bytes).sum();
        self.unpaid += Duration::from_nanos(READ_BYTE_NS * read_bytes as u64);

        let has_caught_up = segment.last_index >= applied.index;
        if has_caught_up && !has_subscriber {
            let subscriber = self.subscribe(&applied);
            if let Some(followed) = self.shards.get_mut(&shard_id) {
                followed.subscriber = subscriber;
            }
        }
        Ok(Some(segment.into()))
    }

    /// Takes the changes for one message from entries that were read, and moves their shard's
    /// cursor past them. Sets the other entries aside. `known_bytes` is the size of all, or more.
    fn take_changes(
        &mut self,
        mut unsent: Entries,
        known_bytes: Option<usize>,
    ) -> Result<Vec<Change>, Failure> {
        let mut batch = Batch {
            changes: Vec::new(),
            bytes: 0,
            has_room: (self.has_room)(),
        };
        let shard_id = unsent.end.shard_id;
        let Some(mut cursor) = self.shards.get(&shard_id).map(|followed| followed.cursor) else {
            return Ok(Vec::new());
        };

        // A split may take the stream's only slot to another shard.
        let only_slot = self.filter.slot();
        let is_wanted = |cursor: &LogCursor| only_slot.is_none_or(|slot| cursor.follows(slot));
        while let Some(entry) = unsent.entries.front()
            && is_wanted(&cursor)
        {
            if entry.index <= cursor.index {
                unsent.entries.pop_front();
                continue;
            }
            if let Some(first_left_out) = self.fill_batch(&mut batch, entry, &cursor)? {
                // If even the first change does not fit, the stream must wait for room.
                self.needs_room = batch.changes.is_empty();
                cursor.enter(entry, first_left_out);
                break;
            }
            if let Some(child) = cursor.pass(entry)
                && is_wanted(&child)
            {
                self.add_shard(child, false);
            }
            unsent.entries.pop_front();
        }

        if !is_wanted(&cursor) {
            self.shards.remove(&shard_id);
        } else if unsent.entries.is_empty() {
            cursor.finish(&unsent.end);
            self.set_cursor(shard_id, cursor);
            self.wait_for(shard_id, READ_PAUSE);
        } else {
            self.set_cursor(shard_id, cursor);
            let bytes = known_bytes
                .unwrap_or_else(|| unsent.entries.iter().map(|entry| memory_bytes(entry)).sum());
            let ticket = self.sources.unsent.keep(unsent, bytes);
            self.sending = Some(Remainder { shard_id, ticket });
        }
        Ok(batch.changes)
    }

    /// Adds the changes in an entry that come after a cursor to a batch. If not all of them fit,
    /// returns the number of the first command that was left out.
    fn fill_batch(
        &self,
        batch: &mut Batch,
        entry: &LoggedProposal,
        cursor: &LogCursor,
    ) -> Result<Option<u32>, Failure> {
        // The last message may have ended inside this entry.
        let commands_read = if entry.index == cursor.index + 1 {
            cursor.commands_read as usize
        } else {
            0
        };

        for command in entry.commands(cursor.shard_id).skip(commands_read) {
            if command.at_ms < self.since_ms {
                continue;
            }
            let is_full = batch.changes.len() == self.batch_size || batch.bytes >= BATCH_BYTES;
            if is_full {
                return Ok(Some(command.address.number));
            }

            let Some(change) = self.filter.change(&command, cursor, &self.sources.keys)? else {
                continue;
            };
            batch.bytes += change.encoded_len();
            if !batch.has_room && batch.bytes > SMALL_BATCH_BYTES {
                return Ok(Some(command.address.number));
            }
            // A large change gets a message of its own, which may have to be divided.
            if !batch.changes.is_empty() && batch.bytes > BATCH_BYTES {
                return Ok(Some(command.address.number));
            }
            batch.changes.push(change);
        }
        Ok(None)
    }

    fn set_cursor(&mut self, shard_id: u32, cursor: LogCursor) {
        if let Some(followed) = self.shards.get_mut(&shard_id) {
            followed.cursor = cursor;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.sources.subscriptions.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!("cirrus_watchers").decrement(1);
    }
}
