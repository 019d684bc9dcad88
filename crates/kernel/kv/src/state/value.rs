//! What a key holds.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredCollection;
use cirrus_proto::v1::ValueType;

/// A value with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Value {
    /// The bytes that the client stored.
    pub value: Bytes,
    /// The shard's revision after the write; never 0.
    pub version: u64,
    /// When the value expires, in Unix milliseconds. 0: never.
    pub expires_at_ms: u64,
    /// Flags that the shard stores for the client, but does not interpret.
    pub flags: u32,
    /// Whether it was stored through memcached's protocol, and no other has changed it since.
    pub is_cache_item: bool,
    /// If set, the key holds this collection, and `value` is empty.
    pub collection: Option<Box<StoredCollection>>,
}

impl Value {
    /// Whether two values differ at most in their versions, and in where their pages are.
    pub fn has_contents_of(&self, other: &Value) -> bool {
        let has_same_elements = match (&self.collection, &other.collection) {
            (None, None) => true,
            // The stamp stands for the contents of all pages but the root.
            (Some(left), Some(right)) => {
                left.value_type == right.value_type
                    && left.root == right.root
                    && left.stamp == right.stamp
            }
            (Some(_), None) | (None, Some(_)) => false,
        };
        let has_same_metadata = self.expires_at_ms == other.expires_at_ms
            && self.flags == other.flags
            && self.is_cache_item == other.is_cache_item;

        has_same_elements && has_same_metadata && self.value == other.value
    }

    /// Returns its type.
    #[inline]
    pub fn value_type(&self) -> ValueType {
        self.collection
            .as_ref()
            .map_or(ValueType::STRING, |collection| collection.value_type())
    }

    /// Returns the set of a collection's pages; 0 if it has none.
    #[inline]
    pub fn page_set(&self) -> u64 {
        self.collection
            .as_ref()
            .map_or(0, |collection| collection.page_set)
    }

    /// Fails with `WRONG_TYPE` if this is a collection.
    #[inline]
    pub(crate) fn into_string(self) -> Result<Value, Failure> {
        self.value_type().check_is_string()?;
        Ok(self)
    }
}
