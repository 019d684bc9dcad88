//! Finds the latest erasures in an archive, so that a restore of an earlier moment with an old copy
//! of the key ring does not undo them.

use bytes::Bytes;
use cirrus_archive::Archive;
use cirrus_proto::internal::v1::{SecurityRecord, StoredEncryption};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::catalog_record::{is_lost_file, visit_values};

/// Returns the newest record about erasures that can be read. An old backup must be restorable even
/// if later files are damaged.
pub(super) async fn latest_erasures(archive: &Archive) -> Result<StoredEncryption, Failure> {
    let mut latest = StoredEncryption::default();
    let (manifests, _damaged) = archive.manifests().await?;
    for manifest in manifests.iter().rev() {
        let update = |stored: &Bytes| update_latest(&mut latest, stored);
        match visit_values(archive, manifest, SecurityRecord::Encryption, update).await {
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

/// Replaces `latest` if a stored record about erasures is later.
fn update_latest(latest: &mut StoredEncryption, stored: &Bytes) -> Result<(), Failure> {
    let record = StoredEncryption::decode(stored.clone()).map_err(|error| {
        let text = format!(
            "the backup's list of erased users is damaged ({error}); run `cirrus backup verify`, \
             and choose another backup"
        );
        Failure::new(Reason::ArchiveDamaged, text)
    })?;
    // The nodes register their new cluster keys without raising the version.
    if record.version >= latest.version {
        *latest = record;
    }
    Ok(())
}
