//! Serves one connection: decides where each command runs, and keeps the replies in order.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::Stream;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::{Words, flush_mode, is};
use cirrus_redis_commands::{Error, Kind, Reply, fail};
use futures::FutureExt as _;
use tokio::time::Instant;

use crate::backend::{Backend, Login};
use crate::client::Client;
use crate::command::Command;
use crate::feeds::Feed;
use crate::handshake::Handshake;
use crate::metering::{measured, pause};
use crate::pipeline::Pipeline;
use crate::script_cache::ScriptCache;
use crate::service::Service;
use crate::session::Session;
use crate::socket::{Closed, Socket};
use crate::subscriptions::Subscriptions;
use crate::transaction::Transaction;
use crate::{blocking, client_commands, introspection, keyspace};

/// After a command that has taken this long on this node, other tasks get the thread.
const SLOW_FROM: Duration = Duration::from_micros(100);

struct Connection<'c> {
    socket: &'c mut Socket,
    login: &'c dyn Login,
    session: Session,
    pipeline: Pipeline,
    transaction: Transaction,
    subscriptions: Subscriptions,
    /// Those of the last blocking command.
    feeds: Vec<Feed>,
    is_reset: bool,
    /// Whether the credentials were checked since the connection last waited. Commands that arrive
    /// together share a check.
    is_verified: bool,
}

/// Serves a connection until it ends. `address` is the client's, for CLIENT LIST.
pub async fn serve(
    service: Arc<Service>,
    stream: Box<dyn Stream>,
    address: String,
    login: &dyn Login,
) {
    let id = service.connections.fetch_add(1, Relaxed) + 1;
    let mut socket = Socket::new(stream, service.settings.transfer_timeout);
    while let Ok((backend, first)) = Box::pin(log_in(&mut socket, login)).await {
        socket.payer = Some(backend.clone());
        socket.muted = 0;
        let session = Session::new(service.clone(), backend, Client::new(id, address.clone()));
        let subscriptions = Subscriptions::new(session.tenant.clone(), session.client.clone());
        let (pipeline, transaction, feeds) = Default::default();
        let mut connection = Connection {
            socket: &mut socket,
            login,
            session,
            pipeline,
            transaction,
            subscriptions,
            feeds,
            is_reset: false,
            is_verified: false,
        };
        if connection.run(first).await.is_err() {
            break;
        }
    }
    // If this fails, the client has left.
    let _ = socket.flush().await;
}

/// If the client has logged in with a command, also returns that, since it has no reply yet.
async fn log_in(
    socket: &mut Socket,
    login: &dyn Login,
) -> Result<(Arc<dyn Backend>, Option<Command>), Closed> {
    socket.payer = None;
    socket.flush().await?;
    // Trying without credentials first would put a refusal into the audit log for each client that
    // has some.
    if !socket.begins_with_credentials().await?
        && let Ok(backend) = login.log_in(None).await
    {
        return Ok((backend, None));
    }
    loop {
        let next = socket
            .next()
            .map_err(|malformed| socket.reply(&Reply::from(malformed).to_bytes(false)))
            .or(Err(Closed))?;
        let Some(request) = next else {
            socket.read().await?;
            continue;
        };
        let attempt = async {
            let command = Command::new(request)?;
            match Handshake::read(&command, login).await?.backend {
                Some(backend) => Ok((backend, Some(command))),
                None => login
                    .log_in(None)
                    .await
                    .map(|backend| (backend, Some(command)))
                    .map_err(|failure| match failure.reason {
                        Reason::Unauthenticated => {
                            Error::Reply("NOAUTH Authentication required.".into())
                        }
                        _ => failure.into(),
                    }),
            }
        };
        match attempt.await {
            Ok(logged_in) => return Ok(logged_in),
            Err(error) => socket.reply(&Reply::from(error).to_bytes(false)),
        }
        socket.flush().await?;
    }
}

/// Whether a command replaces or ends the login, which a client may do even after its credentials
/// have expired.
fn changes_login(command: &Command) -> bool {
    match command.spec.name {
        "auth" | "reset" | "quit" => true,
        // HELLO version [AUTH name password] [SETNAME name], with the options in any order.
        "hello" => command
            .words
            .iter()
            .skip(2)
            .step_by(2)
            .any(|option| option.eq_ignore_ascii_case(b"auth")),
        _ => false,
    }
}

impl Connection<'_> {
    /// Returns after RESET.
    async fn run(&mut self, first: Option<Command>) -> Result<(), Closed> {
        let mut first = first.map(|command| (command.encoded, command.words));
        while !self.is_reset {
            match first
                .take()
                .map_or_else(|| self.socket.next(), |request| Ok(Some(request)))
            {
                Ok(Some(request)) => self.dispatch(request).await?,
                Ok(None) => self.wait().await?,
                Err(malformed) => return self.close_with(malformed).await,
            }
            if self.pipeline.is_full() {
                self.is_verified = false;
                self.drain().await?;
            }
            // Commands that are answered at once never wait.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Answers what has arrived. If there was nothing to answer, waits for more.
    async fn wait(&mut self) -> Result<(), Closed> {
        self.is_verified = false;
        if !self.pipeline.is_empty() {
            return self.drain().await;
        }
        if !self.socket.output.is_empty() {
            return tokio::select! {
                biased;
                flushed = self.socket.flush() => flushed,
                () = self.session.client.killed.notified() => {
                    self.socket.output.clear();
                    Err(Closed)
                }
            };
        }
        let client = &self.session.client;
        tokio::select! {
            biased;
            () = client.killed.notified() => return Err(Closed),
            read = self.socket.read() => read?,
            () = client.has_messages.notified(), if !self.subscriptions.is_empty() => client.take_messages(&mut self.socket.output),
            () = Feed::any_ended(self.subscriptions.feed.as_mut_slice()), if self.subscriptions.feed.is_some() => return Err(Closed),
        }
        Ok(())
    }

    async fn drain(&mut self) -> Result<(), Closed> {
        self.pipeline
            .drain(&self.session.tenant.lanes, self.socket)
            .await
    }

    fn reply(&mut self, outcome: Result<Reply, Error>) {
        self.pipeline
            .reply(self.socket, self.session.encode(outcome));
    }

    /// Answers the earlier commands, and ends the connection with an error.
    async fn close_with(&mut self, error: Error) -> Result<(), Closed> {
        self.reply(Err(error));
        self.drain().await.and(Err(Closed))
    }

    fn check(&self, request: (Bytes, Vec<Bytes>)) -> Result<Command, Error> {
        let command = Command::new(request)?;
        let name = command.spec.name;
        self.session.client.details.lock().last_command = Some((name, Instant::now()));
        if self.only_listens()
            && !name.ends_with("subscribe")
            && !matches!(name, "ping" | "quit" | "reset")
        {
            return fail(format!(
                "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            ));
        }
        Ok(command)
    }

    fn only_listens(&self) -> bool {
        !self.session.resp3 && !self.subscriptions.is_empty()
    }

    async fn dispatch(&mut self, request: (Bytes, Vec<Bytes>)) -> Result<(), Closed> {
        let is_queueing = self.transaction.queued.is_some();
        let command = match self.check(request) {
            Ok(command) => command,
            Err(error) => {
                self.transaction.is_spoiled |= is_queueing;
                self.reply(Err(error));
                return Ok(());
            }
        };

        if !self.is_verified && !changes_login(&command) {
            if let Some(failure) = self.session.backend().revocation() {
                return Box::pin(self.close_with(failure.into())).await;
            }
            self.session.tenant.forget_scripts_if_erased();
            self.is_verified = true;
        }

        // The rare paths are boxed, so that an idle connection stays small.
        let outcome = match (command.spec.name, is_queueing) {
            ("multi", true) => fail("MULTI calls can not be nested"),
            ("watch", true) => fail("WATCH inside MULTI is not allowed"),
            (name @ ("exec" | "discard"), false) => {
                fail(format!("{} without MULTI", name.to_uppercase()))
            }
            ("multi", false) => {
                self.transaction.queued = Some(Vec::new());
                Ok(Reply::OK)
            }
            ("exec", true) => return Box::pin(self.exec()).await,
            ("quit" | "reset" | "discard" | "watch", _) => {
                return Box::pin(self.run_here(&command)).await;
            }
            (_, true) => Box::pin(self.transaction.queue(&self.session, &command))
                .await
                .inspect_err(|_| self.transaction.is_spoiled = true),
            (name, _)
                if command.spec.kind == Kind::Local || keyspace::runs_here(&self.session, name) =>
            {
                return Box::pin(self.run_here(&command)).await;
            }
            (name, _) => match self
                .session
                .unit(std::slice::from_ref(&command), true)
                .await
            {
                Ok((unit, _)) if command.spec.blocks => {
                    drop(command);
                    self.drain().await?;
                    let reply = Box::pin(blocking::run(
                        &self.session,
                        self.socket,
                        unit,
                        name == "xread",
                        &mut self.feeds,
                    ))
                    .await?;
                    self.pipeline.reply(self.socket, reply);
                    return Ok(());
                }
                Ok((unit, shape)) => {
                    self.pipeline.push(unit, shape);
                    return Ok(());
                }
                Err(error) => Err(error),
            },
        };
        self.reply(outcome);
        Ok(())
    }

    async fn exec(&mut self) -> Result<(), Closed> {
        let transaction = std::mem::take(&mut self.transaction);
        let own = Vec::from_iter(
            transaction
                .queued
                .iter()
                .flatten()
                .enumerate()
                .filter(|(_, command)| command.spec.kind == Kind::Local),
        );
        match transaction.unit(&self.session).await {
            Err(error) => self.reply(Err(error)),
            Ok((unit, shape)) if own.is_empty() => self.pipeline.push(unit, shape),
            Ok((unit, mut shape)) => {
                self.drain().await?;
                let result = self.session.tenant.lanes.run_one(&unit).await?;
                let mut bytes = 0;
                for (index, command) in if result.is_aborted { Vec::new() } else { own } {
                    let backend = self.session.tenant.backend.clone();
                    let limit = backend.limits().call_reply_bytes;
                    let reply = if bytes > limit {
                        self.session.encode(Err(Failure::too_large(
                            Reason::ResultTooLarge,
                            "reply",
                            bytes,
                            limit,
                        )
                        .into()))
                    } else {
                        measured(&*backend, self.encoded_answer(command)).await
                    };
                    bytes += reply.len();
                    shape.own_replies.push((index, reply));
                    pause(&*backend).await;
                }
                self.pipeline.reply(self.socket, shape.reply(result));
            }
        }
        Ok(())
    }

    /// Runs a command on this node, after all earlier ones.
    async fn run_here(&mut self, command: &Command) -> Result<(), Closed> {
        self.drain().await?;
        // WATCH is counted by the shard that it asks.
        if !changes_login(command) && command.spec.name != "watch" {
            self.admit().await?;
        }

        let backend = self.session.tenant.backend.clone();
        let began = Instant::now();
        measured(&*backend, self.run_admitted(command)).await?;
        if began.elapsed() >= SLOW_FROM {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Waits until the caller's share and quota allow a command, unless the connection ends first.
    async fn admit(&mut self) -> Result<(), Closed> {
        let backend = self.session.tenant.backend.clone();
        let mut admission = backend.admit();
        let admitted = match (&mut admission).now_or_never() {
            Some(admitted) => admitted,
            None => {
                self.socket.flush().await?;
                tokio::select! {
                    biased;
                    admitted = admission => admitted,
                    closed = self.socket.closed_with_backpressure() => return Err(closed),
                    () = self.session.client.killed.notified() => return Err(Closed),
                }
            }
        };
        match admitted {
            Ok(()) => Ok(()),
            // The commands that follow may rely on this one, as on a SELECT.
            Err(failure) => self.close_with(failure.into()).await,
        }
    }

    async fn run_admitted(&mut self, command: &Command) -> Result<(), Closed> {
        if !command.spec.name.ends_with("subscribe") {
            let reply = self.encoded_answer(command).await;
            self.pipeline.reply(self.socket, reply);
            return if command.spec.name == "quit" {
                Err(Closed)
            } else {
                Ok(())
            };
        }
        match self
            .subscriptions
            .change(command, &self.session.prefix)
            .await
        {
            Ok(confirmations) => {
                if command.spec.name.contains("unsub") {
                    self.session.client.take_messages(&mut self.socket.output);
                }
                confirmations
                    .iter()
                    .for_each(|one| one.encode(self.session.resp3, &mut self.socket.output));
            }
            Err(error) => self.reply(Err(error)),
        }
        Ok(())
    }

    async fn encoded_answer(&mut self, command: &Command) -> Bytes {
        let outcome = self.answer(command).await;
        self.session.encode(outcome)
    }

    async fn answer(&mut self, command: &Command) -> Result<Reply, Error> {
        let (name, subcommand) = command
            .spec
            .name
            .split_once('|')
            .unwrap_or((command.spec.name, ""));
        let words = &command.words[if subcommand.is_empty() { 1 } else { 2 }..];
        let session = &self.session;
        match (name, subcommand) {
            ("ping", _) if words.len() > 1 => Err(Error::arity(name)),
            ("ping", _) if self.only_listens() => Ok(Reply::pair(
                "pong",
                words.first().cloned().unwrap_or_default(),
            )),
            ("ping" | "echo", _) => Ok(words.first().map_or(Reply::status("PONG"), Reply::from)),
            ("time", _) => Ok(Reply::time(session.backend().now_ms())),
            ("role", _) => Ok(Reply::Array(vec![
                "master".into(),
                Reply::Integer(0),
                Reply::EMPTY,
            ])),
            ("select", _) => self.session.select(&words[0]),
            ("auth" | "hello", _) => self.shake_hands(command).await,
            ("watch", _) => self.transaction.watch(session, command).await,
            ("unwatch" | "discard" | "quit", _) => {
                self.transaction = Transaction::default();
                Ok(Reply::OK)
            }
            ("reset", _) => {
                self.is_reset = true;
                self.socket.muted = 0;
                Ok(Reply::status("RESET"))
            }
            ("client", "reply") => {
                let modes = [
                    ("on", 0),
                    ("off", u64::MAX),
                    ("skip", self.socket.muted.max(2)),
                ];
                self.socket.muted = modes
                    .into_iter()
                    .find(|(mode, _)| is(&words[0], mode))
                    .ok_or(Error::SYNTAX)?
                    .1;
                Ok(Reply::OK)
            }
            ("client", _) => client_commands::run(session, subcommand, words),
            ("command", _) => introspection::command(subcommand, words),
            ("info", _) => introspection::info(session, words).await,
            ("config", "get") => session.tenant.config.lock().get(words),
            ("config", _) => session.tenant.config.lock().set(Words(words)),
            ("pubsub", _) => {
                session
                    .tenant
                    .channels
                    .describe(session.backend(), command)
                    .await
            }
            ("script", "exists") => {
                Ok(Reply::array(words.iter().map(|sha1| {
                    session.tenant.scripts.lock().get(sha1).is_some()
                })))
            }
            ("script", _) => {
                flush_mode(words)
                    .or_else(|_| fail("SCRIPT FLUSH only support SYNC|ASYNC option"))?;
                *session.tenant.scripts.lock() = ScriptCache::default();
                Ok(Reply::OK)
            }
            _ if keyspace::runs_here(session, name) => keyspace::run(session, command).await,
            _ if session.is_cluster() => {
                session
                    .service
                    .topology
                    .describe(session.backend(), command)
                    .await
            }
            _ => fail("This instance has cluster support disabled"),
        }
    }

    async fn shake_hands(&mut self, command: &Command) -> Result<Reply, Error> {
        let Handshake {
            backend,
            resp3,
            name,
        } = Handshake::read(command, self.login).await?;
        let resp3 = resp3.unwrap_or(self.session.resp3);
        if let Some(backend) = backend.filter(|new| new.caller() != self.session.backend().caller())
        {
            if !self.subscriptions.is_empty() {
                return fail("a subscriber cannot change its credentials");
            }
            self.socket.payer = Some(backend.clone());
            let mut session = Session::new(
                self.session.service.clone(),
                backend,
                self.session.client.clone(),
            );
            if session.backend().caller().only_user == self.session.backend().caller().only_user {
                session.prefix = self.session.prefix.clone();
            }
            self.subscriptions = Subscriptions::new(session.tenant.clone(), session.client.clone());
            self.session = session;
            self.feeds = Vec::new();
            self.is_verified = false;
        }
        self.session.set_resp3(resp3);
        name.into_iter()
            .for_each(|name| self.session.client.details.lock().name = name);
        Ok(if command.spec.name == "auth" {
            Reply::OK
        } else {
            introspection::hello(&self.session)
        })
    }
}
