//! Follows the logs of the data shards for one client.
//!
//! A subscription waits for all its shards at once, but reads only one segment at a time, and only when its client has taken the last one.
//! A slow client therefore costs no more memory than a fast one: it falls behind, and then reads from the archive.

pub(crate) mod filter;
pub(crate) mod position;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::included_by;
use cirrus_cluster::{ClusterView, ReplicaReader};
use cirrus_encryption::Keys;
use cirrus_proto::cipher::Sealer as _;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{Blank, LogCursor, LogSegment, LoggedProposal};
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{Change, FollowRequest, FollowResponse, SlotRange};
use cirrus_proto::{Advice, Failure, Reason};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::time::Instant;

use self::filter::Filter;
use crate::backup::archiver::Archivers;
use crate::log_reader::LogReader;

const BATCH_CHANGES_MAX: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// How often a subscription without changes reports its position.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two reads of a shard, in which entries gather.
const READ_PAUSE: Duration = Duration::from_millis(3);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// After a shard could not be read for this long, the client should try another node.
const FAILING_MAX: Duration = Duration::from_secs(5);

/// The state of one stream of changes.
pub struct Subscription {
    feed: Arc<ChangeFeed>,
    filter: Filter,
    branch: String,
    since_ms: u64,
    batch_size: usize,
    until_now: bool,
    /// Set until the first message is sent.
    begins_at_ms: Option<u64>,
    shards: BTreeMap<u32, Followed>,
    /// Each of these returns its shard, and whether that has new entries.
    waiting: FuturesUnordered<BoxFuture<'static, (u32, Result<bool, Failure>)>>,
    /// The segment that is being sent, and its remaining entries.
    sending: Option<(LogSegment, VecDeque<LoggedProposal>)>,
    reader: LogReader,
}

#[derive(Default)]
struct Followed {
    cursor: LogCursor,
    /// With `until_now`: the last entry to read, once it is known.
    last_index: Option<u64>,
    failing_since: Option<Instant>,
}

/// Begins streams of changes.
pub struct ChangeFeed {
    keys: Keys,
    cluster: Arc<ClusterView>,
    reader: Arc<ReplicaReader>,
    archivers: Arc<Archivers>,
}

impl ChangeFeed {
    /// Creates it from the parts that it uses.
    pub fn new(
        keys: Keys,
        cluster: &Arc<ClusterView>,
        reader: &Arc<ReplicaReader>,
        archivers: &Arc<Archivers>,
    ) -> Arc<Self> {
        Arc::new(ChangeFeed { keys, cluster: cluster.clone(), reader: reader.clone(), archivers: archivers.clone() })
    }

    /// Begins a stream of changes. Without `has_databases`, it has only the changes of keys. If the request is for one user, `holder_of`
    /// may name that user: the stream then leaves out everything from before the name's last erasure.
    ///
    /// # Errors
    /// INVALID_FIELD, HISTORY_PURGED, NO_LEADER, ARCHIVE_UNAVAILABLE; CHANGE_REFUSED at the first feature level.
    pub async fn follow(
        self: &Arc<Self>,
        request: FollowRequest,
        has_databases: bool,
        holder_of: Option<&[u8]>,
    ) -> Result<Subscription, Failure> {
        self.cluster.check_has_history()?;
        let holder = match holder_of {
            Some(user) => self.keys.ring()?.and_then(|ring| ring.generation_of(user)),
            None => None,
        };
        let (filter, branch) = (Filter::new(&request, has_databases, holder)?, self.branch()?);
        let slot = filter.slot();
        let is_wanted = move |slots: SlotRange| slot.is_none_or(|slot| slots.covers(slot));
        let (cursors, since_ms, begins_at_ms) = match request.start {
            Some(Start::Position(text)) if !text.is_empty() => {
                let position = position::decode(&text, &branch, slot.unwrap_or(SlotRange::ALL))?;
                (position.cursors, position.since_ms, 0)
            }
            Some(Start::SinceMs(since_ms)) => {
                let (cursors, complete_from_ms) = self.cursors_before(since_ms, is_wanted).await?;
                (cursors, since_ms, if complete_from_ms > since_ms { complete_from_ms } else { 0 })
            }
            _ => (self.reader.log_ends(is_wanted).await?, 0, 0),
        };
        let batch_size = if request.batch_size == 0 { usize::MAX } else { request.batch_size as usize };
        let mut subscription = Subscription {
            feed: self.clone(),
            filter,
            branch,
            since_ms,
            batch_size: batch_size.min(BATCH_CHANGES_MAX),
            until_now: request.until_now,
            begins_at_ms: Some(begins_at_ms),
            shards: BTreeMap::new(),
            waiting: FuturesUnordered::new(),
            sending: None,
            reader: LogReader::new(&self.cluster, &self.reader, &self.archivers),
        };
        cursors.into_iter().for_each(|cursor| subscription.add(cursor));
        Ok(subscription)
    }

    /// Names the history in which this cluster's log indexes have their meaning.
    fn branch(&self) -> Result<String, Failure> {
        let cluster_id = &self.cluster.require_info()?.cluster_id;
        Ok(match self.cluster.history_id_and_recoveries()? {
            // The positions that an earlier version has sent stay valid.
            (0, recoveries) => format!("{cluster_id:.8}.{recoveries}"),
            (history_id, recoveries) => format!("{cluster_id:.8}.{recoveries}.{history_id:x}"),
        })
    }

    /// Returns cursors before all changes from a time on, as far as the history reaches, and the time from which they miss nothing.
    async fn cursors_before(
        &self,
        since_ms: u64,
        is_wanted: impl Fn(SlotRange) -> bool + Copy,
    ) -> Result<(Vec<LogCursor>, u64), Failure> {
        let manifest = match self.cluster.backups().archive() {
            Some(target) => {
                self.archivers.archiver(target).checked().await?.nearest_manifest(since_ms.saturating_sub(1)).await?
            }
            None => None,
        };
        let (mut cursors, backup_is_early_enough) = match manifest {
            Some(manifest) => {
                let ends = manifest
                    .shards
                    .iter()
                    .map(included_by)
                    .map(|end| LogCursor { clock_ms: end.clock_ms.max(manifest.at_ms), ..end });
                (ends.filter(|end| end.slots.is_some_and(is_wanted)).collect(), manifest.at_ms < since_ms)
            }
            None => (self.reader.log_ends(is_wanted).await?, false),
        };
        if backup_is_early_enough {
            return Ok((cursors, since_ms));
        }
        for cursor in &mut cursors {
            let first =
                self.reader.ask_replicas(cursor.shard_id, Kind::LogStart(Blank {})).await?.position.unwrap_or_default();
            if first.index <= cursor.index {
                *cursor = LogCursor { slots: cursor.slots, ..first };
            }
        }
        let complete_from_ms = cursors.iter().map(|cursor| cursor.clock_ms).max().unwrap_or(0);
        Ok((cursors, complete_from_ms))
    }
}

impl Subscription {
    /// Returns the next message, which has no changes if there were none for a second. Returns `None` after the last one.
    ///
    /// # Errors
    /// HISTORY_PURGED, ARCHIVE_DAMAGED; NO_LEADER or ARCHIVE_UNAVAILABLE if that lasts.
    pub async fn next(&mut self) -> Result<Option<FollowResponse>, Failure> {
        if let Some(begins_at_ms) = self.begins_at_ms.take() {
            return Ok(Some(FollowResponse { begins_at_ms, ..self.message(Vec::new()) }));
        }
        let reports_at = Instant::now() + PROGRESS_INTERVAL;
        loop {
            let changes = self.take_changes()?;
            if !changes.is_empty() || Instant::now() >= reports_at {
                return Ok(Some(self.message(changes)));
            }
            match tokio::time::timeout_at(reports_at, self.waiting.next()).await {
                Ok(Some((shard_id, has_entries))) => self.read(shard_id, has_entries).await?,
                Ok(None) => return Ok(None),
                Err(_) => {}
            }
        }
    }

    /// Whether the stream has not yet reached a time on one of its shards.
    pub fn is_before(&self, at_ms: u64) -> bool {
        self.shards.values().any(|shard| shard.cursor.clock_ms < at_ms)
    }

    fn message(&self, changes: Vec<Change>) -> FollowResponse {
        let cursors = self.shards.values().map(|followed| followed.cursor);
        FollowResponse { changes, position: position::encode(&self.branch, cursors, self.since_ms), begins_at_ms: 0 }
    }

    fn add(&mut self, cursor: LogCursor) {
        if self.shards.insert(cursor.shard_id, Followed { cursor, ..Followed::default() }).is_none() {
            self.wait_for(cursor.shard_id, Duration::ZERO);
        }
    }

    /// Waits for a shard's next entries, unless the stream needs no more of them.
    fn wait_for(&mut self, shard_id: u32, pause: Duration) {
        let Some(Followed { cursor, last_index, .. }) = self.shards.get(&shard_id) else { return };
        if last_index.is_some_and(|last| last <= cursor.index) {
            return;
        }
        let (reader, cursor, needs_end) = (self.feed.reader.clone(), *cursor, self.until_now && last_index.is_none());
        let waiting = async move {
            tokio::time::sleep(pause).await;
            (shard_id, if needs_end { Ok(true) } else { reader.await_log(&cursor).await })
        };
        self.waiting.push(waiting.boxed());
    }

    async fn read(&mut self, shard_id: u32, has_entries: Result<bool, Failure>) -> Result<(), Failure> {
        let Some(followed) = self.shards.get_mut(&shard_id) else { return Ok(()) };
        let read = async {
            if self.until_now && followed.last_index.is_none() {
                followed.last_index = Some(self.feed.reader.log_end_after(&followed.cursor).await?);
            }
            match has_entries? {
                true => self.reader.read(&followed.cursor, self.since_ms).await,
                false => Ok(LogSegment::empty_at(&followed.cursor)),
            }
        };
        match read.await {
            Ok(_) if self.feed.branch()? != self.branch => {
                return Err(Failure::new(
                    Reason::HistoryPurged,
                    "the cluster was recovered, and may have lost changes that were sent",
                ));
            }
            Ok(mut segment) => {
                followed.failing_since = None;
                let entries = std::mem::take(&mut segment.entries).into();
                self.sending = Some((segment, entries));
            }
            Err(failure) => {
                let may_pass = matches!(failure.advice(), Advice::Retry | Advice::RetryElsewhere);
                if !may_pass || followed.failing_since.get_or_insert_with(Instant::now).elapsed() > FAILING_MAX {
                    return Err(failure);
                }
                self.wait_for(shard_id, RETRY_PAUSE);
            }
        }
        Ok(())
    }

    /// Takes the next changes from the segment that was read, and moves its shard's cursor past them.
    fn take_changes(&mut self) -> Result<Vec<Change>, Failure> {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        let Some((segment, mut entries)) = self.sending.take() else { return Ok(changes) };
        let shard_id = segment.shard_id;
        let Some(mut cursor) = self.shards.get(&shard_id).map(|followed| followed.cursor) else { return Ok(changes) };
        let slot = self.filter.slot();
        let is_wanted = |cursor: &LogCursor| slot.is_none_or(|slot| cursor.follows(slot));
        'entries: while let Some(entry) = entries.front().filter(|_| is_wanted(&cursor)) {
            let read = if entry.index == cursor.index + 1 { cursor.commands_read } else { 0 };
            for command in entry.commands(shard_id).skip(read as usize).filter(|command| command.at_ms >= self.since_ms)
            {
                if changes.len() == self.batch_size || bytes >= BATCH_BYTES {
                    cursor.enter(entry, command.address.number);
                    break 'entries;
                }
                let change = self.filter.change(&command, &cursor, &self.feed.keys)?;
                bytes += change.as_ref().map_or(0, Change::encoded_len);
                changes.extend(change);
            }
            if let Some(child) = cursor.pass(entry).filter(is_wanted) {
                self.add(child);
            }
            entries.pop_front();
        }
        if !is_wanted(&cursor) {
            self.shards.remove(&shard_id);
            return Ok(changes);
        }
        if entries.is_empty() {
            cursor.finish(&segment);
        }
        self.shards.entry(shard_id).and_modify(|followed| followed.cursor = cursor);
        match entries.is_empty() {
            true => self.wait_for(shard_id, READ_PAUSE),
            false => self.sending = Some((segment, entries)),
        }
        Ok(changes)
    }
}
