//! Reads TABLE_CATALOG, from a replica's state or within a transaction that changes it. Most
//! entries are protobuf messages, which this module also encodes.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::{Transaction, View, Visit};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use prost::Message;

/// Access to the catalog's table: in its committed state, or within a transaction that changes it.
pub trait Reads {
    /// Returns an entry's value.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure>;

    /// Visits the entries with `start <= key < end`, in order.
    fn scan(&self, start: &[u8], end: &[u8], visit: Visit<'_>) -> Result<(), Failure>;

    /// Returns the entries whose keys begin with a prefix. The returned keys do not include the
    /// prefix.
    fn entries(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Bytes)>, Failure> {
        // The scan ends before the next prefix. Prefixes end with `/`, so this cannot overflow.
        let mut end = prefix.to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }

        let mut found = Vec::new();
        self.scan(prefix, &end, &mut |key, value| {
            found.push((key[prefix.len()..].to_vec(), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }
}

/// Reads a replica's committed state.
pub struct Committed<'a>(pub &'a dyn View);

impl Reads for Committed<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        Ok(self.0.get(Table::Catalog, key)?)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visit<'_>) -> Result<(), Failure> {
        Ok(self.0.scan(Table::Catalog, start, Some(end), visit)?)
    }
}

impl Reads for Transaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.read(Table::Catalog, key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visit<'_>) -> Result<(), Failure> {
        self.scan_table(Table::Catalog, start, Some(end), visit)
    }
}

/// Decodes an entry. `name` describes it in the failure.
pub fn decode<M: Message + Default>(name: &str, bytes: Bytes) -> Result<M, Failure> {
    M::decode(bytes).map_err(|error| {
        Failure::corrupt(format!(
            "cannot decode the {name} in the cluster metadata: {error}"
        ))
    })
}

/// Reads and decodes an entry, if it exists. `name` describes it in the failure.
pub(crate) fn read_message<M: Message + Default>(
    reads: &dyn Reads,
    key: &[u8],
    name: &str,
) -> Result<Option<M>, Failure> {
    let stored = reads.get(key)?;
    stored.map(|stored| decode(name, stored)).transpose()
}

/// Like [`read_message`], for all entries whose keys begin with a prefix, in the order of the keys.
pub(crate) fn read_messages<M: Message + Default>(
    reads: &dyn Reads,
    prefix: &[u8],
    name: &str,
) -> Result<Vec<M>, Failure> {
    let entries = reads.entries(prefix)?.into_iter();
    entries.map(|(_, stored)| decode(name, stored)).collect()
}

/// Encodes and stores an entry. Fails with WRITE_SET_TOO_LARGE.
pub(crate) fn write_message(
    key: impl Into<Bytes>,
    message: &impl Message,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    transaction.write(Table::Catalog, key.into(), message.encode_to_vec().into())
}

/// Reads a big-endian number, or 0 if the key does not exist. `name` describes it in the failure.
pub(crate) fn read_number(reads: &dyn Reads, key: &[u8], name: &str) -> Result<u64, Failure> {
    let Some(stored) = reads.get(key)? else {
        return Ok(0);
    };
    let bytes = <[u8; 8]>::try_from(&stored[..])
        .map_err(|_| Failure::corrupt(format!("the cluster metadata has a malformed {name}")))?;
    Ok(u64::from_be_bytes(bytes))
}
