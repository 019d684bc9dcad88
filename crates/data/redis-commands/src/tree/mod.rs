//! A collection: a B+ tree that counts its elements, so that each is found by its key or by its
//! rank in a few reads.
//!
//! The root is a part of the key's value. A change writes the element's page and those above it.
//! Nothing scans the store, so the tombstones that a queue leaves behind cost nothing. A list is a
//! tree whose keys are all empty.

mod page;
#[cfg(test)]
mod tests;

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::tables::collection_keys::PageSet;
use cirrus_kv::{Value, collections};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredCollection, Table};
use cirrus_proto::routing::{routing_key, slot};
use cirrus_proto::v1::ValueType;

pub(crate) use self::page::varint;
use self::page::{Entry, HEADER_BYTES, is_leaf};
use crate::context::{ELEMENT_WORK, KEY_WORK};
use crate::{Context, Error, Result};

/// A larger page is split, unless it has too few entries. Each change writes whole pages to the
/// log, so they are small.
const PAGE_BYTES: usize = 1024;
/// A collection up to this size has no pages, and leaves nothing to sweep.
const INLINE_BYTES: usize = 2048;

/// Gets an element's key and value, and returns whether to go on.
type Visit<'f> = &'f mut dyn FnMut(Bytes, Bytes) -> Result<bool>;

/// An open collection. After a change it must be [saved](Tree::save), before anything else uses its
/// key.
pub(crate) struct Tree {
    key: Bytes,
    expires_at_ms: u64,
    stored: Box<StoredCollection>,
    is_changed: bool,
}

/// Where an element goes.
#[derive(Clone, Copy)]
enum Position<'k> {
    /// It replaces one with the same key.
    Key(&'k [u8]),
    Rank(u64),
}

impl Tree {
    /// Opens a key. If it is missing, the collection is empty.
    pub(crate) fn open(cx: &Context<'_, '_>, key: &[u8], value_type: ValueType) -> Result<Tree> {
        let key = cx.stored_key(key);
        let Some(value) = cx.read(&key)? else {
            return Ok(Tree::new(key, value_type));
        };
        Tree::of(key, value)
            .filter(|tree| tree.value_type() == value_type)
            .ok_or(Error::WRONG_TYPE)
    }

    /// Opens what was read from a key; `None` if that is a string.
    pub(crate) fn of(stored_key: Bytes, value: Value) -> Option<Tree> {
        Some(Tree {
            key: stored_key,
            expires_at_ms: value.expires_at_ms,
            stored: value.collection?,
            is_changed: false,
        })
    }

    /// Begins a collection that replaces whatever the key holds.
    pub(crate) fn replacing(cx: &Context<'_, '_>, key: &[u8], value_type: ValueType) -> Tree {
        Tree {
            is_changed: true,
            ..Tree::new(cx.stored_key(key), value_type)
        }
    }

    fn new(key: Bytes, value_type: ValueType) -> Tree {
        let stored = StoredCollection {
            value_type: value_type.into(),
            root: page::EMPTY.into(),
            ..Default::default()
        };
        Tree {
            key,
            expires_at_ms: 0,
            stored: Box::new(stored),
            is_changed: false,
        }
    }

    /// Stores the root, or removes the key if nothing is left.
    pub(crate) fn save(mut self, cx: &mut Context<'_, '_>) -> Result<()> {
        if !self.is_changed {
            return Ok(());
        }
        if self.stored.page_set != 0 {
            // A revision is unique within its slot. The odd factor spreads it, so that other slots'
            // stamps differ, too.
            self.stored.stamp = cx.tx.head().revision.wrapping_mul(0x9e37_79b9_7f4a_7c15)
                ^ u64::from(slot(&self.key));
        }
        let exists = !self.is_empty();
        let value = Value {
            expires_at_ms: self.expires_at_ms,
            collection: Some(self.stored),
            ..Value::default()
        };
        cx.write(self.key, exists.then_some(value))
    }

    /// Stores the collection under another key. With `takes_pages`, that takes constant time within
    /// one user, and the old key must go.
    pub(crate) fn save_as(
        &self,
        cx: &mut Context<'_, '_>,
        stored_key: Bytes,
        takes_pages: bool,
    ) -> Result<()> {
        let mut copy = Tree {
            key: stored_key,
            stored: self.stored.clone(),
            is_changed: true,
            ..*self
        };
        if self.stored.page_set != 0 {
            let mut parents = Vec::new();
            if !takes_pages || routing_key(&self.key) != routing_key(&copy.key) {
                copy.stored.page_set = collections::new_page_set(cx.tx);
                parents.push(self.stored.root.clone());
            }
            copy.write(cx, 0, copy.key.clone())?;
            while let Some(parent) = parents.pop() {
                for entry in page::entries(&parent).take_while(|_| !is_leaf(&parent)) {
                    let child = self.read(cx, entry.child)?;
                    copy.write(cx, entry.child, child.clone())?;
                    parents.push(child);
                }
            }
        }
        copy.save(cx)
    }

    pub(crate) fn value_type(&self) -> ValueType {
        self.stored.value_type()
    }

    pub(crate) fn len(&self) -> u64 {
        page::count(&self.stored.root)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a number that is higher each time.
    pub(crate) fn next_insertion(&mut self) -> u64 {
        self.stored.insertions += 1;
        self.stored.insertions
    }

    /// Returns the number of elements with lower keys, and the key's own value.
    pub(crate) fn seek(&self, cx: &Context<'_, '_>, key: &[u8]) -> Result<(u64, Option<Bytes>)> {
        cx.spend(KEY_WORK + key.len() + self.stored.root.len() / 2)?;
        let mut page = self.stored.root.clone();
        let mut rank = 0;
        while let Some(child) = child_for(&page, Position::Key(key)) {
            rank += child.ranks.start;
            page = self.read(cx, child.child)?;
        }
        let Some(entry) = page::entries(&page).find(|entry| entry.key >= key) else {
            return Ok((rank + page::count(&page), None));
        };
        cx.spend(entry.value.len())?;
        Ok((
            rank + entry.ranks.start,
            (entry.key == key).then(|| page.slice_ref(entry.value)),
        ))
    }

    pub(crate) fn get(&self, cx: &Context<'_, '_>, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.seek(cx, key)?.1)
    }

    /// Returns the ranks of the elements with `start <= key < end`.
    pub(crate) fn between(
        &self,
        cx: &Context<'_, '_>,
        start: &[u8],
        end: &[u8],
    ) -> Result<Range<u64>> {
        let start = self.seek(cx, start)?.0;
        Ok(start..self.seek(cx, end)?.0.max(start))
    }

    /// Visits the elements with these ranks.
    pub(crate) fn visit(
        &self,
        cx: &Context<'_, '_>,
        ranks: Range<u64>,
        backwards: bool,
        visit: Visit<'_>,
    ) -> Result<()> {
        self.visit_page(cx, &self.stored.root, ranks, backwards, visit)
            .map(drop)
    }

    fn visit_page(
        &self,
        cx: &Context<'_, '_>,
        page: &Bytes,
        ranks: Range<u64>,
        backwards: bool,
        visit: Visit<'_>,
    ) -> Result<bool> {
        let mut entries = overlapping(page, &ranks);
        if backwards {
            entries.reverse();
        }
        for entry in entries {
            cx.spend(ELEMENT_WORK + entry.bytes.len())?;
            let goes_on = match is_leaf(page) {
                true => visit(page.slice_ref(entry.key), page.slice_ref(entry.value))?,
                false => self.visit_page(
                    cx,
                    &self.read(cx, entry.child)?,
                    within(&entry, &ranks),
                    backwards,
                    visit,
                )?,
            };
            if !goes_on {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the keys and values with these ranks.
    pub(crate) fn elements(
        &self,
        cx: &Context<'_, '_>,
        ranks: Range<u64>,
        backwards: bool,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let mut elements = Vec::new();
        self.visit(cx, ranks, backwards, &mut |key, value| {
            elements.push((key, value));
            Ok(true)
        })?;
        Ok(elements)
    }

    /// Adds an element, or replaces its value.
    pub(crate) fn put(&mut self, cx: &mut Context<'_, '_>, key: &[u8], value: &[u8]) -> Result<()> {
        let root = self.add(cx, &self.stored.root.clone(), Position::Key(key), value)?;
        self.set_root(cx, root)
    }

    /// Adds an element to a list.
    pub(crate) fn insert(
        &mut self,
        cx: &mut Context<'_, '_>,
        rank: u64,
        value: &[u8],
    ) -> Result<()> {
        let root = self.add(cx, &self.stored.root.clone(), Position::Rank(rank), value)?;
        self.set_root(cx, root)
    }

    /// Returns the page with the element. It may be too large.
    fn add(
        &mut self,
        cx: &mut Context<'_, '_>,
        page: &[u8],
        position: Position<'_>,
        value: &[u8],
    ) -> Result<Vec<u8>> {
        let mut entries = Vec::new();
        if let Some(entry) = child_for(page, position) {
            let position = if let Position::Rank(rank) = position {
                Position::Rank(rank - entry.ranks.start)
            } else {
                position
            };
            let old = self.read(cx, entry.child)?;
            let child = self.add(cx, &old, position, value)?;
            let count = page::count(page) + page::count(&child) - page::count(&old);
            self.store(cx, (entry.key, entry.child), child, &mut entries)?;
            return Ok(page::splice(page, entry.bytes, &entries, count));
        }
        let (key, next) = match position {
            Position::Key(key) => (
                Some(key),
                page::entries(page).find(|entry| entry.key >= key),
            ),
            Position::Rank(rank) if rank == page::count(page) => (None, None),
            Position::Rank(rank) => (None, page::entries(page).nth(rank as usize)),
        };
        let replaced = match next {
            Some(entry) if Some(entry.key) == key => entry.bytes,
            Some(entry) => entry.bytes.start..entry.bytes.start,
            None => page.len()..page.len(),
        };
        page::push(&mut entries, key.unwrap_or_default(), value);
        let count = page::count(page) + u64::from(replaced.is_empty());
        Ok(page::splice(page, replaced, &entries, count))
    }

    /// Removes an element, and returns its value.
    pub(crate) fn remove(&mut self, cx: &mut Context<'_, '_>, key: &[u8]) -> Result<Option<Bytes>> {
        let (rank, value) = self.seek(cx, key)?;
        self.remove_ranks(cx, rank..rank + u64::from(value.is_some()))
            .map(|()| value)
    }

    /// Removes elements, which must exist.
    pub(crate) fn remove_ranks(
        &mut self,
        cx: &mut Context<'_, '_>,
        ranks: Range<u64>,
    ) -> Result<()> {
        if ranks.is_empty() {
            return Ok(());
        }
        if ranks == (0..self.len()) {
            // The pages go with the key, in constant time.
            return self.set_root(cx, page::EMPTY.to_vec());
        }
        let mut root = self.cut(cx, &self.stored.root.clone(), ranks)?;
        while let Some(only) =
            child_for(&root, Position::Rank(0)).filter(|first| first.bytes.end == root.len())
        {
            let child = self.read(cx, only.child)?;
            if child.len() > PAGE_BYTES {
                break;
            }
            cx.tx.remove(Table::Objects, self.page_key(only.child))?;
            root = child.into();
        }
        self.set_root(cx, root)
    }

    /// Returns the page without these elements.
    fn cut(&mut self, cx: &mut Context<'_, '_>, page: &[u8], ranks: Range<u64>) -> Result<Vec<u8>> {
        let affected = overlapping(page, &ranks);
        let mut entries = Vec::new();
        let mut replaced = affected[0].bytes.start..affected[affected.len() - 1].bytes.end;
        for entry in affected.iter().take_while(|_| !is_leaf(page)) {
            let is_whole_leaf =
                page[0] == 1 && ranks.start <= entry.ranks.start && entry.ranks.end <= ranks.end;
            let child = if is_whole_leaf {
                page::EMPTY.to_vec()
            } else {
                self.cut(cx, &self.read(cx, entry.child)?, within(entry, &ranks))?
            };
            if page::count(&child) > 0 {
                let is_small =
                    is_leaf(&child) && child.len() < PAGE_BYTES / 4 && entries.is_empty();
                let left = if is_small {
                    page::entries(page).find(|left| left.bytes.end == replaced.start)
                } else {
                    None
                };
                let left = left
                    .map(|left| self.read(cx, left.child).map(|leaf| (left, leaf)))
                    .transpose()?;
                let Some((left, leaf)) = left.filter(|(_, leaf)| leaf.len() < PAGE_BYTES / 2)
                else {
                    self.store(cx, (entry.key, entry.child), child, &mut entries)?;
                    continue;
                };
                let both = page::splice(
                    &leaf,
                    leaf.len()..leaf.len(),
                    &child[HEADER_BYTES..],
                    page::count(&leaf) + page::count(&child),
                );
                self.store(cx, (left.key, left.child), both, &mut entries)?;
                replaced.start = left.bytes.start;
            }
            cx.tx.remove(Table::Objects, self.page_key(entry.child))?;
        }
        Ok(page::splice(
            page,
            replaced,
            &entries,
            page::count(page) - (ranks.end - ranks.start),
        ))
    }

    fn set_root(&mut self, cx: &mut Context<'_, '_>, mut root: Vec<u8>) -> Result<()> {
        cx.spend(KEY_WORK + root.len() / 4)?;
        while if is_leaf(&root) {
            root.len() > INLINE_BYTES
        } else {
            root.len() > PAGE_BYTES && page::split(&root).is_some()
        } {
            let level = root[0] + 1;
            let count = page::count(&root);
            let mut entries = Vec::new();
            let number = self.new_page(cx)?;
            self.store(cx, (b"", number), root, &mut entries)?;
            root = page::new(level, count, &entries);
        }
        self.stored.root = root.into();
        self.is_changed = true;
        Ok(())
    }

    /// Writes a page, in parts if it is too large, and appends the entries for its parent.
    fn store(
        &mut self,
        cx: &mut Context<'_, '_>,
        (bound, number): (&[u8], u64),
        page: Vec<u8>,
        entries: &mut Vec<u8>,
    ) -> Result<()> {
        if page.len() > PAGE_BYTES
            && let Some((left, middle, right)) = page::split(&page)
        {
            self.store(cx, (bound, number), left, entries)?;
            let number = self.new_page(cx)?;
            return self.store(cx, (middle, number), right, entries);
        }
        page::push_child(entries, bound, number, page::count(&page));
        self.write(cx, number, page.into())
    }

    fn new_page(&mut self, cx: &mut Context<'_, '_>) -> Result<u64> {
        if self.stored.page_set == 0 {
            cx.scope.check_write(&self.key)?;
            self.stored.page_set = collections::new_page_set(cx.tx);
            self.write(cx, 0, self.key.clone())?;
        }
        self.stored.last_page += 1;
        Ok(self.stored.last_page)
    }

    fn page_key(&self, number: u64) -> Bytes {
        PageSet::new(routing_key(&self.key), self.stored.page_set).page_key(number)
    }

    /// Another shard's page is missing until it is fetched. That run is discarded, whatever its
    /// failure.
    fn read(&self, cx: &Context<'_, '_>, number: u64) -> Result<Bytes> {
        let page = cx.tx.read(Table::Objects, &self.page_key(number))?;
        let page = page.ok_or_else(|| {
            Failure::internal(format!("page {number} of a collection is missing"))
        })?;
        cx.spend(KEY_WORK + page.len() / 4).map(|()| page)
    }

    fn write(&self, cx: &mut Context<'_, '_>, number: u64, page: Bytes) -> Result<()> {
        cx.spend(KEY_WORK + page.len() / 4)?;
        Ok(cx.tx.write(Table::Objects, self.page_key(number), page)?)
    }
}

/// Returns the child to which a position belongs; `None` for a leaf.
fn child_for<'p>(page: &'p [u8], position: Position<'_>) -> Option<Entry<'p>> {
    match position {
        _ if is_leaf(page) => None,
        Position::Key(key) => page::entries(page)
            .take_while(|entry| entry.bytes.start == HEADER_BYTES || entry.key <= key)
            .last(),
        Position::Rank(rank) => page::entries(page).find(|entry| rank <= entry.ranks.end),
    }
}

fn overlapping<'p>(page: &'p [u8], ranks: &Range<u64>) -> Vec<Entry<'p>> {
    page::entries(page)
        .take_while(|entry| entry.ranks.start < ranks.end)
        .filter(|entry| ranks.start < entry.ranks.end)
        .collect()
}

/// Returns those of the ranks that a child has, counted within that child.
fn within(child: &Entry<'_>, ranks: &Range<u64>) -> Range<u64> {
    ranks.start.saturating_sub(child.ranks.start)
        ..ranks.end.min(child.ranks.end) - child.ranks.start
}
