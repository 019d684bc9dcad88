//! Reads a collection outside any command, from pages of which some may be missing.

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_kv::tables::collection_keys::PageSet;
use cirrus_proto::internal::v1::StoredCollection;
use cirrus_proto::v1::ValueType;

use super::{Element, Position, child_for, page, place_in_leaf};

/// Returns what a key in the table of objects holds, if that is available.
type ReadObject<'a> = Box<dyn Fn(&[u8]) -> Option<Bytes> + 'a>;

/// A stored collection, with a way to its pages.
pub struct CollectionReader<'a> {
    collection: &'a StoredCollection,
    page_set: PageSet<'a>,
    read_object: ReadObject<'a>,
}

impl<'a> CollectionReader<'a> {
    /// Opens a value whose pages are stored under `user`; `None` if it is a string. `read_object`
    /// gets keys in the table of objects, and returns `None` for a page that is not available.
    pub fn open(
        value: &'a Value,
        user: &'a [u8],
        read_object: impl Fn(&[u8]) -> Option<Bytes> + 'a,
    ) -> Option<Self> {
        let collection = value.collection.as_deref()?;
        Some(CollectionReader {
            collection,
            page_set: PageSet::new(user, collection.page_set),
            read_object: Box::new(read_object),
        })
    }

    pub(crate) fn value_type(&self) -> ValueType {
        self.collection.value_type()
    }

    /// Returns the number of elements in the tree, with those of its indexes.
    pub(crate) fn tree_length(&self) -> u64 {
        page::count(&self.collection.root)
    }

    /// Returns the number of elements with lower keys; `None` if a page is not available.
    pub(crate) fn rank_of(&self, key: &[u8]) -> Option<u64> {
        let position = Position::Key(key);
        let mut current = self.collection.root.clone();
        let mut elements_before_page = 0;
        while let Some(entry) = child_for(&current, position) {
            elements_before_page += entry.ranks.start;
            let child = self.read_page(entry.child)?;
            current = child;
        }

        let (_, lookup) = place_in_leaf(&current, position);
        Some(elements_before_page + lookup.rank)
    }

    /// Returns the tree's elements in their order, up to the first page that is not available.
    pub(crate) fn elements(&self) -> impl Iterator<Item = Element> {
        let mut unvisited = Vec::new();
        push_entries(&self.collection.root, &mut unvisited);
        std::iter::from_fn(move || {
            loop {
                match unvisited.pop()? {
                    Unvisited::Element(element) => return Some(element),
                    Unvisited::Page(number) => {
                        let child = self.read_page(number)?;
                        push_entries(&child, &mut unvisited);
                    }
                }
            }
        })
    }

    fn read_page(&self, number: u64) -> Option<Bytes> {
        let page_key = self.page_set.page_key(number);
        (self.read_object)(&page_key[..])
    }
}

/// An entry that a walk through a tree has yet to reach.
enum Unvisited {
    Element(Element),
    Page(u64),
}

/// Adds a page's entries to a stack, so that the first one is on top.
fn push_entries(parent: &Bytes, stack: &mut Vec<Unvisited>) {
    let start = stack.len();
    for entry in page::entries(parent) {
        if page::is_leaf(parent) {
            stack.push(Unvisited::Element(Element {
                key: parent.slice_ref(entry.key),
                value: parent.slice_ref(entry.value),
            }));
        } else {
            stack.push(Unvisited::Page(entry.child));
        }
    }
    stack[start..].reverse();
}
