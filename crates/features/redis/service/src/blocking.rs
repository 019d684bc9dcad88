//! Blocking commands. This node tries one again whenever one of its keys has changed. The leader
//! only keeps its place, and postpones whatever would take its data first.

use std::time::Duration;

use bytes::Bytes;
use cirrus_gateway::drain::Phase;
use cirrus_limiter::Reservation;
use cirrus_platform::requesters;
use cirrus_proto::Failure;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::{RedisResult, RedisWait};
use cirrus_redis_commands::{Error, Reply};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::attempts::Attempts;
use crate::feeds::Feed;
use crate::lanes::PendingUnit;
use crate::pipeline::ReplyShape;
use crate::session::Session;
use crate::socket::{Closed, Socket};
use crate::tenant::Tenant;

/// What a key in a queue counts as, besides its length.
const KEY_BYTES: usize = 512;
/// A waiting command counts as this many times its length.
const COMMAND_FACTOR: usize = 3;

/// Runs a blocking command, such as BLPOP, and repeats it whenever one of its keys changes, until
/// it has a reply or times out. `feeds` are kept for the connection's next blocking command.
///
/// A stopping node closes the connection between two attempts. Clients then connect again and
/// repeat the command, whereas they would pass an error on to their application.
pub(crate) async fn run(
    session: &Session,
    socket: &mut Socket,
    command_name: &str,
    pending: PendingUnit,
    feeds: &mut Vec<Feed>,
) -> Result<(), Closed> {
    let mut attempts = Attempts::new(&session.tenant, pending);
    let outcome = wait_for_reply(session, socket, command_name, &mut attempts, feeds).await;
    attempts.withdraw();

    let lanes = &session.tenant.lanes;
    ReplyShape::default()
        .send(outcome?, &attempts.pending, lanes, socket)
        .await
}

/// Returns the result of a command that this node ends.
fn own_result(session: &Session, outcome: Result<Reply, Error>) -> RedisResult {
    RedisResult {
        replies: vec![session.encode(outcome)],
        ..RedisResult::default()
    }
}

async fn wait_for_reply(
    session: &Session,
    socket: &mut Socket,
    command_name: &str,
    attempts: &mut Attempts<'_>,
    feeds: &mut Vec<Feed>,
) -> Result<RedisResult, Closed> {
    let Session { tenant, client, .. } = session;
    let began = Instant::now();

    let mut result = first_result(session, socket, attempts).await?;
    let Some(mut wait) = result.wait.take() else {
        return Ok(result);
    };
    drop(result);
    prepare_for_retries(&mut attempts.pending, &mut wait);

    let following = tokio::select! {
        // A stopping node opens no feeds.
        biased;
        () = socket.drain_watch.reached(Phase::Closing) => return Err(Closed),
        following = start_following(tenant, &attempts.pending, &wait, feeds) => following,
    };
    let _reservation = match following {
        Ok(reservation) => reservation,
        Err(failure) => return Ok(own_result(session, Err(failure.into()))),
    };
    let waiter = tenant.waiters.add(&wait, attempts.number());
    // A timeout of 0 means to wait forever.
    let deadline = match wait.timeout_ms {
        0 => None,
        timeout_ms => began.checked_add(Duration::from_millis(timeout_ms)),
    };
    let (unblock, mut unblocked) = oneshot::channel();
    let mut unblock = Some(unblock);
    socket.flush().await?;

    // The loop begins with an attempt, since a key may have changed before the waiter was added.
    loop {
        // Each attempt here is a retry, and unread input may hide the connection's end.
        requesters::note_delay();
        if let Some(result) = attempts.run().await? {
            if !keeps_waiting(command_name, &result) {
                return Ok(result);
            }
            waiter.note_nothing_found();
        }

        // From here on, other connections see the client as blocked.
        if let Some(unblock) = unblock.take() {
            client.details.lock().unblock = Some(unblock);
        }

        tokio::select! {
            // Check for a disconnect first: another attempt would pop an element that nobody
            // receives.
            biased;
            closed = socket.closed() => return Err(closed),
            () = client.killed.notified() => return Err(Closed),
            () = Feed::any_ended(feeds) => return Err(Closed),
            Ok(reply) = &mut unblocked => return Ok(own_result(session, Ok(reply))),
            () = tokio::time::sleep_until(deadline.unwrap_or(began)), if deadline.is_some() => {
                return Ok(own_result(session, Ok(Reply::NullArray)));
            }
            () = waiter.changed.notified() => {}
            () = attempts.due() => {}
            () = client.has_messages.notified() => {
                client.take_messages(&mut socket.output);
                socket.flush().await?;
            }
        }
    }
}

/// Repeats the first attempt while it is postponed. The timeout does not end that, since there may
/// be enough for this client, too.
async fn first_result(
    session: &Session,
    socket: &mut Socket,
    attempts: &mut Attempts<'_>,
) -> Result<RedisResult, Closed> {
    loop {
        if let Some(result) = attempts.run().await? {
            return Ok(result);
        }
        tokio::select! {
            biased;
            closed = socket.closed() => return Err(closed),
            () = session.client.killed.notified() => return Err(Closed),
            () = attempts.due() => {}
        }
    }
}

fn keeps_waiting(command_name: &str, result: &RedisResult) -> bool {
    if result.wait.is_some() {
        return true;
    }
    // As in Redis, XREAD waits on while its key holds something else.
    let is_wrong_type = |reply: &Bytes| reply.starts_with(b"-WRONGTYPE");
    command_name == "xread" && result.replies.first().is_some_and(is_wrong_type)
}

fn prepare_for_retries(pending: &mut PendingUnit, wait: &mut RedisWait) {
    // The leader may have rewritten the command, with an id in place of XREAD's `$`.
    let rewritten = std::mem::take(&mut wait.command);
    if !rewritten.is_empty() {
        pending.unit.commands = rewritten;
    }

    // Slices would keep a whole response, or the socket's buffer, for as long as the client waits.
    for key in &mut wait.keys {
        *key = Bytes::copy_from_slice(key);
    }
    pending.unit.commands = Bytes::copy_from_slice(&pending.unit.commands);
    pending.key = Bytes::copy_from_slice(&pending.key);
}

/// Reserves the memory for waiting, and replaces the feeds with those of the awaited keys.
async fn start_following(
    tenant: &Tenant,
    pending: &PendingUnit,
    wait: &RedisWait,
    feeds: &mut Vec<Feed>,
) -> Result<Reservation, Failure> {
    let mut reservation = Reservation::default();
    let bytes = COMMAND_FACTOR * pending.unit.commands.len() + wait.keys.len() * KEY_BYTES;
    tenant.backend.reserve(&mut reservation, bytes)?;

    let mut joined = Vec::new();
    for key in &wait.keys {
        // One feed can serve all keys that begin with the same hash tag.
        let tag = key_of_user(routing_key(key));
        let wide_prefix: &[u8] = if key.starts_with(&tag) { &tag } else { key };
        let feed = tenant.changes.follow(wide_prefix, key).await?;
        joined.push(feed);
    }

    // The old feeds are dropped last, so that a stream which is needed again stays open.
    *feeds = joined;
    Ok(reservation)
}
