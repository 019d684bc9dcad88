//! Stores this node's key ring with the backups, so that a restore needs only these and a cluster
//! key.

mod earlier_places;

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_archive::{Archive, Stores};
use cirrus_encryption::KeyRing;
use cirrus_proto::internal::v1::{
    ArchivedKeyRing, BackupTarget, KeyRingFile, StoredBackups, StoredEncryption,
};
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use self::earlier_places::EarlierPlaces;

/// How often a node checks that the store has neither lost nor damaged its copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The node's own file waits meanwhile, so a store that hangs must not be awaited for long.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a node stores with the backups.
pub(crate) struct RingCopy<'c> {
    pub(crate) file: &'c KeyRingFile,
    /// The key ring in that file.
    pub(crate) ring: &'c KeyRing,
    /// As in [`Archive::store_key_ring`].
    pub(crate) saved_version: Option<u64>,
}

impl RingCopy<'_> {
    fn to_archived(&self) -> ArchivedKeyRing {
        let erasures = StoredEncryption {
            generations: self.ring.generations().collect(),
            ..StoredEncryption::default()
        };
        ArchivedKeyRing {
            cluster_key_id: self.file.cluster_key_id.clone(),
            wrapped: self.file.wrapped.clone(),
            erasures: Some(erasures),
        }
    }

    fn stamp(&self, archive_id: u64) -> Stamp {
        Stamp {
            archive_id,
            cluster_key_id: self.file.cluster_key_id.clone(),
            saved_version: self.saved_version,
        }
    }
}

/// A place needs another write whenever one of these changes.
#[derive(PartialEq, Eq)]
struct Stamp {
    archive_id: u64,
    cluster_key_id: String,
    saved_version: Option<u64>,
}

/// This node's copies of its key ring.
pub(crate) struct RingBackup {
    stores: Stores,
    node_id: u64,
    /// By URL.
    places: BTreeMap<String, Place>,
    earlier_places: EarlierPlaces,
}

/// A URL that needs a copy.
struct Place {
    archive: Archive,
    confirmed: Option<Confirmation>,
}

/// The copy that a place was last seen to have.
struct Confirmation {
    stamp: Stamp,
    /// Each backup has the copy checked again, since it only completes with one.
    backup_number: u64,
    expires_at: Instant,
}

impl Confirmation {
    fn holds_for(&self, target: &BackupTarget, copy: &RingCopy<'_>) -> bool {
        self.stamp == copy.stamp(target.archive_id)
            && self.backup_number == target.last_number
            && Instant::now() < self.expires_at
    }
}

impl RingBackup {
    pub(crate) fn new(stores: Stores, node_id: u64) -> RingBackup {
        RingBackup {
            earlier_places: EarlierPlaces::new(stores.clone(), node_id),
            stores,
            node_id,
            places: BTreeMap::new(),
        }
    }

    /// Returns what an operator must know about backups that lack the current key ring.
    pub(crate) fn warning(&self) -> Option<String> {
        self.earlier_places.warning()
    }

    /// Makes sure that the key ring is at every URL that needs it. Until this succeeds, the earlier
    /// cluster keys must not be destroyed. The URLs of earlier backups cannot make this fail.
    pub(crate) async fn keep(
        &mut self,
        backups: &StoredBackups,
        copy: &RingCopy<'_>,
    ) -> Result<(), Failure> {
        self.earlier_places.renew(backups, copy).await;

        let targets = backups.key_ring_targets();
        self.places
            .retain(|url, _| targets.iter().any(|target| target.url == *url));

        // One URL that fails does not keep the key ring from the others.
        let mut outcome = Ok(());
        for target in targets {
            let storing = tokio::time::timeout(STORE_TIMEOUT, self.keep_at(target, copy));
            let problem = match storing.await {
                Ok(Ok(())) => continue,
                Ok(Err(failure)) => failure.message,
                Err(_) => format!("no answer in {} s", STORE_TIMEOUT.as_secs()),
            };
            outcome = Err(not_stored(&target.url, &problem));
        }
        outcome
    }

    async fn keep_at(&mut self, target: &BackupTarget, copy: &RingCopy<'_>) -> Result<(), Failure> {
        let mut place = match self.places.remove(&target.url) {
            Some(place) => place,
            None => Place {
                archive: self.stores.open(&target.url).await?,
                confirmed: None,
            },
        };
        let outcome = place.store(self.node_id, target, copy).await;
        self.places.insert(target.url.clone(), place);
        outcome
    }
}

impl Place {
    /// Stores the key ring, unless this place was recently seen to have it.
    async fn store(
        &mut self,
        node_id: u64,
        target: &BackupTarget,
        copy: &RingCopy<'_>,
    ) -> Result<(), Failure> {
        if let Some(confirmed) = &self.confirmed
            && confirmed.holds_for(target, copy)
        {
            return Ok(());
        }

        let version = copy.file.key_ring_version();
        self.archive.check_is(target.archive_id).await?;
        self.archive
            .store_key_ring(node_id, version, &copy.to_archived(), copy.saved_version)
            .await?;

        self.confirmed = Some(Confirmation {
            stamp: copy.stamp(target.archive_id),
            backup_number: target.last_number,
            expires_at: Instant::now() + CHECK_INTERVAL,
        });
        Ok(())
    }
}

fn not_stored(url: &str, problem: &str) -> Failure {
    let text = format!(
        "cannot store the key ring with the backups at {url}, so old encryption keys are not \
         destroyed yet. If those backups are gone, run `cirrus backup stop {url}`. The cause: \
         {problem}"
    );
    Failure::new(Reason::ArchiveUnavailable, text)
}
