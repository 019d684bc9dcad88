//! Reads the history of one of the catalog's records about security from an archive.

use bytes::Bytes;
use cirrus_archive::{Archive, ArchivedLog, base_of};
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{Effect, Manifest, SecurityRecord, Table};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};

/// Whether reading has failed because the archive lacks a file, or has a damaged one.
pub(super) fn is_lost_file(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::ArchiveDamaged | Reason::HistoryPurged
    )
}

/// Calls `visit` with each value of a record: in a backup, and in the log from there to the end of
/// the archive.
pub(super) async fn visit_values(
    archive: &Archive,
    manifest: &Manifest,
    record: SecurityRecord,
    mut visit: impl FnMut(&Bytes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let catalog = manifest
        .shards
        .iter()
        .map(base_of)
        .find(|(_, start)| start.shard_id == CATALOG_SHARD);
    let Some((base, mut cursor)) = catalog else {
        return Ok(());
    };

    let key = record.key();
    let mut visit_effects = |effects: &[Effect]| {
        for effect in effects {
            let concerns_record = effect.table() == Table::Catalog && effect.key == key;
            if concerns_record && let Some(Change::Put(stored)) = &effect.change {
                visit(stored)?;
            }
        }
        Ok::<(), Failure>(())
    };

    for chunk in &base.chunks {
        if chunk.table() == Table::Catalog && Archive::may_have_prefix(chunk, key) {
            visit_effects(&archive.read_chunk(&base, chunk).await?)?;
        }
    }

    let mut log = ArchivedLog::new(archive.clone());
    while let Some(segment) = log.read(&cursor, 0).await? {
        for entry in &segment.entries {
            if let Some(proposal) = &entry.proposal {
                visit_effects(&proposal.effects)?;
            }
        }
        cursor.finish(&segment);
    }
    Ok(())
}
