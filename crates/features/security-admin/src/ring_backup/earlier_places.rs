//! Renews the key ring at the URLs of earlier backups, so that each can be restored by itself.
//!
//! No erasure waits for these URLs, since one deleted bucket would block all erasures. A URL that
//! comes back can still get the key ring then, because that needs none of the destroyed keys.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_archive::Stores;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ArchivedKeyRing, EarlierPlace, StoredBackups};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{RingCopy, Stamp};

/// An erasure or a rotation waits this long, so that it ends after the URLs that work are renewed.
const FIRST_ATTEMPT_WAIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The outcome of the last attempt; `None` during the first one.
type LastAttempt = Option<Result<(), Failure>>;

pub(super) struct EarlierPlaces {
    stores: Stores,
    node_id: u64,
    /// By URL.
    renewals: BTreeMap<String, Renewal>,
}

/// Brings one copy of the key ring to one URL. Dropping this ends the attempts.
struct Renewal {
    stamp: Stamp,
    /// Whether the URL is only known to have a key ring whose cluster keys are destroyed.
    is_outdated: bool,
    last_attempt: watch::Receiver<LastAttempt>,
    _task: Tasks,
}

/// What a renewal writes, and where.
struct Upload {
    stores: Stores,
    place: EarlierPlace,
    node_id: u64,
    version: u64,
    ring: ArchivedKeyRing,
    saved_version: Option<u64>,
}

impl Upload {
    async fn attempt(&self) -> Result<(), Failure> {
        let archive = self.stores.open(&self.place.url).await?.retired();
        archive.check_is(self.place.archive_id).await?;
        archive
            .store_key_ring(self.node_id, self.version, &self.ring, self.saved_version)
            .await
    }

    async fn repeat_until_done(self, last_attempt: watch::Sender<LastAttempt>) {
        while let Err(failure) = self.attempt().await {
            last_attempt.send_replace(Some(Err(failure)));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        last_attempt.send_replace(Some(Ok(())));
    }
}

impl EarlierPlaces {
    pub(super) fn new(stores: Stores, node_id: u64) -> EarlierPlaces {
        EarlierPlaces {
            stores,
            node_id,
            renewals: BTreeMap::new(),
        }
    }

    /// Begins the renewals that are missing, and waits briefly for them.
    pub(super) async fn renew(&mut self, backups: &StoredBackups, copy: &RingCopy<'_>) {
        let targets = backups.key_ring_targets();
        let mut places: Vec<&EarlierPlace> = backups.earlier_places.iter().collect();
        places.retain(|place| targets.iter().all(|target| target.url != place.url));
        // Before the first erasure or rotation, no place can be outdated.
        if copy.file.key_ring_version() <= 1 {
            places.clear();
        }

        let mut earlier_renewals = std::mem::take(&mut self.renewals);
        let mut begun = Vec::new();
        for place in places {
            let renewal = match earlier_renewals.remove(&place.url) {
                Some(renewal) if renewal.stamp == copy.stamp(place.archive_id) => renewal,
                _ => {
                    let renewal = self.begin(place, copy);
                    begun.push(renewal.last_attempt.clone());
                    renewal
                }
            };
            self.renewals.insert(place.url.clone(), renewal);
        }

        let deadline = Instant::now() + FIRST_ATTEMPT_WAIT;
        for mut last_attempt in begun {
            // A slow renewal goes on in the background.
            let _ = tokio::time::timeout_at(deadline, last_attempt.changed()).await;
        }
    }

    fn begin(&self, place: &EarlierPlace, copy: &RingCopy<'_>) -> Renewal {
        let version = copy.file.key_ring_version();
        let upload = Upload {
            stores: self.stores.clone(),
            place: place.clone(),
            node_id: self.node_id,
            version,
            ring: copy.to_archived(),
            saved_version: copy.saved_version,
        };

        let (sender, last_attempt) = watch::channel(None);
        let task = Tasks::default();
        task.spawn("renewing a key ring", upload.repeat_until_done(sender));
        Renewal {
            stamp: copy.stamp(place.archive_id),
            is_outdated: place.key_ring_version < version,
            last_attempt,
            _task: task,
        }
    }

    /// Names the first URL that needs the current key ring, and cannot be reached.
    pub(super) fn warning(&self) -> Option<String> {
        for (url, renewal) in &self.renewals {
            if renewal.is_outdated
                && let Some(Err(failure)) = &*renewal.last_attempt.borrow()
            {
                return Some(format!(
                    "cannot renew the key ring at {url}, so those backups may need `cirrus restore \
                     --key-ring-from`. If they are gone, run `cirrus backup stop {url}`. The \
                     cause: {}",
                    failure.message
                ));
            }
        }
        None
    }
}
