//! What a connection collects between WATCH, MULTI and EXEC.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::v1::RedisWatch;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::integer;
use cirrus_redis_commands::{Error, Reply, fail, names};

use crate::backend::Backend;
use crate::cluster::Routing;
use crate::command::Command;
use crate::lanes::PendingUnit;
use crate::pipeline::ReplyShape;
use crate::session::Session;

/// What each word and each watched key counts as, besides its length.
const ENTRY_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct Transaction {
    /// `None` before MULTI.
    queued: Option<Vec<Command>>,
    /// Whether a command after MULTI was refused.
    is_spoiled: bool,
    /// Whether a WATCH has failed. A client that has not waited for its reply must not commit
    /// without it.
    has_lost_watch: bool,
    /// The stored keys, with the tokens that their shard has given out for them.
    watched: BTreeMap<Bytes, i64>,
    sent_bytes: usize,
    entries: usize,
    reservation: Reservation,
}

impl Transaction {
    /// `MULTI`
    pub(crate) fn begin(&mut self) {
        debug_assert!(!self.is_open(), "transactions must not be nested");
        self.queued = Some(Vec::new());
    }

    /// Whether the connection is between MULTI and EXEC.
    pub(crate) fn is_open(&self) -> bool {
        self.queued.is_some()
    }

    /// Whether the client has sent WATCH or MULTI, and is expected to send EXEC.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.is_open() || !self.watched.is_empty()
    }

    /// Makes EXEC fail, because a command was refused.
    pub(crate) fn spoil_if_open(&mut self) {
        if self.is_open() {
            self.is_spoiled = true;
        }
    }

    /// Makes the next EXEC fail, because a WATCH was refused.
    pub(crate) fn lose_watch(&mut self) {
        self.has_lost_watch = true;
    }

    pub(crate) fn commands(&self) -> &[Command] {
        self.queued.as_deref().unwrap_or_default()
    }

    /// Counts a command towards the transaction's limit, and towards the caller's memory.
    fn grow(&mut self, backend: &dyn Backend, command: &Command) -> Result<(), Failure> {
        self.sent_bytes += command.encoded.len();
        self.entries += command.words.len();

        let limit = backend.limits().redis_request_bytes();
        Failure::check_size(
            Reason::WriteSetTooLarge,
            "transaction",
            self.sent_bytes,
            limit,
        )?;

        let held_bytes = self.sent_bytes + self.entries * ENTRY_BYTES;
        backend.reserve(&mut self.reservation, held_bytes)
    }

    pub(crate) async fn queue(
        &mut self,
        session: &Session,
        command: &Command,
    ) -> Result<Reply, Error> {
        if command.changes_subscriptions()
            || matches!(command.spec.name, "auth" | "hello" | "client|reply")
        {
            return fail("Command not allowed inside a transaction");
        }

        // MOVED can only be returned now, since EXEC forwards the transaction to its shard.
        if session.is_cluster()
            && let Some(key) = command.keys().next()
        {
            let topology = &session.service.topology;
            topology
                .route(session.backend(), key, Routing::Redirect)
                .await?;
        }
        self.grow(session.backend(), command)?;

        // A slice would keep the socket's whole buffer.
        let copy = Command::decode(Bytes::copy_from_slice(&command.encoded))?;
        self.queued.get_or_insert_default().push(copy);
        Ok(Reply::status("QUEUED"))
    }

    /// `WATCH key [key ...]`
    pub(crate) async fn watch(
        &mut self,
        session: &Session,
        command: &Command,
    ) -> Result<Reply, Error> {
        let commands = std::slice::from_ref(command);
        let pending = session.prepare(commands, Routing::Redirect).await?;

        // The watch counts as lost until all its tokens are stored, which covers each early return.
        let had_lost_watch = self.has_lost_watch;
        self.has_lost_watch = true;
        self.grow(session.backend(), command)?;

        let Ok(result) = session.tenant.lanes.run_one(&pending).await else {
            return fail(
                "the connection is closing, so WATCH had no effect; reconnect, and start the \
                 transaction again",
            );
        };
        let tokens = match Reply::decode(&ReplyShape::default().reply(result)) {
            Some((Reply::Array(tokens), _)) => tokens,
            Some((refusal, _)) => return Ok(refusal),
            None => {
                return Err(Failure::bug("the reply to WATCH is malformed").into());
            }
        };

        for (key, token) in command.keys().zip(tokens) {
            let stored_key = names::stored(&session.prefix, key);
            let token = integer(&token.word().unwrap_or_default())?;
            // A key that is watched already keeps its token, so that a change since then counts.
            self.watched.entry(stored_key).or_insert(token);
        }
        self.has_lost_watch = had_lost_watch;
        Ok(Reply::OK)
    }

    /// Returns the unit for EXEC.
    pub(crate) async fn prepare(&self, session: &Session) -> Result<PendingUnit, Error> {
        if self.is_spoiled || self.has_lost_watch {
            return Err(Error::Reply(
                "EXECABORT Transaction discarded because of previous errors.".into(),
            ));
        }

        let mut pending = session.prepare(self.commands(), Routing::Forward).await?;
        for (key, token) in &self.watched {
            let watch = RedisWatch {
                key: key.clone(),
                token: *token,
            };
            pending.unit.watched.push(watch);
        }

        // The leader that has given out the tokens must run it, even if its commands name no key
        // there.
        if session.is_cluster()
            && let Some(key) = self.watched.keys().next()
        {
            let topology = &session.service.topology;
            pending.target.shard_id = topology
                .route(session.backend(), key, Routing::Forward)
                .await?;
            pending.key = key.clone();
        }
        Ok(pending)
    }
}
