//! Keeps the sessions of one batch decoded, and writes each of them once, at the batch's end.
//!
//! Three puts of the clients `c` and `d` become this proposal:
//!
//! ```text
//! command             record                     effects
//! put a, id (c, 7)    1 effect, session 1        a
//! put b, id (d, 3)    1 effect, session 2        b
//! put e, id (c, 8)    1 effect, session 1        e
//! (the batch's end)                              session c {7, 8}, session d {3}, the head
//! ```
//!
//! Replicas apply a proposal as a whole, so a request's effects are never there without its id.
//! Only a restore can end between two commands of one proposal, and it uses [`effects_after`].
//!
//! Sessions do not stay decoded between batches, since sweeps, restores and failed proposals would
//! all have to invalidate them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Caller, Command, CommandRecord, Effect, Proposal, Table};

use super::relatives::{self, RootUpdate};
use super::session::{InlineReply, Session};
use super::{CALLER_HASH_BYTES, credentials_of, layout};
use crate::effect;

/// Where a batch stores small replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SmallReplies {
    /// In their session's record.
    Inline,
    /// Each in a record of its own, as a cluster that encrypts must: that record is sealed with its
    /// user's key, so that it vanishes when the user is erased.
    #[default]
    OwnRecords,
}

/// The sessions to which the commands of one batch have added requests. They are newer than what
/// the state and the overlay have, so each transaction of the batch must
/// [know them](crate::Transaction::set_open_sessions).
#[derive(Debug, Default)]
pub struct OpenSessions {
    small_replies: SmallReplies,
    /// In the order of their first requests.
    sessions: Vec<OpenSession>,
    /// The position of each session.
    by_name: BTreeMap<Bytes, usize>,
    bytes_max: usize,
}

#[derive(Debug)]
struct OpenSession {
    session: Session,
    /// Who has sent the first request, if that caller has credentials.
    caller: Option<Caller>,
    new_requests: usize,
}

/// A request's session, as it was before that request.
#[derive(Debug)]
pub(super) enum Found {
    /// At this position among the [`OpenSessions`].
    Open(usize),
    /// Read from the state, or created.
    Loaded(Box<Session>),
}

/// What a command that has taken effect adds to its session.
#[derive(Debug)]
pub struct Remembered {
    pub(super) found: Found,
    pub(super) addition: Addition,
    pub(super) root_update: Option<Box<RootUpdate>>,
}

/// One new request of a session.
#[derive(Debug)]
pub(super) struct Addition {
    pub(super) sequence: u64,
    pub(super) acknowledged_below: u64,
    /// `None` if the command has written its reply to a record of its own.
    pub(super) inline: Option<InlineReply>,
}

impl Addition {
    fn add_to(self, session: &mut Session) {
        debug_assert!(
            self.sequence >= session.acknowledged_below && session.find(self.sequence).is_none(),
            "an admitted sequence is neither acknowledged nor kept"
        );

        session.acknowledged_below = session.acknowledged_below.max(self.acknowledged_below);
        match self.inline {
            Some(reply) => session.keep_inline(reply),
            None => session.keep_recorded(self.sequence),
        }
    }
}

impl Found {
    /// Returns the session. `open` must be what it was looked for in.
    #[inline]
    pub(super) fn session<'s>(&'s self, open: Option<&'s OpenSessions>) -> &'s Session {
        match self {
            Found::Open(position) => {
                let open = open.expect("only a batch has open sessions");
                &open.sessions[*position].session
            }
            Found::Loaded(session) => session,
        }
    }
}

impl OpenSessions {
    /// Begins a batch.
    pub fn new(small_replies: SmallReplies) -> OpenSessions {
        OpenSessions {
            small_replies,
            ..OpenSessions::default()
        }
    }

    /// Returns about how many bytes the effects from [`close`](Self::close) have at most.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Adds a command's request to its session, when the command joins the batch. No other command
    /// may have joined since its transaction began. Returns the `session_number` for its record.
    pub fn add(&mut self, command: &Command, remembered: Remembered) -> u32 {
        let position = self.open(remembered.found, credentials_of(command));

        let open = &mut self.sessions[position];
        let bytes_before = open.session.stored_bytes_max();
        remembered.addition.add_to(&mut open.session);
        open.new_requests += 1;
        self.bytes_max += open.session.stored_bytes_max() - bytes_before;

        if let Some(root_update) = remembered.root_update {
            self.add_relative(*root_update);
        }
        position as u32 + 1
    }

    /// Lists a session in its root, which the batch then writes like any other session.
    fn add_relative(&mut self, root_update: RootUpdate) {
        let position = self.open(root_update.root, None);

        let root = &mut self.sessions[position].session;
        let bytes_before = root.stored_bytes_max();
        relatives::add(&mut root.relatives, root_update.relative);
        self.bytes_max += root.stored_bytes_max() - bytes_before;
    }

    /// Ends the batch, whose time is `now_ms`. Returns the effects that store its sessions, in the
    /// order of their numbers. They must follow the effects of all commands in the same proposal.
    pub fn close(self, now_ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut write = |key: Bytes, value: Option<Bytes>| match value {
            Some(value) => effects.push(effect::put(Table::Sessions, key, value)),
            None => effects.push(effect::delete(Table::Sessions, key)),
        };
        for open in self.sessions {
            open.session.store(now_ms, open.new_requests, &mut write);
        }
        effects
    }

    pub(super) fn small_replies(&self) -> SmallReplies {
        self.small_replies
    }

    /// Returns the position of the session with this name.
    pub(super) fn position(&self, name: &[u8]) -> Option<usize> {
        self.by_name.get(name).copied()
    }

    /// Finds the session of a caller with credentials without computing its name, which takes a
    /// SHA-256. `None` does not mean that the session is not open.
    pub(super) fn guess_position(&self, client_id: &[u8], caller: &Caller) -> Option<usize> {
        let after_client_id = (Bound::Excluded(client_id), Bound::Unbounded);
        let (name, position) = self.by_name.range::<[u8], _>(after_client_id).next()?;

        let has_client_id =
            name.len() == client_id.len() + CALLER_HASH_BYTES && name.starts_with(client_id);
        let has_caller = self.sessions[*position].caller.as_ref() == Some(caller);
        (has_client_id && has_caller).then_some(*position)
    }

    /// Returns a session's position, and opens it first if it was loaded.
    #[inline]
    fn open(&mut self, found: Found, caller: Option<&Caller>) -> usize {
        let session = match found {
            Found::Open(position) => return position,
            Found::Loaded(session) => *session,
        };

        let position = self.sessions.len();
        let replaced = self.by_name.insert(session.name.clone(), position);
        debug_assert!(replaced.is_none(), "a session is opened once");

        self.bytes_max += session.stored_bytes_max();
        self.sessions.push(OpenSession {
            session,
            caller: caller.cloned(),
            new_requests: 0,
        });
        position
    }
}

/// Returns the changes to sessions that belong to none of a proposal's commands, for a reader who
/// has applied the effects of the first `command_count` ones, and leaves out the rest.
///
/// The sessions then know exactly the requests of those commands. What the later commands have
/// acknowledged stays acknowledged, since their clients have had these replies.
///
/// # Errors
/// INTERNAL if a session is damaged.
pub fn effects_after(proposal: &Proposal, command_count: usize) -> Result<Vec<Effect>, Failure> {
    if command_count == 0 {
        return Ok(Vec::new());
    }
    let left_out = proposal.commands.get(command_count..).unwrap_or_default();

    let records = proposal.commands.iter();
    let command_effects: usize = records.map(|record| record.effect_count as usize).sum();
    let closing_effects = proposal.effects.iter().skip(command_effects);

    let mut effects = Vec::new();
    let mut session_number = 0;
    for effect in closing_effects.filter(|effect| effect.table() == Table::Sessions) {
        if layout::client_of_session(&effect.key).is_some() {
            session_number += 1;
            effects.push(without_requests(effect, session_number, left_out)?);
        } else {
            effects.push(effect.clone());
        }
    }
    Ok(effects)
}

/// Returns the effect that stores a session, without what these commands have added to it.
fn without_requests(
    stores_session: &Effect,
    session_number: u32,
    left_out: &[CommandRecord],
) -> Result<Effect, Failure> {
    let is_own = |record: &&CommandRecord| record.session_number == session_number;
    let mut own_records = left_out.iter().filter(is_own).peekable();
    let (Some(_), Some(stored)) = (own_records.peek(), effect::value_after(stores_session)) else {
        return Ok(stores_session.clone());
    };

    // The record does not contain the name.
    let mut session = Session::decode(Bytes::new(), stored.clone())?;
    for record in own_records {
        session.forget(record.sequence);
    }
    let key = stores_session.key.clone();
    Ok(effect::put(Table::Sessions, key, session.encode()))
}
