//! SORT.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::list;
use super::members::Members;
use crate::arguments::{Limit, Words, double_or};
use crate::ranks::End;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

/// Returns what a pattern of BY or GET names for an element: the element, a string, or the field of
/// a hash.
fn look_up(context: &Context<'_, '_>, pattern: &[u8], element: &Bytes) -> Result<Option<Bytes>> {
    context.spend(crate::context::ELEMENT_WORK + pattern.len() + element.len())?;
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return Ok((pattern == b"#").then(|| element.clone()));
    };
    let rest = &pattern[star + 1..];
    let arrow = rest.windows(3).position(|bytes| bytes.starts_with(b"->"));
    let key = [
        &pattern[..star],
        element,
        &rest[..arrow.unwrap_or(rest.len())],
    ]
    .concat();
    match (
        context
            .get(&key)?
            .map(|found| (found.value_type(), found.value)),
        arrow,
    ) {
        (Some((ValueType::STRING, value)), None) => Ok(Some(value)),
        (Some((ValueType::Hash, _)), Some(arrow)) => {
            Members::open(context, &key, ValueType::Hash)?.get(context, &rest[arrow + 2..])
        }
        _ => Ok(None),
    }
}

fn sorted(
    context: &Context<'_, '_>,
    elements: Vec<Bytes>,
    by: &[u8],
    is_text: bool,
) -> Result<Vec<Bytes>> {
    let mut keyed = Vec::new();
    for element in elements {
        let (number, text) = match look_up(context, by, &element)? {
            text if is_text => (0.0, text),
            // C's strings end at a zero.
            Some(ref text) if let Some(digits @ [_, ..]) = text.split(|byte| *byte == 0).next() => {
                (
                    double_or(digits, "One or more scores can't be converted into double")?,
                    Some(element.clone()),
                )
            }
            _ => (0.0, Some(element.clone())),
        };
        context.spend(crate::context::KEY_WORK)?;
        keyed.push(((super::members::encode_score(number), text), element));
    }
    context.sort_by(&mut keyed, |one, other| one.0.cmp(&other.0))?;
    Ok(keyed.into_iter().map(|(_, element)| element).collect())
}

pub(crate) fn sort(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    run(context, arguments, true)
}

pub(crate) fn sort_ro(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    run(context, arguments, false)
}

fn run(context: &mut Context<'_, '_>, arguments: &[Bytes], may_store: bool) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let mut by = Some(&b"#"[..]);
    let mut gets = Vec::new();
    let mut destination = None;
    let mut is_descending = false;
    let mut is_text = false;
    let mut limit = Limit::NONE;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "asc" | "desc" => is_descending = keyword == "desc",
            "alpha" => is_text = true,
            "limit" => limit = words.limit()?,
            "store" if may_store => destination = Some(words.value()?),
            "by" => {
                by = by.and(Some(&words.value()?[..]).filter(|pattern| pattern.contains(&b'*')))
            }
            "get" => gets.push(&words.value()?[..]),
            _ => return Err(Error::SYNTAX),
        }
    }
    let mut elements = match context
        .get(&arguments[1])?
        .map_or(ValueType::List, |found| found.value_type())
    {
        value_type @ (ValueType::Set | ValueType::Zset) => {
            // A set has no order of its own to keep.
            if value_type == ValueType::Set && by.is_none() {
                by = Some(&b"#"[..]);
                is_text = true;
            }
            Members::open(context, &arguments[1], value_type)?
                .all(context)?
                .into_iter()
                .map(|member| member.name)
                .collect()
        }
        _ => list::values(
            context,
            &Tree::open(context, &arguments[1], ValueType::List)?,
            0..u64::MAX,
            End::Front,
        )?,
    };
    if let Some(by) = by {
        elements = sorted(context, elements, by, is_text)?;
    }
    if is_descending {
        elements.reverse();
    }
    let mut found = Vec::new();
    for element in elements
        .iter()
        .skip(limit.offset.max(0) as usize)
        .take(limit.count as usize)
    {
        for pattern in gets
            .iter()
            .copied()
            .chain(gets.is_empty().then_some(&b"#"[..]))
        {
            found.push(look_up(context, pattern, element)?);
        }
    }
    let Some(destination) = destination else {
        return Ok(Reply::array(found));
    };
    context.delete(destination)?;
    list::push_all(
        context,
        destination,
        &Vec::from_iter(found.into_iter().map(Option::unwrap_or_default)),
        End::Back,
    )
}
