//! Detects when pairs that a loop has read in advance are out of date.
//!
//! `_foreach`, `_mapreduce` and `_stashforeach` read a page of pairs, then visit these pairs one by
//! one. They must see what is written during the visits. But reading a page again costs as much as
//! visiting many pairs, and most loops only write the current key. Therefore each page records the
//! greatest key that was written in its range, and only counts as stale if the loop has not reached
//! that key yet.

use bytes::Bytes;
use cirrus_lua::extension::{Access, Answer, Operation, Raised, flat_pairs, integer, one, text};
use mlua::{Lua, Value};

use crate::state::State;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::internal("is_stale", 2..=2, 1, is_stale),
    Operation::internal("leave", 1..=1, 1, leave),
];

/// Maximum number of pairs in a page.
const PAGE_PAIRS: usize = 128;

/// A page ends with the pair that brings its size to this many bytes.
const PAGE_BYTES: usize = 128 * 1024;

/// Maximum number of nested loops whose pages are tracked. If there are more, the oldest page
/// always counts as stale.
const WATCHED_MAX: usize = 8;

/// A number that no page has, since pages are counted from 1.
const NO_PAGE: i64 = 0;

/// Where a page's pairs are stored: in the shard or in the stash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Keys,
    Stash,
}

/// The current pages of the running call's loops.
#[derive(Default)]
pub(crate) struct Pages {
    /// The tracked pages, the oldest first.
    watched: Vec<Page>,
    /// The number of the page that was read last, counted from 1.
    number: i64,
}

struct Page {
    number: i64,
    space: Space,
    /// The page contains all pairs after this key, up to `last`. If this is `None`, it begins with
    /// the first pair.
    after: Option<Bytes>,
    last: Bytes,
    /// The greatest key in the page's range that was written since the page was read.
    greatest_written: Option<Bytes>,
}

impl Page {
    /// Whether the key is in the range that the page has read.
    fn covers(&self, key: &[u8]) -> bool {
        let is_after_start = self.after.as_ref().is_none_or(|after| key > after);
        is_after_start && key <= &self.last[..]
    }
}

impl Pages {
    /// Starts to track a page that a loop has read, instead of that loop's page `previous`.
    /// Returns the new page's number.
    fn enter(&mut self, previous: i64, space: Space, after: Option<Bytes>, last: Bytes) -> i64 {
        self.leave(previous);
        if self.watched.len() == WATCHED_MAX {
            // This is safe, since a page that is not tracked counts as stale.
            self.watched.remove(0);
        }

        self.number += 1;
        self.watched.push(Page {
            number: self.number,
            space,
            after,
            last,
            greatest_written: None,
        });
        self.number
    }

    /// Stops tracking the page with this number.
    fn leave(&mut self, number: i64) {
        self.watched.retain(|page| page.number != number);
    }

    /// Records that a key was written or removed.
    pub(crate) fn note_write(&mut self, space: Space, key: &[u8]) {
        for page in &mut self.watched {
            if page.space != space || !page.covers(key) {
                continue;
            }

            // Loops visit keys in ascending order, so the greatest written key alone decides
            // whether a loop has yet to reach a changed pair.
            let greatest = page.greatest_written.as_deref();
            if greatest.is_none_or(|greatest| key > greatest) {
                page.greatest_written = Some(Bytes::copy_from_slice(key));
            }
        }
    }

    /// Whether the page's pairs after `key` may have changed.
    fn is_stale(&self, number: i64, key: &[u8]) -> bool {
        // Nothing is known about a page that is no longer tracked.
        let Some(page) = self.watched.iter().rfind(|page| page.number == number) else {
            return true;
        };
        let greatest = page.greatest_written.as_deref();
        greatest.is_some_and(|greatest| greatest > key)
    }
}

/// The arguments of functions that read a page: `(after, pairs, previous)`. All are optional.
pub(super) struct PageRequest {
    /// The page begins with the first key after this one.
    pub(super) after: Option<Bytes>,
    /// Maximum number of pairs.
    pub(super) pairs: usize,
    /// The number of the loop's previous page, or [`NO_PAGE`].
    previous: i64,
}

impl PageRequest {
    /// Parses the arguments `after, pairs, previous`.
    pub(super) fn new(lua: &Lua, arguments: &[Value]) -> Result<Self, Raised> {
        let after = match arguments.first() {
            Some(argument) => text(lua, argument)?,
            None => None,
        };
        let pairs = match arguments.get(1).and_then(integer) {
            Some(pairs) => (pairs as usize).clamp(1, PAGE_PAIRS),
            None => PAGE_PAIRS,
        };
        let previous = arguments.get(2).and_then(integer).unwrap_or(NO_PAGE);

        Ok(PageRequest {
            after,
            pairs,
            previous,
        })
    }

    /// Whether a page with this many pairs and bytes may get another pair.
    pub(super) fn has_room(&self, pairs: usize, bytes: usize) -> bool {
        pairs < self.pairs && bytes < PAGE_BYTES
    }

    /// Starts to track the page that was read. Returns its pairs, as an array of alternating keys
    /// and values, and its number.
    pub(super) fn answer(
        self,
        access: &mut Access<'_, '_>,
        lua: &Lua,
        space: Space,
        mut found: Vec<(Bytes, Bytes)>,
    ) -> Answer {
        let pairs = flat_pairs(lua, &found)?;

        let last_key = found.pop().map(|(key, _)| key).unwrap_or_default();
        let pages = &mut access.state::<State>()?.pages;
        let number = pages.enter(self.previous, space, self.after, last_key);
        Ok((Value::Table(pairs), Value::Number(number as f64)))
    }
}

/// `is_stale(number, key)`: returns whether the page with this number is stale for a loop that has
/// reached `key`.
fn is_stale(access: &mut Access<'_, '_>, _lua: &Lua, arguments: &[Value]) -> Answer {
    // When in doubt, reading the page again is always correct.
    let (Some(number), Value::String(key)) = (integer(&arguments[0]), &arguments[1]) else {
        return one(Value::Boolean(true));
    };

    let pages = &access.state::<State>()?.pages;
    one(Value::Boolean(pages.is_stale(number, &key.as_bytes())))
}

/// `leave(number)`: stops tracking a page, because the loop ended before visiting all its pairs.
fn leave(access: &mut Access<'_, '_>, _lua: &Lua, arguments: &[Value]) -> Answer {
    let number = integer(&arguments[0]).unwrap_or(NO_PAGE);
    access.state::<State>()?.pages.leave(number);
    one(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(pages: &mut Pages, after: Option<&'static str>, last: &'static str) -> i64 {
        pages.enter(0, Space::Keys, after.map(Bytes::from), Bytes::from(last))
    }

    #[test]
    fn a_page_is_stale_once_a_key_ahead_in_it_was_written() {
        let mut pages = Pages::default();
        let number = page(&mut pages, Some("b"), "f");
        for (written, stale_at_d) in [
            ("a", false),
            ("b", false),
            ("d", false),
            ("g", false),
            ("e", true),
            ("c", true),
        ] {
            pages.note_write(Space::Stash, b"e");
            pages.note_write(Space::Keys, written.as_bytes());
            assert_eq!(pages.is_stale(number, b"d"), stale_at_d, "{written}");
        }
        assert!(!pages.is_stale(number, b"e"));
    }

    #[test]
    fn pages_that_are_not_watched_count_as_stale() {
        let mut pages = Pages::default();
        let first = page(&mut pages, None, "f");
        let second = page(&mut pages, None, "f");
        assert!(!pages.is_stale(first, b"a") && !pages.is_stale(second, b"a"));
        for _ in 0..WATCHED_MAX - 1 {
            page(&mut pages, None, "f");
        }
        assert!(pages.is_stale(first, b"a") && !pages.is_stale(second, b"a"));
        pages.leave(second);
        assert!(pages.is_stale(second, b"a"));
        assert_eq!(pages.watched.len(), WATCHED_MAX - 1);
    }
}
