//! A collection: a B+ tree that counts its elements, so that each is found by its key or by its
//! rank in a few reads.
//!
//! The root is a part of the key's value. A change writes the element's page and those above it.
//! Nothing scans the store, so the tombstones that a queue leaves behind cost nothing. A list is a
//! tree whose keys are all empty.
//!
//! # An example
//! This tree has seven elements, whose values are left out. Real pages hold about 1 KiB.
//!
//! ```text
//!                  root: level 1, count 7
//!                  ┌─────────────┬───────┬───────┐
//!                  │ lower bound │ child │ count │
//!                  ├─────────────┼───────┼───────┤
//!                  │ (unused)    │   1   │   3   │   ranks 0..3
//!                  │ "d"         │   2   │   2   │   ranks 3..5
//!                  │ "gr"        │   3   │   2   │   ranks 5..7
//!                  └─────────────┴───────┴───────┘
//!
//!   page 1: level 0, count 3   page 2: level 0, count 2   page 3: level 0, count 2
//!   ┌─────────────────────┐    ┌─────────────────────┐    ┌─────────────────────┐
//!   │ apple banana cherry │    │ date goji           │    │ grape kiwi          │
//!   └─────────────────────┘    └─────────────────────┘    └─────────────────────┘
//! ```
//!
//! - **By key.** The last bound that is not above "goji" is "d", so it is in page 2. The root
//!   counts 3 elements before that page, and 1 precedes it there. Its rank is 4.
//! - **By rank.** Rank 6 lies in 5..7, so it is the element 6 - 5 = 1 of page 3: "kiwi".
//! - **Adding** "fig" writes page 2, and the root with the counts 3, 3 and 2. No rank is stored, so
//!   page 3 stays as it is. If page 2 becomes too large, its second half moves to a new page 4,
//!   which gets an entry in the root. A root that becomes too large moves down a level.
//! - **Removing** the ranks 2..6 takes "cherry" from page 1, deletes page 2 without reading it, and
//!   takes "grape" from page 3.
//!
//! # Invariants
//! 1. The root is in the key's value. As a leaf, it has at most [`INLINE_BYTES`].
//! 2. A child is one level below its parent, so all leaves are equally deep.
//! 3. A page's count, which its parent's entry repeats, is the number of elements below it.
//! 4. Keys are unique and ascending. The lower bound of each child but the first is above all keys
//!    of earlier children, and above none of its own. A list has no keys, and is only addressed by
//!    rank.
//! 5. No stored page is empty, and a key without elements does not exist. Pages have no other
//!    minimum size.
//! 6. Except for a root that is a leaf, a page exceeds [`PAGE_BYTES`] only if it has too few
//!    entries to be split.
//! 7. The pages below the root form one [`PageSet`], and are numbered from 1. Page 0 names the key
//!    that owns the set.
//!
//! The code asserts what it establishes itself. It asserts nothing about pages that it only reads,
//! since those may be damaged. The tests check whole trees.

mod bulk;
mod page;
mod reader;
mod size;
#[cfg(test)]
mod tests;

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use cirrus_kv::tables::collection_keys::PageSet;
use cirrus_kv::{Value, collections};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredCollection, Table};
use cirrus_proto::routing::{routing_key, slot};
use cirrus_proto::v1::ValueType;

use self::page::{Entry, Link};
pub(crate) use self::page::{VARINT_BYTES_MAX, read_varint};
pub use self::reader::CollectionReader;
use crate::context::{ELEMENT_WORK, KEY_WORK};
use crate::ranks::End;
use crate::{Context, Error, Result};

/// A larger page is split, unless it has too few entries. Each change writes whole pages to the
/// log, so they are small.
const PAGE_BYTES: usize = 1024;
/// A collection up to this size has no pages, and leaves nothing to sweep.
const INLINE_BYTES: usize = 2048;
/// A leaf that shrinks below this size is merged into its left neighbour, if that has room.
const SMALL_LEAF_BYTES: usize = PAGE_BYTES / 4;
/// A leaf below this size has room for a small one.
const ROOMY_LEAF_BYTES: usize = PAGE_BYTES / 2;

/// A reply with more elements is streamed. Fewer ones fit into memory whatever their size, and then
/// have the order of Redis's small collections.
const UNSTREAMED_ELEMENTS_MAX: u64 = 128;

/// An odd factor, which spreads consecutive revisions over all stamps.
const STAMP_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// An open collection. After a change it must be [saved](Tree::save), before anything else uses its
/// key.
pub(crate) struct Tree {
    stored_key: Bytes,
    expires_at_ms: u64,
    collection: Box<StoredCollection>,
    last_page_when_opened: u64,
    is_changed: bool,
}

/// An element of a tree. It shares the memory of its page.
pub(crate) struct Element {
    /// Empty in a list.
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

impl Element {
    /// Returns the memory that it takes.
    pub(crate) fn size_bytes(&self) -> usize {
        size_of::<Element>() + self.key.len() + self.value.len()
    }
}

/// Where a key is in a tree, or where it would be.
pub(crate) struct Lookup {
    /// The number of elements with lower keys.
    pub(crate) rank: u64,
    /// `None` if the key is missing.
    pub(crate) value: Option<Bytes>,
}

/// Gets an element, and decides whether to go on.
type Visitor<'f> = &'f mut dyn FnMut(Element) -> Result<ControlFlow<()>>;

/// Where an element goes.
#[derive(Clone, Copy)]
enum Position<'k> {
    /// It replaces one with the same key.
    Key(&'k [u8]),
    /// It comes before the one that has this rank now.
    Rank(u64),
}

/// The way from a tree's root to an element, or to the place where it would be. A change that
/// follows it need not search again. It is only valid until the tree changes.
pub(crate) struct Path {
    /// The inner pages, the root first.
    steps: Vec<Step>,
    leaf: Bytes,
    /// The element's bytes in the leaf; empty if it is missing.
    place: Range<usize>,
    /// The element's rank and its value.
    pub(crate) lookup: Lookup,
}

/// An inner page on a [`Path`].
struct Step {
    page: Bytes,
    /// Where the entry of the next page begins.
    offset: usize,
}

/// How a removal changes a page.
struct Edit {
    /// The place of the entries that go.
    replaced: Range<usize>,
    /// The encoded entries for what is left of their children.
    entries: Vec<u8>,
}

/// The leaf to the left of a small one.
struct Neighbour<'p> {
    /// Its entry in the parent of both.
    entry: Entry<'p>,
    leaf: Bytes,
}

/// Opening and saving.
impl Tree {
    /// Opens a key. If it is missing, the collection is empty.
    pub(crate) fn open(
        context: &Context<'_, '_>,
        key: &[u8],
        value_type: ValueType,
    ) -> Result<Tree> {
        let stored_key = context.stored_key(key);
        let Some(value) = context.read_stored(&stored_key)? else {
            return Ok(Tree::empty(stored_key, value_type));
        };

        match Tree::from_value(stored_key, value) {
            Some(tree) if tree.value_type() == value_type => Ok(tree),
            _ => Err(Error::WRONG_TYPE),
        }
    }

    /// Opens what was read from a key; `None` if that is a string.
    pub(crate) fn from_value(stored_key: Bytes, value: Value) -> Option<Tree> {
        let collection = value.collection?;
        Some(Tree {
            stored_key,
            expires_at_ms: value.expires_at_ms,
            last_page_when_opened: collection.last_page,
            collection,
            is_changed: false,
        })
    }

    /// Begins a collection that replaces whatever the key holds.
    pub(crate) fn replacing(context: &Context<'_, '_>, key: &[u8], value_type: ValueType) -> Tree {
        // It counts as changed, so that saving it removes the old value even if nothing is added.
        Tree {
            is_changed: true,
            ..Tree::empty(context.stored_key(key), value_type)
        }
    }

    fn empty(stored_key: Bytes, value_type: ValueType) -> Tree {
        let collection = StoredCollection {
            value_type: value_type.into(),
            root: page::EMPTY.into(),
            ..Default::default()
        };
        Tree {
            stored_key,
            expires_at_ms: 0,
            collection: Box::new(collection),
            last_page_when_opened: 0,
            is_changed: false,
        }
    }

    /// Stores the root, or removes the key if nothing is left.
    pub(crate) fn save(mut self, context: &mut Context<'_, '_>) -> Result<()> {
        if !self.is_changed {
            return Ok(());
        }
        if self.is_empty() {
            return context.write_stored(self.stored_key, None);
        }

        // The stamp changes with the pages below the root. A revision is unique within its slot.
        // The odd factor spreads it, so that other slots' stamps differ, too.
        if self.has_page_set() {
            let revision = context.transaction.head().revision;
            let slot = u64::from(slot(&self.stored_key));
            self.collection.stamp = revision.wrapping_mul(STAMP_FACTOR) ^ slot;
        }

        let value = Value {
            expires_at_ms: self.expires_at_ms,
            collection: Some(self.collection),
            ..Value::default()
        };
        context.write_stored(self.stored_key, Some(value))
    }

    /// Stores a copy of the collection, and of all its pages, under another key.
    pub(crate) fn copy_to(&self, context: &mut Context<'_, '_>, stored_key: Bytes) -> Result<()> {
        let mut copy = self.with_key(stored_key);
        if self.has_page_set() {
            copy.begin_page_set(context)?;
            self.copy_pages(context, &copy)?;
        }
        copy.save(context)
    }

    /// Stores the collection under another key, in constant time if that has the same user. The
    /// caller must remove the old key.
    pub(crate) fn move_to(&self, context: &mut Context<'_, '_>, stored_key: Bytes) -> Result<()> {
        // Pages are stored under their user, so another user cannot take them over.
        if routing_key(&stored_key) != routing_key(&self.stored_key) {
            return self.copy_to(context, stored_key);
        }

        let moved = self.with_key(stored_key);
        if moved.has_page_set() {
            moved.write_owner_page(context)?;
        }
        moved.save(context)
    }

    fn with_key(&self, stored_key: Bytes) -> Tree {
        Tree {
            stored_key,
            expires_at_ms: self.expires_at_ms,
            collection: self.collection.clone(),
            last_page_when_opened: self.last_page_when_opened,
            is_changed: true,
        }
    }

    /// Writes all pages below the root to the copy's set, under the same numbers.
    fn copy_pages(&self, context: &mut Context<'_, '_>, copy: &Tree) -> Result<()> {
        let mut parents = vec![self.collection.root.clone()];
        while let Some(parent) = parents.pop() {
            if page::is_leaf(&parent) {
                continue;
            }
            for entry in page::entries(&parent) {
                let child = self.read_page(context, entry.child)?;
                copy.write_page(context, entry.child, child.clone())?;
                parents.push(child);
            }
        }
        Ok(())
    }
}

/// Reading.
impl Tree {
    pub(crate) fn value_type(&self) -> ValueType {
        self.collection.value_type()
    }

    fn is_list(&self) -> bool {
        self.value_type() == ValueType::List
    }

    pub(crate) fn len(&self) -> u64 {
        page::count(&self.collection.root)
    }

    pub(crate) fn stored_key(&self) -> &Bytes {
        &self.stored_key
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory that the open tree takes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<StoredCollection>() + self.stored_key.len() + self.collection.root.len()
    }

    /// Whether a reply with its elements is streamed. That reads the unit's snapshot later, which
    /// lacks the unit's own writes.
    pub(crate) fn is_streamed(&self, context: &Context<'_, '_>, ranks: &Range<u64>) -> bool {
        context.may_stream
            && ranks.end - ranks.start > UNSTREAMED_ELEMENTS_MAX
            && !context
                .transaction
                .has_written(Table::Data, &self.stored_key)
    }

    /// Returns a key's rank and its value.
    pub(crate) fn seek(&self, context: &Context<'_, '_>, key: &[u8]) -> Result<Lookup> {
        // Unlike `find`, this allocates nothing for the way.
        let path = self.descend(context, Position::Key(key), |_| {})?;
        Ok(path.lookup)
    }

    /// Like [`Self::seek`], for a caller who may then [change the element](Self::put_at).
    pub(crate) fn find(&self, context: &Context<'_, '_>, key: &[u8]) -> Result<Path> {
        self.path_to(context, Position::Key(key))
    }

    fn path_to(&self, context: &Context<'_, '_>, position: Position<'_>) -> Result<Path> {
        let mut steps = Vec::with_capacity(page::level(&self.collection.root).into());
        let path = self.descend(context, position, |step| steps.push(step))?;
        Ok(Path { steps, ..path })
    }

    /// Returns the end of the path to a position. `passed` gets its steps instead.
    fn descend(
        &self,
        context: &Context<'_, '_>,
        mut position: Position<'_>,
        mut passed: impl FnMut(Step),
    ) -> Result<Path> {
        if let Position::Key(key) = position {
            debug_assert!(!self.is_list(), "a list has no keys to look up");
            context.spend_time(KEY_WORK + key.len() + self.collection.root.len() / 2)?;
        }

        let mut page = self.collection.root.clone();
        let mut elements_before_page = 0;
        while let Some(entry) = child_for(&page, position) {
            elements_before_page += entry.ranks.start;
            if let Position::Rank(rank) = &mut position {
                *rank -= entry.ranks.start;
            }

            let offset = entry.bytes.start;
            let child = self.read_page(context, entry.child)?;
            passed(Step { page, offset });
            page = child;
        }

        let (place, mut lookup) = place_in_leaf(&page, position);
        lookup.rank += elements_before_page;
        context.spend(lookup.value.as_ref().map_or(0, Bytes::len))?;
        Ok(Path {
            steps: Vec::new(),
            leaf: page,
            place,
            lookup,
        })
    }

    /// Returns a key's value.
    pub(crate) fn get(&self, context: &Context<'_, '_>, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.seek(context, key)?.value;

        // A million values must not keep a page each in memory.
        if context.is_large {
            return Ok(value.as_deref().map(Bytes::copy_from_slice));
        }
        Ok(value)
    }

    /// Returns the ranks of the elements with `start <= key < end`.
    pub(crate) fn ranks_between(
        &self,
        context: &Context<'_, '_>,
        start: &[u8],
        end: &[u8],
    ) -> Result<Range<u64>> {
        let start_rank = self.seek(context, start)?.rank;
        let end_rank = self.seek(context, end)?.rank;
        Ok(start_rank..end_rank.max(start_rank))
    }

    /// Returns the elements with these ranks, beginning at one end. Ranks beyond the last element
    /// are ignored.
    pub(crate) fn elements(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
    ) -> Result<Vec<Element>> {
        self.elements_within(context, ranks, from, usize::MAX)
    }

    /// Like [`Self::elements`], but ends with the one with which they reach `bytes_target`.
    pub(crate) fn elements_within(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
        bytes_target: usize,
    ) -> Result<Vec<Element>> {
        let mut elements = Vec::new();
        let mut bytes = 0;
        self.visit(context, ranks, from, &mut |element| {
            bytes += element.size_bytes();
            elements.push(element);
            if bytes >= bytes_target {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(elements)
    }

    /// Like [`Self::elements`], but shows them one by one, and reads no further than the visitor
    /// wants.
    pub(crate) fn visit(
        &self,
        context: &Context<'_, '_>,
        ranks: Range<u64>,
        from: End,
        visitor: Visitor<'_>,
    ) -> Result<()> {
        let _ = self.visit_page(context, &self.collection.root, ranks, from, visitor)?;
        Ok(())
    }

    fn visit_page(
        &self,
        context: &Context<'_, '_>,
        page: &Bytes,
        ranks: Range<u64>,
        from: End,
        visitor: Visitor<'_>,
    ) -> Result<ControlFlow<()>> {
        let mut entries = page::overlapping(page, &ranks);
        if from == End::Back {
            entries.reverse();
        }

        for entry in entries {
            context.spend(ELEMENT_WORK + entry.bytes.len())?;
            let flow = if page::is_leaf(page) {
                visitor(Element {
                    key: page.slice_ref(entry.key),
                    value: page.slice_ref(entry.value),
                })?
            } else {
                let child = self.read_page(context, entry.child)?;
                self.visit_page(context, &child, entry.ranks_in_child(&ranks), from, visitor)?
            };
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Adding.
impl Tree {
    /// Returns a number that is higher each time.
    pub(crate) fn next_insertion(&mut self) -> u64 {
        self.collection.insertions += 1;
        self.collection.insertions
    }

    /// Adds an element, or replaces its value.
    pub(crate) fn put(
        &mut self,
        context: &mut Context<'_, '_>,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        let path = self.find(context, key)?;
        self.put_at(context, path, key, value)
    }

    /// Like [`Self::put`], with what [`Self::find`] has just returned for the key.
    pub(crate) fn put_at(
        &mut self,
        context: &mut Context<'_, '_>,
        path: Path,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        let mut entry = Vec::new();
        page::push_entry(&mut entry, key, value);

        let is_new = path.place.is_empty();
        let count = page::count(&path.leaf) + u64::from(is_new);
        let leaf = page::splice(&path.leaf, path.place.clone(), &entry, count);
        self.replace_leaf(context, path, leaf)
    }

    /// Adds an element to a list, so that it has this rank.
    pub(crate) fn insert(
        &mut self,
        context: &mut Context<'_, '_>,
        rank: u64,
        value: &[u8],
    ) -> Result<()> {
        debug_assert!(
            self.is_list(),
            "an element without a key would break the order of keys"
        );
        debug_assert!(rank <= self.len(), "a list has no gaps");

        let path = self.path_to(context, Position::Rank(rank))?;
        self.put_at(context, path, b"", value)
    }

    /// Gives the leaf at the end of a path new contents, which may be too large but not empty, and
    /// rewrites the pages above it.
    fn replace_leaf(
        &mut self,
        context: &mut Context<'_, '_>,
        path: Path,
        leaf: Vec<u8>,
    ) -> Result<()> {
        let top = path.steps.first().map_or(&path.leaf, |step| &step.page);
        debug_assert_eq!(*top, self.collection.root, "the path is outdated");

        let old_count = page::count(&path.leaf);
        let new_count = page::count(&leaf);
        let mut changed = leaf;
        let mut entries = Vec::new();
        for step in path.steps.iter().rev() {
            let entry = page::entry_at(&step.page, step.offset);

            // If the child is split, several entries replace its old one.
            entries.clear();
            self.store_child(context, entry.link(), changed, &mut entries)?;
            let count = page::count(&step.page) + new_count - old_count;
            changed = page::splice(&step.page, entry.bytes, &entries, count);
        }
        self.set_root(context, changed)
    }
}

/// Removing.
impl Tree {
    /// Removes an element, and returns its value.
    pub(crate) fn remove(
        &mut self,
        context: &mut Context<'_, '_>,
        key: &[u8],
    ) -> Result<Option<Bytes>> {
        let path = self.find(context, key)?;
        let Some(value) = path.lookup.value.clone() else {
            return Ok(None);
        };

        // Usually, the leaf neither disappears nor is merged, and the tree keeps its shape.
        let remaining_bytes = path.leaf.len() - path.place.len();
        if remaining_bytes >= SMALL_LEAF_BYTES {
            let count = page::count(&path.leaf) - 1;
            let leaf = page::splice(&path.leaf, path.place.clone(), &[], count);
            self.replace_leaf(context, path, leaf)?;
        } else {
            let rank = path.lookup.rank;
            self.remove_ranks(context, rank..rank + 1)?;
        }
        Ok(Some(value))
    }

    /// Removes elements, which must exist.
    pub(crate) fn remove_ranks(
        &mut self,
        context: &mut Context<'_, '_>,
        ranks: Range<u64>,
    ) -> Result<()> {
        if ranks.is_empty() {
            return Ok(());
        }
        if ranks == (0..self.len()) {
            // The pages go with the key, in constant time.
            return self.set_root(context, page::EMPTY.to_vec());
        }

        let old_root = self.collection.root.clone();
        let root = self.remove_below(context, &old_root, ranks)?;
        let root = self.collapse_root(context, root)?;
        self.set_root(context, root)
    }

    /// Removes elements from a page or its descendants, and writes or deletes the latter. Returns
    /// the page's new contents, which may be empty, for the caller to store.
    fn remove_below(
        &mut self,
        context: &mut Context<'_, '_>,
        page: &[u8],
        ranks: Range<u64>,
    ) -> Result<Vec<u8>> {
        let affected = page::overlapping(page, &ranks);
        let first = &affected[0];
        let last = &affected[affected.len() - 1];
        let mut edit = Edit {
            replaced: first.bytes.start..last.bytes.end,
            entries: Vec::new(),
        };

        if !page::is_leaf(page) {
            for entry in &affected {
                self.remove_from_child(context, page, entry, &ranks, &mut edit)?;
            }
        }

        let count = page::count(page) - (ranks.end - ranks.start);
        Ok(page::splice(page, edit.replaced, &edit.entries, count))
    }

    /// Removes those of a parent's ranks that one child has, and notes what is left of it in the
    /// parent's `edit`.
    fn remove_from_child(
        &mut self,
        context: &mut Context<'_, '_>,
        parent: &[u8],
        entry: &Entry<'_>,
        ranks: &Range<u64>,
        edit: &mut Edit,
    ) -> Result<()> {
        // A leaf that goes as a whole need not be read. An inner page must be, to find its
        // children.
        let is_leaf = page::level(parent) == 1;
        let goes_as_a_whole = ranks.start <= entry.ranks.start && entry.ranks.end <= ranks.end;
        if is_leaf && goes_as_a_whole {
            return self.delete_page(context, entry.child);
        }

        let old_child = self.read_page(context, entry.child)?;
        let child = self.remove_below(context, &old_child, entry.ranks_in_child(ranks))?;
        if page::count(&child) == 0 {
            return self.delete_page(context, entry.child);
        }

        let Some(left) = self.neighbour_to_merge_into(context, parent, &child, edit)? else {
            return self.store_child(context, entry.link(), child, &mut edit.entries);
        };
        let merged = page::merge(&left.leaf, &child);
        self.store_child(context, left.entry.link(), merged, &mut edit.entries)?;
        edit.replaced.start = left.entry.bytes.start;
        self.delete_page(context, entry.child)
    }

    /// Returns the left neighbour of a child that has shrunk, if the two should become one leaf.
    fn neighbour_to_merge_into<'p>(
        &self,
        context: &Context<'_, '_>,
        parent: &'p [u8],
        child: &[u8],
        edit: &Edit,
    ) -> Result<Option<Neighbour<'p>>> {
        if !page::is_leaf(child) || child.len() >= SMALL_LEAF_BYTES {
            return Ok(None);
        }

        // The candidate is the entry before the affected ones. It is no neighbour if an earlier
        // child of these has remained.
        if !edit.entries.is_empty() {
            return Ok(None);
        }
        let is_candidate = |entry: &Entry<'_>| entry.bytes.end == edit.replaced.start;
        let Some(entry) = page::entries(parent).find(is_candidate) else {
            return Ok(None);
        };

        let leaf = self.read_page(context, entry.child)?;
        if leaf.len() >= ROOMY_LEAF_BYTES {
            return Ok(None);
        }
        Ok(Some(Neighbour { entry, leaf }))
    }

    /// Replaces the root by its child for as long as it has only one, unless that is oversized.
    fn collapse_root(&self, context: &mut Context<'_, '_>, mut root: Vec<u8>) -> Result<Vec<u8>> {
        while let Some(number) = only_child(&root) {
            let child = self.read_page(context, number)?;
            if child.len() > PAGE_BYTES {
                break;
            }
            self.delete_page(context, number)?;
            root = child.into();
        }
        Ok(root)
    }
}

/// The pages.
impl Tree {
    /// Makes a page the root. While that is too large, it moves down, below a new root.
    fn set_root(&mut self, context: &mut Context<'_, '_>, mut root: Vec<u8>) -> Result<()> {
        context.spend_time(page_work(&root))?;

        while is_too_large_for_root(&root) {
            let level = page::level(&root) + 1;
            let count = page::count(&root);
            let link = Link {
                lower_bound: b"",
                number: self.allocate_page(context)?,
            };

            let mut entries = Vec::new();
            self.store_child(context, link, root, &mut entries)?;
            root = page::new(level, count, &entries);
            debug_assert_eq!(
                page::entries(&root).last().map(|entry| entry.ranks.end),
                Some(count),
                "the counts of a new root's children must add up to its own"
            );
        }

        self.collection.root = root.into();
        self.is_changed = true;
        Ok(())
    }

    /// Writes a page, in parts if it is too large, and appends an entry for each part to those of
    /// its parent.
    fn store_child(
        &mut self,
        context: &mut Context<'_, '_>,
        mut link: Link<'_>,
        child: Vec<u8>,
        parent_entries: &mut Vec<u8>,
    ) -> Result<()> {
        if child.len() > PAGE_BYTES
            && let Some(halves) = page::split(&child)
        {
            // Either half may still be too large.
            self.store_child(context, link, halves.left, parent_entries)?;
            let right_link = Link {
                lower_bound: halves.separator,
                number: self.allocate_page(context)?,
            };
            return self.store_child(context, right_link, halves.right, parent_entries);
        }

        if context.is_large {
            link.number = self.number_for_copy(context, link.number)?;
        }
        page::push_child(parent_entries, link, page::count(&child));
        self.write_page(context, link.number, child.into())
    }

    /// Returns the number under which a large unit writes a page. Until its commit, others read the
    /// stored pages, so it frees such a page and writes a copy.
    #[cold]
    fn number_for_copy(&mut self, context: &mut Context<'_, '_>, number: u64) -> Result<u64> {
        let is_own = number > self.last_page_when_opened
            || context
                .transaction
                .has_written(Table::Objects, &self.page_key(number));
        if is_own {
            return Ok(number);
        }
        self.delete_page(context, number)?;
        self.allocate_page(context)
    }

    /// Whether the collection has ever had pages below its root.
    fn has_page_set(&self) -> bool {
        self.collection.page_set != 0
    }

    /// Returns a number that no page of the collection has had.
    fn allocate_page(&mut self, context: &mut Context<'_, '_>) -> Result<u64> {
        if !self.has_page_set() {
            context.scope.check_write(&self.stored_key)?;
            self.begin_page_set(context)?;
        }

        self.collection.last_page += 1;
        Ok(self.collection.last_page)
    }

    fn begin_page_set(&mut self, context: &mut Context<'_, '_>) -> Result<()> {
        self.collection.page_set = if context.is_large {
            // The shard goes on meanwhile, and gives out the snapshot's next revisions itself.
            rand::random_range(1..=u64::MAX)
        } else {
            collections::new_page_set(context.transaction)
        };
        self.write_owner_page(context)
    }

    fn write_owner_page(&self, context: &mut Context<'_, '_>) -> Result<()> {
        debug_assert!(self.has_page_set(), "only a set of pages has an owner");
        self.write_page(context, collections::OWNER_PAGE, self.stored_key.clone())
    }

    fn page_key(&self, number: u64) -> Bytes {
        let user = routing_key(&self.stored_key);
        PageSet::new(user, self.collection.page_set).page_key(number)
    }

    fn read_page(&self, context: &Context<'_, '_>, number: u64) -> Result<Bytes> {
        let page_key = self.page_key(number);
        let Some(page) = context.transaction.read(Table::Objects, &page_key)? else {
            // Another shard's page is missing until it is fetched. That run is discarded, whatever
            // its failure.
            let problem = format!("page {number} of a collection is missing");
            return Err(Failure::corrupt(problem).into());
        };

        context.spend_time(page_work(&page))?;
        Ok(page)
    }

    fn write_page(&self, context: &mut Context<'_, '_>, number: u64, page: Bytes) -> Result<()> {
        context.spend_time(page_work(&page))?;

        let page_key = self.page_key(number);
        context.transaction.write(Table::Objects, page_key, page)?;
        Ok(())
    }

    fn delete_page(&self, context: &mut Context<'_, '_>, number: u64) -> Result<()> {
        let page_key = self.page_key(number);
        context.transaction.remove(Table::Objects, page_key)?;
        Ok(())
    }
}

/// Returns the work of reading or writing a page.
fn page_work(page: &[u8]) -> usize {
    KEY_WORK + page.len() / 4
}

fn is_too_large_for_root(page: &[u8]) -> bool {
    if page::is_leaf(page) {
        return page.len() > INLINE_BYTES;
    }

    // A page that cannot be split would only move down as it is.
    page.len() > PAGE_BYTES && page::split(page).is_some()
}

/// Returns the child to which a position belongs; `None` for a leaf.
fn child_for<'p>(page: &'p [u8], position: Position<'_>) -> Option<Entry<'p>> {
    if page::is_leaf(page) {
        return None;
    }

    let mut children = page::entries(page);
    match position {
        // The first child takes all keys below the second one's bound, whatever its own says.
        Position::Key(key) => children
            .take_while(|child| child.is_first() || child.key <= key)
            .last(),
        // A rank just past a child is appended to it, so that the end of a list has a child, too.
        Position::Rank(rank) => children.find(|child| rank <= child.ranks.end),
    }
}

/// Returns the number of a page's child, if it has exactly one.
fn only_child(page: &[u8]) -> Option<u64> {
    let first = child_for(page, Position::Rank(0))?;
    let is_also_last = first.bytes.end == page.len();
    is_also_last.then_some(first.child)
}

/// Returns the bytes of a leaf that an element replaces, and what is there. For a new element, the
/// range is empty.
fn place_in_leaf(leaf: &Bytes, position: Position<'_>) -> (Range<usize>, Lookup) {
    let successor = match position {
        Position::Key(key) => match page::entries(leaf).find(|entry| entry.key >= key) {
            Some(entry) if entry.key == key => {
                let lookup = Lookup {
                    rank: entry.ranks.start,
                    value: Some(leaf.slice_ref(entry.value)),
                };
                return (entry.bytes, lookup);
            }
            successor => successor,
        },
        // Appending to a list need not decode the leaf.
        Position::Rank(rank) if rank == page::count(leaf) => None,
        Position::Rank(rank) => page::entries(leaf).nth(rank as usize),
    };

    let (offset, rank) = match successor {
        Some(entry) => (entry.bytes.start, entry.ranks.start),
        None => (leaf.len(), page::count(leaf)),
    };
    (offset..offset, Lookup { rank, value: None })
}
