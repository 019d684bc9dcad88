//! What a connection collects between WATCH, MULTI and EXEC.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::v1::RedisWatch;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::integer;
use cirrus_redis_commands::{Error, Reply, fail, names};

use crate::backend::Backend;
use crate::command::Command;
use crate::lanes::Pending;
use crate::pipeline::Shape;
use crate::session::Session;
use crate::socket::Closed;

/// What each word and each watched key counts as, besides its length.
const ENTRY_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct Transaction {
    /// `None` before MULTI.
    pub(crate) queued: Option<Vec<Command>>,
    /// Whether a command after MULTI was refused.
    pub(crate) is_spoiled: bool,
    /// Whether a WATCH has failed. A client that has not waited for its reply must not commit
    /// without it.
    pub(crate) has_lost_watch: bool,
    watched: BTreeMap<Bytes, i64>,
    sent_bytes: usize,
    entries: usize,
    reservation: Reservation,
}

impl Transaction {
    fn grow(&mut self, backend: &dyn Backend, command: &Command) -> Result<(), Failure> {
        self.sent_bytes += command.encoded.len();
        self.entries += command.words.len();
        let limit = backend.limits().write_set_bytes;
        if self.sent_bytes > limit {
            return Err(Failure::too_large(
                Reason::WriteSetTooLarge,
                "transaction",
                self.sent_bytes,
                limit,
            ));
        }
        backend.reserve(
            &mut self.reservation,
            self.sent_bytes + self.entries * ENTRY_BYTES,
        )
    }

    pub(crate) async fn queue(
        &mut self,
        session: &Session,
        command: &Command,
    ) -> Result<Reply, Error> {
        if command.spec.name.ends_with("subscribe")
            || matches!(command.spec.name, "auth" | "hello" | "client|reply")
        {
            return fail("Command not allowed inside a transaction");
        }
        let first = command.keys().next().filter(|_| session.is_cluster());
        if let Some(key) = first {
            session
                .service
                .topology
                .route(session.backend(), key, true)
                .await?;
        }
        self.grow(session.backend(), command)?;
        // A slice would keep the socket's whole buffer.
        self.queued
            .get_or_insert_default()
            .push(Command::decode(Bytes::copy_from_slice(&command.encoded))?);
        Ok(Reply::status("QUEUED"))
    }

    pub(crate) async fn watch(
        &mut self,
        session: &Session,
        command: &Command,
    ) -> Result<Reply, Error> {
        let (unit, shape) = session.unit(std::slice::from_ref(command), true).await?;
        let had_lost_watch = std::mem::replace(&mut self.has_lost_watch, true);
        self.grow(session.backend(), command)?;
        let result = session
            .tenant
            .lanes
            .run_one(&unit)
            .await
            .or_else(|Closed| fail("the node is stopping"))?;
        let (reply, _) = Reply::decode(&shape.reply(result))
            .ok_or_else(|| Failure::internal("the reply to WATCH is malformed"))?;
        let Reply::Array(tokens) = reply else {
            return Ok(reply);
        };
        for (key, token) in command.keys().zip(tokens) {
            self.watched
                .entry(names::stored(&session.prefix, key))
                .or_insert(integer(&token.word().unwrap_or_default())?);
        }
        self.has_lost_watch = had_lost_watch;
        Ok(Reply::OK)
    }

    /// Returns the unit for EXEC.
    pub(crate) async fn unit(&self, session: &Session) -> Result<(Pending, Shape), Error> {
        if self.is_spoiled || self.has_lost_watch {
            return Err(Error::Reply(
                "EXECABORT Transaction discarded because of previous errors.".into(),
            ));
        }
        let (mut pending, shape) = session
            .unit(self.queued.as_deref().unwrap_or_default(), false)
            .await?;
        pending.unit.watched = self
            .watched
            .iter()
            .map(|(key, token)| RedisWatch {
                key: key.clone(),
                token: *token,
            })
            .collect();
        // The leader that has given out the tokens must run it, even if its commands name no key
        // there.
        if let Some(key) = self.watched.keys().next().filter(|_| session.is_cluster()) {
            pending.target.1 = session
                .service
                .topology
                .route(session.backend(), key, false)
                .await?;
            pending.key = key.clone();
        }
        Ok((
            pending,
            Shape {
                is_transaction: true,
                ..shape
            },
        ))
    }
}
