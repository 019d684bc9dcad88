//! Recognises a retry that comes with other credentials of the same account or JWT subject.
//!
//! Credentials with different rights have different sessions, so that none can read or acknowledge
//! the replies of another. The session of the unrestricted credentials, the **root**, lists the
//! others that have the same client id. A request that is new to its own session is refused if it
//! has taken effect in one of these **relatives**.
//!
//! Invariants:
//! - Sessions of tokens that are limited to different users never affect each other.
//! - A restricted session affects another only through a successful request with the same sequence
//!   and the same contents. So its caller cannot block a request without carrying it out.
//! - A root lives at least as long as the sessions that it lists.
//!
//! A client id that only unrestricted credentials use has an empty list, and costs nothing here.

use cirrus_proto::internal::v1::{Caller, Command, RelatedSession, Reply, reply};
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, Reason};
use sha2::{Digest, Sha256};

use super::batch::Found;
use super::session::Session;
use super::{decode_reply, find_by_name, find_of_caller, fingerprint, kept_reply, layout};
use crate::Transaction;

/// A root lists only this many sessions, since each costs a read. A retry follows its first attempt
/// soon, so the latest ones matter.
const RELATIVES_MAX: usize = 16;

/// A change to a root, for a request with restricted credentials.
#[derive(Debug)]
pub(super) struct RootUpdate {
    pub(super) root: Found,
    pub(super) relative: RelatedSession,
}

/// Makes a session the latest one in a root's list.
pub(super) fn add(relatives: &mut Vec<RelatedSession>, relative: RelatedSession) {
    relatives.retain(|listed| *listed != relative);
    if relatives.len() >= RELATIVES_MAX {
        relatives.remove(0);
    }
    relatives.push(relative);
}

/// Checks that a request which is new to its `own` session has not taken effect in a related one.
/// Returns what must change in the root if the request is remembered.
///
/// # Errors
/// REQUEST_ID_EXPIRED.
#[inline]
pub(super) fn check(
    transaction: &Transaction<'_>,
    command: &Command,
    id: &RequestId,
    caller: &Caller,
    own: &Session,
) -> Result<Option<Box<RootUpdate>>, Failure> {
    let attempt = Attempt {
        transaction,
        command,
        id,
    };
    if is_restricted(caller) {
        return attempt.check_restricted(caller, own);
    }

    for relative in &own.relatives {
        attempt.check_relative(relative)?;
    }
    Ok(None)
}

/// Whether a caller has more than its identity in the name of its session.
fn is_restricted(caller: &Caller) -> bool {
    let has_roles = !caller.roles.is_empty() || !caller.only_roles.is_empty();
    has_roles || caller.read_only || !caller.only_user.is_empty()
}

/// Users choose their names, so nobody must be able to find a name with another user's hash.
fn user_hash(user: &[u8]) -> Option<u64> {
    if user.is_empty() {
        return None;
    }
    let digest = Sha256::digest(user);
    digest.first_chunk().copied().map(u64::from_be_bytes)
}

/// What a session knows about a request.
#[derive(PartialEq, Eq)]
enum Evidence {
    /// The request has not taken effect in this session.
    Absent,
    /// The same request has succeeded.
    Succeeded,
    /// A request with this sequence may have run, but its reply is gone.
    Forgotten,
}

/// A request that is new to its own session.
struct Attempt<'a, 'v> {
    transaction: &'a Transaction<'v>,
    command: &'a Command,
    id: &'a RequestId,
}

impl Attempt<'_, '_> {
    fn check_restricted(
        &self,
        caller: &Caller,
        own: &Session,
    ) -> Result<Option<Box<RootUpdate>>, Failure> {
        let unrestricted = Caller {
            kind: caller.kind,
            name: caller.name.clone(),
            ..Caller::default()
        };
        let found = find_of_caller(self.transaction, Some(&unrestricted), self.id)?;
        let root = found.session(self.transaction.open_sessions());
        if self.evidence_in(root)? != Evidence::Absent {
            return Err(self.refusal());
        }

        let own = RelatedSession {
            caller_hash: own.name.slice(self.id.client_id.len()..),
            user_hash: user_hash(&caller.only_user),
        };
        for relative in root.relatives.iter().filter(|listed| **listed != own) {
            let users = own.user_hash.zip(relative.user_hash);
            let is_of_other_user = users.is_some_and(|(ours, theirs)| ours != theirs);
            if !is_of_other_user {
                self.check_relative(relative)?;
            }
        }

        // Sessions expire by the minute of their last use, so one write a minute keeps the root.
        let this_minute = layout::minute(self.transaction.now_ms());
        let is_fresh = root.last_used_ms.map(layout::minute) == Some(this_minute);
        if is_fresh && root.relatives.contains(&own) {
            return Ok(None);
        }
        Ok(Some(Box::new(RootUpdate {
            root: found,
            relative: own,
        })))
    }

    fn check_relative(&self, relative: &RelatedSession) -> Result<(), Failure> {
        let name = [&self.id.client_id[..], &relative.caller_hash].concat();
        let Some(found) = find_by_name(self.transaction, &name.into())? else {
            return Ok(());
        };

        let session = found.session(self.transaction.open_sessions());
        match self.evidence_in(session)? {
            Evidence::Succeeded => Err(self.refusal()),
            Evidence::Absent | Evidence::Forgotten => Ok(()),
        }
    }

    fn evidence_in(&self, session: &Session) -> Result<Evidence, Failure> {
        let sequence = self.id.sequence;
        if sequence < session.acknowledged_below {
            return Ok(Evidence::Forgotten);
        }
        let Some(place) = session.find(sequence) else {
            return Ok(Evidence::Absent);
        };
        let Some(stored) = kept_reply(self.transaction, session, place, sequence)? else {
            return Ok(Evidence::Forgotten);
        };
        if !fingerprint::matches(&stored.fingerprint, self.command) {
            return Ok(Evidence::Absent);
        }

        let reply: Reply = decode_reply(stored.reply)?;
        match reply.kind {
            Some(reply::Kind::Failure(_)) => Ok(Evidence::Absent),
            _ => Ok(Evidence::Succeeded),
        }
    }

    /// The first reply is not returned, since it may show more than these credentials allow.
    fn refusal(&self) -> Failure {
        let message = format!(
            "the request with sequence {} was already sent with credentials that have other \
             restrictions or roles, and was not run again; retry with the first attempt's \
             credentials to get its response, or read the data to learn the outcome",
            self.id.sequence
        );
        Failure::new(Reason::RequestIdExpired, message)
    }
}
