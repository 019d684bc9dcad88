//! Scans a state together with newer changes, as if the changes had been applied.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use either::Either;

/// The order in which a scan visits the keys with `start <= key < end`.
///
/// A *boundary* says how far a scan has come. It is the `start` of the remaining range in an
/// ascending scan, and its `end` in a descending one. The empty boundary lies before the whole
/// table in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// In byte order.
    Ascending,
    /// From the last key to the first.
    Descending,
}

impl Direction {
    /// Converts a request's field `reverse`.
    pub fn from_reverse(reverse: bool) -> Direction {
        if reverse {
            Direction::Descending
        } else {
            Direction::Ascending
        }
    }

    /// Returns the value for a request's field `reverse`.
    pub fn is_reverse(self) -> bool {
        self == Direction::Descending
    }

    /// Returns `Less` if a scan visits the key `left` before the key `right`.
    #[inline]
    pub fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        match self {
            Direction::Ascending => left.cmp(right),
            Direction::Descending => right.cmp(left),
        }
    }

    /// Returns `Less` if a scan reaches the boundary `left` before the boundary `right`.
    pub fn compare_boundaries(self, left: &[u8], right: &[u8]) -> Ordering {
        if left.is_empty() || right.is_empty() {
            return left.cmp(right);
        }
        self.compare(left, right)
    }

    /// Returns the boundary at which the scan of a range begins.
    pub fn first_boundary<'k>(self, start: &'k [u8], end: Option<&'k [u8]>) -> &'k [u8] {
        match self {
            Direction::Ascending => start,
            Direction::Descending => end.unwrap_or_default(),
        }
    }

    /// Returns the boundary of a scan that visits this key next.
    pub fn boundary_before(self, key: &[u8]) -> Bytes {
        match self {
            Direction::Ascending => Bytes::copy_from_slice(key),
            Direction::Descending => [key, &[0]].concat().into(),
        }
    }

    /// Returns the boundary of a scan that has just visited this key.
    pub fn boundary_after(self, key: &[u8]) -> Bytes {
        match self {
            Direction::Ascending => [key, &[0]].concat().into(),
            Direction::Descending => Bytes::copy_from_slice(key),
        }
    }

    /// Puts ascending items into this direction's order.
    #[inline]
    pub fn arrange<I: DoubleEndedIterator>(self, ascending: I) -> impl Iterator<Item = I::Item> {
        match self {
            Direction::Ascending => Either::Left(ascending),
            Direction::Descending => Either::Right(ascending.rev()),
        }
    }
}

/// The callback that a scan calls for each pair: `&mut |key, value| …`. If it returns `Break`, the
/// scan ends.
pub type Visit<'a> = &'a mut (dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a);

/// Runs the scan `base` with `changes` on top. `changes` must be inside its range, in the scan's
/// order, with at most one for each key. A change without a value hides the key.
///
/// # Errors
/// Those of `base`.
pub fn scan_merged<'c, E>(
    direction: Direction,
    base: impl FnOnce(Visit<'_>) -> Result<(), E>,
    changes: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)>,
    visit: Visit<'_>,
) -> Result<(), E> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return base(visit);
    }

    // Visits the changes up to a key of the base, and then that key, unless it is changed itself.
    let mut visit_up_to = |key: &[u8], value: &[u8]| -> ControlFlow<()> {
        while let Some((changed_key, change)) =
            changes.next_if(|(changed_key, _)| direction.compare(changed_key, key).is_le())
        {
            if let Some(new_value) = change {
                visit(changed_key, new_value)?;
            }
            if changed_key == key {
                return ControlFlow::Continue(());
            }
        }
        visit(key, value)
    };

    let mut has_stopped = false;
    base(&mut |key, value| {
        let flow = visit_up_to(key, value);
        has_stopped = flow.is_break();
        flow
    })?;
    if has_stopped {
        return Ok(());
    }

    // The remaining changes come after the last key of the base.
    for (key, change) in changes {
        if let Some(value) = change
            && visit(key, value).is_break()
        {
            break;
        }
    }
    Ok(())
}
