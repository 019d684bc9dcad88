//! SORT.
//!
//! The patterns of BY and GET name a value for each element. For the element `7`:
//!
//! | pattern | value |
//! | --- | --- |
//! | `#` | the element itself |
//! | `weight_*` | the string at the key `weight_7` |
//! | `user_*->age` | the field `age` of the hash at the key `user_7` |
//! | any other without a star | none |

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::list;
use super::members::{EncodedScore, Members, encode_score};
use crate::arguments::{Limit, Words, double_or};
use crate::context::{ELEMENT_WORK, KEY_WORK};
use crate::ranks::End;
use crate::{Context, Error, Reply, Result};

/// The pattern that names the element itself.
const ELEMENT_PATTERN: &[u8] = b"#";
/// Separates a hash's key from a field in a pattern.
const FIELD_ARROW: &[u8] = b"->";

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA]
/// [STORE destination]`
pub(crate) fn sort(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let query = Query::parse(arguments, Access::ReadWrite)?;
    let values = query.run(context)?;

    let Some(destination) = query.destination else {
        return Ok(Reply::array(values));
    };

    // A list has no nulls, so a missing value is stored as an empty string.
    let elements: Vec<Bytes> = values.into_iter().map(Option::unwrap_or_default).collect();
    context.delete(destination)?;
    list::push_all(context, destination, &elements, End::Back)
}

/// `SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA]`
pub(crate) fn sort_ro(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let query = Query::parse(arguments, Access::ReadOnly)?;
    let values = query.run(context)?;
    Ok(Reply::array(values))
}

/// Whether a command accepts STORE.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    ReadOnly,
    ReadWrite,
}

/// How the values by which elements are sorted compare.
#[derive(Clone, Copy)]
enum Comparison {
    Numeric,
    Alphabetic,
}

/// A parsed SORT or SORT_RO.
struct Query<'a> {
    key: &'a [u8],
    /// `None` if the elements keep the order that they have.
    by_pattern: Option<&'a [u8]>,
    get_patterns: Vec<&'a [u8]>,
    comparison: Comparison,
    is_descending: bool,
    limit: Limit,
    destination: Option<&'a [u8]>,
}

impl<'a> Query<'a> {
    fn parse(arguments: &'a [Bytes], access: Access) -> Result<Query<'a>> {
        let mut query = Query {
            key: &arguments[1],
            by_pattern: Some(ELEMENT_PATTERN),
            get_patterns: Vec::new(),
            comparison: Comparison::Numeric,
            is_descending: false,
            limit: Limit::NONE,
            destination: None,
        };

        let mut words = Words(&arguments[2..]);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "asc" => query.is_descending = false,
                "desc" => query.is_descending = true,
                "alpha" => query.comparison = Comparison::Alphabetic,
                "limit" => query.limit = words.limit()?,
                "store" if access == Access::ReadWrite => query.destination = Some(words.value()?),
                "by" => {
                    // A pattern without a star turns sorting off, and no later one turns it on.
                    let pattern = words.value()?;
                    if !pattern.contains(&b'*') {
                        query.by_pattern = None;
                    } else if query.by_pattern.is_some() {
                        query.by_pattern = Some(pattern);
                    }
                }
                "get" => query.get_patterns.push(words.value()?),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(query)
    }

    /// Returns what each pattern of GET names, for each element within the limit.
    fn run(&self, context: &Context<'_, '_>) -> Result<Vec<Option<Bytes>>> {
        let elements = self.ordered_elements(context)?;

        // A negative count becomes a huge one, which is no limit.
        let offset = self.limit.offset.max(0) as usize;
        let count = self.limit.count as usize;
        let patterns = if self.get_patterns.is_empty() {
            &[ELEMENT_PATTERN]
        } else {
            self.get_patterns.as_slice()
        };

        let mut values = Vec::new();
        for element in elements.iter().skip(offset).take(count) {
            for pattern in patterns {
                values.push(look_up(context, pattern, element)?);
            }
        }
        Ok(values)
    }

    fn ordered_elements(&self, context: &Context<'_, '_>) -> Result<Vec<Bytes>> {
        let value_type = match context.get(self.key)? {
            Some(value) => value.value_type(),
            None => ValueType::List,
        };
        let elements = read_elements(context, self.key, value_type)?;

        let mut elements = match self.by_pattern {
            Some(pattern) => sort_elements(context, elements, pattern, self.comparison)?,
            // A set has no order of its own to keep.
            None if value_type == ValueType::Set => {
                sort_elements(context, elements, ELEMENT_PATTERN, Comparison::Alphabetic)?
            }
            None => elements,
        };

        if self.is_descending {
            elements.reverse();
        }
        Ok(elements)
    }
}

/// Returns all elements of a list, a set or a sorted set. Fails for any other type.
fn read_elements(
    context: &Context<'_, '_>,
    key: &[u8],
    value_type: ValueType,
) -> Result<Vec<Bytes>> {
    if matches!(value_type, ValueType::Set | ValueType::Zset) {
        let members = Members::open(context, key, value_type)?.all(context)?;
        return Ok(members.into_iter().map(|member| member.name).collect());
    }

    list::all_elements(context, key)
}

/// Sorts elements in ascending order of the values that a pattern names for them.
fn sort_elements(
    context: &Context<'_, '_>,
    elements: Vec<Bytes>,
    pattern: &[u8],
    comparison: Comparison,
) -> Result<Vec<Bytes>> {
    let mut entries = Vec::new();
    for element in elements {
        let value = look_up(context, pattern, &element)?;
        let sort_key = SortKey::new(&element, value, comparison)?;
        context.spend(KEY_WORK)?;
        entries.push(SortEntry { sort_key, element });
    }

    context.sort_by(&mut entries, |one, other| one.sort_key.cmp(&other.sort_key))?;
    Ok(entries.into_iter().map(|entry| entry.element).collect())
}

struct SortEntry {
    sort_key: SortKey,
    element: Bytes,
}

/// What an element is sorted by: first the number, and then the text.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    number: EncodedScore,
    text: Option<Bytes>,
}

impl SortKey {
    /// The value is what the pattern of BY names for the element.
    fn new(element: &Bytes, value: Option<Bytes>, comparison: Comparison) -> Result<SortKey> {
        match comparison {
            Comparison::Alphabetic => Ok(SortKey {
                number: encode_score(0.0),
                text: value,
            }),
            Comparison::Numeric => {
                let number = parse_number(value.as_deref().unwrap_or_default())?;
                Ok(SortKey {
                    number: encode_score(number),
                    text: Some(element.clone()),
                })
            }
        }
    }
}

/// Reads a number to sort by. An empty value counts as 0.
fn parse_number(value: &[u8]) -> Result<f64> {
    // C's strings end at a zero.
    let digits = match value.iter().position(|byte| *byte == 0) {
        Some(zero) => &value[..zero],
        None => value,
    };

    if digits.is_empty() {
        return Ok(0.0);
    }
    double_or(digits, "One or more scores can't be converted into double")
}

/// Returns what a pattern of BY or GET names for an element: the element, a string, or the field of
/// a hash.
fn look_up(context: &Context<'_, '_>, pattern: &[u8], element: &Bytes) -> Result<Option<Bytes>> {
    context.spend(ELEMENT_WORK + pattern.len() + element.len())?;
    if pattern == ELEMENT_PATTERN {
        return Ok(Some(element.clone()));
    }
    let Some(pattern) = KeyPattern::parse(pattern) else {
        return Ok(None);
    };

    let key = [pattern.prefix, element, pattern.suffix].concat();
    let Some(value) = context.get(&key)? else {
        return Ok(None);
    };

    // A key of another type than the pattern expects counts as missing.
    match pattern.field {
        None if value.value_type() == ValueType::STRING => Ok(Some(value.value)),
        Some(field) if value.value_type() == ValueType::Hash => {
            let hash = Members::open(context, &key, ValueType::Hash)?;
            hash.get(context, field)
        }
        _ => Ok(None),
    }
}

/// A pattern of the form `prefix*suffix` or `prefix*suffix->field`.
struct KeyPattern<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
    field: Option<&'a [u8]>,
}

impl<'a> KeyPattern<'a> {
    /// Returns `None` if there is no star.
    fn parse(pattern: &'a [u8]) -> Option<KeyPattern<'a>> {
        let star = pattern.iter().position(|byte| *byte == b'*')?;
        let prefix = &pattern[..star];
        let rest = &pattern[star + 1..];

        // An arrow that nothing follows is a part of the key.
        let arrow = rest
            .windows(FIELD_ARROW.len() + 1)
            .position(|bytes| bytes.starts_with(FIELD_ARROW));

        Some(KeyPattern {
            prefix,
            suffix: &rest[..arrow.unwrap_or(rest.len())],
            field: arrow.map(|arrow| &rest[arrow + FIELD_ARROW.len()..]),
        })
    }
}
