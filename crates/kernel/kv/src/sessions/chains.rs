//! Keeps requests in order that are sent without waiting for each other.
//!
//! A **chain** is a run of consecutive sequences that all acknowledge the sequences below the
//! first. Each later request of a chain is evaluated only if the session has a successful reply to
//! the request before it. So the requests that take effect are always a prefix of the chain,
//! however they are reordered, lost or repeated on their way.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Reply, StoredReply, Table, reply};
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, Reason};

use super::session::{ReplyPlace, Session};
use super::{decode_reply, layout};
use crate::Transaction;

/// Returns a command's request id, if commands of its kind form chains.
#[inline]
pub fn chained_id(command: &Command) -> Option<&RequestId> {
    match &command.kind {
        Some(Kind::ChangeItem(change)) => change.request_id.as_ref(),
        _ => None,
    }
}

/// Whether a request was refused only because the one before it in its chain had not succeeded.
/// Commands that form chains use this reason for nothing else.
pub fn is_out_of_order(failure: &Failure) -> bool {
    failure.reason == Reason::ConditionFailed
}

/// Checks that a new request begins its chain, or follows one that has succeeded.
pub(super) fn check_order(
    transaction: &Transaction<'_>,
    id: &RequestId,
    session: &Session,
) -> Result<(), Failure> {
    let begins_chain = id.sequence == id.acknowledged_below;
    let predecessor = id.sequence - 1;
    if begins_chain || has_succeeded(transaction, session, predecessor)? {
        return Ok(());
    }

    let message = format!(
        "the request was not run, because the preceding request (sequence {predecessor}) has not \
         succeeded; send both requests again, in order"
    );
    Err(Failure::new(Reason::ConditionFailed, message))
}

/// Whether the session still has a reply to this sequence, and that is not a refusal.
fn has_succeeded(
    transaction: &Transaction<'_>,
    session: &Session,
    sequence: u64,
) -> Result<bool, Failure> {
    let encoded = match session.find(sequence) {
        None => return Ok(false),
        Some(ReplyPlace::Inline(reply)) => reply.encoded.clone(),
        Some(ReplyPlace::OwnRecord) => {
            let key = layout::reply_key(&session.name, sequence);
            let Some(stored) = transaction.read(Table::Sessions, &key)? else {
                return Ok(false);
            };
            decode_reply::<StoredReply>(stored)?.reply
        }
    };

    let reply: Reply = decode_reply(encoded)?;
    Ok(!matches!(reply.kind, Some(reply::Kind::Failure(_))))
}
