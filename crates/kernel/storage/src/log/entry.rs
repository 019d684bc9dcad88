//! A log entry in encoded form, with its id.

use bytes::Bytes;
use cirrus_proto::internal::v1::{Entry, LogId};
use prost::Message;

use crate::StorageError;

/// Memory that a cached entry needs in addition to its bytes: the struct, the reference counts and
/// a slot in the cache.
const OVERHEAD_BYTES: usize = 112;

/// An encoded log entry. It is encoded only once, and then shared by the cache, the writer and
/// replication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedEntry {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The entry's index in the shard's log.
    pub index: u64,
    /// The encoded `internal.v1.Entry`. Give it its own allocation: a slice would keep the whole
    /// network buffer in memory as long as the entry is cached, and the cache's limit would not
    /// include that memory.
    pub bytes: Bytes,
}

/// The part of an `Entry` that contains its id. Decoding it skips the payload without copying.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct EntryHead {
    #[prost(message, optional, tag = "1")]
    log_id: Option<LogId>,
}

impl EncodedEntry {
    /// Encodes an entry.
    ///
    /// # Errors
    /// `Refused` if the entry has no log id.
    pub fn encode(entry: &Entry) -> Result<Self, StorageError> {
        let LogId { term, index } = entry
            .log_id
            .ok_or_else(|| StorageError::Refused("a log entry without a log id".to_owned()))?;
        Ok(Self {
            term,
            index,
            bytes: entry.encode_to_vec().into(),
        })
    }

    /// Decodes the entry. The payload shares the memory of `bytes`.
    ///
    /// # Errors
    /// `Damaged` if `bytes` does not contain an `Entry`.
    pub fn decode(&self) -> Result<Entry, StorageError> {
        Entry::decode(self.bytes.clone())
            .map_err(|error| StorageError::Damaged(format!("log entry {}: {error}", self.index)))
    }

    /// Returns the entry's term and index.
    pub fn log_id(&self) -> LogId {
        LogId {
            term: self.term,
            index: self.index,
        }
    }

    /// Returns the size that counts towards memory limits.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + OVERHEAD_BYTES
    }
}

/// Returns the error for a damaged entry on disk.
pub(super) fn damaged(shard_id: u32, index: u64, what: &str) -> StorageError {
    StorageError::Damaged(format!("log of shard {shard_id}, index {index}: {what}"))
}

/// Reads the id of an entry on disk, and checks that the entry belongs at `index`.
pub(super) fn stored_id(shard_id: u32, index: u64, bytes: &[u8]) -> Result<LogId, StorageError> {
    let damaged = |what: &str| damaged(shard_id, index, what);
    let head =
        EntryHead::decode(bytes).map_err(|error| damaged(&format!("not an entry ({error})")))?;
    match head.log_id {
        Some(log_id) if log_id.index == index => Ok(log_id),
        Some(log_id) => Err(damaged(&format!(
            "holds the entry of index {}",
            log_id.index
        ))),
        None => Err(damaged("an entry without an id")),
    }
}
