//! The data keys of all users, as the leaves of a binary tree.
//!
//! A child's key is a hash of its parent's, and a user's leaf is a salted hash of the user's name.
//! A new key ring has only the root, so a new user needs no change to it. Erasing a user replaces
//! the subtree that contains the leaf by the siblings along the path to it: every other leaf can
//! still be reached, but this one cannot. The user's next key is a hash of the destroyed one.

use std::collections::BTreeMap;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{RenewedKey, StoredKeyRing};
use ring::digest::{SHA256, digest};
use ring::hmac;

use crate::SecretKey;
use crate::key_cache::KeyCache;

const DEPTH: u8 = 64;
/// The size of a stored subtree: its first leaf, its depth and its key.
const SUBTREE_BYTES: usize = 8 + 1 + 32;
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
    /// The subtrees that are left, by their first leaves.
    subtrees: BTreeMap<u64, Subtree>,
    /// The erased users, by their leaves.
    renewed: BTreeMap<u64, Renewed>,
    pub(crate) cache: KeyCache,
}

/// The root of a subtree.
#[derive(Clone, Copy)]
struct Subtree {
    /// 0 for the whole tree, and [`DEPTH`] for a single leaf.
    depth: u8,
    key: SecretKey,
}

/// The present key of an erased user.
#[derive(Clone, Copy)]
struct Renewed {
    /// How often the user was erased.
    generation: u32,
    key: SecretKey,
}

/// Derives a key from another: a child's if `purpose` is its [`side`], or else for a [`RENEWAL`].
fn derive(key: &SecretKey, purpose: u8) -> SecretKey {
    let mut input = [purpose; 33];
    input[..32].copy_from_slice(key);
    digest(&SHA256, &input)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}

fn leaf_of(leaves: &hmac::Key, user: &[u8]) -> u64 {
    let hash = hmac::sign(leaves, user);
    let first_bytes = hash.as_ref().first_chunk().expect("an HMAC has 32 bytes");
    u64::from_be_bytes(*first_bytes)
}

/// Returns the bit of a leaf that decides between the children at this depth.
fn bit(depth: u8) -> u64 {
    1 << (DEPTH - 1 - depth)
}

/// Returns which child leads to `leaf` at this depth: 0 for the left one, 1 for the right one.
fn side(leaf: u64, depth: u8) -> u8 {
    u8::from(leaf & bit(depth) != 0)
}

/// Returns the first leaf of the subtree of this depth that contains `leaf`.
fn first_leaf(leaf: u64, depth: u8) -> u64 {
    // At the depth of the leaves, the shift would overflow, and no bits are left.
    let bits_within_subtree = u64::MAX.checked_shr(depth.into()).unwrap_or(0);
    leaf & !bits_within_subtree
}

/// Reads a stored subtree, and returns it with its first leaf.
fn parse_subtree(bytes: &[u8]) -> Option<(u64, Subtree)> {
    let (first, depth_and_key) = bytes.split_first_chunk::<8>()?;
    let (&depth, key) = depth_and_key.split_first()?;
    if depth > DEPTH {
        return None;
    }
    let key = key.try_into().ok()?;
    Some((u64::from_be_bytes(*first), Subtree { depth, key }))
}

impl KeyRing {
    /// Creates a key ring with random keys.
    pub fn generate() -> KeyRing {
        let id = format!("{:016x}", rand::random::<u64>());
        let salt = rand::random();
        let root = Subtree {
            depth: 0,
            key: rand::random(),
        };
        KeyRing::new(id, 0, salt, BTreeMap::from([(0, root)]), BTreeMap::new())
    }

    fn new(
        id: String,
        version: u64,
        salt: SecretKey,
        subtrees: BTreeMap<u64, Subtree>,
        renewed: BTreeMap<u64, Renewed>,
    ) -> KeyRing {
        let leaves = hmac::Key::new(hmac::HMAC_SHA256, &salt);
        KeyRing {
            id,
            version,
            salt,
            leaves,
            subtrees,
            renewed,
            cache: KeyCache::new(),
        }
    }

    /// Reads a stored key ring.
    ///
    /// # Errors
    /// INTERNAL if it is malformed.
    pub fn from_stored(stored: &StoredKeyRing) -> Result<KeyRing, Failure> {
        let malformed =
            || Failure::bug("the cluster's encryption keys (the key ring) are malformed");

        let mut subtrees = BTreeMap::new();
        for bytes in stored.subtrees.chunks(SUBTREE_BYTES) {
            let (first, subtree) = parse_subtree(bytes).ok_or_else(malformed)?;
            subtrees.insert(first, subtree);
        }

        let mut renewed = BTreeMap::new();
        for user in &stored.renewed {
            let generation = user.generation;
            let key = SecretKey::try_from(&user.key[..]).map_err(|_| malformed())?;
            renewed.insert(user.leaf, Renewed { generation, key });
        }

        let id = stored.id.clone();
        let salt = SecretKey::try_from(&stored.salt[..]).map_err(|_| malformed())?;
        Ok(KeyRing::new(id, stored.version, salt, subtrees, renewed))
    }

    /// Returns the form in which the key ring is stored and sent.
    pub fn to_stored(&self) -> StoredKeyRing {
        let mut subtrees = Vec::with_capacity(self.subtrees.len() * SUBTREE_BYTES);
        for (first, subtree) in &self.subtrees {
            subtrees.extend_from_slice(&first.to_be_bytes());
            subtrees.push(subtree.depth);
            subtrees.extend_from_slice(&subtree.key);
        }

        let renewed = self.renewed.iter().map(|(leaf, user)| RenewedKey {
            leaf: *leaf,
            generation: user.generation,
            key: user.key.to_vec().into(),
        });
        StoredKeyRing {
            id: self.id.clone(),
            version: self.version,
            salt: self.salt.to_vec().into(),
            subtrees: subtrees.into(),
            renewed: renewed.collect(),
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
        leaf_of(&self.leaves, user)
    }

    /// Returns a user's leaf in the key ring that has this [salt](Self::salt).
    pub fn leaf_with_salt(salt: &[u8], user: &[u8]) -> u64 {
        leaf_of(&hmac::Key::new(hmac::HMAC_SHA256, salt), user)
    }

    /// Returns what maps users to leaves. No data key can be derived from it.
    pub fn salt(&self) -> &[u8] {
        &self.salt
    }

    /// Returns how often a leaf's key was destroyed.
    pub fn generation(&self, leaf: u64) -> u32 {
        self.renewed.get(&leaf).map_or(0, |user| user.generation)
    }

    /// Returns the leaves of all erased users, and their generations.
    pub fn generations(&self) -> impl Iterator<Item = (u64, u32)> {
        self.renewed
            .iter()
            .map(|(leaf, user)| (*leaf, user.generation))
    }

    /// Returns a copy of the key ring with a new version, and with erasures applied. Each item of
    /// `generations` is a user's leaf and its new generation; the leaf's older keys are left out.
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
        for (leaf, generation) in generations {
            ring.renew(leaf, generation);
        }
        ring
    }

    /// Destroys a leaf's keys below a generation, if that has not happened yet.
    fn renew(&mut self, leaf: u64, generation: u32) {
        let present = self.generation(leaf);
        if generation <= present || generation > GENERATION_MAX {
            return;
        }

        let present_key = match self.renewed.get(&leaf) {
            Some(user) => Some(user.key),
            None => self.cut_out(leaf),
        };
        // Only a damaged key ring has none.
        let Some(mut key) = present_key else { return };

        for _ in present..generation {
            key = derive(&key, RENEWAL);
        }
        self.renewed.insert(leaf, Renewed { generation, key });
    }

    /// Returns the subtree that contains a leaf; `None` if the leaf was cut out.
    fn subtree(&self, leaf: u64) -> Option<Subtree> {
        let (first, subtree) = self.subtrees.range(..=leaf).next_back()?;
        let contains_leaf = first_leaf(leaf, subtree.depth) == *first;
        contains_leaf.then_some(*subtree)
    }

    /// Removes a leaf from the tree, and returns its key.
    fn cut_out(&mut self, leaf: u64) -> Option<SecretKey> {
        let subtree = self.subtree(leaf)?;
        self.subtrees.remove(&first_leaf(leaf, subtree.depth));

        // Walk down to the leaf, and keep the sibling of each node on the way.
        let mut key = subtree.key;
        for depth in subtree.depth..DEPTH {
            let leaf_side = side(leaf, depth);
            let sibling = Subtree {
                depth: depth + 1,
                key: derive(&key, 1 - leaf_side),
            };
            let sibling_first_leaf = first_leaf(leaf, depth + 1) ^ bit(depth);
            self.subtrees.insert(sibling_first_leaf, sibling);
            key = derive(&key, leaf_side);
        }
        Some(key)
    }

    /// Returns a leaf's present key, set up for deriving the keys of values. Only a damaged key
    /// ring has none.
    pub(crate) fn prepared_key(&self, leaf: u64) -> Option<hmac::Key> {
        if let Some(cached) = self.cache.get(leaf) {
            return Some(cached);
        }

        let prepared = hmac::Key::new(hmac::HMAC_SHA256, &self.key(leaf)?);
        self.cache.insert(leaf, prepared.clone());
        Some(prepared)
    }

    /// Derives a leaf's present key.
    fn key(&self, leaf: u64) -> Option<SecretKey> {
        if let Some(user) = self.renewed.get(&leaf) {
            return Some(user.key);
        }

        let subtree = self.subtree(leaf)?;
        let mut key = subtree.key;
        for depth in subtree.depth..DEPTH {
            key = derive(&key, side(leaf, depth));
        }
        Some(key)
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
