//! Finds the latest erasures in an archive, so that a restore of an earlier moment with an old copy
//! of the key ring does not undo them.

use cirrus_archive::{Archive, ArchivedLog, base_of};
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{Effect, Manifest, SecurityRecord, StoredEncryption, Table};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use prost::Message as _;

/// Returns the newest record about erasures that can be read. An old backup must be restorable even
/// if later files are damaged.
pub(super) async fn latest_erasures(archive: &Archive) -> Result<StoredEncryption, Failure> {
    let mut latest = StoredEncryption::default();
    let (manifests, _damaged) = archive.manifests().await?;
    for manifest in manifests.iter().rev() {
        match read_from(archive, manifest, &mut latest).await {
            Ok(()) => break,
            Err(failure) if is_lost_file(&failure) => {
                tracing::warn!(
                    %failure,
                    "part of the archive is unreadable, so erased users may be missed; make sure \
                     that the key ring is the latest"
                );
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(latest)
}

fn is_lost_file(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::ArchiveDamaged | Reason::HistoryPurged
    )
}

/// Reads the catalog's base in a backup, and its log from there to the end of the archive. After a
/// failure, `latest` keeps what was found.
async fn read_from(
    archive: &Archive,
    manifest: &Manifest,
    latest: &mut StoredEncryption,
) -> Result<(), Failure> {
    let catalog = manifest
        .shards
        .iter()
        .map(base_of)
        .find(|(_, start)| start.shard_id == CATALOG_SHARD);
    let Some((base, mut cursor)) = catalog else {
        return Ok(());
    };

    let key = SecurityRecord::Encryption.key();
    for chunk in &base.chunks {
        if chunk.table() == Table::Catalog && Archive::may_have_prefix(chunk, key) {
            let pairs = archive.read_chunk(&base, chunk).await?;
            update_latest(latest, &pairs)?;
        }
    }

    let mut log = ArchivedLog::new(archive.clone());
    while let Some(segment) = log.read(&cursor, 0).await? {
        for entry in &segment.entries {
            if let Some(proposal) = &entry.proposal {
                update_latest(latest, &proposal.effects)?;
            }
        }
        cursor.finish(&segment);
    }
    Ok(())
}

/// Replaces `latest` if one of the effects stores a later record about erasures.
fn update_latest(latest: &mut StoredEncryption, effects: &[Effect]) -> Result<(), Failure> {
    let key = SecurityRecord::Encryption.key();
    for effect in effects {
        let concerns_record = effect.table() == Table::Catalog && effect.key == key;
        if !concerns_record {
            continue;
        }
        let Some(Change::Put(stored)) = &effect.change else {
            continue;
        };

        let record = StoredEncryption::decode(stored.clone()).map_err(|error| {
            let text = format!(
                "the backup's list of erased users is damaged ({error}); run `cirrus backup \
                 verify`, and choose another backup"
            );
            Failure::new(Reason::ArchiveDamaged, text)
        })?;
        // The nodes register their new cluster keys without raising the version.
        if record.version >= latest.version {
            *latest = record;
        }
    }
    Ok(())
}
