//! Adapts a shard's part of the node's log to openraft.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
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
use crate::raft::elections::Elections;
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

/// The pause before a leader tries again to read entries for a follower, if one of them is damaged.
const DAMAGED_PAUSE: Duration = Duration::from_millis(100);

/// Adapts [`ShardLog`] to openraft.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: ShardLog,
    /// The shard's state. The log is its write-ahead log, so entries may only be purged once their
    /// effects are on disk in the state's own files.
    state: Arc<ShardState>,
    applied: Arc<AppliedIndex>,
    completions: Completions,
    /// Hears of each vote that is saved. `None` in tests that have no group.
    elections: Option<Arc<Elections>>,
    /// The last vote whose fsync this store has waited for.
    durable_vote: Option<Vote>,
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
            elections: None,
            durable_vote: None,
        }
    }

    pub(crate) fn reporting_votes_to(self, elections: Arc<Elections>) -> Self {
        LogStore {
            elections: Some(elections),
            ..self
        }
    }

    /// Saves a vote, and waits until what it promises is durable.
    async fn store_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        // openraft saves a vote once more when its candidate has won, and stands still meanwhile.
        // That promises nothing new, so it need not cost another fsync. After a crash, the replica
        // has the same vote, and only knows no leader. Later entries follow it in the log.
        let only_marks_winner = self
            .durable_vote
            .is_some_and(|durable| durable.leader_id() == vote.leader_id());
        if only_marks_winner {
            return self.log.save_vote(vote_to_pb(vote), Box::new(drop));
        }

        until_durable(|done| self.log.save_vote(vote_to_pb(vote), done)).await?;
        self.durable_vote = Some(*vote);
        Ok(())
    }

    /// Reads entries from `start` up to, but not including, `end`.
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
                join_blocking(reading).await?
            }
        };

        encoded
            .iter()
            .map(|entry| Ok(entry_from_bytes(entry.bytes.clone())?))
            .collect()
    }

    /// Whether the entry at `index` will be purged because it, or a later one, is damaged. The log
    /// only remembers the last of several damaged entries.
    fn awaits_purge_of_damage(&self, index: u64) -> bool {
        self.log
            .damaged_index()
            .is_some_and(|damaged| index <= damaged && damaged < self.applied.next())
    }

    /// Turns any kind of range into a half-open one.
    fn indexes(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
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
        start..end
    }

    /// Saves memory while a replica catches up: replaces the proposals in `part`, whose entries
    /// begin at `first_index`, with placeholders, unless they will be applied soon.
    /// [`DeferredReader`] reads them from the log again.
    fn defer_if_far_ahead(&self, first_index: u64, part: &mut [Entry]) {
        if first_index < self.applied.next() + PREFETCH_DISTANCE_MAX {
            return;
        }
        for entry in part {
            if let Payload::Normal(proposal) = &mut entry.payload {
                *proposal = ProposalBytes::Deferred;
            }
        }
    }

    /// Returns the highest index that this replica knows to be committed, from the log or the
    /// state.
    fn highest_committed_index(&self) -> Option<u64> {
        let applied = self.state.applied().log_id.map(|log_id| log_id.index);
        let committed = self.log.committed().map(|log_id| log_id.index);
        committed.max(applied)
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
    pub(super) async fn load(&mut self, store: &LogStore, entry: Entry) -> io::Result<Entry> {
        if !matches!(entry.payload, Payload::Normal(ProposalBytes::Deferred)) {
            return Ok(entry);
        }

        let index = entry.log_id.index;
        while let Some(first) = self.part.front()
            && first.log_id.index < index
        {
            self.part.pop_front();
        }

        if self.part.is_empty() {
            // Entries that are not committed may be truncated while they are read.
            let last_index = match store.log.committed() {
                Some(committed) => committed.index.max(index),
                None => index,
            };
            let part = store.read(index, last_index + 1, READ_BYTES_MAX).await?;
            self.part = VecDeque::from(part);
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
        let Range { start, end } = self.indexes(&range);
        self.read(start, end, usize::MAX).await
    }

    /// Reads committed entries for openraft to apply. Reads them in parts, since a replica that is
    /// catching up may have gigabytes of them. openraft collects the whole stream before it applies
    /// any of it, so all but the first proposals are deferred.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let Range { start, end } = self.indexes(&range);
        let store = self.clone();

        let parts = futures::stream::unfold(start, move |first_index| {
            let store = store.clone();
            async move {
                let mut part = match store.read(first_index, end, READ_BYTES_MAX).await {
                    Ok(part) => part,
                    // The error is the stream's last item.
                    Err(error) => return Some((futures::stream::iter(vec![Err(error)]), end)),
                };
                store.defer_if_far_ahead(first_index, &mut part);

                // An empty part ends the stream.
                let next_index = part.last()?.log_id.index + 1;
                let items: Vec<io::Result<Entry>> = part.into_iter().map(Ok).collect();
                Some((futures::stream::iter(items), next_index))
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
        let entries = match self.read(start, end, READ_BYTES_MAX).await {
            Ok(entries) => entries,
            // An error would make the group fail. But only this follower has to wait, until the
            // leader has handed over, or has purged the entry and sends a snapshot.
            Err(_) if self.awaits_purge_of_damage(start) => {
                tokio::time::sleep(DAMAGED_PAUSE).await;
                Vec::new()
            }
            Err(error) => return Err(error),
        };

        // The first of these entries may just have been purged. The others would leave a gap in the
        // follower's log, but openraft only checks this in debug builds. Without entries, it sends
        // a heartbeat. This does not continue for long: openraft purges entries only after it has
        // decided to send a snapshot instead.
        match entries.first() {
            Some(first) if first.log_id.index == start => Ok(entries),
            _ => Ok(Vec::new()),
        }
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state();
        let last_purged_log_id = state.last_purged.as_ref().map(log_id_from_pb);
        let last_stored_log_id = state.last.as_ref().map(log_id_from_pb);
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last_stored_log_id.or(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let Some(elections) = self.elections.clone() else {
            return self.store_vote(vote).await.map_err(into_io);
        };
        if vote.is_committed() {
            elections.note_leader();
            return self.store_vote(vote).await.map_err(into_io);
        }

        elections.note_saving_vote();
        self.store_vote(vote).await.map_err(into_io)?;
        elections.note_vote_saved();
        Ok(())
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
        let committed_index = self.highest_committed_index();
        let last_kept_index = last_log_id.as_ref().map(|log_id| log_id.index);

        // Raft removes committed entries only if a majority of the voters lost them. Refuse that,
        // since this log may hold the last copy of them.
        if last_kept_index < committed_index {
            let first_lost = last_kept_index.unwrap_or(0) + 1;
            let last_lost = committed_index.unwrap_or(0);
            return Err(io::Error::other(format!(
                "the leader lacks entries {first_lost} to {last_lost}, which were committed: other \
                 nodes lost acknowledged data, and this replica keeps its own"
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
        let is_flushed = flushed.is_some_and(|flushed| flushed.index >= log_id.index);
        if !is_flushed {
            let state = self.state.clone();
            let flushing = threads::spawn_blocking(move || state.flush());
            join_blocking(flushing).await?;
        }

        self.log.purge(log_id_to_pb(&log_id)).map_err(into_io)
    }
}

/// Queues an operation on the log, and waits until it is durable.
pub(crate) async fn until_durable(
    queue: impl FnOnce(Done) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let (sender, receiver) = oneshot::channel();
    let done: Done = Box::new(move |result| {
        // If the receiver is gone, nobody is waiting any more.
        let _ = sender.send(result);
    });
    queue(done)?;

    match receiver.await {
        Ok(result) => result,
        Err(_closed) => Err(StorageError::Closed),
    }
}

/// Waits for storage work that runs on a blocking thread. A panic there becomes an error, too.
pub(crate) async fn join_blocking<T: 'static>(
    work: threads::BlockingTask<Result<T, StorageError>>,
) -> io::Result<T> {
    let result = work.await.map_err(io::Error::other)?;
    result.map_err(into_io)
}

pub(crate) fn into_io(error: StorageError) -> io::Error {
    io::Error::other(error)
}
