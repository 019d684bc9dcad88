//! A reply that lists a range of a collection, and is read from a snapshot while it is sent. It
//! takes constant memory, so a collection of any size can be read.

use std::ops::Range;

use bytes::Bytes;

use crate::ranks::{self, End};
use crate::reply::write_header;
use crate::tree::{Element, Tree};
use crate::{Context, Reply, Result};

/// The type of a reply, with the function that converts an element for it.
#[derive(Clone, Copy)]
pub(crate) enum Shape {
    Array(fn(Element) -> Reply),
    Set(fn(Element) -> Reply),
    Map(fn(Element) -> [Reply; 2]),
    /// As from [`Context::pairs_reply`].
    Pairs(fn(Element) -> [Reply; 2]),
}

pub(crate) struct StreamedRange {
    tree: Tree,
    /// Those that are not encoded yet.
    ranks: Range<u64>,
    from: End,
    shape: Shape,
    resp3: bool,
    has_begun: bool,
}

/// Makes a range the command's reply, and returns a placeholder for that. The ranks must exist.
pub(crate) fn stream_range(
    context: &mut Context<'_, '_>,
    tree: Tree,
    ranks: Range<u64>,
    from: End,
    shape: Shape,
) -> Reply {
    debug_assert!(
        tree.is_streamed(context, &ranks),
        "the snapshot must have the tree"
    );
    let range = StreamedRange {
        tree,
        ranks,
        from,
        shape,
        resp3: context.resp3,
        has_begun: false,
    };
    context.streamed = Some(Box::new(range));
    Reply::Null
}

impl StreamedRange {
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<StreamedRange>() + self.tree.memory_bytes()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.has_begun && self.ranks.is_empty()
    }

    fn len(&self) -> u64 {
        self.ranks.end - self.ranks.start
    }

    /// Encodes the next elements, of about this size.
    pub(super) fn take(&mut self, context: &Context<'_, '_>, bytes_target: usize) -> Result<Bytes> {
        let mut out = Vec::new();
        if !self.has_begun {
            self.write_header(&mut out);
            self.has_begun = true;
        }

        let ranks = self.ranks.clone();
        let elements =
            self.tree
                .elements_within(context, ranks.clone(), self.from, bytes_target)?;
        assert_eq!(
            elements.is_empty(),
            ranks.is_empty(),
            "the ranks must exist"
        );
        let remaining_count = self.len() - elements.len() as u64;
        self.ranks = ranks::take(ranks, remaining_count, self.from.opposite());

        for element in elements {
            self.write_element(element, &mut out);
        }
        Ok(out.into())
    }

    fn write_header(&self, out: &mut Vec<u8>) {
        let count = self.len() as i64;
        match self.shape {
            Shape::Set(_) if self.resp3 => write_header(out, b'~', count),
            Shape::Map(_) if self.resp3 => write_header(out, b'%', count),
            Shape::Pairs(_) if self.resp3 => write_header(out, b'*', count),
            Shape::Array(_) | Shape::Set(_) => write_header(out, b'*', count),
            Shape::Map(_) | Shape::Pairs(_) => write_header(out, b'*', 2 * count),
        }
    }

    fn write_element(&self, element: Element, out: &mut Vec<u8>) {
        match self.shape {
            Shape::Array(convert) | Shape::Set(convert) => convert(element).encode(self.resp3, out),
            Shape::Pairs(convert) if self.resp3 => {
                Reply::array(convert(element)).encode(self.resp3, out)
            }
            Shape::Map(convert) | Shape::Pairs(convert) => {
                for half in convert(element) {
                    half.encode(self.resp3, out);
                }
            }
        }
    }
}
