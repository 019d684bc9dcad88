//! The format of a sealed value.
//!
//! ```text
//! mark (3) │ leaf (8) │ generation (4) │ salt (16) │ ChaCha20-Poly1305 of the value │ tag (16)
//! ```
//!
//! Each value has its own cipher key, the HMAC of its salt under the user's key, so a user may
//! write any number of values. The tag also covers the table and the key, so a value cannot be
//! moved to another place.

use bytes::Bytes;
use cirrus_proto::cipher::{SEALED_MARK, is_sealed};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::{Failure, Reason};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::hmac;

use crate::KeyRing;

/// A key of 256 bits.
pub type SecretKey = [u8; 32];

const HEADER_BYTES: usize = SEALED_MARK.len() + 8 + 4;
const SALT_BYTES: usize = 16;
const TAG_BYTES: usize = 16;

/// Returns the size that a stored value has once it is opened.
pub fn plain_bytes(stored: &[u8]) -> usize {
    if !is_sealed(stored) {
        return stored.len();
    }
    stored
        .len()
        .saturating_sub(HEADER_BYTES + SALT_BYTES + TAG_BYTES)
}

fn cipher(key: &hmac::Key, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let derived = hmac::sign(key, salt);
    let key = UnboundKey::new(&CHACHA20_POLY1305, derived.as_ref())
        .expect("an HMAC is as long as the cipher's key");
    // The key is used only once, so the nonce may be constant.
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
}

/// Returns `header`, followed by the encrypted bytes. [`unwrap`] needs the same key and context.
pub fn wrap(key: &SecretKey, header: &[u8], context: &[u8], plain: &[u8]) -> Vec<u8> {
    let prepared = hmac::Key::new(hmac::HMAC_SHA256, key);
    encrypt(&prepared, header, context, plain)
}

fn encrypt(key: &hmac::Key, header: &[u8], context: &[u8], plain: &[u8]) -> Vec<u8> {
    let salt: [u8; SALT_BYTES] = rand::random();
    let mut sealed = Vec::with_capacity(header.len() + SALT_BYTES + plain.len() + TAG_BYTES);
    sealed.extend_from_slice(header);
    sealed.extend_from_slice(&salt);
    sealed.extend_from_slice(plain);

    let (cipher, nonce) = cipher(key, &salt);
    let payload = &mut sealed[header.len() + SALT_BYTES..];
    let tag = cipher
        .seal_in_place_separate_tag(nonce, Aad::from(context), payload)
        .expect("no value is near the cipher's limit of 256 GB");
    sealed.extend_from_slice(tag.as_ref());
    sealed
}

/// Decrypts what follows the header in the result of [`wrap`]. Returns `None` if the key is wrong
/// or anything was changed.
pub fn unwrap(key: &SecretKey, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let prepared = hmac::Key::new(hmac::HMAC_SHA256, key);
    decrypt(&prepared, context, sealed)
}

fn decrypt(key: &hmac::Key, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let (salt, after_salt) = sealed.split_at_checked(SALT_BYTES)?;
    let (encrypted, tag) = after_salt.split_last_chunk::<TAG_BYTES>()?;
    let (cipher, nonce) = cipher(key, salt);

    // Without spare capacity, the vector becomes `Bytes` without another allocation.
    let mut plain = encrypted.to_vec();
    cipher
        .open_in_place_separate_tag(nonce, Aad::from(context), Tag::from(*tag), &mut plain, 0..)
        .ok()?;
    Some(plain)
}

/// Returns the place of a value, which its tag covers.
fn context(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

impl KeyRing {
    /// Seals a user's value for a place in a shard's state.
    ///
    /// # Errors
    /// INTERNAL if the key ring is damaged.
    pub fn seal(
        &self,
        user: &[u8],
        table: Table,
        key: &[u8],
        plain: &[u8],
    ) -> Result<Bytes, Failure> {
        let leaf = self.leaf(user);
        let secret = self
            .prepared_key(leaf)
            .ok_or_else(|| Failure::bug("the key ring lacks a user's encryption key"))?;
        let header = [
            SEALED_MARK,
            &leaf.to_be_bytes(),
            &self.generation(leaf).to_be_bytes(),
        ]
        .concat();
        Ok(encrypt(&secret, &header, &context(table, key), plain).into())
    }

    /// Opens a sealed value. Returns `None` if its key was destroyed.
    ///
    /// # Errors
    /// NOT_READY if the value is newer than this key ring; INTERNAL if it is damaged, or was sealed
    /// with another key ring.
    pub fn open(&self, table: Table, key: &[u8], sealed: &[u8]) -> Result<Option<Bytes>, Failure> {
        let unreadable = || {
            Failure::internal(
                "a value cannot be decrypted: it was encrypted with another key ring, or is \
                 damaged; ask the operator to check `cirrus key status` and the node's log",
            )
        };
        let unmarked = sealed.strip_prefix(SEALED_MARK).ok_or_else(unreadable)?;
        let (leaf, after_leaf) = unmarked.split_first_chunk().ok_or_else(unreadable)?;
        let (generation, wrapped) = after_leaf.split_first_chunk().ok_or_else(unreadable)?;
        let leaf = u64::from_be_bytes(*leaf);
        let generation = u32::from_be_bytes(*generation);

        match generation.cmp(&self.generation(leaf)) {
            // The user has been erased since.
            std::cmp::Ordering::Less => Ok(None),
            std::cmp::Ordering::Greater => Err(Failure::new(
                Reason::NotReady,
                "this node does not have the value's encryption key yet, which changed when a user \
                 was erased; retry shortly",
            )),
            std::cmp::Ordering::Equal => {
                let secret = self.prepared_key(leaf).ok_or_else(unreadable)?;
                let plain =
                    decrypt(&secret, &context(table, key), wrapped).ok_or_else(unreadable)?;
                Ok(Some(plain.into()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_unchanged_in_its_place_with_its_key() {
        let ring = KeyRing::generate();
        let sealed = ring.seal(b"ada", Table::Data, b"k", b"marker").unwrap();
        assert!(
            is_sealed(&sealed)
                && plain_bytes(&sealed) == 6
                && !sealed.windows(6).any(|bytes| bytes == b"marker")
        );
        assert_eq!(
            ring.open(Table::Data, b"k", &sealed).unwrap().unwrap(),
            "marker"
        );
        assert!(
            ring.open(Table::Data, b"l", &sealed).is_err()
                && ring.open(Table::Objects, b"k", &sealed).is_err()
        );
        assert!(
            KeyRing::generate()
                .open(Table::Data, b"k", &sealed)
                .is_err()
        );
        for at in 0..sealed.len() {
            let mut damaged = sealed.to_vec();
            damaged[at] ^= 1;
            assert!(ring.open(Table::Data, b"k", &damaged).is_err(), "byte {at}");
            assert!(
                ring.open(Table::Data, b"k", &sealed[..at]).is_err(),
                "{at} bytes"
            );
        }
    }

    #[test]
    fn an_erased_users_values_are_missing_and_new_ones_are_not() {
        let ring = KeyRing::generate();
        let [ada, bob] =
            [b"ada", b"bob"].map(|user| ring.seal(user, Table::Data, b"k", b"old").unwrap());
        let after = ring.advanced(1, [(ring.leaf(b"ada"), 1)]);
        assert_eq!(after.open(Table::Data, b"k", &ada).unwrap(), None);
        assert_eq!(after.open(Table::Data, b"k", &bob).unwrap().unwrap(), "old");
        let new = after.seal(b"ada", Table::Data, b"k", b"new").unwrap();
        assert_eq!(after.open(Table::Data, b"k", &new).unwrap().unwrap(), "new");
        assert_eq!(
            ring.open(Table::Data, b"k", &new).unwrap_err().reason,
            Reason::NotReady
        );
    }
}
