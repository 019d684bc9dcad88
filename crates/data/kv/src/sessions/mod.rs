//! Makes requests take effect exactly once, by storing the reply to each request under its id.
//!
//! A client that got no answer sends the same request again with the same id. The shard's
//! replicated state records the ids of the requests that were evaluated, and their replies. The
//! second attempt therefore gets the first reply and changes nothing, even if another node has
//! become the leader in the meantime. All records are in `TABLE_SESSIONS`. In this example,
//! requests 7, 8 and 9 of client `c` were answered, and `c` has received all replies below 8; its
//! last request came in minute 28,400,000 (since 1970):
//!
//! | key | value |
//! | --- | --- |
//! | `01` · 1 · `c` | session {acknowledged_below 8, last_used_ms 1704000012345, kept_sequences [8, 9]} |
//! | `02` · 1 · `c` · 8 | reply {SHA-256 of request 8 without its id, the encoded `Reply`} |
//! | `02` · 1 · `c` · 9 | reply {…} |
//! | `03` · 28400000 · `c` | empty: the idle index, by minute of last use |
//!
//! (The 1 is the length of the client id; sequences and minutes are 8 bytes, big-endian.)
//!
//! The life of a request with the id (c, 10), which acknowledges all replies below 9:
//! 1. [`admit`] reads the session. Reply 10 is neither kept nor acknowledged, so the request is
//!    new.
//! 2. The command is evaluated.
//! 3. [`remember`], in the same transaction, stores reply 10, removes reply 8, writes the session,
//!    and moves its idle index entry if the minute changed. All of this takes one read and three
//!    writes (five if the minute changed).
//!
//! The session is then {acknowledged_below 9, kept_sequences [9, 10]}, and [`admit`] decides like
//! this:
//!
//! | request | outcome |
//! | --- | --- |
//! | (c, 8) | `REQUEST_ID_EXPIRED`: it was acknowledged, and its reply is gone |
//! | (c, 10), with the same contents | [`Admission::Repeat`], with reply 10 |
//! | (c, 10), with other contents | `REQUEST_ID_REUSED`: the SHA-256 differs |
//! | (c, 11) or (c, 15) | [`Admission::New`]: sequences may have gaps |
//!
//! Invariants:
//! - `kept_sequences` is ascending, and contains exactly the sequences whose replies are stored, or
//!   were dropped by an erasure, by a restore, or to bound a user's large replies
//!   (`large_replies`).
//! - A sequence is evaluated only if it is neither kept nor below `acknowledged_below`. A sequence
//!   stops being kept only if it is below `acknowledged_below`, or together with the whole session.
//!   Therefore no sequence is evaluated twice while the session exists.
//! - A session keeps at most
//!   [`Limits::session_replies`](cirrus_proto::limits::Limits::session_replies) unacknowledged
//!   replies. Each request removes at most 16 acknowledged ones.
//! - A session lives at least
//!   [`Limits::session_idle_ms`](cirrus_proto::limits::Limits::session_idle_ms) after its last new
//!   request, and is removed some time later.
//! - A request that states when it was first sent (`sent_at_ms`) never takes effect twice, whatever
//!   the client's clock shows. Let I be `session_idle_ms`, and M a tenth of it. At the time t on
//!   the shard's clock, a new request is accepted only if its `sent_at_ms` is at least t - (I - M)
//!   and at most t + M. If it is evaluated at t, then its session exists, and prevents a second
//!   evaluation, until the clock shows more than t + I. The clock never goes back, so from then on
//!   the request would need a `sent_at_ms` of more than (t + I) - (I - M) = t + M. But the request
//!   was accepted at t, so its `sent_at_ms` is at most t + M. (If `session_idle_ms` is changed,
//!   this only holds for requests that are first sent after the change.)
//!
//! Assertions check that only new sequences are remembered, and that only idle sessions are
//! removed. They do not check a stored session's contents, since damaged data must not cause a
//! panic.
//!
//! A failed command is not remembered, since it changed nothing and may be evaluated again. An
//! error that a procedure itself returned is remembered, as a `Reply` with a `CommandFailure`.
//!
//! **A repeated reply may depend on a proposal that is still in flight**: send it only after
//! everything that the transaction read is committed.

mod large_replies;
mod layout;
mod merge;

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Command, Reply, StoredReply, StoredSession, Table};
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, Principal, Reason};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::state::transaction::Admitted;
use crate::sweep::{Budget, first_keys};
use crate::{Transaction, describe};

pub use self::layout::is_reply_key;
pub use self::merge::merge;

/// Maximum number of acknowledged replies that one request removes. It is above 1, so that a
/// backlog shrinks.
const DROPS_PER_REQUEST: usize = 16;

/// Maximum length of a client id, in bytes.
const CLIENT_ID_BYTES_MAX: usize = 64;
/// Length of the hash that follows the client id in the name of a session with credentials.
const CALLER_HASH_BYTES: usize = 12;

/// Whether a command is new, according to its request id.
#[derive(Clone, Debug, PartialEq)]
pub enum Admission {
    /// The command is new: evaluate it, then [`remember`] its reply.
    New,
    /// The command was evaluated before, with this reply: do not evaluate it again.
    Repeat(Box<Reply>),
}

/// Returns the command's request id, if it has one.
#[inline]
pub fn request_id(command: &Command) -> Option<&RequestId> {
    describe(command).request_id()
}

/// Decides whether to evaluate a command. Writes nothing. A command without a request id is always
/// new.
///
/// Fails with `REQUEST_ID_EXPIRED` if the sequence was already acknowledged, or if the request is
/// new and its `sent_at_ms` is too far from the shard's clock. Fails with `REQUEST_ID_REUSED` if
/// the id was used for a request with other contents, `SESSION_FULL` if the client leaves too many
/// replies unacknowledged, and `INVALID_FIELD` if the id is malformed.
pub fn admit(transaction: &mut Transaction<'_>, command: &Command) -> Result<Admission, Failure> {
    let Some(id) = request_id(command) else {
        return Ok(Admission::New);
    };
    check_request_id(id)?;

    let client_id = session_id(command, id);
    let mut session = load(transaction, &client_id)?;
    // Only the session of a caller with credentials has another name than its client id.
    if session.is_none() && client_id != id.client_id {
        session = from_before_credentials(transaction, id)?;
    }

    let fingerprint = fingerprint(command);
    if let Some(session) = &session {
        if id.sequence < session.acknowledged_below {
            return Err(expired(id, session));
        }
        if is_kept(session, id.sequence) {
            let reply = load_reply(transaction, &client_id, id, &fingerprint)?;
            return Ok(Admission::Repeat(Box::new(reply)));
        }
        check_room(transaction, id, session)?;
    }

    // This comes after the look-up, so that a repeated request gets its reply however old it is.
    check_sent_at(transaction, id)?;

    transaction.set_admitted(Admitted {
        client_id,
        sequence: id.sequence,
        fingerprint,
        session,
    });
    Ok(Admission::New)
}

/// Stores the reply of a command that [`admit`] found to be new, in the transaction that evaluated
/// it. Does nothing for a command without an id. The record does not count towards the write-set
/// limit, so that a command with an id can write as much as one without.
pub fn remember(
    transaction: &mut Transaction<'_>,
    command: &Command,
    reply: &Reply,
) -> Result<(), Failure> {
    let Some(id) = request_id(command) else {
        return Ok(());
    };
    let Some(admitted) = take_admitted(transaction, id, command)? else {
        return Err(Failure::internal(
            "a reply is kept already under the request id",
        ));
    };
    debug_assert!(
        admitted.session.as_ref().is_none_or(|session| {
            id.sequence >= session.acknowledged_below && !is_kept(session, id.sequence)
        }),
        "an admitted sequence is neither acknowledged nor kept"
    );

    let client_id = &admitted.client_id;
    let previous_use_ms = admitted
        .session
        .as_ref()
        .map(|session| session.last_used_ms);
    let mut session = admitted.session.unwrap_or_default();
    session.acknowledged_below = session.acknowledged_below.max(id.acknowledged_below);
    session.last_used_ms = transaction.now_ms();
    drop_acknowledged(transaction, client_id, &mut session);
    if let Err(position) = session.kept_sequences.binary_search(&id.sequence) {
        session.kept_sequences.insert(position, id.sequence);
    }

    let stored_reply = StoredReply {
        fingerprint: Bytes::copy_from_slice(&admitted.fingerprint),
        reply: reply.encode_to_vec().into(),
    };
    put(
        transaction,
        layout::reply_key(client_id, id.sequence),
        &stored_reply,
    );

    let reply_bytes = stored_reply.reply.len();
    if reply_bytes >= large_replies::LARGE_FROM_BYTES {
        let user = describe(command).scope().user();
        let reply_key = layout::reply_key(client_id, id.sequence);
        let acknowledged = layout::reply_keys_below(client_id, session.acknowledged_below);
        large_replies::add(transaction, user, reply_key, reply_bytes, acknowledged)?;
    }

    put(transaction, layout::session_key(client_id), &session);
    move_idle_entry(transaction, client_id, previous_use_ms);
    Ok(())
}

/// Moves a session's entry in the idle index to the current minute. A new session has no previous
/// use, and gets its first entry.
fn move_idle_entry(
    transaction: &mut Transaction<'_>,
    client_id: &[u8],
    previous_use_ms: Option<u64>,
) {
    let minute = layout::minute(transaction.now_ms());
    if let Some(previous_use_ms) = previous_use_ms {
        let previous_minute = layout::minute(previous_use_ms);
        if previous_minute == minute {
            return;
        }
        remove(transaction, layout::idle_key(previous_minute, client_id));
    }
    put_index_entry(transaction, layout::idle_key(minute, client_id));
}

/// Removes idle sessions as far as the budget allows. Returns whether some are left. If a session
/// was only partly removed, it refuses the sequences whose replies are gone.
pub(crate) fn sweep(
    transaction: &mut Transaction<'_>,
    budget: &mut Budget,
) -> Result<bool, Failure> {
    let idle_ms = transaction.limits().session_idle_ms;
    // Sessions that were last used before this minute are idle.
    let first_busy_minute = layout::minute(transaction.now_ms().saturating_sub(idle_ms));
    let start = layout::idle_key(0, &[]);
    let end = layout::idle_key(first_busy_minute, &[]);
    let candidates = budget.candidates();
    let index_keys = first_keys(transaction, Table::Sessions, &start, Some(&end), candidates)?;

    for index_key in index_keys {
        if !budget.allows(transaction) {
            return Ok(true);
        }

        // If the session is gone, or was last used in another minute, only the entry is removed.
        let (minute, client_id) = layout::decode_idle_key(&index_key)?;
        if let Some(mut session) = load(transaction, client_id)?
            && layout::minute(session.last_used_ms) == minute
        {
            debug_assert!(minute < first_busy_minute, "only idle sessions are removed");
            sweep_replies(transaction, budget, client_id, &mut session);
            if !session.kept_sequences.is_empty() || !budget.allows(transaction) {
                put(transaction, layout::session_key(client_id), &session);
                return Ok(true);
            }
            remove(transaction, layout::session_key(client_id));
        }

        remove(transaction, index_key);
        budget.spend();
    }

    large_replies::sweep(transaction, budget, first_busy_minute)
}

/// Checks that the id is well formed. Fails with `INVALID_FIELD`.
pub fn check_request_id(id: &RequestId) -> Result<(), Failure> {
    if id.client_id.is_empty() || id.client_id.len() > CLIENT_ID_BYTES_MAX {
        let problem = format!(
            "must be 1 to {CLIENT_ID_BYTES_MAX} bytes, is {}",
            id.client_id.len()
        );
        return Err(Failure::invalid_field("request_id.client_id", problem));
    }
    if id.sequence == 0 {
        return Err(Failure::invalid_field(
            "request_id.sequence",
            "counts from 1",
        ));
    }
    if id.acknowledged_below > id.sequence {
        let problem = format!(
            "{} is above the request's own sequence {}",
            id.acknowledged_below, id.sequence
        );
        return Err(Failure::invalid_field(
            "request_id.acknowledged_below",
            problem,
        ));
    }
    Ok(())
}

/// Checks that a session may keep one more reply, given what the request acknowledges.
fn check_room(
    transaction: &Transaction<'_>,
    id: &RequestId,
    session: &StoredSession,
) -> Result<(), Failure> {
    let acknowledged_below = session.acknowledged_below.max(id.acknowledged_below);
    let acknowledged = count_kept_below(session, acknowledged_below);
    let unacknowledged = session.kept_sequences.len() - acknowledged;

    let limit = transaction.limits().session_replies;
    if unacknowledged >= limit {
        return Err(full(unacknowledged, limit));
    }
    Ok(())
}

/// Checks that the session of a new request cannot have been removed since the request was first
/// sent (see the module's invariants).
fn check_sent_at(transaction: &Transaction<'_>, id: &RequestId) -> Result<(), Failure> {
    let sent_at_ms = id.sent_at_ms;
    let clock_ms = transaction.now_ms();
    let idle_ms = transaction.limits().session_idle_ms;
    // The accepted window is as long as a session's idle time. A tenth of it allows for a client
    // whose clock is ahead.
    let ahead_max_ms = idle_ms / 10;
    let behind_max_ms = idle_ms - ahead_max_ms;
    let accepted = clock_ms.saturating_sub(behind_max_ms)..=clock_ms.saturating_add(ahead_max_ms);

    // 0 means that the client does not state the time.
    if sent_at_ms == 0 || accepted.contains(&sent_at_ms) {
        return Ok(());
    }

    let message = format!(
        "request_id.sent_at_ms is {sent_at_ms}, and the shard's clock shows {clock_ms}; a new \
         request may be at most {behind_max_ms} ms behind this clock and {ahead_max_ms} ms ahead \
         of it; an earlier attempt may have taken effect"
    );
    Err(Failure::new(Reason::RequestIdExpired, message).with("clock_ms", clock_ms))
}

/// Whether the session keeps this sequence, which means that its request has taken effect.
#[inline]
fn is_kept(session: &StoredSession, sequence: u64) -> bool {
    session.kept_sequences.binary_search(&sequence).is_ok()
}

#[inline]
fn count_kept_below(session: &StoredSession, bound: u64) -> usize {
    session
        .kept_sequences
        .partition_point(|sequence| *sequence < bound)
}

/// Removes an idle session's replies, from the lowest sequence on, as far as the budget allows.
fn sweep_replies(
    transaction: &mut Transaction<'_>,
    budget: &mut Budget,
    client_id: &[u8],
    session: &mut StoredSession,
) {
    let mut dropped = 0;
    for sequence in &session.kept_sequences {
        if !budget.allows(transaction) {
            break;
        }
        remove(transaction, layout::reply_key(client_id, *sequence));
        // The session may outlast this sweep, and must not take the sequence for a new one.
        session.acknowledged_below = session.acknowledged_below.max(sequence.saturating_add(1));
        budget.spend();
        dropped += 1;
    }
    session.kept_sequences.drain(..dropped);
}

/// Removes up to [`DROPS_PER_REQUEST`] replies that the client has acknowledged.
fn drop_acknowledged(
    transaction: &mut Transaction<'_>,
    client_id: &[u8],
    session: &mut StoredSession,
) {
    let acknowledged = count_kept_below(session, session.acknowledged_below);
    let dropped = acknowledged.min(DROPS_PER_REQUEST);
    for sequence in session.kept_sequences.drain(..dropped) {
        remove(transaction, layout::reply_key(client_id, sequence));
    }
}

/// Takes the result of [`admit`], so that the request is not hashed and looked up again. Calls
/// `admit` again if that result came from another transaction. Returns `None` if the request is not
/// new.
fn take_admitted(
    transaction: &mut Transaction<'_>,
    id: &RequestId,
    command: &Command,
) -> Result<Option<Admitted>, Failure> {
    // The session's name is the client id, which the caller's hash may follow.
    if let Some(admitted) = transaction.take_admitted()
        && admitted.sequence == id.sequence
        && admitted.client_id.starts_with(&id.client_id)
    {
        return Ok(Some(admitted));
    }

    match admit(transaction, command)? {
        Admission::New => Ok(transaction.take_admitted()),
        Admission::Repeat(_) => Ok(None),
    }
}

fn load(transaction: &Transaction<'_>, client_id: &[u8]) -> Result<Option<StoredSession>, Failure> {
    let key = layout::session_key(client_id);
    let Some(stored) = transaction.read(Table::Sessions, &key)? else {
        return Ok(None);
    };
    match StoredSession::decode(stored) {
        Ok(session) => Ok(Some(session)),
        Err(error) => Err(Failure::internal(format!("a stored session: {error}"))),
    }
}

/// Returns the initial session of an authenticated caller: a copy of the anonymous session with the
/// same client id, if that was restored from a backup. The restored cluster may need credentials
/// that the former one did not, and earlier requests must not run again. The replies stay with the
/// anonymous session.
fn from_before_credentials(
    transaction: &Transaction<'_>,
    id: &RequestId,
) -> Result<Option<StoredSession>, Failure> {
    let Some(anonymous) = load(transaction, &id.client_id)? else {
        return Ok(None);
    };
    if !anonymous.is_restored {
        return Ok(None);
    }

    // The copy has no entry in the idle index yet.
    Ok(Some(StoredSession {
        last_used_ms: 0,
        is_restored: false,
        ..anonymous
    }))
}

/// Returns the name of a client's session. Callers cannot reach each other's sessions, even if they
/// know or guess the client id. Nor can tokens of one account that differ in their rights. A
/// renewed token has the same rights, and so finds its predecessor's replies.
fn session_id(command: &Command, id: &RequestId) -> Bytes {
    let caller = match command.principal() {
        Principal::Client(caller) if !caller.is_anonymous() => caller,
        Principal::Client(_) | Principal::Cluster => return id.client_id.clone(),
    };

    let mut hash = Sha256::new();
    hash.update([caller.kind as u8, u8::from(caller.read_only)]);
    for name in [&caller.name, &caller.only_user] {
        hash.update((name.len() as u32).to_be_bytes());
        hash.update(name);
    }
    hash_roles(&mut hash, &caller.roles);
    hash_roles(&mut hash, &caller.only_roles);

    let caller_hash = &hash.finalize()[..CALLER_HASH_BYTES];
    [&id.client_id, caller_hash].concat().into()
}

/// Adds a set of roles to a hash: each role once, in ascending order, and then an end mark.
fn hash_roles(hash: &mut Sha256, roles: &[String]) {
    // The order in which a token lists its roles means nothing.
    if roles.is_sorted_by(|earlier, later| earlier < later) {
        for role in roles {
            hash_role(hash, role);
        }
    } else {
        for role in BTreeSet::from_iter(roles) {
            hash_role(hash, role);
        }
    }
    hash.update(u16::MAX.to_be_bytes());
}

fn hash_role(hash: &mut Sha256, role: &str) {
    hash.update((role.len() as u16).to_be_bytes());
    hash.update(role);
}

/// Returns the reply to a request that has taken effect before, if this is the same request.
fn load_reply(
    transaction: &Transaction<'_>,
    client_id: &[u8],
    id: &RequestId,
    fingerprint: &[u8; 32],
) -> Result<Reply, Failure> {
    let key = layout::reply_key(client_id, id.sequence);
    let Some(stored) = transaction.read(Table::Sessions, &key)? else {
        let message = format!(
            "sequence {} took effect, but its reply was dropped: by an erasure or a restore, or \
             because it was large",
            id.sequence
        );
        return Err(Failure::new(Reason::RequestIdExpired, message));
    };

    let corrupt = |error| Failure::internal(format!("a kept reply: {error}"));
    let stored_reply = StoredReply::decode(stored).map_err(corrupt)?;
    if stored_reply.fingerprint != fingerprint[..] {
        let message = format!(
            "sequence {} was used before, for a request with other contents",
            id.sequence
        );
        return Err(Failure::new(Reason::RequestIdReused, message));
    }

    Reply::decode(stored_reply.reply).map_err(corrupt)
}

fn put(transaction: &mut Transaction<'_>, key: Bytes, message: &impl Message) {
    transaction.write_unlimited(Table::Sessions, key, Some(message.encode_to_vec().into()));
}

/// Stores an entry of an index, which has no value.
fn put_index_entry(transaction: &mut Transaction<'_>, key: Bytes) {
    transaction.write_unlimited(Table::Sessions, key, Some(Bytes::new()));
}

fn remove(transaction: &mut Transaction<'_>, key: Bytes) {
    transaction.write_unlimited(Table::Sessions, key, None);
}

/// Returns the SHA-256 of the command without its request id. Equal commands have equal bytes,
/// since prost encodes fields in the order of their numbers. Map fields would have no fixed order,
/// but no command with an id has any.
fn fingerprint(command: &Command) -> [u8; 32] {
    let kind = describe(command).without_request_id();
    Sha256::digest(Command::encode_kind(kind)).into()
}

fn expired(id: &RequestId, session: &StoredSession) -> Failure {
    let below = session.acknowledged_below;
    let message = format!(
        "sequence {}: the replies of all below {below} were acknowledged and forgotten",
        id.sequence
    );
    Failure::new(Reason::RequestIdExpired, message).with("acknowledged_below", below)
}

fn full(unacknowledged: usize, limit: usize) -> Failure {
    let message = format!(
        "the client session keeps {unacknowledged} unacknowledged replies, and the limit is \
         {limit}"
    );
    Failure::new(Reason::SessionFull, message)
        .with("limit", limit)
        .with("actual", unacknowledged)
}
