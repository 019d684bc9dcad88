//! Applies committed proposals to the shard's state. The result is the same on every replica.
//!
//! The state machine never evaluates commands; it only writes the effects that proposals contain.
//! Two checks decide whether a proposal takes effect. They depend only on the log and the state:
//!
//! 1. The proposal's term is the term of its log entry. The proposal was therefore evaluated by the
//!    leader that appended it.
//! 2. The proposal's sequence number directly follows the last one applied in that term. Everything
//!    that the proposal was based on therefore took effect.
//!
//! The fence remembers the last proposal that took effect. For example, with 5/3 for term 5 and
//! sequence number 3:
//!
//! ```text
//! index   entry's term   proposal   outcome                                 fence afterwards
//!  20          5           5/3      applied                                 5/3
//!  21          5           5/5      skipped: 5/4 never reached the log      5/3
//!  22          5           5/4      applied: the leader has begun again     5/4
//!  23          6           5/5      skipped: evaluated in an earlier term   5/4
//!  24          6           6/1      applied: each term counts from 1        6/1
//! ```
//!
//! Entries are first staged, and then written to the state together.
//!
//! Invariants:
//! - Entries are staged in the order of the log, and the applied index grows with each write.
//! - The fence is stored in the same write as the effects of its proposal.
//! - A proposal that changes the shard's slots is the last entry of its write.
//! - An entry's outcome is sent only after its effects are readable.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::{ShardHead, effect};
use cirrus_platform::threads;
use cirrus_proto::internal::v1 as pb;
use cirrus_storage::{ApplyBatch, ShardState, StorageError};
use futures::{Stream, StreamExt as _};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message as _};

use crate::errors::Malformed;
use crate::raft::applied_index::AppliedIndex;
use crate::raft::convert::{
    log_id_from_pb, log_id_to_pb, membership_to_pb, stored_membership_from_pb,
};
use crate::raft::log::{DeferredReader, LogStore, into_io, join_blocking};
use crate::raft::positions::Positions;
use crate::raft::splits::Splits;
use crate::raft::state_hash::ApplyStops;
use crate::raft::types::{
    ApplyOutcome, LogId, Payload, ProposalBytes, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::snapshot::source::{CurrentSnapshot, OwnState, SnapshotBuilder, SnapshotSource};
use crate::state_view::StateView;

/// The key of the fence in TABLE_META. The fence is the term and the sequence number of the last
/// proposal that took effect.
const FENCE_KEY: &[u8] = b"fence";

/// The number of the field `commands` in a `Proposal`.
const COMMANDS_FIELD: u32 = 3;

/// Maximum size of the effects in one write to the state, in bytes.
const APPLY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Adapts [`ShardState`] to openraft.
pub(crate) struct StateMachine {
    shard_id: u32,
    state: Arc<ShardState>,
    /// Has the proposals that were deferred.
    log: LogStore,
    /// The fence after the last staged entry.
    fence: pb::StoredFence,
    snapshots: PathBuf,
    current: CurrentSnapshot,
    applied: Arc<AppliedIndex>,
    stops: Arc<ApplyStops>,
    splits: Arc<Splits>,
    /// The position after the last staged entry, apart from its index and fence.
    position: pb::LogCursor,
    positions: Arc<Positions>,
    /// The last write of buffered effects to RocksDB, if it may still be running.
    write_back: Option<threads::BlockingTask<Result<(), StorageError>>>,
    skipped: metrics::Counter,
    applied_proposals: metrics::Counter,
}

impl StateMachine {
    pub(crate) fn open(
        shard_id: u32,
        state: Arc<ShardState>,
        log: LogStore,
        snapshots: PathBuf,
        applied: Arc<AppliedIndex>,
        stops: Arc<ApplyStops>,
        splits: Arc<Splits>,
    ) -> io::Result<Self> {
        let fence = read_fence(&state)?;
        splits.load(&state)?;
        applied.set_next(next_index(&state));

        let position = position_of(shard_id, &state, fence)?;
        let positions = Arc::new(Positions::default());
        positions.reset(position);

        let shard = shard_id.to_string();
        Ok(StateMachine {
            position,
            positions,
            shard_id,
            state,
            log,
            fence,
            snapshots,
            current: CurrentSnapshot::default(),
            applied,
            stops,
            splits,
            write_back: None,
            skipped: metrics::counter!("cirrus_proposals_skipped_total", "shard" => shard.clone()),
            applied_proposals: metrics::counter!(
                "cirrus_proposals_applied_total",
                "shard" => shard
            ),
        })
    }

    pub(crate) fn positions(&self) -> Arc<Positions> {
        self.positions.clone()
    }

    fn own_state(&self) -> OwnState {
        OwnState {
            state: self.state.clone(),
            folder: self.snapshots.clone(),
        }
    }

    /// Adds one entry to the batch, and returns its result.
    fn stage(
        &mut self,
        staged: &mut Staged,
        log_id: &LogId,
        payload: Payload,
    ) -> io::Result<ApplyOutcome> {
        debug_assert!(
            !staged.has_entries || staged.batch.applied.index < log_id.index,
            "entries are staged in the order of the log"
        );
        debug_assert!(
            staged.own_slots.is_none(),
            "a change of the slots ends the batch"
        );
        staged.has_entries = true;
        staged.batch.applied = log_id_to_pb(log_id);

        match payload {
            Payload::Blank => {}
            Payload::Membership(membership) => {
                staged.batch.membership = Some(pb::StoredMembership {
                    log_id: Some(log_id_to_pb(log_id)),
                    membership: Some(membership_to_pb(&membership)),
                });
            }
            // An empty entry has no effects. A leader commits one only to derive the id of a new
            // replica from its index.
            Payload::Normal(ProposalBytes::Loaded(bytes)) if bytes.is_empty() => {}
            Payload::Normal(ProposalBytes::Deferred) => {
                unreachable!("a proposal is loaded before it is staged")
            }
            Payload::Normal(ProposalBytes::Loaded(bytes)) => {
                let size_bytes = bytes.len();
                let decoded = match staged.published {
                    Some(_) => pb::Proposal::decode(bytes),
                    None => decode_without_commands(bytes),
                };
                let proposal = decoded.map_err(|error| Malformed::new("Proposal", error))?;
                if !admits(&self.fence, log_id.leader_id.term, &proposal) {
                    self.report_skipped(log_id, &proposal);
                    return Ok(ApplyOutcome::Skipped);
                }

                self.advance_past(&proposal);
                staged.add_proposal(log_id.index, proposal, size_bytes);
            }
        }
        Ok(ApplyOutcome::Applied)
    }

    fn report_skipped(&self, log_id: &LogId, proposal: &pb::Proposal) {
        self.skipped.increment(1);
        tracing::warn!(
            shard = self.shard_id,
            index = log_id.index,
            term = log_id.leader_id.term,
            proposal_term = proposal.term,
            sequence = proposal.sequence,
            "skipped an outdated Raft proposal, which has no effect; this is normal after a leader \
             change"
        );
    }

    /// Moves the fence and the position past a proposal that takes effect.
    #[inline]
    fn advance_past(&mut self, proposal: &pb::Proposal) {
        self.fence = pb::StoredFence {
            term: proposal.term,
            sequence: proposal.sequence,
        };
        self.applied_proposals.increment(1);

        // A proposal without effects stores no head, so the stored clock stays as it is.
        if !proposal.effects.is_empty() {
            self.position.clock_ms = self.position.clock_ms.max(proposal.clock_ms);
        }
        if let Some(own_slots) = proposal.own_slots {
            self.position.slots = Some(own_slots.range());
        }
    }

    /// Writes the batch, and then sends the replies that waited for it.
    async fn write(&mut self, staged: Staged) -> io::Result<()> {
        debug_assert!(
            staged.has_entries,
            "only a batch with entries has an applied index"
        );
        self.make_room().await?;

        let Staged {
            mut batch,
            responses,
            has_proposals,
            own_slots,
            new_shard_head,
            published,
            bytes,
            ..
        } = staged;
        let applied_index = batch.applied.index;
        debug_assert!(
            !self.splits.writes_leftover(&batch.effects),
            "nothing is written outside the slots that the shard has kept"
        );

        if has_proposals {
            batch.effects.push(fence_effect(&self.fence));
        }
        if let Some(slots) = own_slots {
            if let Some(head) = new_shard_head {
                self.splits
                    .split_off(&self.state, &mut batch, slots.shard_count, head)
                    .await?;
            }
            self.splits.set(own_slots);
        }
        self.state.apply(&batch).map_err(into_io)?;

        // The deleted leftovers of a split free their space only after a flush.
        if own_slots.is_some_and(|slots| !slots.has_leftovers) {
            self.start_flush().await?;
        }
        self.write_back_if_due().await?;

        let position = pb::LogCursor {
            index: applied_index,
            fence: Some(self.fence),
            ..self.position
        };
        self.positions.advance(position, bytes, published);
        debug_assert!(
            self.applied.next() <= applied_index,
            "the applied index grows with each write"
        );
        self.applied.set_next(applied_index + 1);

        for response in responses {
            response.responder.send(response.outcome);
        }
        Ok(())
    }

    /// Waits for a write-back while the state's write buffer is at least twice its intended size,
    /// which large values can cause. Without this wait, the state would write the buffer to RocksDB
    /// on this thread, which also carries heartbeats.
    async fn make_room(&mut self) -> io::Result<()> {
        while self.state.is_write_back_overdue() {
            metrics::counter!("cirrus_state_write_stalls_total").increment(1);
            // If no write-back is running, an earlier one may have failed. Start another, which
            // will return the same error and so end this loop.
            let running = match self.write_back.take() {
                Some(running) => running,
                None => self.spawn_write_back(),
            };
            join_blocking(running).await?;
        }
        Ok(())
    }

    fn spawn_write_back(&self) -> threads::BlockingTask<Result<(), StorageError>> {
        let state = self.state.clone();
        threads::spawn_blocking(move || state.write_back())
    }

    /// Starts a flush on a blocking thread, once the running write-back has ended.
    async fn start_flush(&mut self) -> io::Result<()> {
        if let Some(running) = self.write_back.take() {
            join_blocking(running).await?;
        }

        let state = self.state.clone();
        self.write_back = Some(threads::spawn_blocking(move || state.flush()));
        Ok(())
    }

    /// Starts to write back a full buffer on a blocking thread. If the last write-back failed,
    /// returns its error.
    async fn write_back_if_due(&mut self) -> io::Result<()> {
        if let Some(ended) = self.write_back.take_if(|running| running.is_finished()) {
            join_blocking(ended).await?;
        }

        if self.write_back.is_none() && self.state.is_write_back_due() {
            self.write_back = Some(self.spawn_write_back());
        }
        Ok(())
    }
}

/// Entries that are collected for one write to the state.
#[derive(Default)]
struct Staged {
    batch: ApplyBatch,
    responses: Vec<PendingResponse>,
    has_entries: bool,
    /// Whether one of the entries has a proposal that takes effect, and so moves the fence.
    has_proposals: bool,
    /// From the last proposal. One that sets these ends the batch.
    own_slots: Option<pb::OwnSlots>,
    new_shard_head: Option<pb::Effect>,
    /// The encoded size of the proposals that take effect.
    bytes: usize,
    /// Copies of the proposals, if somebody watches this shard's changes.
    published: Option<Vec<pb::LoggedProposal>>,
}

/// An entry's outcome, which is sent once the entry is written.
struct PendingResponse {
    responder: ApplyResponder<TypeConfig>,
    outcome: ApplyOutcome,
}

impl Staged {
    fn new(positions: &Positions) -> Self {
        Staged {
            published: positions.has_subscriber().then(Vec::new),
            ..Staged::default()
        }
    }

    /// Adds a proposal that takes effect, from the entry at `index`.
    #[inline]
    fn add_proposal(&mut self, index: u64, proposal: pb::Proposal, size_bytes: usize) {
        if let Some(published) = &mut self.published {
            published.push(pb::LoggedProposal {
                index,
                proposal: Some(proposal.clone()),
            });
        }

        self.batch.effects.extend(proposal.effects);
        self.has_proposals = true;
        self.own_slots = proposal.own_slots;
        self.new_shard_head = proposal.new_shard_head;
        self.bytes += size_bytes;
    }

    /// Whether the batch must be written before another entry is staged.
    #[inline]
    fn is_full(&self) -> bool {
        self.bytes >= APPLY_BYTES_MAX || self.own_slots.is_some()
    }
}

/// Decodes a proposal, but skips the records of its commands. Only readers of the history need
/// them, and for a put they take longer to decode than its effect.
fn decode_without_commands(mut encoded: Bytes) -> Result<pb::Proposal, DecodeError> {
    let mut proposal = pb::Proposal::default();
    while !encoded.is_empty() {
        let (field, wire_type) = decode_key(&mut encoded)?;
        let context = DecodeContext::default();
        if field == COMMANDS_FIELD {
            skip_field(wire_type, field, &mut encoded, context)?;
        } else {
            proposal.merge_field(field, wire_type, &mut encoded, context)?;
        }
    }
    Ok(proposal)
}

/// Whether a proposal in an entry with `entry_term` takes effect. `fence` describes the last
/// proposal that took effect.
pub(crate) fn admits(fence: &pb::StoredFence, entry_term: u64, proposal: &pb::Proposal) -> bool {
    let last_sequence = last_sequence_in_term(fence, proposal.term);
    proposal.term == entry_term && proposal.sequence == last_sequence + 1
}

/// Returns the sequence number of the last proposal that took effect in `term`; 0 if the fence is
/// from another term.
#[inline]
pub(crate) fn last_sequence_in_term(fence: &pb::StoredFence, term: u64) -> u64 {
    if fence.term == term {
        fence.sequence
    } else {
        0
    }
}

/// Returns the stored fence, or the default one if no proposal has taken effect yet.
pub(crate) fn read_fence(state: &ShardState) -> io::Result<pb::StoredFence> {
    let Some(bytes) = state.get(pb::Table::Meta, FENCE_KEY).map_err(into_io)? else {
        return Ok(pb::StoredFence::default());
    };
    let fence =
        pb::StoredFence::decode(bytes).map_err(|error| Malformed::new("StoredFence", error))?;
    Ok(fence)
}

/// Reads the records without which no state machine can start: those that [`read_fence`] and
/// [`position_of`] need.
pub(crate) fn check_startable(state: &ShardState) -> Result<(), StorageError> {
    state.get(pb::Table::Meta, FENCE_KEY)?;
    state.get(pb::Table::Meta, ShardHead::KEY)?;
    Ok(())
}

/// Returns the effect that stores the fence.
#[inline]
fn fence_effect(fence: &pb::StoredFence) -> pb::Effect {
    let key = Bytes::from_static(FENCE_KEY);
    effect::put(pb::Table::Meta, key, fence.encode_to_vec().into())
}

/// Returns the position after the state's last applied entry.
fn position_of(
    shard_id: u32,
    state: &ShardState,
    fence: pb::StoredFence,
) -> io::Result<pb::LogCursor> {
    let head = ShardHead::load(&StateView(state)).map_err(io::Error::other)?;
    Ok(pb::LogCursor {
        shard_id,
        index: next_index(state).saturating_sub(1),
        fence: Some(fence),
        slots: head.own_slots.map(pb::OwnSlots::range),
        clock_ms: head.clock_ms,
        commands_read: 0,
    })
}

/// Returns the state's last applied index plus one; 0 if nothing has been applied.
pub(crate) fn next_index(state: &ShardState) -> u64 {
    match state.applied().log_id {
        Some(applied) => applied.index + 1,
        None => 0,
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotSource;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.state.applied();
        let log_id = applied.log_id.as_ref().map(log_id_from_pb);
        let membership = stored_membership_from_pb(applied.membership)?;
        Ok((log_id, membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut staged = Staged::new(&self.positions);
        let mut deferred = DeferredReader::default();

        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let entry = deferred.load(&self.log, entry).await?;
            let index = entry.log_id.index;

            let outcome = self.stage(&mut staged, &entry.log_id, entry.payload)?;
            if let Some(responder) = responder {
                staged
                    .responses
                    .push(PendingResponse { responder, outcome });
            }

            // Whoever has asked for a stop needs the state as it is right after this entry.
            let stops_here = self.stops.are_at(index);
            if staged.is_full() || stops_here {
                let finished = std::mem::replace(&mut staged, Staged::new(&self.positions));
                self.write(finished).await?;
            }
            if stops_here {
                self.stops.stop_at(index).await;
            }
        }

        if staged.has_entries {
            self.write(staged).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        SnapshotBuilder {
            own: self.own_state(),
            current: self.current.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotSource,
    ) -> Result<(), io::Error> {
        let state = self.state.clone();
        let (meta, directory) = snapshot.files(meta.clone()).await?;

        // While the snapshot replaces the state, only the state knows the shard's slots.
        self.splits.forget();
        let installing = threads::spawn_blocking(move || state.install(directory.path()));
        join_blocking(installing).await?;

        self.fence = read_fence(&self.state)?;
        self.position = position_of(self.shard_id, &self.state, self.fence)?;
        self.positions.reset(self.position);
        self.splits.load(&self.state)?;
        self.applied.set_next(next_index(&self.state));
        tracing::info!(shard = self.shard_id, last = ?meta.last_log_id, "installed a snapshot");

        // Store the snapshot's position. If this replica becomes the leader after purging entries
        // that a follower needs, it must have a snapshot to send, or the group fails.
        self.current.advance(meta);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<
        Option<openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotSource>>,
        io::Error,
    > {
        let Some(meta) = self.current.get() else {
            return Ok(None);
        };
        let snapshot = SnapshotSource::Own(self.own_state());
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn proposal(term: u64, sequence: u64) -> pb::Proposal {
        pb::Proposal {
            term,
            sequence,
            ..Default::default()
        }
    }

    #[test]
    fn applying_decodes_everything_but_the_records_of_commands() {
        let effect = fence_effect(&pb::StoredFence::default());
        let record = pb::CommandRecord {
            caller: "shop".to_owned(),
            ..Default::default()
        };
        let mut whole = pb::Proposal {
            term: 5,
            sequence: 3,
            effects: vec![effect.clone(), effect.clone()],
            commands: vec![record],
            own_slots: Some(pb::OwnSlots::default()),
            new_shard_head: Some(effect),
            clock_ms: 7,
        };
        let encoded = Bytes::from(whole.encode_to_vec());
        let truncated = encoded.slice(..encoded.len() - 1);
        assert!(decode_without_commands(truncated).is_err());

        whole.commands.clear();
        assert_eq!(decode_without_commands(encoded).unwrap(), whole);
    }

    #[test]
    fn the_fence_admits_only_the_chain_of_the_entrys_own_term() {
        let fence = pb::StoredFence {
            term: 5,
            sequence: 3,
        };
        let cases = [
            (5, proposal(5, 4), true, "the next of the same term"),
            (5, proposal(5, 3), false, "a repeat"),
            (5, proposal(5, 5), false, "its predecessor was rejected"),
            (6, proposal(5, 4), false, "evaluated in an earlier term"),
            (6, proposal(6, 1), true, "the first of a new term"),
            (6, proposal(6, 2), false, "a new term must start at 1"),
        ];
        for (entry_term, proposal, expected, why) in cases {
            assert_eq!(admits(&fence, entry_term, &proposal), expected, "{why}");
        }
    }
}
