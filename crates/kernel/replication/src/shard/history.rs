//! Reads the proposals that have taken effect: from a replica's log, or as they are applied.

use std::ops::Range;
use std::sync::Arc;

use cirrus_kv::ShardHead;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{
    CommandRecord, LogCursor, LogSegment, LoggedProposal, Proposal, SecurityRecord, StoredFence,
    effect, entry,
};
use cirrus_proto::v1::Cause;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{EncodedEntry, ShardLog};
use prost::Message as _;
use tokio::sync::mpsc;

use super::Shard;
use super::window::IN_FLIGHT_MAX;
use crate::raft::log::join_blocking;
use crate::raft::positions::{AppliedBatch, Positions};
use crate::raft::state_machine::admits;

/// The size of the entries that one call reads, unless the first one is larger.
const READ_BYTES: usize = 1 << 20;
/// At most this many entries are compared with a cursor. The first one usually decides.
const COMPARED_MAX: usize = 64;
/// Replicas only skip the proposals that were in flight behind a rejected one, so no log has this
/// many in a row.
const SKIPPED_MAX: usize = IN_FLIGHT_MAX;
/// At most this many entries are read to find a fence. The first few dozen usually decide.
const SEARCHED_MAX: usize = 256;

impl Shard {
    /// Returns the position after the last applied entry. It has slots only if the shard has taken
    /// part in a split.
    pub fn position(&self) -> LogCursor {
        self.positions.applied()
    }

    /// Returns the earliest position from which the log can be read, with the slots of
    /// [`Self::position`].
    ///
    /// # Errors
    /// INTERNAL if the log is unreadable.
    pub async fn first_position(&self) -> Result<LogCursor, Failure> {
        let log = self.log.clone();
        let applied = self.position();
        let Some(purged) = log.state().last_purged else {
            return Ok(LogCursor {
                index: 0,
                fence: None,
                clock_ms: 0,
                ..applied
            });
        };

        let earliest = LogCursor {
            slots: applied.slots,
            ..self.first_with_fence(purged.index).await?
        };

        let reading = threads::spawn_blocking(move || log.entry_id(purged.index + 1));
        let first_entry = join_blocking(reading).await.map_err(Failure::internal)?;

        // If the first entry begins a term, it can be read without a fence, since that of an
        // earlier term says nothing about a later one. This is how the log of a shard that was
        // split off begins.
        let begins_term = first_entry.is_some_and(|first| first.term > purged.term);
        if begins_term && earliest.index > purged.index {
            return Ok(LogCursor {
                index: purged.index,
                fence: None,
                ..earliest
            });
        }
        Ok(earliest)
    }

    /// Returns an early position from `purged_index` on whose fence is known, since a reader needs
    /// the fence at its first entry.
    async fn first_with_fence(&self, purged_index: u64) -> Result<LogCursor, Failure> {
        let remembered = self.positions.first_from(purged_index);
        if self.positions.reach_back_to(purged_index) {
            return Ok(remembered);
        }

        // A restart or a recovery has forgotten the positions, although the log has the entries.
        let log = self.log.clone();
        let indexes = purged_index + 1..remembered.index;
        let searching = move || find_position(&log, remembered.shard_id, indexes);
        let found = threads::spawn_blocking(searching).await??;
        Ok(found.unwrap_or(remembered))
    }

    /// Begins to pass on the entries that this replica applies. That ends an earlier tail.
    pub fn tail_log(&self) -> LogTail {
        let (after_index, batches) = self.positions.subscribe();
        LogTail {
            log: self.log.clone(),
            positions: self.positions.clone(),
            after_index,
            batches,
        }
    }

    /// Returns the next applied entries after a cursor. The segment is empty if there are none.
    ///
    /// # Errors
    /// HISTORY_PURGED, also if the cursor does not fit the log; INTERNAL if the log is unreadable.
    pub async fn read_log(&self, cursor: LogCursor) -> Result<LogSegment, Failure> {
        read_applied(&self.log, &self.positions, cursor).await
    }
}

/// The entries that a replica applies, without reading or decoding them again. A replica has one of
/// these at a time.
pub struct LogTail {
    log: ShardLog,
    positions: Arc<Positions>,
    /// The batches have the entries after this one. Earlier ones come from the log.
    after_index: u64,
    batches: mpsc::Receiver<AppliedBatch>,
}

impl LogTail {
    /// Waits for entries after a cursor that is known to fit the log. The segment may be empty.
    /// Returns `None` once no more entries come this way: the reader was too slow, or the replica
    /// got a snapshot. Dropping the future loses nothing.
    ///
    /// # Errors
    /// Like [`Shard::read_log`].
    pub async fn next(&mut self, cursor: &LogCursor) -> Result<Option<LogSegment>, Failure> {
        while cursor.index >= self.after_index {
            let Some(batch) = self.batches.recv().await else {
                return Ok(None);
            };
            self.after_index = batch.after_index;

            let has_next_entry = (batch.after_index..batch.end.index).contains(&cursor.index);
            if has_next_entry {
                return segment_after(cursor, batch).map(Some);
            }
        }

        // The cursor is before the entries that the batches have.
        let segment = read_applied(&self.log, &self.positions, *cursor).await?;
        Ok(Some(segment))
    }
}

/// Returns the next applied entries after a cursor. The segment is empty if there are none.
async fn read_applied(
    log: &ShardLog,
    positions: &Positions,
    cursor: LogCursor,
) -> Result<LogSegment, Failure> {
    let log = log.clone();
    let applied = positions.applied().index;
    if applied < cursor.index {
        return Ok(LogSegment::empty_at(&cursor));
    }

    let reading = move || {
        if !fits(&log, &cursor)? {
            return Err(cursor.misfit());
        }
        if applied == cursor.index {
            return Ok(LogSegment::empty_at(&cursor));
        }
        read(&log, &cursor, applied)
    };
    threads::spawn_blocking(reading).await?
}

/// Returns the part of a batch that follows a cursor.
fn segment_after(cursor: &LogCursor, batch: AppliedBatch) -> Result<LogSegment, Failure> {
    let mut segment = LogSegment {
        last_index: batch.end.index,
        fence: batch.end.fence,
        ..LogSegment::empty_at(cursor)
    };
    for LoggedProposal { index, proposal } in batch.proposals {
        if index > cursor.index {
            add(&mut segment, index, proposal.unwrap_or_default())?;
        }
    }
    Ok(segment)
}

/// Returns the position after the first of these applied entries that is certain to have taken
/// effect; `None` if the first entries have none.
///
/// That is so for a proposal with the sequence number 1. It is also so for the first of more than
/// [`IN_FLIGHT_MAX`] with consecutive numbers: had it been skipped, so would the others, and they
/// would all have been in flight at once.
fn find_position(
    log: &ShardLog,
    shard_id: u32,
    indexes: Range<u64>,
) -> Result<Option<LogCursor>, Failure> {
    let mut candidate = LogCursor::default();
    let mut last_fence = StoredFence::default();
    let mut consecutive_count = 0;
    let mut clock_ms = 0;

    for index in indexes.take(SEARCHED_MAX) {
        let entries = log.read(index..index + 1, 0)?;
        // The log may have been purged again.
        let Some(encoded) = entries.first().filter(|encoded| encoded.index == index) else {
            return Ok(None);
        };
        let Some(proposal) = proposal_in(encoded)? else {
            continue;
        };
        // Those of another term have had no effect, and those of version 0.1 have no time.
        if proposal.term != encoded.term || proposal.clock_ms == 0 {
            continue;
        }

        let is_consecutive = admits(&last_fence, encoded.term, &proposal);
        last_fence = StoredFence {
            term: proposal.term,
            sequence: proposal.sequence,
        };
        clock_ms = proposal.clock_ms.max(clock_ms);
        let position = LogCursor {
            shard_id,
            index,
            fence: Some(last_fence),
            clock_ms,
            ..LogCursor::default()
        };
        if proposal.sequence == 1 {
            return Ok(Some(position));
        }

        if is_consecutive {
            consecutive_count += 1;
        } else {
            candidate = position;
            consecutive_count = 1;
        }
        if consecutive_count > IN_FLIGHT_MAX {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}

/// Whether a cursor belongs to this log's history: the entries up to the cursor must be the ones
/// that its reader has read. Returns true if that cannot be checked, for example because the
/// entries were purged.
///
/// Nodes that are started from old copies of their directories use the same indexes again, and
/// often the same terms and sequence numbers. But their changes have later times.
fn fits(log: &ShardLog, cursor: &LogCursor) -> Result<bool, Failure> {
    // Walk back from the cursor, and look for the proposal that the fence names.
    let mut fence = cursor.fence.unwrap_or_default();
    let mut skipped = 0;
    for index in (0..=cursor.index).rev().take(COMPARED_MAX) {
        // A read returns at least one entry, even with a size limit of 0.
        let entries = log.read(index..index + 1, 0)?;
        let Some(encoded) = entries.first() else {
            break;
        };
        let is_purged = encoded.index != index;
        // Sequence numbers begin at 1.
        let names_no_proposal = fence.sequence == 0;
        if is_purged || names_no_proposal {
            break;
        }

        // The proposal should have come up by now.
        if encoded.term < fence.term || skipped == SKIPPED_MAX {
            return Ok(false);
        }

        let Some(proposal) = proposal_in(encoded)? else {
            continue;
        };
        // A proposal from another term than its entry's has had no effect.
        if proposal.term != encoded.term {
            continue;
        }

        // A reader that had passed this proposal would have moved its fence on.
        if admits(&fence, encoded.term, &proposal) {
            return Ok(false);
        }

        let is_at_fence = proposal.term == fence.term && proposal.sequence == fence.sequence;
        if !is_at_fence {
            skipped += 1;
            continue;
        }
        if is_history(&proposal) {
            // A cursor has the time 0 if its time is not known.
            let has_no_time = cursor.clock_ms == 0;
            return Ok(has_no_time || proposal.clock_ms <= cursor.clock_ms);
        }

        // Readers do not see this proposal, so the cursor has the time of an earlier one.
        fence.sequence -= 1;
        skipped = 0;
    }
    Ok(true)
}

pub(super) fn proposal_in(encoded: &EncodedEntry) -> Result<Option<Proposal>, Failure> {
    match encoded.decode()?.payload {
        Some(entry::Payload::Proposal(bytes)) => {
            Proposal::decode(bytes).map(Some).map_err(Failure::internal)
        }
        _ => Ok(None),
    }
}

/// Whether a proposal is shown to readers of the log. That is the case if it splits the shard, or
/// has a command that is not maintenance.
fn is_history(proposal: &Proposal) -> bool {
    let is_split = proposal.new_shard_head.is_some();
    let mut commands = proposal.commands.iter();
    is_split || commands.any(|command| command.cause() != Cause::Maintenance)
}

/// Reads the proposals that have taken effect after a cursor, up to the index `applied` at most.
fn read(log: &ShardLog, cursor: &LogCursor, applied: u64) -> Result<LogSegment, Failure> {
    let first_index = cursor.index + 1;
    let entries = log.read(first_index..applied + 1, READ_BYTES)?;

    let is_purged = entries
        .first()
        .is_none_or(|first| first.index != first_index);
    if is_purged {
        let shard_id = cursor.shard_id;
        let text = format!(
            "the log of shard {shard_id} no longer has entry {first_index}, so changes that old \
             cannot be read; start from a later position"
        );
        return Err(Failure::new(Reason::HistoryPurged, text));
    }

    let mut segment = LogSegment::empty_at(cursor);
    let mut fence = cursor.fence.unwrap_or_default();
    for encoded in entries {
        segment.last_index = encoded.index;
        let Some(proposal) = proposal_in(&encoded)? else {
            continue;
        };
        // Skip what the state machine has skipped. An empty entry decodes as a proposal of term 0,
        // so it is left out, too.
        if !admits(&fence, encoded.term, &proposal) {
            continue;
        }
        fence.term = proposal.term;
        fence.sequence = proposal.sequence;
        add(&mut segment, encoded.index, proposal)?;
    }
    Ok(LogSegment {
        fence: Some(fence),
        ..segment
    })
}

/// Adds an applied proposal to a segment for readers of the log, with its secrets removed. Leaves
/// out a proposal that only does maintenance.
fn add(segment: &mut LogSegment, index: u64, mut proposal: Proposal) -> Result<(), Failure> {
    // Only the proposals of version 0.1 have no time.
    if proposal.clock_ms == 0 {
        describe_as_one_command(&mut proposal)?;
    }

    // Secrets must stay out of backups. A deletion takes their place, so that the commands' counts
    // of effects remain right.
    for effect in &mut proposal.effects {
        if SecurityRecord::is_secret(effect.table(), &effect.key) {
            effect.change = Some(effect::Change::Delete(true));
        }
    }

    if is_history(&proposal) {
        segment.clock_ms = segment.clock_ms.max(proposal.clock_ms);
        segment.entries.push(LoggedProposal {
            index,
            proposal: Some(proposal),
        });
    }
    Ok(())
}

/// Completes a proposal of version 0.1, which did not say which effects belong to which command.
fn describe_as_one_command(proposal: &mut Proposal) -> Result<(), Failure> {
    proposal.commands.clear();

    // The last effect stores the shard's head, which has the time.
    let Some((head_effect, command_effects)) = proposal.effects.split_last() else {
        return Ok(());
    };
    let head = ShardHead::stored_by(head_effect)?.unwrap_or_default();
    proposal.clock_ms = head.clock_ms;
    proposal.commands.push(CommandRecord {
        effect_count: command_effects.len() as u32,
        ..CommandRecord::default()
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{Effect, Entry, LogId};
    use cirrus_storage::{LogConfig, NodeLog};

    use super::*;

    #[test]
    fn readers_skip_what_the_replicas_skip_wherever_they_begin() {
        let directory = tempfile::tempdir().unwrap();
        let log = Arc::new(NodeLog::open(directory.path(), LogConfig::default()).unwrap()).shard(1);
        log.begin_replica(1, Box::new(drop)).unwrap();
        // The entry's term, and the proposal's term and sequence. Entry 3 follows a rejected
        // proposal, and entry 5 has a deposed leader's.
        let proposals = [
            (1, 0, 0),
            (1, 1, 1),
            (1, 1, 2),
            (1, 1, 4),
            (1, 1, 3),
            (2, 1, 4),
            (2, 2, 1),
        ];
        let encode = |((entry_term, term, sequence), index)| {
            let effects = vec![
                Effect::default(),
                ShardHead {
                    clock_ms: 9,
                    ..ShardHead::default()
                }
                .effect(),
            ];
            let proposal = Proposal {
                term,
                sequence,
                effects,
                ..Proposal::default()
            }
            .encode_to_vec();
            let log_id = LogId {
                term: entry_term,
                index,
            };
            let payload = entry::Payload::Proposal(proposal.into());
            Arc::new(
                EncodedEntry::encode(&Entry {
                    log_id: Some(log_id),
                    payload: Some(payload),
                })
                .unwrap(),
            )
        };
        log.append(
            proposals.into_iter().zip(0..).map(encode).collect(),
            Box::new(drop),
        )
        .unwrap();
        for stop in 1..6 {
            let mut cursor = LogCursor {
                shard_id: 1,
                ..LogCursor::default()
            };
            let mut all = read(&log, &cursor, stop).unwrap();
            cursor.finish(&all);
            assert!(fits(&log, &cursor).unwrap(), "{cursor:?}");
            all.append(read(&log, &cursor, 6).unwrap());
            let commands = all.entries.iter().flat_map(|entry| entry.commands(1));
            let found: Vec<_> = commands
                .map(|command| (command.address.index, command.at_ms, command.effects.len()))
                .collect();
            assert_eq!(found, [(1, 9, 1), (2, 9, 1), (4, 9, 1), (6, 9, 1)]);
        }
    }

    /// Searches a log whose proposals have these sequence numbers, without its entry 0. Returns the
    /// index of the position, and the sequence number in its fence.
    fn position_among(sequences: impl Iterator<Item = u64>) -> Option<(u64, u64)> {
        let directory = tempfile::tempdir().unwrap();
        let log = Arc::new(NodeLog::open(directory.path(), LogConfig::default()).unwrap()).shard(1);
        log.begin_replica(1, Box::new(drop)).unwrap();

        let mut entries = Vec::new();
        for (index, sequence) in (0..).zip(sequences) {
            let proposal = Proposal {
                term: 2,
                sequence,
                clock_ms: 100 + index,
                ..Proposal::default()
            };
            let entry = Entry {
                log_id: Some(LogId { term: 2, index }),
                payload: Some(entry::Payload::Proposal(proposal.encode_to_vec().into())),
            };
            entries.push(Arc::new(EncodedEntry::encode(&entry).unwrap()));
        }
        let indexes = 1..entries.len() as u64;
        log.append(entries, Box::new(drop)).unwrap();

        let position = find_position(&log, 1, indexes).unwrap()?;
        assert_eq!(position.clock_ms, 100 + position.index);
        Some((position.index, position.fence.unwrap().sequence))
    }

    #[test]
    fn a_restarted_replica_finds_a_fence_at_the_beginning_of_its_log() {
        assert_eq!(position_among(500..600), Some((1, 501)));
        assert_eq!(position_among(0..3), Some((1, 1)));
        assert_eq!(position_among(500..510), None, "all may have been skipped");

        // Proposal 501 is refused, and the others in flight are skipped.
        for skipped_count in 0..IN_FLIGHT_MAX as u64 {
            let skipped = 502..502 + skipped_count;
            let sequences = (500..501).chain(skipped).chain(501..600);
            assert_eq!(position_among(sequences), Some((skipped_count + 1, 501)));
        }
    }

    #[test]
    fn a_cursor_fits_only_the_log_from_which_it_came() {
        let directory = tempfile::tempdir().unwrap();
        let log = Arc::new(NodeLog::open(directory.path(), LogConfig::default()).unwrap()).shard(1);
        log.begin_replica(1, Box::new(drop)).unwrap();
        // Entry N has sequence N in term 2, and the time 10 * N. The last one is no change.
        let encode = |index: u64| {
            let cause = if index == 30 {
                Cause::Maintenance
            } else {
                Cause::Put
            };
            let commands = vec![CommandRecord {
                cause: cause.into(),
                ..CommandRecord::default()
            }];
            let proposal = Proposal {
                term: 2,
                sequence: index,
                clock_ms: 10 * index,
                commands,
                ..Proposal::default()
            };
            let payload = Some(entry::Payload::Proposal(proposal.encode_to_vec().into()));
            Arc::new(
                EncodedEntry::encode(&Entry {
                    log_id: Some(LogId { term: 2, index }),
                    payload,
                })
                .unwrap(),
            )
        };
        log.append((0..=30).map(encode).collect(), Box::new(drop))
            .unwrap();
        for (index, (term, sequence), clock_ms, expected, why) in [
            (25, (2, 25), 250, true, "its own"),
            (
                25,
                (2, 25),
                0,
                true,
                "an earlier version's, without the time",
            ),
            (
                30,
                (2, 30),
                290,
                true,
                "after an entry that readers do not see",
            ),
            (
                25,
                (2, 25),
                249,
                false,
                "the entry is later than the reader has been",
            ),
            (
                30,
                (2, 30),
                280,
                false,
                "the same, behind an entry that readers do not see",
            ),
            (25, (2, 22), 250, false, "an earlier sequence"),
            // More than `SKIPPED_MAX` entries come before this one.
            (29, (2, 40), 290, false, "a later sequence"),
            (5, (1, 5), 250, false, "an earlier term"),
            (25, (3, 25), 250, false, "a later term"),
        ] {
            let cursor = LogCursor {
                index,
                fence: Some(StoredFence { term, sequence }),
                clock_ms,
                ..Default::default()
            };
            assert_eq!(fits(&log, &cursor).unwrap(), expected, "{why}");
        }
    }
}
