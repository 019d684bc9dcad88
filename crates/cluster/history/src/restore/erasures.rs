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
    for manifest in archive.manifests().await?.0.iter().rev() {
        match read_from(archive, manifest, &mut latest).await {
            Ok(()) => break,
            Err(failure)
                if matches!(
                    failure.reason,
                    Reason::ArchiveDamaged | Reason::HistoryPurged
                ) =>
            {
                tracing::warn!(%failure, "may miss erasures in the archive: make sure that the key ring is the latest");
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(latest)
}

/// Reads the catalog's base in a backup, and its log from there to the end of the archive. After a
/// failure, `latest` keeps what was found.
async fn read_from(
    archive: &Archive,
    manifest: &Manifest,
    latest: &mut StoredEncryption,
) -> Result<(), Failure> {
    let Some((base, mut cursor)) = manifest
        .shards
        .iter()
        .map(base_of)
        .find(|(_, start)| start.shard_id == CATALOG_SHARD)
    else {
        return Ok(());
    };
    let key = SecurityRecord::Encryption.key();
    let mut note = |effects: &[Effect]| {
        for effect in effects
            .iter()
            .filter(|effect| effect.table() == Table::Catalog && effect.key == key)
        {
            let Some(Change::Put(stored)) = &effect.change else {
                continue;
            };
            let record = StoredEncryption::decode(stored.clone()).map_err(|error| {
                Failure::new(
                    Reason::ArchiveDamaged,
                    format!("the record of erasures: {error}"),
                )
            })?;
            if record.version > latest.version {
                *latest = record;
            }
        }
        Ok::<(), Failure>(())
    };
    for chunk in &base.chunks {
        if chunk.table() == Table::Catalog && Archive::may_have_prefix(chunk, key) {
            note(&archive.read_chunk(&base, chunk).await?)?;
        }
    }
    let mut log = ArchivedLog::new(archive.clone());
    while let Some(segment) = log.read(&cursor, 0).await? {
        for proposal in segment
            .entries
            .iter()
            .filter_map(|entry| entry.proposal.as_ref())
        {
            note(&proposal.effects)?;
        }
        cursor.finish(&segment);
    }
    Ok(())
}
