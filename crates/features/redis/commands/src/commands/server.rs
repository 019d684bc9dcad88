//! Commands without keys.

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_proto::{Failure, Reason};

use crate::arguments::integer;
use crate::{Context, Error, Reply, Result, audience, names, request};

/// `PING [message]` and `ECHO message`
pub(crate) fn ping(_: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    match arguments {
        [_] => Ok(Reply::status("PONG")),
        [_, message] => Ok(message.into()),
        _ => Err(Error::arity("ping")),
    }
}

/// `SELECT index`
pub(crate) fn select(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    context.prefix = names::select(&context.prefix, &arguments[1])?;
    Ok(Reply::OK)
}

/// `TIME`
pub(crate) fn time(context: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    Ok(Reply::time(context.transaction.next_time_us()))
}

/// `PUBLISH channel message` and `SPUBLISH channel message`
pub(crate) fn publish(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let channel = &arguments[1];
    Failure::check_size(
        Reason::KeyTooLarge,
        "channel",
        channel.len(),
        names::CHANNEL_BYTES_MAX,
    )?;

    let prefix = context.reserved_key(names::MESSAGES);
    let revision = context.transaction.head().revision;
    let stored_key = names::stored(&prefix, revision.to_string().as_bytes());

    // The message has expired from the start, so only watchers see it.
    let message = Value {
        value: request::to_bytes(arguments),
        expires_at_ms: context.now_ms(),
        ..Value::default()
    };
    context.write_stored(stored_key, Some(message))?;

    // Null is better than an invented number.
    let receivers = audience::count_receivers(context, &arguments[0], channel)?;
    Ok(receivers.into())
}

/// `WAIT numreplicas timeout`
pub(crate) fn wait(_: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    for number in &arguments[1..] {
        integer(number)?;
    }

    // A script's writes have reached no replica yet. A connection's node answers other WAITs.
    Ok(Reply::Integer(0))
}

/// `INFO [section ...]`. A script gets only the version.
pub(crate) fn info(_: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    Ok(format!("# Server\r\nredis_version:{}\r\n", names::VERSION).into())
}
