//! Adapts a shard's part of the node's log to openraft.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_storage::{Done, EncodedEntry, ShardLog, ShardState, StorageError};
use futures::{Stream, StreamExt as _};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use crate::raft::applied_index::AppliedIndex;
use crate::raft::completions::Completions;
use crate::raft::convert::{
    entry_from_bytes, entry_to_pb, log_id_from_pb, log_id_to_pb, vote_from_pb, vote_to_pb,
};
use crate::raft::types::{Entry, LogId, Payload, ProposalBytes, TypeConfig, Vote};

/// Maximum total size, in bytes, of the entries that are read in one step, to be sent to a follower
/// or applied. A larger entry is read by itself.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// A part of the log keeps its proposals on the way to the state machine if it begins within this
/// many entries of the applied index. So at most this many parts, of [`READ_BYTES_MAX`] each, wait
/// in memory.
const PREFETCH_DISTANCE_MAX: u64 = 8;

/// How often to check whether the disk has caught up, if it is too slow for the entries that
/// arrive.
const FULL_PAUSE: Duration = Duration::from_millis(2);

/// Adapts [`ShardLog`] to openraft.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: ShardLog,
    /// The shard's state. The log is its write-ahead log, so entries may only be purged once their
    /// effects are on disk in the state's own files.
    state: Arc<ShardState>,
    applied: Arc<AppliedIndex>,
    completions: Completions,
}

impl LogStore {
    pub(crate) fn new(
        log: ShardLog,
        state: Arc<ShardState>,
        applied: Arc<AppliedIndex>,
        completions: Completions,
    ) -> Self {
        LogStore {
            log,
            state,
            applied,
            completions,
        }
    }

    async fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        let encoded = match self.log.read_cached(start..end, max_bytes) {
            Some(cached) => cached,
            // The disk may be slow or hang, so do not read it on a thread that carries heartbeats.
            None => {
                let log = self.log.clone();
                let reading = threads::spawn_blocking(move || log.read(start..end, max_bytes));
                reading.await.map_err(io::Error::other)?.map_err(into_io)?
            }
        };
        encoded
            .iter()
            .map(|entry| Ok(entry_from_bytes(entry.bytes.clone())?))
            .collect()
    }

    fn bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => self.log.state().last.map_or(0, |last| last.index + 1),
        };
        (start, end)
    }
}

/// Drops an entry's proposal from memory. [`DeferredReader`] reads it again.
fn defer(entry: &mut Entry) {
    if let Payload::Normal(proposal) = &mut entry.payload {
        *proposal = ProposalBytes::Deferred;
    }
}

/// Reads deferred proposals from the log, a part at a time, for one batch of entries that are
/// applied.
#[derive(Default)]
pub(super) struct DeferredReader {
    /// What is left of the part that was read last.
    part: VecDeque<Entry>,
}

impl DeferredReader {
    /// Returns the entry with its proposal. Entries must come in the order of the log.
    pub(super) async fn load(&mut self, log: &LogStore, entry: Entry) -> io::Result<Entry> {
        if !matches!(entry.payload, Payload::Normal(ProposalBytes::Deferred)) {
            return Ok(entry);
        }

        let index = entry.log_id.index;
        while self
            .part
            .front()
            .is_some_and(|passed| passed.log_id.index < index)
        {
            self.part.pop_front();
        }
        if self.part.is_empty() {
            // Entries that are not committed may be truncated while they are read.
            let last_index = log
                .log
                .committed()
                .map_or(index, |committed| committed.index.max(index));
            self.part = log
                .read(index, last_index + 1, READ_BYTES_MAX)
                .await?
                .into();
        }

        match self.part.pop_front() {
            Some(loaded) if loaded.log_id == entry.log_id => Ok(loaded),
            _ => Err(io::Error::other(format!(
                "the log lacks the committed entry {}",
                entry.log_id
            ))),
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = self.bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    /// Reads committed entries for openraft to apply. Reads them in parts, since a replica that is
    /// catching up may have gigabytes of them. openraft collects the whole stream before it applies
    /// any of it, so all but the first proposals are deferred.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let (start, end) = self.bounds(&range);
        let log = self.clone();
        let parts = futures::stream::unfold(start, move |next| {
            let log = log.clone();
            async move {
                let mut read = log.read(next, end, READ_BYTES_MAX).await;
                if next >= log.applied.next() + PREFETCH_DISTANCE_MAX
                    && let Ok(entries) = &mut read
                {
                    entries.iter_mut().for_each(defer);
                }
                let next = match &read {
                    Ok(entries) => entries.last()?.log_id.index + 1,
                    Err(_) => end,
                };
                let entries: Vec<io::Result<Entry>> = match read {
                    Ok(entries) => entries.into_iter().map(Ok).collect(),
                    Err(error) => vec![Err(error)],
                };
                Some((futures::stream::iter(entries), next))
            }
        });
        parts.flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.vote().as_ref().map(vote_from_pb))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let entries = self.read(start, end, READ_BYTES_MAX).await?;
        // The first of these entries may just have been purged. The others would leave a gap in the
        // follower's log, but openraft only checks this in debug builds. Without entries, it sends
        // a heartbeat. This does not continue for long: openraft purges entries only after it has
        // decided to send a snapshot instead.
        let continues = entries
            .first()
            .is_some_and(|first| first.log_id.index == start);
        Ok(if continues { entries } else { Vec::new() })
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state();
        let last_purged_log_id = state.last_purged.as_ref().map(log_id_from_pb);
        let last_log_id = state
            .last
            .as_ref()
            .map(log_id_from_pb)
            .or(last_purged_log_id);
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        until_durable(|done| self.log.save_vote(vote_to_pb(vote), done))
            .await
            .map_err(into_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.log
            .save_committed(committed.as_ref().map(log_id_to_pb))
            .map_err(into_io)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().as_ref().map(log_id_from_pb))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encoded = entries
            .into_iter()
            .map(|entry| EncodedEntry::encode(&entry_to_pb(entry)).map(Arc::new))
            .collect::<Result<Vec<_>, _>>()
            .map_err(into_io)?;
        let completions = self.completions.clone();
        let done = move |result: Result<(), StorageError>| {
            completions.run(move || callback.io_completed(result.map_err(into_io)));
        };
        let bytes = encoded.iter().map(|entry| entry.bytes.len()).sum();
        while self.log.is_full(bytes) {
            tokio::time::sleep(FULL_PAUSE).await;
        }
        self.log.append(encoded, Box::new(done)).map_err(into_io)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let applied = self.state.applied().log_id;
        let committed = self
            .log
            .committed()
            .into_iter()
            .chain(applied)
            .map(|log_id| log_id.index)
            .max();
        let kept = last_log_id.as_ref().map(|log_id| log_id.index);
        // Raft removes committed entries only if a majority of the voters lost them. Refuse that,
        // since this log may hold the last copy of them.
        if kept < committed {
            let kept = kept.unwrap_or(0);
            let committed = committed.unwrap_or(0);
            return Err(io::Error::other(format!(
                "the leader lacks entries {} to {committed}, which were committed: other nodes \
                 lost acknowledged data, and this replica keeps its own",
                kept + 1
            )));
        }
        self.log
            .truncate_after(last_log_id.as_ref().map(log_id_to_pb))
            .map_err(into_io)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // Only entries that a snapshot includes are purged, and taking the snapshot has flushed the
        // state, so their effects should already be on disk. If not, flush the state first.
        let flushed = self.state.flushed().map_err(into_io)?;
        if flushed.is_none_or(|flushed| flushed.index < log_id.index) {
            let state = self.state.clone();
            threads::spawn_blocking(move || state.flush())
                .await
                .map_err(io::Error::other)?
                .map_err(into_io)?;
        }
        self.log.purge(log_id_to_pb(&log_id)).map_err(into_io)
    }
}

/// Queues an operation on the log, and waits until it is durable.
pub(crate) async fn until_durable(
    queue: impl FnOnce(Done) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let (sender, receiver) = oneshot::channel();
    // If the receiver is gone, nobody is waiting any more.
    queue(Box::new(move |result| drop(sender.send(result))))?;
    receiver.await.map_err(|_| StorageError::Closed)?
}

pub(crate) fn into_io(error: StorageError) -> io::Error {
    io::Error::other(error)
}
