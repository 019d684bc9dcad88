//! Blocking commands. No leader holds one: this node tries it again whenever one of its keys has
//! changed.

use std::time::Duration;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::Failure;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::RedisWait;
use cirrus_redis_commands::Reply;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::feeds::Feed;
use crate::lanes::Pending;
use crate::pipeline::Shape;
use crate::session::Session;
use crate::socket::{Closed, Socket};
use crate::tenant::Tenant;

/// What a key in a queue counts as, besides its length.
const KEY_BYTES: usize = 512;

/// Returns the reply. `feeds` are kept for the connection's next blocking command.
pub(crate) async fn run(
    session: &Session,
    socket: &mut Socket,
    mut unit: Pending,
    is_xread: bool,
    feeds: &mut Vec<Feed>,
) -> Result<Bytes, Closed> {
    let Session { tenant, client, .. } = session;
    let began = Instant::now();
    let mut result = tenant.lanes.run_one(&unit).await?;
    let Some(mut wait) = result.wait.take() else {
        return Ok(Shape::default().reply(result));
    };
    drop(result);
    // Slices would keep a whole response, or the socket's buffer, for as long as the client waits.
    let command = Some(std::mem::take(&mut wait.command))
        .filter(|command| !command.is_empty())
        .unwrap_or(unit.unit.commands);
    unit.unit.commands = command;
    for bytes in wait
        .keys
        .iter_mut()
        .chain([&mut unit.unit.commands, &mut unit.key])
    {
        *bytes = Bytes::copy_from_slice(bytes);
    }
    let _reservation = match prepare(tenant, &wait, unit.unit.commands.len(), feeds).await {
        Ok(reservation) => reservation,
        Err(failure) => return Ok(session.encode(Err(failure.into()))),
    };
    let waiter = tenant.waiters.add(&wait);
    let deadline = began
        .checked_add(Duration::from_millis(wait.timeout_ms))
        .filter(|_| wait.timeout_ms > 0);
    let (unblock, mut unblocked) = oneshot::channel();
    let mut unblock = Some(unblock);
    socket.flush().await?;
    loop {
        let result = tenant.lanes.run_one(&unit).await?;
        // As in Redis, XREAD waits on while its key holds something else.
        if result.wait.is_none() && !(is_xread && result.replies[0].starts_with(b"-WRONGTYPE")) {
            return Ok(Shape::default().reply(result));
        }
        drop(result);
        if let Some(unblock) = unblock.take() {
            client.details.lock().unblock = Some(unblock);
        }
        tokio::select! {
            // A client that has left must not take an element with it.
            biased;
            closed = socket.closed() => return Err(closed),
            () = client.killed.notified() => return Err(Closed),
            () = Feed::any_ended(feeds) => return Err(Closed),
            Ok(reply) = &mut unblocked => return Ok(session.encode(Ok(reply))),
            () = tokio::time::sleep_until(deadline.unwrap_or(began)), if deadline.is_some() => {
                return Ok(session.encode(Ok(Reply::NullArray)));
            }
            () = waiter.changed.notified() => {}
            () = client.has_messages.notified() => {
                client.take_messages(&mut socket.output);
                socket.flush().await?;
            }
        }
    }
}

async fn prepare(
    tenant: &Tenant,
    wait: &RedisWait,
    command_bytes: usize,
    feeds: &mut Vec<Feed>,
) -> Result<Reservation, Failure> {
    let mut reservation = Reservation::default();
    let mut joined = Vec::new();
    tenant.backend.reserve(
        &mut reservation,
        3 * command_bytes + wait.keys.len() * KEY_BYTES,
    )?;
    for key in &wait.keys {
        let tag = Some(key_of_user(routing_key(key))).filter(|tag| key.starts_with(tag));
        joined.push(
            tenant
                .changes
                .follow(tag.as_deref().unwrap_or(key), key)
                .await?,
        );
    }
    *feeds = joined;
    Ok(reservation)
}
