//! Records in `TABLE_META` how far a shard has been archived, so that any leader can go on, and
//! every replica keeps the log until then.
//!
//! | key | value |
//! | --- | --- |
//! | `archives` | `StoredArchives` |
//! | `archives/` + the archive's id, big-endian | `Base`: the newest copy of the state, which may be incomplete |
//! | `erased` | the time up to which copies may have begun with an erased user's names, big-endian |
//!
//! A shard that is split off inherits its parent's records. Their shard id shows that they are not
//! its own.

use bytes::Bytes;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchivedLogProgress, Base, Done, Effect, NoteArchive, StoredArchives, Table,
};
use cirrus_proto::{Failure, Reason};
use prost::Message;

use crate::state::encoding::decode_message;
use crate::{Transaction, View};

const KEY: &[u8] = b"archives";
const BASE_PREFIX: &[u8] = b"archives/";
const ERASED_KEY: &[u8] = b"erased";

fn base_key(archive_id: u64) -> Bytes {
    [BASE_PREFIX, &archive_id.to_be_bytes()].concat().into()
}

/// Whether a pair is the record of a copy. It names keys of that copy, which may belong to another
/// shard by now. No restore needs it, so later copies leave it out.
pub fn is_base_record(pair: &Effect) -> bool {
    pair.table() == Table::Meta && pair.key.starts_with(BASE_PREFIX)
}

fn decode<M: Message + Default>(stored: Option<Bytes>) -> Result<Option<M>, Failure> {
    let decoded = stored.map(|stored| decode_message(stored, "the stored progress of an archive"));
    decoded.transpose()
}

/// Returns the shard's record of its archives, which is empty if it has never had one.
fn read_archives(transaction: &Transaction<'_>) -> Result<StoredArchives, Failure> {
    let stored = transaction.read(Table::Meta, KEY)?;
    Ok(decode(stored)?.unwrap_or_default())
}

/// Returns, for each archive, how far the shard's log has been copied into it.
pub fn logs(view: &dyn View) -> Result<Vec<ArchivedLogProgress>, Failure> {
    let stored = view.get(Table::Meta, KEY)?;
    let archives: StoredArchives = decode(stored)?.unwrap_or_default();
    Ok(archives.logs)
}

/// Returns the newest copy of the state in an archive.
pub fn base(view: &dyn View, archive_id: u64) -> Result<Option<Base>, Failure> {
    let stored = view.get(Table::Meta, &base_key(archive_id))?;
    let Some(base) = decode::<Base>(stored)? else {
        return Ok(None);
    };

    let erased_at = view.get(Table::Meta, ERASED_KEY)?;
    Ok(Some(after_erasure(base, erased_at)))
}

/// Sets `precedes_erasure` in the record of a copy of the state. If the copy began before the
/// erasure, also overwrites the first and last keys of its chunks, since they may contain the
/// erased user's name.
fn after_erasure(mut base: Base, erased_at: Option<Bytes>) -> Base {
    // Both times are big-endian, so their bytes compare like the numbers.
    let began_at = base.start.unwrap_or_default().clock_ms.to_be_bytes();
    base.precedes_erasure = erased_at.is_some_and(|erased_at| began_at[..] <= erased_at[..]);

    if base.precedes_erasure {
        for chunk in &mut base.chunks {
            chunk.first_key = Bytes::new();
            chunk.last_key = vec![u8::MAX; chunk.last_key.len()].into();
        }
    }
    base
}

/// Stores the record of a copy, without its keys if it began before an erasure.
fn store_base(
    archive_id: u64,
    base: Base,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let erased_at = transaction.read(Table::Meta, ERASED_KEY)?;
    let stored = Bytes::from(after_erasure(base, erased_at).encode_to_vec());
    transaction.write_unlimited(Table::Meta, base_key(archive_id), Some(stored));
    Ok(())
}

/// Records the time of an erasure, since the copies of the state that have begun until now may
/// contain the erased user's keys.
pub fn note_erasure(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let now_ms = transaction.now_ms();
    retire_copies(now_ms, transaction)
}

/// Like [`note_erasure`], for users with these slots. If no archive's newest copy has ever had
/// these slots, those copies stay in use.
pub fn note_erasure_in(slots: &[u32], transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let mut earliest_ms = None;
    for log in read_archives(transaction)?.logs {
        let stored = transaction.read(Table::Meta, &base_key(log.archive_id))?;
        let base: Option<Base> = decode(stored)?;
        // An archive without a record may be getting its first copy.
        let Some(base) = base.filter(|base| never_had(base, slots)) else {
            return note_erasure(transaction);
        };

        let began_ms = base.start.unwrap_or_default().clock_ms;
        earliest_ms = Some(began_ms.min(earliest_ms.unwrap_or(u64::MAX)));
    }

    // A shard never gains slots, so later copies lack the users, too. But the note of an earlier
    // one may still arrive, from a node that has lost and regained the leadership.
    match earliest_ms {
        Some(began_ms) => retire_copies(began_ms.saturating_sub(1), transaction),
        None => note_erasure(transaction),
    }
}

/// Whether a copy is known to have nothing of these slots. If none are given, it is not.
fn never_had(base: &Base, slots: &[u32]) -> bool {
    let Some(copied) = base.start.and_then(|start| start.slots) else {
        return false;
    };
    let is_copied = |slot: &u32| (copied.first..=copied.last).contains(slot);
    base.has_only_own_slots && !slots.is_empty() && !slots.iter().any(is_copied)
}

/// Keeps later backups from reusing the copies that have begun up to this time.
fn retire_copies(until_ms: u64, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    // Both times are big-endian, so their bytes compare like the numbers.
    let until = Bytes::copy_from_slice(&until_ms.to_be_bytes());
    let stored_until = transaction.read(Table::Meta, ERASED_KEY)?;
    if stored_until.is_some_and(|stored_until| stored_until >= until) {
        return Ok(());
    }
    transaction.write_unlimited(Table::Meta, Bytes::from_static(ERASED_KEY), Some(until));

    // Storing a copy's record again removes the keys that it names.
    for log in read_archives(transaction)?.logs {
        let stored = transaction.read(Table::Meta, &base_key(log.archive_id))?;
        if let Some(base) = decode(stored)? {
            store_base(log.archive_id, base, transaction)?;
        }
    }
    Ok(())
}

/// Returns the index after which some archive still needs the log.
pub fn needed_after(view: &dyn View) -> Result<Option<u64>, Failure> {
    let logs = logs(view)?;
    let ends = logs.iter().filter_map(|log| log.end);
    Ok(ends.map(|end| end.index).min())
}

/// Records the progress of an archive's log or of its copy. A command without a note makes the
/// shard forget the archive.
pub(crate) fn note(
    command: &NoteArchive,
    transaction: &mut Transaction<'_>,
) -> Result<Done, Failure> {
    let archive_id = command.archive_id;
    let mut archives = read_archives(transaction)?;
    let old_position = archives
        .logs
        .iter()
        .position(|log| log.archive_id == archive_id);

    match &command.note {
        Some(Note::Base(base)) => {
            // A late note must not leave a record of an archive that the shard has forgotten.
            if old_position.is_some() {
                store_base(archive_id, base.clone(), transaction)?;
            }
            return Ok(Done {});
        }
        Some(Note::Log(log)) => {
            if let Some(old_position) = old_position {
                check_not_behind(log, &archives.logs[old_position])?;
            }
            archives.logs.push(*log);
        }
        None => transaction.write_unlimited(Table::Meta, base_key(archive_id), None),
    }

    // The log's earlier progress is either replaced or forgotten.
    if let Some(old_position) = old_position {
        archives.logs.remove(old_position);
    }
    let stored = Bytes::from(archives.encode_to_vec());
    transaction.write_unlimited(Table::Meta, Bytes::from_static(KEY), Some(stored));
    Ok(Done {})
}

/// Refuses progress that is behind the stored one. A node may have waited for the archive while
/// other nodes led the shard. Its note would ask for entries that the replicas may have purged.
fn check_not_behind(
    noted: &ArchivedLogProgress,
    stored: &ArchivedLogProgress,
) -> Result<(), Failure> {
    let noted_end = noted.end.unwrap_or_default();
    let stored_end = stored.end.unwrap_or_default();
    let is_inherited = stored_end.shard_id != noted_end.shard_id;
    if is_inherited || noted_end.index >= stored_end.index {
        return Ok(());
    }

    let problem = format!(
        "the log is already archived up to entry {}, which is later than the reported entry {}; \
         the outdated progress report was ignored, and no action is needed",
        stored_end.index, noted_end.index
    );
    Err(Failure::new(Reason::NotReady, problem))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::LogCursor;
    use cirrus_proto::v1::SlotRange;

    use super::*;
    use crate::MemoryShard;

    fn note_end(shard: &mut MemoryShard, shard_id: u32, index: u64) -> Result<Done, Failure> {
        let end = LogCursor {
            shard_id,
            index,
            ..LogCursor::default()
        };
        let log = ArchivedLogProgress {
            archive_id: 7,
            end: Some(end),
            ..ArchivedLogProgress::default()
        };
        let command = NoteArchive {
            archive_id: 7,
            note: Some(Note::Log(log)),
        };
        shard.try_run(|transaction| note(&command, transaction))
    }

    const LOWER: SlotRange = SlotRange { first: 0, last: 99 };
    const UPPER_SLOT: u32 = 100;

    /// Returns a copy of these slots that began without leftovers.
    fn copy_of(slots: SlotRange, began_ms: u64) -> Base {
        let start = LogCursor {
            slots: Some(slots),
            clock_ms: began_ms,
            ..LogCursor::default()
        };
        Base {
            start: Some(start),
            has_only_own_slots: true,
            ..Base::default()
        }
    }

    /// Returns a shard that has an archive, at the time 1000.
    fn archived_shard() -> MemoryShard {
        let mut shard = MemoryShard::default();
        shard.advance_to(1000);
        note_end(&mut shard, 1, 1).unwrap();
        shard
    }

    fn note_copy(shard: &mut MemoryShard, copy: Base) {
        shard
            .try_run(|transaction| store_base(7, copy, transaction))
            .unwrap();
    }

    fn erase(shard: &mut MemoryShard, slots: &[u32]) {
        shard
            .try_run(|transaction| note_erasure_in(slots, transaction))
            .unwrap();
    }

    fn is_retired(shard: &MemoryShard) -> bool {
        base(&shard.view, 7).unwrap().unwrap().precedes_erasure
    }

    #[test]
    fn an_erasure_retires_exactly_the_copies_that_may_have_the_user() {
        let retires = |copy: Base, slots: &[u32]| {
            let mut shard = archived_shard();
            note_copy(&mut shard, copy);
            erase(&mut shard, slots);
            is_retired(&shard)
        };
        assert!(!retires(copy_of(LOWER, 500), &[UPPER_SLOT]));
        assert!(retires(copy_of(LOWER, 500), &[UPPER_SLOT, LOWER.last]));

        // This copy is from before the split.
        assert!(retires(copy_of(SlotRange::ALL, 500), &[UPPER_SLOT]));

        let with_leftovers = Base {
            has_only_own_slots: false,
            ..copy_of(LOWER, 500)
        };
        assert!(retires(with_leftovers, &[UPPER_SLOT]));

        // Version 0.3 names no slots.
        assert!(retires(copy_of(LOWER, 500), &[]));
    }

    #[test]
    fn a_copy_with_the_user_is_retired_even_if_its_note_comes_after_the_erasure() {
        for earlier_note in [None, Some(copy_of(LOWER, 500))] {
            let mut shard = archived_shard();
            if let Some(copy) = earlier_note {
                note_copy(&mut shard, copy);
            }
            erase(&mut shard, &[UPPER_SLOT]);

            note_copy(&mut shard, copy_of(SlotRange::ALL, 400));
            assert!(is_retired(&shard));
        }
    }

    #[test]
    fn an_erasure_in_other_slots_does_not_bring_a_retired_copy_back() {
        let mut shard = archived_shard();
        note_copy(&mut shard, copy_of(LOWER, 500));
        erase(&mut shard, &[LOWER.first]);
        erase(&mut shard, &[UPPER_SLOT]);
        assert!(is_retired(&shard));
    }

    #[test]
    fn a_late_note_does_not_take_an_archives_progress_back() {
        let mut shard = MemoryShard::default();
        note_end(&mut shard, 2, 569).unwrap();
        note_end(&mut shard, 2, 569).unwrap();
        assert!(!note_end(&mut shard, 2, 523).unwrap_err().is_permanent());
        assert_eq!(needed_after(&shard.view).unwrap(), Some(569));

        // A shard that was split off replaces what it has inherited.
        note_end(&mut shard, 4, 300).unwrap();
        assert_eq!(needed_after(&shard.view).unwrap(), Some(300));
    }
}
