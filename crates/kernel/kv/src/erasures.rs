//! Records in each data shard which users' keys were destroyed. The catalog decides that, but a
//! recovery may lose its entry.
//!
//! | key in `TABLE_META` | value |
//! | --- | --- |
//! | `erasure/` + the user's leaf in the key ring, big-endian | how often the user was erased, 4 bytes, big-endian |

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, Table};

use crate::{Transaction, effect};

/// What all keys begin with.
pub const PREFIX: &[u8] = b"erasure/";

/// Raises the number of a leaf's erasures to at least `generation`.
pub fn note(transaction: &mut Transaction<'_>, leaf: u64, generation: u32) -> Result<(), Failure> {
    let key = Bytes::from([PREFIX, &leaf.to_be_bytes()].concat());
    let value = generation.to_be_bytes();

    // Both numbers are big-endian, so their bytes compare like the numbers.
    let stored = transaction.read(Table::Meta, &key)?;
    let is_higher = stored.is_none_or(|stored| stored[..] < value[..]);
    if is_higher {
        transaction.write_unlimited(Table::Meta, key, Some(Bytes::copy_from_slice(&value)));
    }
    Ok(())
}

/// Returns the leaf and the generation that an effect stores, if it stores any.
pub fn stored_by(effect: &Effect) -> Option<(u64, u32)> {
    if effect.table() != Table::Meta {
        return None;
    }
    let leaf_bytes = effect.key.strip_prefix(PREFIX)?;
    let generation_bytes = &effect::value_after(effect)?[..];

    let leaf = u64::from_be_bytes(leaf_bytes.try_into().ok()?);
    let generation = u32::from_be_bytes(generation_bytes.try_into().ok()?);
    Some((leaf, generation))
}
