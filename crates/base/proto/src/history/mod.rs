//! The rules that all readers of a shard's history share: which commands an entry holds, where a
//! split leads, and what a moment includes.

mod branch;
mod user_restores;

use crate::internal::v1::{
    ArchiveEnd, BackupTarget, CommandRecord, Effect, LogCursor, LogSegment, LoggedProposal,
    OwnSlots, Proposal, ShardEnd, StoredBackups, StoredFence,
};
use crate::v1::{Cause, ChangeAddress, Moment, SlotRange};
use crate::{Failure, Reason, refused};

/// The metadata field that tells a cursor of another history from one whose entries are only gone.
const OTHER_HISTORY: &str = "other_history";
/// The metadata field that marks a refusal because a user is being restored.
const AWAITS_RESTORE: &str = "awaits_restore";
/// The metadata field that marks a refusal because a user was erased during its restore.
const WAS_ERASED: &str = "was_erased";

/// A command in a shard's log.
#[derive(Clone, Copy, Debug)]
pub struct LoggedCommand<'e> {
    /// Its place.
    pub address: ChangeAddress,
    /// Its time on the shard's clock, in Unix milliseconds.
    pub at_ms: u64,
    /// Where it came from.
    pub record: &'e CommandRecord,
    /// What it changed.
    pub effects: &'e [Effect],
}

impl LoggedCommand<'_> {
    /// Whether the command applies the writes of a transaction that has committed in another shard.
    /// Its record then describes that request.
    pub fn is_unlock(&self) -> bool {
        self.record.committed_at_ms != 0
    }

    /// Returns the time at which the command's changes were decided. It is the same for all parts
    /// of a transaction.
    pub fn committed_at_ms(&self) -> u64 {
        if self.is_unlock() {
            self.record.committed_at_ms
        } else {
            self.at_ms
        }
    }
}

impl LoggedProposal {
    /// Returns the entry's commands, in order.
    pub fn commands(&self, shard_id: u32) -> impl Iterator<Item = LoggedCommand<'_>> {
        self.proposal
            .iter()
            .flat_map(move |proposal| commands_of(proposal, shard_id, self.index))
    }
}

/// Returns the commands of the proposal at this index of a shard's log, each with its effects.
fn commands_of(
    proposal: &Proposal,
    shard_id: u32,
    index: u64,
) -> impl Iterator<Item = LoggedCommand<'_>> {
    // The effects of all commands are in one list, in the order of the commands.
    let mut remaining_effects = &proposal.effects[..];
    let numbered_records = proposal.commands.iter().zip(0..);
    numbered_records.map(move |(record, number)| {
        // A count that is too high must not cause a panic.
        let count = (record.effect_count as usize).min(remaining_effects.len());
        let (effects, later_effects) = remaining_effects.split_at(count);
        remaining_effects = later_effects;

        LoggedCommand {
            address: ChangeAddress {
                shard_id,
                index,
                number,
            },
            at_ms: proposal.clock_ms,
            record,
            effects,
        }
    })
}

impl LogSegment {
    /// Returns a segment without entries, which begins and ends at a cursor.
    pub fn empty_at(cursor: &LogCursor) -> LogSegment {
        let LogCursor {
            shard_id,
            index,
            fence,
            clock_ms,
            ..
        } = *cursor;
        LogSegment {
            shard_id,
            after_index: index,
            last_index: index,
            fence,
            clock_ms,
            entries: Vec::new(),
        }
    }

    /// Adds the entries of another segment that come after this one's. The other segment must not
    /// begin after this one's end.
    pub fn append(&mut self, next: LogSegment) {
        if next.last_index <= self.last_index {
            return;
        }

        for entry in next.entries {
            if entry.index > self.last_index {
                self.entries.push(entry);
            }
        }
        self.last_index = next.last_index;
        self.fence = next.fence;
        self.clock_ms = self.clock_ms.max(next.clock_ms);
    }

    /// Whether one of the entries splits the shard.
    pub fn has_split(&self) -> bool {
        self.entries
            .iter()
            .flat_map(|entry| &entry.proposal)
            .any(|proposal| proposal.new_shard_head.is_some())
    }
}

impl LogCursor {
    /// Whether the reader reads this slot's changes through this cursor.
    pub fn follows(&self, slot: SlotRange) -> bool {
        self.slots.is_some_and(|slots| slots.covers(slot))
    }

    /// Returns the failure for a cursor that does not fit its shard's log.
    pub fn misfit(&self) -> Failure {
        let text = format!(
            "log entry {} of shard {} does not match the saved position or the archive, which \
             comes from another history; check whether data directories were replaced with older \
             copies",
            self.index, self.shard_id
        );
        Failure::new(Reason::HistoryPurged, text).with(OTHER_HISTORY, true)
    }

    /// Moves the cursor into an entry, after some of its commands.
    pub fn enter(&mut self, entry: &LoggedProposal, commands_read: u32) {
        let Some(proposal) = &entry.proposal else {
            return;
        };

        // The index and the fence name what was read completely, so they stay before this entry.
        self.fence = Some(StoredFence {
            term: proposal.term,
            sequence: proposal.sequence.saturating_sub(1),
        });
        self.index = entry.index.saturating_sub(1);
        self.commands_read = commands_read;
        self.clock_ms = self.clock_ms.max(proposal.clock_ms);
    }

    /// Moves the cursor past an entry. If the entry gives some of the followed slots to a new
    /// shard, returns the cursor for these.
    pub fn pass(&mut self, entry: &LoggedProposal) -> Option<LogCursor> {
        let proposal = entry.proposal.as_ref()?;
        self.fence = Some(StoredFence {
            term: proposal.term,
            sequence: proposal.sequence,
        });
        self.index = entry.index;
        self.commands_read = 0;
        self.clock_ms = self.clock_ms.max(proposal.clock_ms);

        let is_split = proposal.new_shard_head.is_some();
        if !is_split {
            return None;
        }
        self.follow_split(proposal.own_slots?)
    }

    /// Narrows the cursor to the slots that its shard keeps in a split. Returns the cursor for the
    /// new shard, unless the reader follows none of its slots.
    fn follow_split(&mut self, kept_slots: OwnSlots) -> Option<LogCursor> {
        let followed = self.slots.as_mut()?;
        if followed.last <= kept_slots.last {
            return None;
        }

        let moved_slots = SlotRange {
            first: kept_slots.last + 1,
            last: followed.last,
        };
        followed.last = kept_slots.last;

        Some(LogCursor {
            // The new shard has the highest id, which is the number of data shards.
            shard_id: kept_slots.shard_count,
            slots: Some(moved_slots),
            ..*self
        })
    }

    /// Moves the cursor to the end of a segment whose entries it has passed.
    pub fn finish(&mut self, segment: &LogSegment) {
        if segment.last_index > self.index {
            self.index = segment.last_index;
            self.fence = segment.fence;
            self.commands_read = 0;
            self.clock_ms = self.clock_ms.max(segment.clock_ms);
        }
    }
}

impl Failure {
    /// Whether the failure only means that the shard's log has purged the wanted entries, which the
    /// archive may still have. It is false if the reader's cursor comes from another history.
    pub fn is_only_purged(&self) -> bool {
        self.reason == Reason::HistoryPurged && !self.metadata.contains_key(OTHER_HISTORY)
    }

    /// Creates the refusal of a transaction, one of whose users is about to be restored.
    pub fn awaits_restore(user: &[u8]) -> Failure {
        let text = format!(
            "user {} is being restored, and cannot take part in transactions with other users; \
             retry after the restore",
            user.escape_ascii()
        );
        Failure::new(Reason::DatabaseBusy, text).with(AWAITS_RESTORE, true)
    }

    /// Whether this is a refusal from [`Failure::awaits_restore`].
    pub fn is_awaiting_restore(&self) -> bool {
        self.reason == Reason::DatabaseBusy && self.metadata.contains_key(AWAITS_RESTORE)
    }

    /// Creates the refusal to restore a user who was erased meanwhile. It has no name, since the
    /// catalog may store it.
    pub fn erased_during_restore() -> Failure {
        let text = "the user was erased during the restore, so the user's data cannot be restored";
        refused(text).with(WAS_ERASED, true)
    }

    /// Whether this is a refusal from [`Failure::erased_during_restore`].
    pub fn is_erased_during_restore(&self) -> bool {
        self.metadata.contains_key(WAS_ERASED)
    }
}

impl Cause {
    /// Whether a command with this cause ties the users together to whom it writes. The cluster's
    /// own work changes many users at once, who have nothing to do with each other. An erasure
    /// counts as a `Delete`.
    pub fn ties_users(self) -> bool {
        !matches!(
            self,
            Cause::Unspecified
                | Cause::Delete
                | Cause::Expiry
                | Cause::Restore
                | Cause::SqlUpgrade
                | Cause::Maintenance
        )
    }
}

impl ArchiveEnd {
    /// Returns the time that every shard has reached.
    pub fn reached_ms(&self) -> u64 {
        if self.until_ms != 0 {
            return self.until_ms;
        }

        // Earlier versions of Cirrus left `until_ms` at 0, so it is computed from the shards.
        let shard_times_ms = self.shards.values().map(|end| end.until_ms);
        shard_times_ms.min().unwrap_or(0)
    }

    /// If the position `index` in a shard's log is at a gap in the archive, returns how far the
    /// archive reached before that gap. Otherwise returns `None`.
    pub fn before_gap(&self, shard_id: u32, index: u64) -> Option<ShardEnd> {
        for gap in &self.gaps {
            let archived_index = gap.before.unwrap_or_default().index;
            if gap.shard_id == shard_id && (archived_index..gap.last_index).contains(&index) {
                return gap.before;
            }
        }
        None
    }
}

impl Moment {
    /// Returns the moment after all changes up to a time.
    pub fn at(at_ms: u64) -> Moment {
        Moment {
            at_ms,
            before: None,
            is_exact: false,
        }
    }

    /// Returns the moment just before a change.
    pub fn just_before(address: ChangeAddress, at_ms: u64) -> Moment {
        Moment {
            at_ms: at_ms.saturating_sub(1),
            before: Some(address),
            is_exact: false,
        }
    }

    /// Returns the moment just before a change, for a user whom it has changed. Neither splits nor
    /// clocks blur it.
    pub fn exactly_before(address: ChangeAddress, at_ms: u64) -> Moment {
        Moment {
            is_exact: true,
            ..Moment::just_before(address, at_ms)
        }
    }

    /// Returns the place before which the moment ends in a shard's log; `None` if the time decides
    /// there.
    pub fn place_in(&self, shard_id: u32) -> Option<ChangeAddress> {
        self.before
            .filter(|before| self.is_exact || before.shard_id == shard_id)
    }

    /// Whether a command had happened at this moment. If clocks were wrong, that may hold for a
    /// command although it does not for an earlier one.
    pub fn includes(&self, command: &LoggedCommand<'_>) -> bool {
        self.includes_commit(command.address, command.at_ms, command.committed_at_ms())
    }

    /// Whether a command had happened at this moment. Unlike [`Self::includes_change`], a moment
    /// that is only a time goes by the commit time, so that it includes all parts of a transaction
    /// across shards or none. That is consistent, since the transaction's users stay locked from
    /// the commit until their parts are applied. A part cannot have been applied before its commit,
    /// so if the times say so, the commit's is from a clock that was ahead, and does not count.
    pub fn includes_commit(
        &self,
        address: ChangeAddress,
        at_ms: u64,
        committed_at_ms: u64,
    ) -> bool {
        let is_only_a_time = self.before.is_none();
        let counts_at_ms = if is_only_a_time {
            committed_at_ms.min(at_ms)
        } else {
            at_ms
        };
        self.includes_change(address, counts_at_ms)
    }

    /// Whether the change with this address and time had happened at this moment.
    pub fn includes_change(&self, address: ChangeAddress, at_ms: u64) -> bool {
        match self.place_in(address.shard_id) {
            Some(before) => (address.index, address.number) < (before.index, before.number),
            None => at_ms <= self.at_ms,
        }
    }
}

impl StoredBackups {
    /// Returns the URL to which the cluster writes continuously.
    pub fn archive(&self) -> Option<&BackupTarget> {
        self.targets.iter().find(|target| target.is_archive)
    }

    /// Returns the URLs that must have the current key ring: those to which the cluster writes, and
    /// that of the newest backup.
    pub fn key_ring_targets(&self) -> Vec<&BackupTarget> {
        let mut targets: Vec<&BackupTarget> = self.targets.iter().collect();
        if let Some(newest) = &self.newest_place
            && targets.iter().all(|target| target.url != newest.url)
        {
            targets.push(newest);
        }
        targets
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn entry(index: u64, effect_counts: &[u32]) -> LoggedProposal {
        let record = |count: &u32| CommandRecord {
            effect_count: *count,
            ..Default::default()
        };
        let commands = effect_counts.iter().map(record).collect();
        let proposal = Proposal {
            term: 2,
            sequence: 5,
            clock_ms: 70,
            effects: vec![Effect::default(); 4],
            commands,
            ..Default::default()
        };
        LoggedProposal {
            index,
            proposal: Some(proposal),
        }
    }

    #[test]
    fn a_moment_can_lie_between_two_commands_of_one_entry() {
        let entry = entry(9, &[2, 1, u32::MAX]);
        let commands: Vec<_> = entry.commands(3).collect();
        assert_eq!(
            commands
                .iter()
                .map(|command| command.effects.len())
                .collect::<Vec<_>>(),
            [2, 1, 1]
        );
        let before = Moment::just_before(commands[1].address, 70);
        assert_eq!(
            commands
                .iter()
                .map(|command| before.includes(command))
                .collect::<Vec<_>>(),
            [true, false, false]
        );
        assert!(
            !entry.commands(4).any(|command| before.includes(&command)),
            "other shards stop before that time"
        );
        assert!(
            commands
                .iter()
                .all(|command| Moment::at(70).includes(command))
        );
    }

    #[test]
    fn a_time_includes_an_unlock_from_its_commit_on() {
        let record = CommandRecord {
            committed_at_ms: 60,
            ..Default::default()
        };
        let unlock = LoggedCommand {
            address: ChangeAddress::default(),
            at_ms: 70,
            record: &record,
            effects: &[],
        };
        assert!(Moment::at(60).includes(&unlock) && !Moment::at(59).includes(&unlock));
        assert!(!Moment::just_before(unlock.address, 70).includes(&unlock));
    }

    #[test]
    fn a_commit_by_a_clock_that_is_ahead_does_not_delay_its_unlock() {
        let address = ChangeAddress::default();
        assert!(Moment::at(70).includes_commit(address, 70, 300_000));
        assert!(!Moment::at(69).includes_commit(address, 70, 300_000));
    }

    #[test]
    fn an_exact_moment_goes_by_the_index_on_both_sides_of_a_split() {
        let address = |shard_id, index| ChangeAddress {
            shard_id,
            index,
            number: 0,
        };
        // The shard's clock stands still, so all changes have the same time.
        let in_new_shard = Moment::exactly_before(address(7, 12), 70);
        assert!(in_new_shard.includes_change(address(1, 8), 70));
        assert!(!in_new_shard.includes_change(address(7, 12), 70));

        let in_old_shard = Moment::exactly_before(address(1, 8), 70);
        assert!(!in_old_shard.includes_change(address(7, 11), 70));
    }

    #[test]
    fn a_split_leads_to_the_new_shard_only_for_readers_of_its_slots() {
        let mut split = entry(9, &[]);
        let proposal = split.proposal.as_mut().unwrap();
        proposal.own_slots = Some(OwnSlots {
            first: 0,
            last: 49,
            shard_count: 7,
            has_leftovers: true,
            kept_slots: None,
        });
        proposal.new_shard_head = Some(Effect::default());
        let mut cursor = LogCursor {
            shard_id: 1,
            slots: Some(SlotRange { first: 0, last: 99 }),
            ..Default::default()
        };
        let child = cursor.pass(&split).unwrap();
        assert_eq!(
            (child.shard_id, child.index, child.slots),
            (
                7,
                9,
                Some(SlotRange {
                    first: 50,
                    last: 99
                })
            )
        );
        assert_eq!(cursor.slots, Some(SlotRange { first: 0, last: 49 }));
        assert_eq!(cursor.pass(&split), None);
    }
}
