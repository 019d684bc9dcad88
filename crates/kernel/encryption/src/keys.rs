//! A node's key ring, as its shards use it. It is in force once the catalog confirms it, and
//! follows the catalog's erasures.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use cirrus_proto::cipher::{Cipher, Sealer, is_sealed, no_cipher};
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{Effect, StoredEncryption, Table, UserGeneration};
use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;

use crate::KeyRing;
use crate::key_cache::CACHE_BYTES_MIN;

/// A handle; cheap to clone. The default belongs to a node that does not encrypt.
#[derive(Clone, Default)]
pub struct Keys {
    /// `None` if the node does not encrypt.
    shared: Option<Arc<Shared>>,
}

#[derive(Default)]
struct Shared {
    known: Mutex<Known>,
    in_force: ArcSwapOption<KeyRing>,
    /// The size of the cache of the key ring that is in force.
    cache_bytes: usize,
}

impl Shared {
    /// Puts a key ring into force, with an empty cache. The replaced key ring loses its cached
    /// keys at once: they may be those of erased users, and idle shards may hold it for long.
    fn enforce(&self, ring: &Arc<KeyRing>) {
        if let Some(replaced) = self.in_force.swap(Some(ring.clone())) {
            if Arc::ptr_eq(&replaced, ring) {
                return;
            }
            replaced.cache.reset(CACHE_BYTES_MIN);
        }
        ring.cache.reset(self.cache_bytes);
    }
}

#[derive(Default)]
struct Known {
    /// The key ring that the node has, even if it is not in force.
    held: Option<Arc<KeyRing>>,
    /// The catalog's latest record.
    record: StoredEncryption,
}

impl Keys {
    /// Creates the handle of a node that encrypts. It has no key ring yet. It caches users' keys
    /// in up to `cache_bytes` of memory, or 4 MiB if that is more. Each key takes 256 bytes.
    pub fn encrypting(cache_bytes: usize) -> Keys {
        let shared = Shared {
            cache_bytes,
            ..Shared::default()
        };
        Keys {
            shared: Some(Arc::new(shared)),
        }
    }

    /// Returns the memory that the cached keys of users take.
    pub fn cached_bytes(&self) -> usize {
        self.held().map_or(0, |ring| ring.cache.allocated_bytes())
    }

    /// Whether the node encrypts.
    pub fn encrypts(&self) -> bool {
        self.shared.is_some()
    }

    /// Returns the keys as storage and replication see them; `None` if the node does not encrypt.
    pub fn cipher(&self) -> Option<Arc<dyn Cipher>> {
        self.encrypts().then(|| Arc::new(self.clone()) as _)
    }

    /// Takes a key ring from the node's disk or from another node.
    pub fn hold(&self, ring: KeyRing) {
        self.change(|known| known.held = Some(Arc::new(ring)));
    }

    /// Takes the catalog's record, unless a newer one is known.
    pub fn follow(&self, newer: StoredEncryption) {
        self.change(|known| {
            if newer.version >= known.record.version {
                known.record = newer;
            }
        });
    }

    /// Changes what the node knows. If the catalog then confirms the node's key ring, applies the
    /// catalog's erasures to it, and puts it into force.
    fn change(&self, change: impl FnOnce(&mut Known)) {
        let Some(shared) = &self.shared else { return };
        let mut known = shared.known.lock();
        change(&mut known);

        let Known { held, record } = &mut *known;
        let Some(ring) = held else { return };
        // The version is 0 until every node has the key ring.
        let is_confirmed = ring.id() == record.key_ring_id && record.version > 0;
        if !is_confirmed {
            return;
        }

        let generations = || {
            record
                .generations
                .iter()
                .map(|(leaf, generation)| (*leaf, *generation))
        };
        let is_outdated = ring.version() != record.version
            || generations().any(|(leaf, wanted)| ring.generation(leaf) < wanted);
        if is_outdated {
            *ring = Arc::new(ring.advanced(record.version, generations()));
        }
        shared.enforce(ring);
    }

    /// Returns the key ring that the node has, even if it is not in force.
    pub fn held(&self) -> Option<Arc<KeyRing>> {
        self.shared.as_ref()?.known.lock().held.clone()
    }

    /// Returns the key ring that is in force; `None` if the node does not encrypt.
    ///
    /// # Errors
    /// NOT_READY if the node encrypts, and still waits for its key ring.
    pub fn ring(&self) -> Result<Option<Arc<KeyRing>>, Failure> {
        let Some(shared) = &self.shared else {
            return Ok(None);
        };

        let in_force = shared.in_force.load_full();
        if in_force.is_none() {
            let text = "this node has not loaded the cluster's encryption keys yet; retry shortly";
            let failure = Failure::new(Reason::NotReady, text);
            return Err(failure.retry_after(Duration::from_millis(100)));
        }
        Ok(in_force)
    }

    /// Opens a sealed value. Returns `None` if its key was destroyed.
    ///
    /// # Errors
    /// Those of [`Keys::ring`] and [`KeyRing::open`]; CHANGE_REFUSED if the node does not encrypt.
    pub fn open(&self, table: Table, key: &[u8], sealed: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.ring()?.ok_or_else(no_cipher)?.open(table, key, sealed)
    }

    /// Returns an effect with its plain value. If its key was destroyed, the effect deletes the
    /// value instead.
    ///
    /// # Errors
    /// Like [`Keys::open`].
    pub fn open_effect<'e>(&self, effect: &'e Effect) -> Result<Cow<'e, Effect>, Failure> {
        match &effect.change {
            Some(Change::Put(stored)) if is_sealed(stored) => {
                let change = self
                    .open(effect.table(), &effect.key, stored)?
                    .map_or(Change::Delete(true), Change::Put);
                Ok(Cow::Owned(Effect {
                    table: effect.table,
                    key: effect.key.clone(),
                    change: Some(change),
                }))
            }
            _ => Ok(Cow::Borrowed(effect)),
        }
    }
}

impl Cipher for Keys {
    fn open(&self, table: Table, key: &[u8], sealed: &[u8]) -> Result<Option<Bytes>, Failure> {
        Keys::open(self, table, key, sealed)
    }

    fn sealer(&self) -> Option<Arc<dyn Sealer>> {
        Some(self.shared.as_ref()?.in_force.load_full()?)
    }
}

impl Sealer for KeyRing {
    fn seal(&self, user: &[u8], table: Table, key: &[u8], plain: &[u8]) -> Result<Bytes, Failure> {
        KeyRing::seal(self, user, table, key, plain)
    }

    fn generation_of(&self, user: &[u8]) -> Option<UserGeneration> {
        // If nobody was erased, return early, without hashing the user's name.
        self.generations().next()?;
        let leaf = self.leaf(user);
        let generation = self.generation(leaf);
        if generation == 0 {
            // This user was never erased.
            return None;
        }
        Some(UserGeneration { leaf, generation })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erasure_or_a_rotation_purges_the_cached_keys() {
        for erases in [false, true] {
            let keys = Keys::encrypting(8 << 20);
            keys.hold(KeyRing::generate());
            let mut record = StoredEncryption {
                key_ring_id: keys.held().unwrap().id().to_owned(),
                version: 1,
                ..Default::default()
            };
            keys.follow(record.clone());

            let before = keys.ring().unwrap().unwrap();
            let leaf = before.leaf(b"ada");
            let sealed = before.seal(b"ada", Table::Data, b"k", b"v").unwrap();
            keys.follow(record.clone());
            assert!(before.cache.get(leaf).is_some(), "nothing has changed");

            record.version += 1;
            if erases {
                record.generations.insert(leaf, 1);
            }
            keys.follow(record);
            assert!(before.cache.get(leaf).is_none());
            assert_eq!(keys.cached_bytes(), 0);

            let opened = keys.open(Table::Data, b"k", &sealed).unwrap();
            assert_eq!(opened.is_none(), erases);
        }
    }
}
