//! Expiry. A time's form is named by SET's option for it: "ex", "px", "exat" or "pxat".

use bytes::Bytes;
use cirrus_kv::Value;

use crate::arguments::{integer, is, lower, shown};
use crate::error::ensure;
use crate::{Context, Reply, Result, fail};

fn unit_and_origin_ms(context: &Context<'_, '_>, form: &str) -> (i64, i64) {
    (
        if form.starts_with('p') { 1 } else { 1000 },
        if form.ends_with("at") {
            0
        } else {
            context.now_ms() as i64
        },
    )
}

/// Reads a time that is at least `least`, and returns it in Unix milliseconds.
pub(super) fn moment(
    context: &Context<'_, '_>,
    command: &[u8],
    form: &str,
    text: &[u8],
    least: i64,
) -> Result<u64> {
    let (unit_ms, origin_ms) = unit_and_origin_ms(context, form);
    match Some(integer(text)?)
        .filter(|time| *time >= least)
        .and_then(|time| time.checked_mul(unit_ms)?.checked_add(origin_ms))
    {
        Some(at_ms) => Ok(at_ms.max(1) as u64),
        None => fail(format!(
            "invalid expire time in '{}' command",
            lower(command)
        )),
    }
}

pub(crate) fn expire(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    form: &str,
) -> Result<Reply> {
    let options = ["nx", "xx", "gt", "lt"];
    if let Some(unknown) = arguments[3..]
        .iter()
        .find(|word| !options.iter().any(|option| is(word, option)))
    {
        return fail(format!("Unsupported option {}", shown(unknown)));
    }
    let [nx, xx, gt, lt] = options.map(|option| arguments[3..].iter().any(|word| is(word, option)));
    ensure(
        !(nx && (xx || gt || lt)),
        "NX and XX, GT or LT options at the same time are not compatible",
    )?;
    ensure(
        !(gt && lt),
        "GT and LT options at the same time are not compatible",
    )?;
    let expires_at_ms = moment(context, &arguments[0], form, &arguments[2], i64::MIN)?;
    let is_refused = |old_ms| match old_ms {
        0 => xx || gt,
        _ => nx || gt && expires_at_ms <= old_ms || lt && expires_at_ms >= old_ms,
    };
    let Some(old) = context
        .get(&arguments[1])?
        .filter(|old| !is_refused(old.expires_at_ms))
    else {
        return Ok(false.into());
    };
    context
        .put(
            &arguments[1],
            Value {
                expires_at_ms,
                ..old
            },
        )
        .map(|()| true.into())
}

pub(crate) fn persist(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let Some(old) = context
        .get(&arguments[1])?
        .filter(|old| old.expires_at_ms != 0)
    else {
        return Ok(false.into());
    };
    context
        .put(
            &arguments[1],
            Value {
                expires_at_ms: 0,
                ..old
            },
        )
        .map(|()| true.into())
}

pub(crate) fn ttl(context: &mut Context<'_, '_>, arguments: &[Bytes], form: &str) -> Result<Reply> {
    let (unit_ms, origin_ms) = unit_and_origin_ms(context, form);
    Ok(Reply::Integer(
        match context
            .get(&arguments[1])?
            .map(|value| value.expires_at_ms.try_into().unwrap_or(i64::MAX))
        {
            None => -2,
            Some(0) => -1,
            Some(at_ms) => (at_ms - origin_ms).saturating_add(unit_ms / 2) / unit_ms,
        },
    ))
}
