//! Finds the keys that open an encrypted archive.
//!
//! A new cluster has a key ring of its own. A restore decrypts each value with the archive's key
//! ring, and the shards encrypt the value again.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_archive::Archive;
use cirrus_encryption::{KeyRing, Keys, is_sealed};
use cirrus_proto::internal::v1::{Effect, StoredEncryption, WrappedKeyRing};
use cirrus_proto::{Failure, Reason, refused};

use super::ClusterRestore;
use super::erasures::latest_erasures;

/// For the users' keys that a restore has derived.
const KEY_CACHE_BYTES: usize = 16 << 20;

/// What opens the values of one archive.
pub(super) struct ArchiveKeys {
    /// They lack the keys of all users whom the archive names as erased, even after the restored
    /// moment. For an archive that is not encrypted, they have no key ring.
    keys: Keys,
    /// The old cluster's latest record about its keys. Empty if it did not encrypt.
    pub(super) record: StoredEncryption,
    sealing: Sealing,
}

/// How the cluster that is being filled stores values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sealing {
    Plain,
    /// An operator has given it the old cluster's key ring.
    SameKeyRing,
    OwnKeyRing,
}

impl ArchiveKeys {
    /// Returns an effect with its plain value. If its user was erased, the effect deletes the value
    /// instead.
    pub(super) fn open_effect(&self, effect: &Effect) -> Result<Effect, Failure> {
        match self.keys.open_effect(effect) {
            Ok(opened) => Ok(opened.into_owned()),
            // The old cluster still runs, and has erased a user. The next attempt knows of that.
            Err(failure) if failure.reason == Reason::NotReady => Err(failure),
            Err(failure) => {
                let text = format!(
                    "the archive's key ring does not decrypt the archived data ({}); run `cirrus \
                     backup verify`, or choose another backup",
                    failure.message
                );
                Err(refused(text))
            }
        }
    }

    /// Whether a session's stored reply can be restored. Only its encryption tells which user a
    /// reply belongs to. Under another key ring, no erasure could remove it, so it is dropped. The
    /// request id is restored, and still keeps the request from running twice.
    pub(super) fn keeps_reply(&self, stored: &[u8]) -> bool {
        match self.sealing {
            Sealing::Plain => true,
            Sealing::SameKeyRing => is_sealed(stored),
            Sealing::OwnKeyRing => false,
        }
    }

    /// Whether this cluster has the same key ring as the archive.
    pub(super) fn are_own(&self) -> bool {
        self.sealing == Sealing::SameKeyRing
    }

    /// Returns the archive's key ring; `None` if the archive is not encrypted.
    pub(super) fn ring(&self) -> Option<Arc<KeyRing>> {
        self.keys.held()
    }
}

impl ClusterRestore {
    /// Returns the keys of an archive. Takes the key ring from `key_ring_url`, unless that is
    /// empty. Fails with ARCHIVE_UNAVAILABLE if no node can decrypt it, since a key service that is
    /// down cannot be told from one that lacks the key.
    pub(super) async fn keys_of(
        &self,
        archive: &Archive,
        key_ring_url: &str,
    ) -> Result<ArchiveKeys, Failure> {
        let own_ring = self.keys.ring()?;
        let mut record = latest_erasures(archive).await?;
        if record.key_ring_id.is_empty() {
            let sealing = match own_ring {
                Some(_) => Sealing::OwnKeyRing,
                None => Sealing::Plain,
            };
            return Ok(ArchiveKeys {
                keys: Keys::default(),
                record,
                sealing,
            });
        }

        let Some(own_ring) = own_ring else {
            let text = format!(
                "{} is encrypted with a key ring. Restore it into a new cluster that has \
                 `encryption.key_command` or --key-dir",
                archive.url()
            );
            return Err(refused(text));
        };

        let mut ring_archive = archive.clone();
        if !key_ring_url.is_empty() {
            ring_archive = self.stores.open(key_ring_url).await?.with_retries();
            // A store that is away looks like an unused place, and must not end a running restore.
            if ring_archive.marker().await?.is_none() {
                let text = format!(
                    "this node sees no backups at {key_ring_url}: check the URL, and that the \
                     directory is mounted"
                );
                return Err(Failure::new(Reason::ArchiveUnavailable, text));
            }
            record = newer_record(record, &ring_archive).await?;
        }

        let copies = KeyRingCopies::read(&ring_archive, record.version).await?;
        // The record may be too old to name these keys.
        for key_id in &copies.cluster_key_ids {
            record.cluster_keys.entry(key_id.clone()).or_default();
        }
        let archived = self.open_any(&copies, &record.key_ring_id).await;

        let sealing = if own_ring.id() == record.key_ring_id {
            Sealing::SameKeyRing
        } else {
            Sealing::OwnKeyRing
        };
        let ring = match archived {
            Ok(ring) => ring,
            // Even this node's own key ring is copied: it may not have the archive's erasures yet.
            Err(_) if sealing == Sealing::SameKeyRing => {
                KeyRing::from_stored(&own_ring.to_stored())?
            }
            Err(problem) => return Err(no_key_ring(&ring_archive, problem)),
        };
        for (leaf, generation) in ring.generations().chain(copies.generations) {
            let recorded = record.generations.entry(leaf).or_default();
            *recorded = generation.max(*recorded);
        }

        let keys = Keys::encrypting(KEY_CACHE_BYTES);
        keys.hold(ring);
        keys.follow(record.clone());
        Ok(ArchiveKeys {
            keys,
            record,
            sealing,
        })
    }

    /// Returns the first of these key rings that some node can decrypt. Otherwise returns the first
    /// problem; `None` if there is no key ring.
    async fn open_any(
        &self,
        copies: &KeyRingCopies,
        key_ring_id: &str,
    ) -> Result<KeyRing, Option<String>> {
        let mut first_problem = copies.damage.clone();
        for wrapped in &copies.current {
            match self.security.open_key_ring(wrapped).await {
                Ok(ring) if ring.id() == key_ring_id => return Ok(ring),
                Ok(_) => first_problem
                    .get_or_insert("the key ring belongs to another cluster".to_owned()),
                Err(failure) => first_problem.get_or_insert(failure.message),
            };
        }
        Err(first_problem)
    }
}

/// The nodes' copies of the key ring in an archive.
#[derive(Default)]
struct KeyRingCopies {
    /// Those that bring back no erased user, the newest first.
    current: Vec<WrappedKeyRing>,
    /// The erasures that the newest copy lists. An older copy lacks some of them.
    generations: BTreeMap<u64, u32>,
    /// The cluster keys of all copies.
    cluster_key_ids: Vec<String>,
    /// What is wrong with the first damaged file.
    damage: Option<String>,
}

impl KeyRingCopies {
    /// Reads all copies. The archived log names the erasures up to `recorded_version`.
    async fn read(archive: &Archive, recorded_version: u64) -> Result<KeyRingCopies, Failure> {
        let names = archive.key_rings().await?;
        let newest_version = names.first().map_or(0, |name| name.version);

        let mut copies = KeyRingCopies::default();
        let mut knows_all_erasures = recorded_version >= newest_version;
        for name in names {
            let copy = match archive.key_ring(name).await {
                Ok(Some(copy)) => copy,
                Ok(None) => continue,
                Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                    copies.damage.get_or_insert(failure.message);
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            copies.cluster_key_ids.push(copy.cluster_key_id.clone());

            let is_newest = name.version == newest_version;
            if is_newest && let Some(erasures) = copy.erasures {
                copies.generations = erasures.generations;
                knows_all_erasures = true;
            }
            if is_newest || knows_all_erasures {
                copies.current.push(WrappedKeyRing {
                    cluster_key_id: copy.cluster_key_id,
                    wrapped: copy.wrapped,
                });
            }
        }
        Ok(copies)
    }
}

/// Returns the record in the archive that has the key ring, if it is newer than this one.
async fn newer_record(
    record: StoredEncryption,
    ring_archive: &Archive,
) -> Result<StoredEncryption, Failure> {
    let other = latest_erasures(ring_archive).await?;
    if other.key_ring_id != record.key_ring_id {
        let problem = format!(
            "the backups at {} use another encryption key ring, or none; pass newer backups of the \
             same cluster",
            ring_archive.url()
        );
        return Err(Failure::invalid_field("key_ring_url", problem));
    }
    if other.version > record.version {
        Ok(other)
    } else {
        Ok(record)
    }
}

/// Returns the failure for an archive without a key ring that opens. `problem` is that of the
/// newest one; `None` if it has none.
fn no_key_ring(archive: &Archive, problem: Option<String>) -> Failure {
    let url = archive.url();
    let text = match problem {
        Some(problem) => format!(
            "no node can open the key ring at {url}: {problem}. Check that the nodes can access \
             the old cluster's encryption keys. If the old cluster has erased users or rotated \
             keys since this backup, pass its newest backups with --key-ring-from"
        ),
        None => format!(
            "{url} is encrypted, and has no key ring, because versions before 0.4 did not back up \
             encryption keys. Pass newer backups with --key-ring-from, or start a new cluster \
             with a copy of the old key ring (docs/security/encryption.md)"
        ),
    };
    Failure::new(Reason::ArchiveUnavailable, text)
}
