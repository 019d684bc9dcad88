//! Stores this node's key ring with the backups, so that a restore needs only these and a cluster
//! key (decision 166).

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_archive::{Archive, Stores};
use cirrus_proto::internal::v1::{BackupTarget, KeyRingFile, StoredBackups, WrappedKeyRing};
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

/// How often a node checks that the store has neither lost nor damaged its copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The node's own file waits meanwhile, so a store that hangs must not be awaited for long.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);

/// This node's copies of its key ring.
pub(crate) struct RingBackup {
    stores: Stores,
    node_id: u64,
    /// By URL.
    places: BTreeMap<String, Place>,
}

/// A URL that needs a copy.
struct Place {
    archive: Archive,
    confirmed: Option<Confirmation>,
}

/// The copy that a place was last seen to have.
struct Confirmation {
    archive_id: u64,
    cluster_key_id: String,
    /// Each backup has the copy checked again, since it only completes with one.
    backup_number: u64,
    expires_at: Instant,
}

impl Confirmation {
    fn holds_for(&self, target: &BackupTarget, file: &KeyRingFile) -> bool {
        self.archive_id == target.archive_id
            && self.backup_number == target.last_number
            && self.cluster_key_id == file.cluster_key_id
            && Instant::now() < self.expires_at
    }
}

impl RingBackup {
    pub(crate) fn new(stores: Stores, node_id: u64) -> RingBackup {
        RingBackup {
            stores,
            node_id,
            places: BTreeMap::new(),
        }
    }

    /// Makes sure that the file's key ring is at every URL that needs it. Until this succeeds, the
    /// earlier cluster keys must not be destroyed.
    pub(crate) async fn keep(
        &mut self,
        backups: &StoredBackups,
        file: &KeyRingFile,
    ) -> Result<(), Failure> {
        let targets = backups.key_ring_targets();
        self.places
            .retain(|url, _| targets.iter().any(|target| target.url == *url));

        // One URL that fails does not keep the key ring from the others.
        let mut outcome = Ok(());
        for target in targets {
            let storing = tokio::time::timeout(STORE_TIMEOUT, self.keep_at(target, file));
            let problem = match storing.await {
                Ok(Ok(())) => continue,
                Ok(Err(failure)) => failure.message,
                Err(_) => format!("no answer in {} s", STORE_TIMEOUT.as_secs()),
            };
            outcome = Err(not_stored(&target.url, &problem));
        }
        outcome
    }

    async fn keep_at(&mut self, target: &BackupTarget, file: &KeyRingFile) -> Result<(), Failure> {
        let mut place = match self.places.remove(&target.url) {
            Some(place) => place,
            None => Place {
                archive: self.stores.open(&target.url).await?,
                confirmed: None,
            },
        };
        let outcome = place.store(self.node_id, target, file).await;
        self.places.insert(target.url.clone(), place);
        outcome
    }
}

impl Place {
    /// Stores the file's key ring, unless this place was recently seen to have it.
    async fn store(
        &mut self,
        node_id: u64,
        target: &BackupTarget,
        file: &KeyRingFile,
    ) -> Result<(), Failure> {
        if let Some(confirmed) = &self.confirmed
            && confirmed.holds_for(target, file)
        {
            return Ok(());
        }

        let ring = WrappedKeyRing {
            cluster_key_id: file.cluster_key_id.clone(),
            wrapped: file.wrapped.clone(),
        };
        self.archive.check_is(target.archive_id).await?;
        self.archive
            .store_key_ring(node_id, file.key_ring_version(), &ring)
            .await?;

        self.confirmed = Some(Confirmation {
            archive_id: target.archive_id,
            cluster_key_id: ring.cluster_key_id,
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
