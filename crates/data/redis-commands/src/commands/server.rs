//! Commands without keys.

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_proto::{Failure, Reason};

use crate::request;
use crate::{Context, Error, Reply, Result, names};

pub(crate) fn ping(_: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    match arguments {
        [_] => Ok(Reply::status("PONG")),
        [_, message] => Ok(message.into()),
        _ => Err(Error::arity("ping")),
    }
}

pub(crate) fn select(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    context.prefix = names::select(&context.prefix, &arguments[1])?;
    Ok(Reply::OK)
}

pub(crate) fn time(context: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    let now_ms = context
        .transaction
        .replay()
        .and_then(|replay| replay.now_ms)
        .unwrap_or(context.now_ms());
    Ok(Reply::time(now_ms))
}

/// The leader knows no subscribers. The node with the publisher's connection counts its own.
pub(crate) fn publish(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    if arguments[1].len() > names::CHANNEL_BYTES_MAX {
        return Err(Failure::too_large(
            Reason::KeyTooLarge,
            "channel",
            arguments[1].len(),
            names::CHANNEL_BYTES_MAX,
        )
        .into());
    }
    let key = names::stored(
        &context.reserved_key(names::MESSAGES),
        context.transaction.head().revision.to_string().as_bytes(),
    );
    context.write_stored(
        key,
        Some(Value {
            value: request::to_bytes(arguments),
            expires_at_ms: context.now_ms(),
            ..Value::default()
        }),
    )?;
    Ok(Reply::Integer(0))
}

/// Every write has reached a quorum before its reply. Replicas in Redis's sense, which could lag,
/// do not exist.
pub(crate) fn wait(_: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    arguments[1..]
        .iter()
        .try_for_each(|number| crate::arguments::integer(number).map(drop))
        .map(|()| Reply::Integer(0))
}

/// A script gets only the version.
pub(crate) fn info(_: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    Ok(format!("# Server\r\nredis_version:{}\r\n", names::VERSION).into())
}
