//! Stores where the cluster writes backups, and which ones it has completed last: a `StoredBackups`
//! under the key `backups`.

use std::time::Duration;

use cirrus_kv::{Transaction, View};
use cirrus_proto::internal::v1::{self as pb, StoredBackups, reply};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::events;
use super::reads::{Committed, Reads, decode, write_message};

const BACKUPS_KEY: &[u8] = b"backups";
/// The archive, and one URL for a single backup.
const TARGETS_MAX: usize = 2;
/// Maximum size of a change with its events, in bytes.
const CHANGE_BYTES_MAX: usize = 16 * 1024;
/// The bits of a version above these count the recoveries.
const CHANGE_BITS: u32 = 40;

fn read(catalog: &dyn Reads) -> Result<StoredBackups, Failure> {
    decode(
        "record of backups",
        catalog.get(BACKUPS_KEY)?.unwrap_or_default(),
    )
}

/// Returns the record of backups. It is empty until the first backup begins.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn backups(view: &dyn View) -> Result<StoredBackups, Failure> {
    read(&Committed(view))
}

/// Returns the id of the archive to which the cluster writes continuously, if there is one.
pub(crate) fn archive_id(catalog: &dyn Reads) -> Result<Option<u64>, Failure> {
    let backups = read(catalog)?;
    Ok(backups.archive().map(|archive| archive.archive_id))
}

/// Replaces the record, and adds the events. Fails with NOT_READY if the change is based on an
/// earlier record.
pub(crate) fn change_backups(
    command: &pb::ChangeBackups,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let bytes = command.encoded_len();
    Failure::check_size(Reason::ValueTooLarge, "backups", bytes, CHANGE_BYTES_MAX)?;

    let backups = command
        .backups
        .as_ref()
        .ok_or_else(|| Failure::invalid_internal_field("backups", "is missing"))?;
    if backups.targets.len() > TARGETS_MAX {
        let problem = format!(
            "has {} URLs, the limit is {TARGETS_MAX}",
            backups.targets.len()
        );
        return Err(Failure::invalid_field("backups", problem));
    }

    if backups.version != read(transaction)?.version {
        let failure = Failure::new(
            Reason::NotReady,
            "the backup configuration changed concurrently; retry the command",
        );
        return Err(failure.retry_after(Duration::from_millis(20)));
    }

    events::record(&command.events, transaction)?;
    let changed = StoredBackups {
        version: backups.version + 1,
        ..backups.clone()
    };
    write_message(BACKUPS_KEY, &changed, transaction)?;
    Ok(reply::Kind::Done(pb::Done {}))
}

/// Stops all backups and the archive after a recovery. A recovered cluster reuses log indexes, and
/// the backups may already have other entries with those indexes. The catalog's leader then begins
/// a new archive in place of the interrupted one.
///
/// The record's version jumps above every version that the catalog may have lost. This is needed
/// because a data shard keeps its log for an archive until it sees a later version without that
/// archive.
pub(super) fn stop_after_recovery(
    recoveries: u64,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let mut backups = read(transaction)?;
    // `newest_place` stays, so that an erasure leaves the last backup readable.
    let stopped = std::mem::take(&mut backups.targets);
    if let Some(archive) = stopped.iter().find(|target| target.is_archive) {
        backups.interrupted = Some(archive.clone());
    }
    let texts: Vec<_> = stopped
        .iter()
        .map(|target| format!("the cluster no longer writes to {}", target.url))
        .collect();
    events::record(&texts, transaction)?;

    let first_version_after_recovery = u64::from(recoveries as u16) << CHANGE_BITS;
    backups.version = first_version_after_recovery.max(backups.version + 1);
    write_message(BACKUPS_KEY, &backups, transaction)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_kv::{MemoryView, ShardHead};
    use cirrus_proto::limits::Limits;

    use super::*;

    #[test]
    fn a_change_needs_the_current_version_and_a_recovery_leaps_over_the_lost_ones() {
        let view = MemoryView::new();
        let limits = Limits::default();
        let mut transaction = Transaction::new(&view, ShardHead::default(), &limits);
        let change = |version, urls| {
            let backups = StoredBackups {
                version,
                targets: vec![pb::BackupTarget::default(); urls],
                ..StoredBackups::default()
            };
            pb::ChangeBackups {
                backups: Some(backups),
                events: Vec::new(),
            }
        };
        change_backups(&change(0, 1), &mut transaction).unwrap();
        assert_eq!(
            change_backups(&change(0, 2), &mut transaction)
                .unwrap_err()
                .reason,
            Reason::NotReady
        );
        assert_eq!(
            change_backups(&change(1, 3), &mut transaction)
                .unwrap_err()
                .reason,
            Reason::InvalidField
        );
        stop_after_recovery(1, &mut transaction).unwrap();
        let stored = read(&transaction).unwrap();
        assert!(
            stored.targets.is_empty() && stored.version > u64::from(u32::MAX),
            "{stored:?}"
        );
    }
}
