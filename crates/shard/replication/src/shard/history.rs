//! Reads the proposals that have taken effect: from a replica's log, or as they are applied.

use std::sync::Arc;

use cirrus_kv::ShardHead;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{
    CommandRecord, LogCursor, LogSegment, LoggedProposal, Proposal, SecurityRecord, effect, entry,
};
use cirrus_proto::v1::Cause;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{EncodedEntry, ShardLog};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::raft::positions::{AppliedBatch, Positions};
use crate::raft::state_machine::admits;

/// The size of the entries that one call reads, unless the first one is larger.
const READ_BYTES: usize = 1 << 20;
/// At most this many entries are compared with a cursor. The first one usually decides.
const COMPARED_MAX: usize = 64;
/// Replicas skip a proposal only if the one before it was rejected, so no log has this many in a
/// row.
const SKIPPED_MAX: usize = 16;

/// The applied part of a replica's log.
#[derive(Clone)]
pub(super) struct History {
    log: ShardLog,
    positions: Arc<Positions>,
}

impl History {
    pub(super) fn new(log: ShardLog, positions: Arc<Positions>) -> Self {
        History { log, positions }
    }

    /// Returns the position after the last applied entry. It has slots only if the shard has taken
    /// part in a split.
    pub(super) fn position(&self) -> LogCursor {
        self.positions.applied()
    }

    /// Returns the earliest position from which the log can be read, with the slots of
    /// [`Self::position`].
    pub(super) async fn first_position(&self) -> Result<LogCursor, Failure> {
        let log = self.log.clone();
        let now = self.position();
        let Some(purged) = log.state().last_purged else {
            return Ok(LogCursor {
                index: 0,
                fence: None,
                clock_ms: 0,
                ..now
            });
        };
        let known = LogCursor {
            slots: now.slots,
            ..self.positions.first_from(purged.index)
        };
        let next = threads::spawn_blocking(move || log.entry_id(purged.index + 1))
            .await
            .map_err(Failure::internal)?;
        // The fence of an earlier term says nothing about a later one. This is how the log of a
        // shard that was split off begins.
        let begins_term = next
            .map_err(Failure::internal)?
            .is_some_and(|next| next.term > purged.term);
        Ok(if begins_term && known.index > purged.index {
            LogCursor {
                index: purged.index,
                fence: None,
                ..known
            }
        } else {
            known
        })
    }

    pub(super) fn tail(&self) -> LogTail {
        let (after_index, batches) = self.positions.subscribe();
        LogTail {
            history: self.clone(),
            after_index,
            batches,
        }
    }

    /// Returns the next applied entries after a cursor. The segment is empty if there are none.
    pub(super) async fn read(&self, cursor: LogCursor) -> Result<LogSegment, Failure> {
        let log = self.log.clone();
        let applied = self.position().index;
        if applied < cursor.index {
            return Ok(LogSegment::empty_at(&cursor));
        }
        let reading = move || match fits(&log, &cursor)? {
            false => Err(cursor.misfit()),
            true if applied == cursor.index => Ok(LogSegment::empty_at(&cursor)),
            true => read(&log, &cursor, applied),
        };
        threads::spawn_blocking(reading)
            .await
            .map_err(Failure::internal)?
    }
}

/// The entries that a replica applies, without reading or decoding them again. A replica has one of
/// these at a time.
pub struct LogTail {
    history: History,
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
    /// Like [`Shard::read_log`](crate::Shard::read_log).
    pub async fn next(&mut self, cursor: &LogCursor) -> Result<Option<LogSegment>, Failure> {
        while cursor.index >= self.after_index {
            let Some(AppliedBatch {
                after_index,
                proposals,
                end,
            }) = self.batches.recv().await
            else {
                return Ok(None);
            };
            self.after_index = after_index;
            if (after_index..end.index).contains(&cursor.index) {
                let mut segment = LogSegment {
                    last_index: end.index,
                    fence: end.fence,
                    ..LogSegment::empty_at(cursor)
                };
                for LoggedProposal { index, proposal } in proposals
                    .into_iter()
                    .filter(|entry| entry.index > cursor.index)
                {
                    add(&mut segment, index, proposal.unwrap_or_default())?;
                }
                return Ok(Some(segment));
            }
        }
        self.history.read(*cursor).await.map(Some)
    }
}

/// Whether the entries up to a cursor are those that its reader has passed. Entries that were
/// purged cannot tell.
///
/// Nodes that are started from old copies of their directories use the same indexes again, and
/// often the same terms and sequence numbers. But their changes have later times.
fn fits(log: &ShardLog, cursor: &LogCursor) -> Result<bool, Failure> {
    let mut fence = cursor.fence.unwrap_or_default();
    let mut skipped = 0;
    for index in (0..=cursor.index).rev().take(COMPARED_MAX) {
        let entries = log.read(index..index + 1, 0).map_err(Failure::internal)?;
        let Some(encoded) = entries
            .first()
            .filter(|first| first.index == index && fence.sequence > 0)
        else {
            break;
        };
        if encoded.term < fence.term || skipped == SKIPPED_MAX {
            return Ok(false);
        }
        let Some(proposal) = proposal_in(encoded)?.filter(|proposal| proposal.term == encoded.term)
        else {
            continue;
        };
        if admits(&fence, encoded.term, &proposal) {
            return Ok(false);
        } else if (proposal.term, proposal.sequence) != (fence.term, fence.sequence) {
            skipped += 1;
        } else if is_history(&proposal) {
            return Ok(cursor.clock_ms == 0 || proposal.clock_ms <= cursor.clock_ms);
        } else {
            fence.sequence -= 1;
            skipped = 0;
        }
    }
    Ok(true)
}

fn proposal_in(encoded: &EncodedEntry) -> Result<Option<Proposal>, Failure> {
    match encoded.decode().map_err(Failure::internal)?.payload {
        Some(entry::Payload::Proposal(bytes)) => {
            Proposal::decode(bytes).map(Some).map_err(Failure::internal)
        }
        _ => Ok(None),
    }
}

/// Whether readers get to see a proposal.
fn is_history(proposal: &Proposal) -> bool {
    proposal.new_shard_head.is_some()
        || proposal
            .commands
            .iter()
            .any(|command| command.cause() != Cause::Maintenance)
}

fn read(log: &ShardLog, cursor: &LogCursor, applied: u64) -> Result<LogSegment, Failure> {
    let entries = log
        .read(cursor.index + 1..applied + 1, READ_BYTES)
        .map_err(Failure::internal)?;
    if entries
        .first()
        .is_none_or(|first| first.index != cursor.index + 1)
    {
        let text = format!(
            "the log of shard {} no longer has entry {}",
            cursor.shard_id,
            cursor.index + 1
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
        // An empty entry has term 0, so the test leaves it out, too.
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

/// Adds a proposal that has taken effect, as far as readers get to see it.
fn add(segment: &mut LogSegment, index: u64, mut proposal: Proposal) -> Result<(), Failure> {
    if proposal.clock_ms == 0 {
        describe_as_one_command(&mut proposal)?;
    }
    for secret in proposal
        .effects
        .iter_mut()
        .filter(|effect| SecurityRecord::is_secret(effect.table(), &effect.key))
    {
        secret.change = Some(effect::Change::Delete(true));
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
    if let Some((head, effects)) = proposal.effects.split_last() {
        proposal.clock_ms = ShardHead::stored_by(head)?.unwrap_or_default().clock_ms;
        proposal.commands.push(CommandRecord {
            effect_count: effects.len() as u32,
            ..CommandRecord::default()
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{Effect, Entry, LogId, StoredFence};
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
            (25, (2, 40), 250, false, "a later sequence"),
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
