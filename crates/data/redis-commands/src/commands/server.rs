//! Commands without keys.

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_proto::{Failure, Reason};

use crate::request;
use crate::{Context, Error, Reply, Result, names};

pub(crate) fn ping(_: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    match args {
        [_] => Ok(Reply::status("PONG")),
        [_, message] => Ok(message.into()),
        _ => Err(Error::arity("ping")),
    }
}

pub(crate) fn select(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    cx.prefix = names::select(&cx.prefix, &args[1])?;
    Ok(Reply::OK)
}

pub(crate) fn time(cx: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    let now_ms = cx
        .tx
        .replay()
        .and_then(|replay| replay.now_ms)
        .unwrap_or(cx.tx.now_ms());
    Ok(Reply::time(now_ms))
}

/// The leader knows no subscribers. The node with the publisher's connection counts its own.
pub(crate) fn publish(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    if args[1].len() > names::CHANNEL_BYTES_MAX {
        return Err(Failure::too_large(
            Reason::KeyTooLarge,
            "channel",
            args[1].len(),
            names::CHANNEL_BYTES_MAX,
        )
        .into());
    }
    let key = names::stored(
        &cx.reserved_key(names::MESSAGES),
        cx.tx.head().revision.to_string().as_bytes(),
    );
    cx.write(
        key,
        Some(Value {
            value: request::to_bytes(args),
            expires_at_ms: cx.tx.now_ms(),
            ..Value::default()
        }),
    )?;
    Ok(Reply::Integer(0))
}

/// Every write has reached a quorum before its reply. Replicas in Redis's sense, which could lag,
/// do not exist.
pub(crate) fn wait(_: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    args[1..]
        .iter()
        .try_for_each(|number| crate::arguments::integer(number).map(drop))
        .map(|()| Reply::Integer(0))
}

/// A script gets only the version.
pub(crate) fn info(_: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    Ok(format!("# Server\r\nredis_version:{}\r\n", names::VERSION).into())
}
