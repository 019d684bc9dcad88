//! A key with everything that is stored for it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use cirrus_proto::v1::{GetResponse, KeyValuePair};

/// A key with its value, version, expiry and flags.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value. Empty in a scan with [`Scan::keys_only`](crate::Scan::keys_only).
    pub value: Bytes,
    /// Identifies this state of the key, for [`Condition::Version`](crate::Condition::Version). It
    /// grows with every write, and is never 0.
    pub version: u64,
    /// When the value expires, by the cluster's clock. `None`: never.
    pub expires_at: Option<SystemTime>,
    /// What the writer passed to [`PutOptions::flags`](crate::PutOptions::flags).
    pub flags: u32,
    /// Scans and watchers also see Redis's collections, whose `value` is empty.
    pub value_type: cirrus_proto::v1::ValueType,
}

impl Entry {
    pub(crate) fn from_pair(pair: KeyValuePair) -> Entry {
        let value_type = pair.value_type();
        let KeyValuePair {
            key,
            value,
            version,
            expires_at_ms,
            flags,
            ..
        } = pair;
        let expires_at = if expires_at_ms == 0 {
            None
        } else {
            // A time beyond what the system can represent never comes.
            UNIX_EPOCH.checked_add(Duration::from_millis(expires_at_ms))
        };
        Entry {
            key,
            value,
            version,
            expires_at,
            flags,
            value_type,
        }
    }

    pub(crate) fn from_answer(key: Bytes, answer: GetResponse) -> Option<Entry> {
        let GetResponse {
            found,
            value,
            version,
            expires_at_ms,
            flags,
        } = answer;
        found.then(|| {
            Entry::from_pair(KeyValuePair {
                key,
                value,
                version,
                expires_at_ms,
                flags,
                ..Default::default()
            })
        })
    }
}

/// Copies a caller's key or value for a message, which must own it because it may be sent again.
pub(crate) fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
