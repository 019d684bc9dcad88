//! The data keys of all users, as the leaves of a binary tree (docs/decisions/0053).
//!
//! A child's key is a hash of its parent's, and a user's leaf is a salted hash of the user's name.
//! A new key ring has only the root, so a new user needs no change to it. Erasing a user replaces
//! the subtree that contains the leaf by the siblings along the path to it: every other leaf can
//! still be reached, but this one cannot. The user's next key is a hash of the destroyed one.

use std::collections::{BTreeMap, HashMap};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{RenewedKey, StoredKeyRing};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::hmac;

use crate::SecretKey;

const DEPTH: u8 = 64;
/// The size of a stored subtree: its first leaf, its depth and its key.
const SUBTREE_BYTES: usize = 8 + 1 + 32;
/// Maximum number of keys that are kept ready. Deriving one takes some microseconds.
const CACHED_MAX: usize = 16_384;
/// Far more than any user is erased. It limits the work that a damaged record can cause.
const GENERATION_MAX: u32 = 1 << 20;
/// What is hashed with a key to get the user's next key. 0 and 1 give the children.
const RENEWAL: u8 = 2;

/// The data keys. A key ring never changes: erasing creates another one.
pub struct KeyRing {
    id: String,
    version: u64,
    salt: SecretKey,
    leaves: hmac::Key,
    /// The subtrees that are left, by their first leaves, with their depths.
    subtrees: BTreeMap<u64, (u8, SecretKey)>,
    /// The keys of erased users, and how often these were erased.
    renewed: BTreeMap<u64, (u32, SecretKey)>,
    cached: Mutex<HashMap<u64, SecretKey>>,
}

fn next(key: &SecretKey, purpose: u8) -> SecretKey {
    let mut input = [purpose; 33];
    input[..32].copy_from_slice(key);
    digest(&SHA256, &input)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}

/// Returns the bit of a leaf that decides between the children at this depth.
fn bit(depth: u8) -> u64 {
    1 << (DEPTH - 1 - depth)
}

/// Returns the first leaf of the subtree of this depth that contains `leaf`.
fn first_leaf(leaf: u64, depth: u8) -> u64 {
    leaf & !u64::MAX.checked_shr(depth.into()).unwrap_or(0)
}

impl KeyRing {
    /// Creates a key ring with random keys.
    pub fn generate() -> KeyRing {
        let id = format!("{:016x}", rand::random::<u64>());
        KeyRing::new(
            id,
            0,
            rand::random(),
            [(0, (0, rand::random()))].into(),
            BTreeMap::new(),
        )
    }

    fn new(
        id: String,
        version: u64,
        salt: SecretKey,
        subtrees: BTreeMap<u64, (u8, SecretKey)>,
        renewed: BTreeMap<u64, (u32, SecretKey)>,
    ) -> KeyRing {
        let leaves = hmac::Key::new(hmac::HMAC_SHA256, &salt);
        KeyRing {
            id,
            version,
            salt,
            leaves,
            subtrees,
            renewed,
            cached: Mutex::default(),
        }
    }

    /// Reads a stored key ring.
    ///
    /// # Errors
    /// INTERNAL if it is malformed.
    pub fn from_stored(stored: &StoredKeyRing) -> Result<KeyRing, Failure> {
        let subtree = |bytes: &[u8]| {
            let (first, rest) = bytes.split_first_chunk::<8>()?;
            let (depth, key) = rest.split_first().filter(|(depth, _)| **depth <= DEPTH)?;
            Some((u64::from_be_bytes(*first), (*depth, key.try_into().ok()?)))
        };
        let renewed =
            |user: &RenewedKey| Some((user.leaf, (user.generation, user.key[..].try_into().ok()?)));
        let read = || {
            let subtrees = stored
                .subtrees
                .chunks(SUBTREE_BYTES)
                .map(subtree)
                .collect::<Option<_>>()?;
            let renewed = stored.renewed.iter().map(renewed).collect::<Option<_>>()?;
            Some(KeyRing::new(
                stored.id.clone(),
                stored.version,
                stored.salt[..].try_into().ok()?,
                subtrees,
                renewed,
            ))
        };
        read().ok_or_else(|| Failure::internal("the key ring is malformed"))
    }

    /// Returns the form in which the key ring is stored and sent.
    pub fn to_stored(&self) -> StoredKeyRing {
        let mut subtrees = Vec::with_capacity(self.subtrees.len() * SUBTREE_BYTES);
        for (first, (depth, key)) in &self.subtrees {
            subtrees.extend(first.to_be_bytes().iter().chain([depth]).chain(key));
        }
        let renewed = |(leaf, (generation, key)): (&u64, &(u32, SecretKey))| RenewedKey {
            leaf: *leaf,
            generation: *generation,
            key: key.to_vec().into(),
        };
        StoredKeyRing {
            id: self.id.clone(),
            version: self.version,
            salt: self.salt.to_vec().into(),
            subtrees: subtrees.into(),
            renewed: self.renewed.iter().map(renewed).collect(),
        }
    }

    /// Returns the id that all copies of this key ring have.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the version of the catalog's record that this key ring has reached.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns a user's leaf.
    pub fn leaf(&self, user: &[u8]) -> u64 {
        u64::from_be_bytes(
            *hmac::sign(&self.leaves, user)
                .as_ref()
                .first_chunk()
                .expect("an HMAC has 32 bytes"),
        )
    }

    /// Returns how often a leaf's key was destroyed.
    pub fn generation(&self, leaf: u64) -> u32 {
        self.renewed
            .get(&leaf)
            .map_or(0, |(generation, _)| *generation)
    }

    /// Returns the leaves of all erased users, and their generations.
    pub fn generations(&self) -> impl Iterator<Item = (u64, u32)> {
        self.renewed
            .iter()
            .map(|(leaf, (generation, _))| (*leaf, *generation))
    }

    /// Returns a key ring without the keys below these generations.
    #[must_use]
    pub fn advanced(
        &self,
        version: u64,
        generations: impl IntoIterator<Item = (u64, u32)>,
    ) -> KeyRing {
        let mut ring = KeyRing::new(
            self.id.clone(),
            version,
            self.salt,
            self.subtrees.clone(),
            self.renewed.clone(),
        );
        for (leaf, wanted) in generations {
            let present = ring.generation(leaf);
            if wanted <= present || wanted > GENERATION_MAX {
                continue;
            }
            let Some(key) = ring
                .renewed
                .get(&leaf)
                .map(|(_, key)| *key)
                .or_else(|| ring.cut_out(leaf))
            else {
                continue;
            };
            ring.renewed.insert(
                leaf,
                (
                    wanted,
                    (present..wanted).fold(key, |key, _| next(&key, RENEWAL)),
                ),
            );
        }
        ring
    }

    fn subtree(&self, leaf: u64) -> Option<(u64, u8, SecretKey)> {
        let (first, (depth, key)) = self.subtrees.range(..=leaf).next_back()?;
        (first_leaf(leaf, *depth) == *first).then_some((*first, *depth, *key))
    }

    /// Removes a leaf from the tree, and returns its key.
    fn cut_out(&mut self, leaf: u64) -> Option<SecretKey> {
        let (first, from, mut key) = self.subtree(leaf)?;
        self.subtrees.remove(&first);
        for depth in from..DEPTH {
            let side = u8::from(leaf & bit(depth) != 0);
            self.subtrees.insert(
                first_leaf(leaf, depth + 1) ^ bit(depth),
                (depth + 1, next(&key, 1 - side)),
            );
            key = next(&key, side);
        }
        Some(key)
    }

    /// Returns a leaf's present key. Only a damaged key ring has none.
    pub(crate) fn key(&self, leaf: u64) -> Option<SecretKey> {
        let known = self
            .renewed
            .get(&leaf)
            .map(|(_, key)| *key)
            .or_else(|| self.cached.lock().get(&leaf).copied());
        known.or_else(|| {
            let (_, from, key) = self.subtree(leaf)?;
            let key = (from..DEPTH).fold(key, |key, depth| {
                next(&key, u8::from(leaf & bit(depth) != 0))
            });
            let mut cached = self.cached.lock();
            if cached.len() >= CACHED_MAX {
                cached.clear();
            }
            cached.insert(leaf, key);
            Some(key)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn leaves() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(
            prop_oneof![any::<u64>(), 0..4u64, u64::MAX - 3..=u64::MAX],
            1..8,
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn erasing_destroys_these_keys_and_no_others_in_any_order(erased in leaves(), others in leaves()) {
            let before = KeyRing::generate();
            let after = before.advanced(1, erased.iter().map(|leaf| (*leaf, 2)));
            let stepwise = erased.iter().rev().flat_map(|leaf| [(*leaf, 1), (*leaf, 2)]);
            prop_assert_eq!(after.to_stored(), before.advanced(1, stepwise).to_stored());
            let after = KeyRing::from_stored(&after.to_stored()).unwrap();
            for leaf in &erased {
                prop_assert!(after.subtree(*leaf).is_none(), "no key on the path to the leaf is left");
                prop_assert_ne!(after.key(*leaf).unwrap(), before.key(*leaf).unwrap());
            }
            for leaf in others.iter().filter(|leaf| !erased.contains(leaf)) {
                prop_assert_eq!(after.key(*leaf).unwrap(), before.key(*leaf).unwrap());
            }
        }
    }
}
