//! Says in which set each page of a database lies.
//!
//! Most databases have all pages in one set. After a large change, the changed pages lie in a
//! second one, the *delta*, until they have been merged into the first. The database's entry lists
//! them, so that a reader never looks in both sets.

use bytes::Bytes;
use cirrus_proto::internal::v1::{StoredDatabase, StoredDelta};

use super::DatabaseId;
use super::database_keys::{page_key, page_prefix};

/// The keys of a database's pages.
#[derive(Debug)]
pub struct PageKeys {
    prefix: Vec<u8>,
    delta: Option<DeltaKeys>,
}

#[derive(Debug)]
struct DeltaKeys {
    prefix: Vec<u8>,
    bitmap: Bytes,
}

impl PageKeys {
    /// Returns the keys of the database with this entry.
    pub fn new(id: &DatabaseId, entry: &StoredDatabase) -> PageKeys {
        let delta = entry.delta.as_ref().map(|delta| DeltaKeys {
            prefix: page_prefix(id, delta.page_set),
            bitmap: delta.bitmap.clone(),
        });
        PageKeys {
            prefix: page_prefix(id, entry.page_set),
            delta,
        }
    }

    /// Returns the key of a page, counted from 1.
    pub fn key(&self, number: u32) -> Bytes {
        match &self.delta {
            Some(delta) if contains(&delta.bitmap, number) => page_key(&delta.prefix, number),
            _ => page_key(&self.prefix, number),
        }
    }
}

/// Whether the database with this entry uses the page `number` of a set.
pub fn uses_page(entry: &StoredDatabase, set: u64, number: u32) -> bool {
    let set_of_page = match &entry.delta {
        Some(delta) if contains(&delta.bitmap, number) => delta.page_set,
        _ => entry.page_set,
    };
    set == set_of_page && number <= entry.page_count
}

/// Returns the delta that has these pages in this set; `None` if there are no pages.
pub fn delta_of(page_set: u64, numbers: impl IntoIterator<Item = u32>) -> Option<StoredDelta> {
    let mut bitmap = Vec::new();
    for number in numbers {
        let index = number as usize / 8;
        if bitmap.len() <= index {
            bitmap.resize(index + 1, 0);
        }
        bitmap[index] |= 1 << (number % 8);
    }

    (!bitmap.is_empty()).then(|| StoredDelta {
        page_set,
        bitmap: bitmap.into(),
    })
}

/// Returns the numbers of a delta's pages, in ascending order.
pub fn pages_of(delta: &StoredDelta) -> impl DoubleEndedIterator<Item = u32> {
    let bit_count = u32::try_from(8 * delta.bitmap.len()).unwrap_or(u32::MAX);
    (1..bit_count).filter(|number| contains(&delta.bitmap, *number))
}

fn contains(bitmap: &[u8], number: u32) -> bool {
    let byte = bitmap.get(number as usize / 8);
    byte.is_some_and(|byte| byte & (1 << (number % 8)) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delta_keeps_its_stored_format_and_has_exactly_its_pages() {
        let entry = StoredDatabase {
            page_count: 20,
            delta: delta_of(9, [1, 7, 8, 17]),
            ..StoredDatabase::default()
        };
        let delta = entry.delta.clone().unwrap_or_default();
        assert_eq!(delta.bitmap[..], [0b1000_0010, 0b0000_0001, 0b0000_0010]);
        assert_eq!(pages_of(&delta).collect::<Vec<_>>(), [1, 7, 8, 17]);
        assert_eq!(delta_of(9, []), None);

        let id = DatabaseId::new(0, "ada", "shop");
        let keys = PageKeys::new(&id, &entry);
        for (number, set, other_set) in [(7, 9, 0), (9, 0, 9), (17, 9, 0), (20, 0, 9)] {
            assert_eq!(keys.key(number), page_key(&page_prefix(&id, set), number));
            assert!(uses_page(&entry, set, number));
            assert!(!uses_page(&entry, other_set, number));
        }
        assert!(!uses_page(&entry, 0, 21));
    }
}
