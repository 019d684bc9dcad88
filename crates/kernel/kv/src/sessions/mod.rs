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
//! | `02` · 1 · `c` · 8 | reply {a hash of request 8 without its id, the encoded `Reply`} |
//! | `02` · 1 · `c` · 9 | reply {…} |
//! | `03` · 28400000 · `c` | empty: the idle index, by minute of last use |
//!
//! (The 1 is the length of the client id; sequences and minutes are 8 bytes, big-endian.)
//!
//! The life of a request with the id (c, 10), which acknowledges all replies below 9:
//! 1. [`admit`] reads the session. Reply 10 is neither kept nor acknowledged, so the request is
//!    new.
//! 2. The command is evaluated.
//! 3. [`remember`], in the same transaction, keeps reply 10.
//! 4. At the batch's end, its [`OpenSessions`] remove reply 8, write the session, and move its idle
//!    index entry if the minute changed.
//!
//! So a batch reads and writes each session once for all its requests (`batch`). Unless the cluster
//! encrypts, small replies are a part of the session's record (`session`).
//!
//! The session is then {acknowledged_below 9, kept_sequences [9, 10]}, and [`admit`] decides like
//! this:
//!
//! | request | outcome |
//! | --- | --- |
//! | (c, 8) | `REQUEST_ID_EXPIRED`: it was acknowledged, and its reply is gone |
//! | (c, 10), with the same contents | [`Admission::Repeat`], with reply 10 |
//! | (c, 10), with other contents | `REQUEST_ID_REUSED`: the hash differs |
//! | (c, 11) or (c, 15) | [`Admission::New`]: sequences may have gaps |
//!
//! Invariants:
//! - A session keeps exactly the sequences whose replies are stored, or were dropped by an erasure,
//!   by a restore, or to bound a user's large replies (`large_replies`).
//! - A sequence is evaluated only if it is neither kept nor below `acknowledged_below`. A sequence
//!   stops being kept only if it is below `acknowledged_below`, or together with the whole session.
//!   Therefore no sequence is evaluated twice while the session exists.
//! - A session keeps at most
//!   [`Limits::session_replies`](cirrus_proto::limits::Limits::session_replies) unacknowledged
//!   replies. Each request removes the records of at most 16 acknowledged ones.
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
//! A refusal that depends on the data is remembered, too, as a `Reply` with a `CommandFailure`.
//! After any other failure, the command may be evaluated again.
//!
//! **A repeated reply may depend on a proposal that is still in flight**: send it only after
//! everything that the transaction read is committed.

mod batch;
mod chains;
mod fingerprint;
mod large_replies;
mod layout;
mod merge;
mod relatives;
mod session;

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Caller, Command, Reply, StoredReply, Table};
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, Principal, Reason, small_bytes};
use prost::Message;
use sha2::{Digest, Sha256};

use self::batch::{Addition, Found};
pub use self::batch::{OpenSessions, Remembered, SmallReplies, effects_after};
pub use self::chains::{chained_id, is_out_of_order};
pub use self::layout::is_reply_key;
pub use self::merge::merge;
use self::relatives::RootUpdate;
use self::session::{InlineReply, ReplyPlace, Session};
use crate::state::encoding::decode_message;
use crate::sweep::{Budget, first_keys};
use crate::{Transaction, describe};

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

/// A new request, between the admission of its id and the storing of its reply.
pub(crate) struct Admitted {
    sequence: u64,
    found: Found,
    root_update: Option<Box<RootUpdate>>,
}

/// Returns the command's request id, if it has one.
#[inline]
pub fn request_id(command: &Command) -> Option<&RequestId> {
    describe(command).request_id()
}

/// Decides whether to evaluate a command. Writes nothing. A command without a request id is always
/// new.
///
/// Fails with `REQUEST_ID_EXPIRED` if the sequence was already acknowledged, if the request has run
/// with other credentials of its caller (`relatives`), or if it is new and its `sent_at_ms` is too
/// far from the shard's clock. Fails with `REQUEST_ID_REUSED` if the id was used for a request with
/// other contents, `SESSION_FULL` if the client leaves too many replies unacknowledged, and
/// `INVALID_FIELD` if the id is malformed. Also refuses a request that
/// [is out of order](is_out_of_order).
pub fn admit(transaction: &mut Transaction<'_>, command: &Command) -> Result<Admission, Failure> {
    let Some(id) = request_id(command) else {
        return Ok(Admission::New);
    };
    check_request_id(id)?;

    let caller = credentials_of(command);
    let found = find_of_caller(transaction, caller, id)?;
    let session = found.session(transaction.open_sessions());
    if id.sequence < session.acknowledged_below {
        return Err(expired(id, session));
    }
    if let Some(place) = session.find(id.sequence) {
        let stored = kept_reply(transaction, session, place, id.sequence)?;
        let stored = stored.ok_or_else(|| dropped(id))?;
        let reply = repeat(stored, id, command)?;
        return Ok(Admission::Repeat(Box::new(reply)));
    }
    let root_update = match caller {
        Some(caller) => relatives::check(transaction, command, id, caller, session)?,
        None => None,
    };
    if chained_id(command).is_some() {
        chains::check_order(transaction, id, session)?;
    }
    check_room(transaction, id, session)?;

    // This comes after the look-up, so that a repeated request gets its reply however old it is.
    check_sent_at(transaction, id)?;

    transaction.admitted = Some(Admitted {
        sequence: id.sequence,
        found,
        root_update,
    });
    Ok(Admission::New)
}

/// Stores the reply of a command that [`admit`] found to be new, in the transaction that evaluated
/// it. Does nothing for a command without an id. The record does not count towards the write-set
/// limit, so that a command with an id can write as much as one without.
///
/// The change to the session is not written, but must be [taken](Transaction::take_remembered) and
/// added to the batch's [`OpenSessions`].
pub fn remember(
    transaction: &mut Transaction<'_>,
    command: &Command,
    reply: &Reply,
) -> Result<(), Failure> {
    let Some(id) = request_id(command) else {
        return Ok(());
    };
    let Some(Admitted {
        found, root_update, ..
    }) = take_admitted(transaction, id, command)?
    else {
        return Err(Failure::bug(
            "a response is already stored for this request id",
        ));
    };

    let open = transaction.open_sessions();
    let session = found.session(open);
    let encoded = small_bytes::encode(reply);
    let may_be_inline = open.is_some_and(|open| open.small_replies() == SmallReplies::Inline)
        && encoded.len() < large_replies::LARGE_FROM_BYTES
        && session.has_inline_room();

    let inline = if may_be_inline {
        Some(InlineReply {
            sequence: id.sequence,
            fingerprint: fingerprint::short(command),
            encoded,
            copies: 0,
        })
    } else {
        write_reply(transaction, command, id, session, encoded)?;
        None
    };
    let addition = Addition {
        sequence: id.sequence,
        acknowledged_below: id.acknowledged_below,
        inline,
    };

    transaction.set_remembered(Remembered {
        found,
        addition,
        root_update,
    });
    Ok(())
}

/// Writes an encoded reply to a record of its own.
fn write_reply(
    transaction: &mut Transaction<'_>,
    command: &Command,
    id: &RequestId,
    session: &Session,
    encoded: Bytes,
) -> Result<(), Failure> {
    let fingerprint = fingerprint::short_to_bytes(fingerprint::short(command));
    let reply_bytes = encoded.len();
    let stored = StoredReply {
        fingerprint,
        reply: encoded,
    };
    let key = layout::reply_key(&session.name, id.sequence);
    put(transaction, key.clone(), &stored);

    if reply_bytes >= large_replies::LARGE_FROM_BYTES {
        // A guest could invent any number of workspaces.
        let user = command.principal().payer(describe(command).scope().user());
        let acknowledged_below = session.acknowledged_below.max(id.acknowledged_below);
        let acknowledged = layout::reply_keys_below(&session.name, acknowledged_below);
        large_replies::add(transaction, user, key, reply_bytes, acknowledged)?;
    }
    Ok(())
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
    let index_keys = first_keys(transaction, Table::Sessions, &start, &end, candidates)?;

    for index_key in index_keys {
        if !budget.allows(transaction) {
            return Ok(true);
        }

        // If the session is gone, or was last used in another minute, only the entry is removed. An
        // open session was used just now, whatever its record says.
        let (minute, name) = layout::decode_idle_key(&index_key)?;
        let open = transaction.open_sessions();
        let is_open = open.is_some_and(|open| open.position(name).is_some());
        if !is_open
            && let Some(mut session) = load(transaction, &index_key.slice_ref(name))?
            && session.last_used_ms.map(layout::minute) == Some(minute)
        {
            debug_assert!(minute < first_busy_minute, "only idle sessions are removed");
            sweep_replies(transaction, budget, &mut session);

            let key = layout::session_key(name);
            if !session.recorded.is_empty() || !budget.allows(transaction) {
                transaction.write_unlimited(Table::Sessions, key, Some(session.encode()));
                return Ok(true);
            }
            remove(transaction, key);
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
            "must be at least 1",
        ));
    }
    if id.acknowledged_below > id.sequence {
        let problem = format!(
            "{} is above the request's own sequence {}; acknowledge only responses that you have \
             received",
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
    session: &Session,
) -> Result<(), Failure> {
    let limit = transaction.limits().session_replies;
    if session.kept_count() < limit {
        return Ok(());
    }

    let acknowledged_below = session.acknowledged_below.max(id.acknowledged_below);
    let unacknowledged = session.kept_count() - session.count_below(acknowledged_below);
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
         of it; an earlier attempt may have taken effect, so check your data and the client's \
         clock"
    );
    Err(Failure::new(Reason::RequestIdExpired, message).with("clock_ms", clock_ms))
}

/// Removes the records of an idle session's replies, from the lowest sequence on, as far as the
/// budget allows.
fn sweep_replies(transaction: &mut Transaction<'_>, budget: &mut Budget, session: &mut Session) {
    let mut dropped = 0;
    for sequence in &session.recorded {
        if !budget.allows(transaction) {
            break;
        }
        remove(transaction, layout::reply_key(&session.name, *sequence));
        // The session may outlast this sweep, and must not take the sequence for a new one.
        session.acknowledged_below = session.acknowledged_below.max(sequence.saturating_add(1));
        budget.spend();
        dropped += 1;
    }
    session.recorded.drain(..dropped);
}

/// Takes the session that [`admit`] has found, so that it is not looked up again. Calls `admit`
/// again if it ran in another transaction. Returns `None` if the request is not new.
fn take_admitted(
    transaction: &mut Transaction<'_>,
    id: &RequestId,
    command: &Command,
) -> Result<Option<Admitted>, Failure> {
    if let Some(admitted) = transaction.admitted.take() {
        // The session's name is the client id, which the caller's hash may follow.
        let session = admitted.found.session(transaction.open_sessions());
        if admitted.sequence == id.sequence && session.name.starts_with(&id.client_id) {
            return Ok(Some(admitted));
        }
    }

    match admit(transaction, command)? {
        Admission::New => Ok(transaction.admitted.take()),
        Admission::Repeat(_) => Ok(None),
    }
}

/// Finds a request's session among the open ones, or else in the state, or else creates it.
fn find_of_caller(
    transaction: &Transaction<'_>,
    caller: Option<&Caller>,
    id: &RequestId,
) -> Result<Found, Failure> {
    let open = transaction.open_sessions();
    let guessed = match caller {
        Some(caller) => open.and_then(|open| open.guess_position(&id.client_id, caller)),
        None => open.and_then(|open| open.position(&id.client_id)),
    };
    if let Some(position) = guessed {
        return Ok(Found::Open(position));
    }

    let name = match caller {
        Some(caller) => session_name(&id.client_id, caller),
        None => id.client_id.clone(),
    };
    if let Some(found) = find_by_name(transaction, &name)? {
        return Ok(found);
    }

    let session = match caller {
        Some(_) => from_before_credentials(transaction, id, name)?,
        None => Session::new(name),
    };
    Ok(Found::Loaded(Box::new(session)))
}

/// Finds a session among the open ones, or else in the state.
fn find_by_name(transaction: &Transaction<'_>, name: &Bytes) -> Result<Option<Found>, Failure> {
    let open = transaction.open_sessions();
    if let Some(position) = open.and_then(|open| open.position(name)) {
        return Ok(Some(Found::Open(position)));
    }
    let stored = load(transaction, name)?;
    Ok(stored.map(|session| Found::Loaded(Box::new(session))))
}

/// Reads a stored session.
fn load(transaction: &Transaction<'_>, name: &Bytes) -> Result<Option<Session>, Failure> {
    match transaction.read(Table::Sessions, &layout::session_key(name))? {
        Some(stored) => Ok(Some(Session::decode(name.clone(), stored)?)),
        None => Ok(None),
    }
}

/// Returns the initial session of an authenticated caller: a copy of the anonymous session with the
/// same client id, if that was restored from a backup. The restored cluster may need credentials
/// that the former one did not, and earlier requests must not run again. The replies stay with the
/// anonymous session.
fn from_before_credentials(
    transaction: &Transaction<'_>,
    id: &RequestId,
    name: Bytes,
) -> Result<Session, Failure> {
    if let Some(found) = find_by_name(transaction, &id.client_id)? {
        let anonymous = found.session(transaction.open_sessions());
        if anonymous.is_restored {
            return Ok(anonymous.copy_without_replies(name));
        }
    }
    Ok(Session::new(name))
}

/// Returns a command's caller, if that has credentials. All others name their sessions by the
/// client id alone.
#[inline]
fn credentials_of(command: &Command) -> Option<&Caller> {
    match command.principal() {
        Principal::Client(caller) if !caller.is_anonymous() => Some(caller),
        Principal::Client(_) | Principal::Cluster => None,
    }
}

/// Returns the name of the session of a caller with credentials. Callers cannot reach each other's
/// sessions, even if they know or guess the client id. Nor can tokens of one account that differ in
/// their rights. A renewed token has the same rights, and so finds its predecessor's replies.
fn session_name(client_id: &[u8], caller: &Caller) -> Bytes {
    let mut hash = Sha256::new();
    hash.update([caller.kind as u8, u8::from(caller.read_only)]);
    for name in [&caller.name, &caller.only_user] {
        hash.update((name.len() as u32).to_be_bytes());
        hash.update(name);
    }
    hash_roles(&mut hash, &caller.roles);
    hash_roles(&mut hash, &caller.only_roles);

    let caller_hash = &hash.finalize()[..CALLER_HASH_BYTES];
    [client_id, caller_hash].concat().into()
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

/// Reads a reply that a session keeps. Returns `None` if its record was dropped.
fn kept_reply(
    transaction: &Transaction<'_>,
    session: &Session,
    place: ReplyPlace<'_>,
    sequence: u64,
) -> Result<Option<StoredReply>, Failure> {
    if let ReplyPlace::Inline(reply) = place {
        return Ok(Some(reply.to_stored()));
    }

    let key = layout::reply_key(&session.name, sequence);
    let record = transaction.read(Table::Sessions, &key)?;
    record.map(decode_reply).transpose()
}

fn dropped(id: &RequestId) -> Failure {
    let message = format!(
        "the request with sequence {} already ran, but its response was dropped because of its \
         size, an erasure or a restore; read the data to learn the outcome",
        id.sequence
    );
    Failure::new(Reason::RequestIdExpired, message)
}

/// Returns the reply to a request that was answered before, if this is the same request.
fn repeat(stored: StoredReply, id: &RequestId, command: &Command) -> Result<Reply, Failure> {
    if !fingerprint::matches(&stored.fingerprint, command) {
        let message = format!(
            "the request id with sequence {} was already used for a different request; use a new \
             request id for each new request",
            id.sequence
        );
        return Err(Failure::new(Reason::RequestIdReused, message));
    }
    decode_reply(stored.reply)
}

/// Decodes a [`Reply`], or the [`StoredReply`] around it.
fn decode_reply<M: Message + Default>(stored: Bytes) -> Result<M, Failure> {
    decode_message(stored, "a stored response")
}

fn put(transaction: &mut Transaction<'_>, key: Bytes, message: &impl Message) {
    transaction.write_unlimited(Table::Sessions, key, Some(message.encode_to_vec().into()));
}

fn remove(transaction: &mut Transaction<'_>, key: Bytes) {
    transaction.write_unlimited(Table::Sessions, key, None);
}

fn expired(id: &RequestId, session: &Session) -> Failure {
    let below = session.acknowledged_below;
    let message = format!(
        "the request id with sequence {} has expired, because the client acknowledged all \
         responses below sequence {below}; an earlier attempt may have taken effect, so check your \
         data before you repeat the write",
        id.sequence
    );
    Failure::new(Reason::RequestIdExpired, message).with("acknowledged_below", below)
}

fn full(unacknowledged: usize, limit: usize) -> Failure {
    let message = format!(
        "the client session has {unacknowledged} unacknowledged responses, and the limit is \
         {limit}; acknowledge received responses with request_id.acknowledged_below"
    );
    Failure::new(Reason::SessionFull, message)
        .with("limit", limit)
        .with("actual", unacknowledged)
}
