//! Removes many elements by their keys in one pass, which reads and writes each page once.

use bytes::Bytes;

use super::page::{self, Entry, Link};
use super::{PAGE_BYTES, SMALL_LEAF_BYTES, Tree};
use crate::{Context, Result};

/// Gets the key and the value of each element that is removed.
type Removed<'f> = &'f mut dyn FnMut(&[u8], &[u8]);

/// The entries of an inner page, while it is rebuilt from left to right.
#[derive(Default)]
struct Rebuilt<'p> {
    entries: Vec<u8>,
    count: u64,
    /// The last child, if it has shrunk. It is not stored yet, since the next one may join it.
    last: Option<ShrunkChild<'p>>,
}

struct ShrunkChild<'p> {
    link: Link<'p>,
    page: Vec<u8>,
}

impl Tree {
    /// Removes the elements with these keys, which may be missing or repeated.
    pub(crate) fn remove_keys(
        &mut self,
        context: &mut Context<'_, '_>,
        mut keys: Vec<Vec<u8>>,
        removed: Removed<'_>,
    ) -> Result<()> {
        context.sort_by(&mut keys, Ord::cmp)?;

        let old_root = self.collection.root.clone();
        let Some(root) = self.remove_keys_below(context, &old_root, &keys, removed)? else {
            return Ok(());
        };
        if page::count(&root) == 0 {
            return self.set_root(context, page::EMPTY.to_vec());
        }
        let root = self.collapse_root(context, root)?;
        self.set_root(context, root)
    }

    /// Like [`Self::remove_below`], for sorted keys. Returns `None` if the page has none of them.
    fn remove_keys_below(
        &mut self,
        context: &mut Context<'_, '_>,
        page: &Bytes,
        mut keys: &[Vec<u8>],
        removed: Removed<'_>,
    ) -> Result<Option<Vec<u8>>> {
        if page::is_leaf(page) {
            return Ok(leaf_without(page, keys, removed));
        }

        let mut rebuilt = Rebuilt::default();
        let mut entries = page::entries(page).peekable();
        while let Some(entry) = entries.next() {
            let key_count = match entries.peek() {
                Some(next) => keys.partition_point(|key| key[..] < *next.key),
                None => keys.len(),
            };
            let (own_keys, later_keys) = keys.split_at(key_count);
            keys = later_keys;

            let mut shrunk = None;
            if !own_keys.is_empty() {
                let child = self.read_page(context, entry.child)?;
                shrunk = self.remove_keys_below(context, &child, own_keys, removed)?;
            }

            if let Some(child) = shrunk {
                self.add_shrunk_child(context, &mut rebuilt, &entry, child)?;
            } else {
                self.store_last_child(context, &mut rebuilt)?;
                rebuilt.count += entry.ranks.end - entry.ranks.start;
                rebuilt.entries.extend_from_slice(&page[entry.bytes]);
            }
        }
        self.store_last_child(context, &mut rebuilt)?;

        let has_shrunk = rebuilt.count < page::count(page);
        Ok(has_shrunk.then(|| page::new(page::level(page), rebuilt.count, &rebuilt.entries)))
    }

    fn add_shrunk_child<'p>(
        &mut self,
        context: &mut Context<'_, '_>,
        rebuilt: &mut Rebuilt<'p>,
        entry: &Entry<'p>,
        child: Vec<u8>,
    ) -> Result<()> {
        if page::count(&child) == 0 {
            return self.delete_page(context, entry.child);
        }
        rebuilt.count += page::count(&child);

        // A merged leaf keeps some room, so that the next insertion does not split it again.
        if let Some(left) = &mut rebuilt.last
            && page::is_leaf(&child)
            && left.page.len() + child.len() <= PAGE_BYTES - SMALL_LEAF_BYTES
        {
            left.page = page::merge(&left.page, &child);
            return self.delete_page(context, entry.child);
        }

        self.store_last_child(context, rebuilt)?;
        rebuilt.last = Some(ShrunkChild {
            link: entry.link(),
            page: child,
        });
        Ok(())
    }

    fn store_last_child(
        &mut self,
        context: &mut Context<'_, '_>,
        rebuilt: &mut Rebuilt<'_>,
    ) -> Result<()> {
        match rebuilt.last.take() {
            Some(child) => self.store_child(context, child.link, child.page, &mut rebuilt.entries),
            None => Ok(()),
        }
    }
}

/// Returns a leaf without some sorted keys; `None` if it has none of them.
fn leaf_without(leaf: &[u8], keys: &[Vec<u8>], removed: Removed<'_>) -> Option<Vec<u8>> {
    let mut entries = Vec::with_capacity(leaf.len());
    let mut count = 0;
    for entry in page::entries(leaf) {
        if keys.binary_search_by(|key| key[..].cmp(entry.key)).is_ok() {
            removed(entry.key, entry.value);
        } else {
            entries.extend_from_slice(&leaf[entry.bytes]);
            count += 1;
        }
    }
    (count < page::count(leaf)).then(|| page::new(0, count, &entries))
}
