//! All that storage and replication know about encryption at rest: how to tell a sealed value, and
//! who opens and seals one.
//!
//! `cirrus-encryption` implements the traits. A node that does not encrypt has no [`Cipher`], and
//! pays nothing.

use std::sync::Arc;

use bytes::Bytes;

use crate::internal::v1::{Table, UserGeneration};
use crate::{Failure, refused};

/// The first bytes of a sealed value. No protobuf message and no stored page begins with them.
pub const SEALED_MARK: &[u8] = b"\xff\xffC";

/// Whether a stored value is sealed.
#[inline]
pub fn is_sealed(stored: &[u8]) -> bool {
    stored.starts_with(SEALED_MARK)
}

/// Returns the error for a sealed value on a node that does not encrypt.
pub fn no_cipher() -> Failure {
    refused(
        "the data is encrypted, but this node has no key ring with the encryption keys; see \
         docs/security/encryption.md",
    )
}

/// Opens and seals the values of a node that encrypts.
pub trait Cipher: Send + Sync {
    /// Opens a value that is stored under `key`. Returns `None` if its user was erased.
    ///
    /// # Errors
    /// NOT_READY if the node still waits for its keys; others if the value is damaged.
    fn open(&self, table: Table, key: &[u8], sealed: &[u8]) -> Result<Option<Bytes>, Failure>;

    /// Returns the keys that are in force; `None` while the node waits for them. The result is the
    /// same `Arc` until the keys change.
    fn sealer(&self) -> Option<Arc<dyn Sealer>>;
}

/// The users' keys at one moment. Later erasures do not change them.
pub trait Sealer: Send + Sync {
    /// Seals a user's value, which will be stored under `key`.
    ///
    /// # Errors
    /// INTERNAL if the keys are damaged.
    fn seal(&self, user: &[u8], table: Table, key: &[u8], plain: &[u8]) -> Result<Bytes, Failure>;

    /// Returns the current generation of the user with this name, which changes with each erasure;
    /// `None` if the name was never erased.
    fn generation_of(&self, user: &[u8]) -> Option<UserGeneration>;
}
