//! Describes for people how a collection differs from another one. Shadows and restores show that.

use bytes::Bytes;
use cirrus_proto::counted;
use cirrus_proto::v1::ValueType;

use super::members::{Member, decode_score};
use super::stream;
use crate::number::format_double;
use crate::tree::{CollectionReader, Element};

/// The search for a difference gives up after this many elements, or this many of their bytes.
const SEARCHED_ELEMENTS_MAX: u64 = 4096;
const SEARCHED_BYTES_MAX: usize = 1 << 20;
/// Longer names and values are cut off.
const SHOWN_BYTES_MAX: usize = 64;
/// A long value is shown from this many bytes before its first difference.
const CONTEXT_BYTES: usize = 16;

impl CollectionReader<'_> {
    /// Returns a text such as `zset of 3 elements, with "ann" at score 5`. Its last part is the
    /// first element that differs in `other`. That part is left out if `other` has another type, if
    /// a page is not available, or if the first 4,096 elements or 1 MiB have no difference.
    pub fn describe(&self, other: Option<&CollectionReader<'_>>) -> String {
        let type_name = self.value_type().name();
        let Some(length) = self.length() else {
            return type_name.to_owned();
        };
        let summary = format!("{type_name} of {}", counted(length, "element"));

        let other = other.filter(|other| other.value_type() == self.value_type());
        match other.and_then(|other| self.first_difference(other)) {
            Some(difference) => format!("{summary}, {difference}"),
            None => summary,
        }
    }

    /// Returns the length that clients see. That many elements come first in each type's tree.
    fn length(&self) -> Option<u64> {
        match self.value_type() {
            ValueType::Stream => stream::length_of(self),
            ValueType::Zset => Some(self.tree_length() / 2),
            _ => Some(self.tree_length()),
        }
    }

    fn first_difference(&self, other: &CollectionReader<'_>) -> Option<String> {
        let own_length = self.length()?;
        let other_length = other.length()?;
        let mut own_elements = self.elements();
        let mut other_elements = other.elements();

        let mut searched_bytes = 0;
        for rank in 0..SEARCHED_ELEMENTS_MAX {
            let own = if rank < own_length {
                Some(own_elements.next()?)
            } else {
                None
            };
            let theirs = if rank < other_length {
                Some(other_elements.next()?)
            } else {
                None
            };

            // Both trees are ordered, so the lower of two keys is missing from the other tree.
            let (own, theirs) = match (own, theirs) {
                (None, None) => return Some("with the same elements".to_owned()),
                (Some(own), Some(theirs)) if own.key == theirs.key => (own, theirs),
                (Some(own), Some(theirs)) if own.key < theirs.key => {
                    return self.mention("with", own, rank);
                }
                (Some(own), None) => return self.mention("with", own, rank),
                (_, Some(theirs)) => return self.mention("without", theirs, rank),
            };

            searched_bytes += own.size_bytes();
            let own = self.decode(own)?;
            let theirs = self.decode(theirs)?;
            if own.value != theirs.value {
                let start = excerpt_start(&own.value, &theirs.value);
                return Some(format!("with {}", self.element_text(&own, rank, start)));
            }
            if searched_bytes > SEARCHED_BYTES_MAX {
                break;
            }
        }
        None
    }

    /// Describes an element that only one of two collections has.
    fn mention(&self, preposition: &str, element: Element, rank: u64) -> Option<String> {
        let member = self.decode(element)?;
        Some(format!(
            "{preposition} {}",
            self.element_text(&member, rank, 0)
        ))
    }

    /// A list's elements have no names.
    fn decode(&self, element: Element) -> Option<Member> {
        match self.value_type() {
            ValueType::Stream => stream::entry_as_member(element),
            ValueType::List => Some(Member {
                name: Bytes::new(),
                value: element.value,
            }),
            _ => Some(Member::decode(element)),
        }
    }

    fn element_text(&self, member: &Member, rank: u64, value_start: usize) -> String {
        let name = excerpt(&member.name, 0);
        let value = excerpt(&member.value, value_start);
        match self.value_type() {
            ValueType::List => format!("{value} at index {rank}"),
            ValueType::Set => name,
            ValueType::Zset => {
                let score = format_double(decode_score(&member.value));
                format!("{name} at score {score}")
            }
            _ => format!("{name} = {value}"),
        }
    }
}

/// Returns from where two values must be shown so that their first difference is visible.
fn excerpt_start(left: &[u8], right: &[u8]) -> usize {
    let pairs = left.iter().zip(right);
    let common_bytes = pairs.take_while(|(left, right)| left == right).count();
    if common_bytes < SHOWN_BYTES_MAX {
        0
    } else {
        common_bytes - CONTEXT_BYTES
    }
}

fn excerpt(bytes: &[u8], start: usize) -> String {
    let end = bytes.len().min(start + SHOWN_BYTES_MAX);
    let before = if start > 0 { "…" } else { "" };
    let after = if end < bytes.len() { "…" } else { "" };

    let shown = &bytes[start..end];
    match str::from_utf8(shown) {
        Ok(text) => format!("{before}{text:?}{after}"),
        Err(_) => format!("{before}\"{}\"{after}", shown.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::{AnyKey, MemoryShard, Value};
    use cirrus_proto::internal::v1::Table;

    use super::*;
    use crate::{Context, table};

    /// A shard with a collection under the key "k".
    struct Stored {
        shard: MemoryShard,
        value: Value,
    }

    impl Stored {
        fn by(command: &str) -> Stored {
            let words = command.split(' ').map(|word| Bytes::from(word.to_owned()));
            let words = Vec::from_iter(words);
            let spec = table::find(&words).unwrap();

            let mut shard = MemoryShard::default();
            let value = shard.run(|transaction| {
                Context::new(transaction, &AnyKey, usize::MAX)
                    .call(spec, &words)
                    .unwrap();
                transaction.get_any(b"k").unwrap().unwrap()
            });
            Stored { shard, value }
        }

        fn reader(&self) -> CollectionReader<'_> {
            let objects = self.shard.view.table(Table::Objects);
            let read_object = move |key: &[u8]| objects.get(key).cloned();
            CollectionReader::open(&self.value, b"k", read_object).unwrap()
        }
    }

    fn describe(command: &str, other_command: &str) -> String {
        let own = Stored::by(command);
        let other = Stored::by(other_command);
        own.reader().describe(Some(&other.reader()))
    }

    #[test]
    fn each_type_shows_its_length_and_its_first_differing_element() {
        assert_eq!(
            describe("ZADD k 5 ann 3 bob", "ZADD k 3 bob 7 ann"),
            r#"zset of 2 elements, with "ann" at score 5"#
        );
        assert_eq!(
            describe("SADD k a b", "SADD k a b c"),
            r#"set of 2 elements, without "c""#
        );
        assert_eq!(
            describe("HSET k a 1 b 2", "HSET k b 2"),
            r#"hash of 2 elements, with "a" = "1""#
        );
        assert_eq!(
            describe("RPUSH k a b", "RPUSH k a c"),
            r#"list of 2 elements, with "b" at index 1"#
        );
        assert_eq!(
            describe("XADD k 1-1 task wash", "XADD k 1-1 task dry"),
            r#"stream of 1 element, with "1-1" = "task wash""#
        );
        assert_eq!(
            describe("SADD k a b", "SADD k b a"),
            "set of 2 elements, with the same elements"
        );
        assert_eq!(describe("SADD k a", "RPUSH k b"), "set of 1 element");
    }

    #[test]
    fn the_search_for_a_difference_is_bounded_and_claims_nothing_beyond() {
        let list = |length: usize, last: &str| format!("RPUSH k{} {last}", " x".repeat(length - 1));
        assert_eq!(
            describe(&list(3000, "a"), &list(3000, "b")),
            r#"list of 3000 elements, with "a" at index 2999"#
        );
        assert_eq!(
            describe(&list(5000, "a"), &list(5000, "b")),
            "list of 5000 elements"
        );

        let stored = Stored::by(&list(3000, "a"));
        let without_pages = CollectionReader::open(&stored.value, b"k", |_| None).unwrap();
        assert_eq!(
            stored.reader().describe(Some(&without_pages)),
            "list of 3000 elements"
        );
    }
}
