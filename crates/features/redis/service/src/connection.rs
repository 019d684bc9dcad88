//! Serves one connection: decides where each command runs, and keeps the replies in order.
//!
//! Commands for a shard collect in the pipeline for as long as further ones have arrived already. A
//! command that this node answers first drains the pipeline, so that it sees what the earlier ones
//! have done. Suppose that these five arrive together:
//!
//! | command | [`Action`] | what happens | units in the pipeline afterwards |
//! | --- | --- | --- | --- |
//! | `SET a 1` | `SendToShard` | | SET |
//! | `NONSENSE` | | its error waits behind the SET | SET |
//! | `GET a` | `SendToShard` | | SET, GET |
//! | `SELECT 1` | `RunHere` | SET and GET run in one request, and then SELECT | |
//! | `GET b` | `SendToShard` | | GET |
//!
//! The input is then used up, so the last GET runs, and the five replies are written together.
//!
//! Invariants:
//! - Replies reach the socket in the order of their commands. Only an empty pipeline may be
//!   bypassed.
//! - The pipeline is empty while a command runs on this node, and while the client is blocked.
//! - The connection waits for input only once it has answered all complete requests.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use cirrus_gateway::drain::Phase;
use cirrus_platform::{Stream, requesters};
use cirrus_proto::v1::RedisResult;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::is;
use cirrus_redis_commands::{Error, Reply, fail};
use futures::FutureExt as _;
use tokio::time::Instant;

use crate::backend::{Backend, Login};
use crate::client::{Client, LastCommand};
use crate::cluster::Routing;
use crate::command::{Command, Request};
use crate::feeds::Feed;
use crate::handshake::Handshake;
use crate::lanes::PendingUnit;
use crate::metering::{measured, pause};
use crate::pipeline::{LocalReply, Pipeline, ReplyShape};
use crate::refusal::{BadRequest, BadRequestKind};
use crate::scripts::{CompiledScripts, NewScript};
use crate::service::Service;
use crate::session::Session;
use crate::socket::{Closed, Socket};
use crate::subscriptions::Subscriptions;
use crate::transaction::Transaction;
use crate::{
    blocking, client_commands, config, introspection, keyspace, pubsub, quorum, scripts, time,
};

/// After a command that has taken this long on this node, other tasks get the thread.
const SLOW_FROM: Duration = Duration::from_micros(100);

/// Serves a connection until it ends. `address` is the client's, for CLIENT LIST.
pub async fn serve(
    service: Arc<Service>,
    stream: Box<dyn Stream>,
    address: String,
    login: &dyn Login,
) {
    let stream = service.drain.track(stream);
    if stream.is_late() {
        return;
    }

    let until_answered = service.drain.hold();
    let mut client_id = None;
    let mut socket = Socket::new(
        stream,
        service.drain.watch(),
        service.settings.transfer_timeout,
    );

    // After RESET, the client logs in again, and keeps only its socket and its id.
    while let Ok(LoggedIn {
        backend,
        unanswered,
    }) = Box::pin(log_in(&mut socket, login)).await
    {
        socket.payer = Some(backend.clone());
        socket.unmute();

        let is_new = client_id.is_none();
        let id = *client_id.get_or_insert_with(|| service.next_client_id(&*backend));
        let client = Client::new(id, address.clone());
        let session = Session::new(service.clone(), backend, client);
        if is_new {
            session.tenant.counters.connections.fetch_add(1, Relaxed);
        }

        let mut connection = Connection::new(&mut socket, login, session);
        if connection.run(unanswered).await.is_err() {
            break;
        }
    }

    // If this fails, the client has left.
    let _ = socket.flush().await;
    drop(until_answered);
    socket.into_stream().close().await;
}

struct LoggedIn {
    backend: Arc<dyn Backend>,
    /// The request with which the client has logged in, if any. It has no reply yet.
    unanswered: Option<Request>,
}

/// Refuses requests until the client has logged in.
async fn log_in(socket: &mut Socket, login: &dyn Login) -> Result<LoggedIn, Closed> {
    socket.payer = None;
    socket.flush().await?;

    // Try a login without credentials only if the client does not begin by sending some. Otherwise,
    // each client with a password would cause a refusal in the audit log.
    if !socket.begins_with_credentials().await?
        && let Ok(backend) = login.log_in(None).await
    {
        return Ok(LoggedIn {
            backend,
            unanswered: None,
        });
    }

    loop {
        let request = match socket.next_request() {
            Ok(Some(request)) => request,
            Ok(None) => {
                socket.read(Phase::Closing).await?;
                continue;
            }
            Err(bad) => {
                socket.reply(&Reply::from(bad.error).to_bytes(false));
                return Err(Closed);
            }
        };

        match log_in_with(request, login).await {
            Ok(logged_in) => return Ok(logged_in),
            Err(error) => socket.reply(&Reply::from(error).to_bytes(false)),
        }
        socket.flush().await?;
    }
}

/// Tries the credentials in a request or, if it has none, those of the connection.
async fn log_in_with(request: Request, login: &dyn Login) -> Result<LoggedIn, Error> {
    let command = Command::new(request)?;
    let verified = Handshake::parse(&command)?.verify(login).await?;

    let backend = match verified {
        Some(backend) => backend,
        None => match login.log_in(None).await {
            Ok(backend) => backend,
            Err(failure) if failure.reason == Reason::Unauthenticated => {
                return Err(Error::Reply("NOAUTH Authentication required.".into()));
            }
            Err(failure) => return Err(failure.into()),
        },
    };
    Ok(LoggedIn {
        backend,
        unanswered: Some(command.into_request()),
    })
}

/// What a connection does with a command.
enum Action {
    /// Answers with an error, which does not spoil a transaction.
    Refuse(Error),
    BeginTransaction,
    /// Keeps it for EXEC.
    Queue,
    ExecuteTransaction,
    /// Runs it on this node.
    RunHere,
    SendToShard,
}

/// A connection's state from its login until RESET.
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
    /// Whether the client wants replies for the commands that are under way.
    awaits_replies: bool,
}

impl<'c> Connection<'c> {
    fn new(socket: &'c mut Socket, login: &'c dyn Login, session: Session) -> Self {
        let subscriptions = Subscriptions::new(session.tenant.clone(), session.client.clone());
        // RESET begins anew on the same connection.
        requesters::set_awaits_replies(true);
        Connection {
            socket,
            login,
            session,
            pipeline: Pipeline::default(),
            transaction: Transaction::default(),
            subscriptions,
            feeds: Vec::new(),
            is_reset: false,
            is_verified: false,
            awaits_replies: true,
        }
    }

    /// Serves requests, beginning with one that the login has left unanswered. Returns after RESET.
    async fn run(&mut self, mut unanswered: Option<Request>) -> Result<(), Closed> {
        while !self.is_reset {
            if self.socket.drain_watch.has_reached(Phase::Overdue) || requesters::all_have_left() {
                self.run_pipeline().await?;
                return Err(Closed);
            }

            let next = match unanswered.take() {
                Some(request) => Ok(Some(request)),
                None => self.socket.next_request(),
            };
            match next {
                Ok(Some(request)) => self.dispatch(request).await?,
                Ok(None) => self.wait().await?,
                Err(bad) => Box::pin(self.refuse(bad)).await?,
            }

            if self.pipeline.is_full() {
                self.is_verified = false;
                self.run_pipeline().await?;
            }

            // Yield now and then: commands that are answered at once never do, and could starve
            // other tasks.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Does the next step when no complete request is left in the input: runs the pipeline, or else
    /// flushes the output, or else waits for input or published messages.
    async fn wait(&mut self) -> Result<(), Closed> {
        self.is_verified = false;
        if !self.pipeline.is_empty() {
            return self.run_pipeline().await;
        }

        let client = &self.session.client;
        if !self.socket.output.is_empty() {
            return tokio::select! {
                biased;
                flushed = self.socket.flush() => flushed,
                () = client.killed.notified() => {
                    // The output may be partly sent. The last flush in `serve` would send it again
                    // from its start.
                    self.socket.output.clear();
                    Err(Closed)
                }
            };
        }

        let closes_at = if self.transaction.is_in_progress() {
            Phase::Overdue
        } else {
            Phase::Closing
        };
        let is_subscriber = !self.subscriptions.is_empty();
        let feeds = self.subscriptions.feed.as_mut_slice();
        let has_feed = !feeds.is_empty();
        tokio::select! {
            biased;
            () = client.killed.notified() => Err(Closed),
            read = self.socket.read(closes_at) => read,
            () = client.has_messages.notified(), if is_subscriber => {
                client.take_messages(&mut self.socket.output);
                Ok(())
            }
            // A subscriber must not miss messages without noticing.
            () = Feed::any_ended(feeds), if has_feed => Err(Closed),
        }
    }

    /// Runs the commands that have been collected, and adds their replies to the output.
    async fn run_pipeline(&mut self) -> Result<(), Closed> {
        self.pipeline
            .drain(&self.session.tenant.lanes, self.socket)
            .await
    }

    fn reply(&mut self, outcome: Result<Reply, Error>) {
        let reply = self.session.encode(outcome);
        self.pipeline.reply(self.socket, reply);
    }

    /// Answers the earlier commands, and ends the connection with an error.
    async fn close_with(&mut self, error: Error) -> Result<(), Closed> {
        self.reply(Err(error));
        self.run_pipeline().await?;
        Err(Closed)
    }

    async fn refuse(&mut self, bad: BadRequest) -> Result<(), Closed> {
        match bad.kind {
            BadRequestKind::Fatal => return self.close_with(bad.error).await,
            BadRequestKind::Skipped => self.transaction.spoil_if_open(),
            BadRequestKind::SkippedWatch => self.transaction.lose_watch(),
        }
        self.reply(Err(bad.error));
        Ok(())
    }

    async fn dispatch(&mut self, request: Request) -> Result<(), Closed> {
        let command = match self.accept(request) {
            Ok(command) => command,
            Err(error) => {
                self.transaction.spoil_if_open();
                self.reply(Err(error));
                return Ok(());
            }
        };

        if self.is_awaited(&command) != self.awaits_replies {
            Box::pin(self.switch_awaiting()).await?;
        }

        if !self.is_verified && !command.changes_login() {
            if let Some(failure) = self.session.backend().revocation() {
                return Box::pin(self.close_with(failure.into())).await;
            }
            self.session.tenant.forget_scripts_if_erased();
            self.is_verified = true;
        }

        // The rare paths are boxed, so that an idle connection stays small.
        match self.action_for(&command) {
            Action::Refuse(error) => self.reply(Err(error)),
            Action::BeginTransaction => {
                self.transaction.begin();
                self.session.client.details.lock().is_in_transaction = true;
                self.reply(Ok(Reply::OK));
            }
            Action::Queue => Box::pin(self.queue(&command)).await,
            Action::ExecuteTransaction => Box::pin(self.execute_transaction()).await?,
            Action::RunHere => Box::pin(self.run_here(&command)).await?,
            Action::SendToShard => {
                let commands = std::slice::from_ref(&command);
                match self.session.prepare(commands, Routing::Redirect).await {
                    Ok(pending) if command.spec.blocks => {
                        Box::pin(self.run_blocking(command, pending)).await?;
                    }
                    Ok(pending) => self.pipeline.push(pending, ReplyShape::default()),
                    Err(error) => self.reply(Err(error)),
                }
            }
        }
        Ok(())
    }

    /// Whether the client gives a command up by disconnecting. After CLIENT REPLY OFF or SKIP, it
    /// does not. But as in Redis, a blocking command takes no element for a client that is gone.
    fn is_awaited(&self, command: &Command) -> bool {
        // SKIP covers one command, which then is the first in the pipeline.
        let has_earlier_reply = !self.pipeline.is_empty();
        let is_muted = self.socket.muted_replies() > u64::from(has_earlier_reply);
        let wants_no_reply = is_muted || command.spec.name == "client|reply";
        command.spec.blocks || !wants_no_reply
    }

    /// Goes from awaited commands to others, or back. The two kinds never share a job.
    async fn switch_awaiting(&mut self) -> Result<(), Closed> {
        self.run_pipeline().await?;
        if requesters::all_have_left() {
            return Err(Closed);
        }

        self.awaits_replies = !self.awaits_replies;
        requesters::set_awaits_replies(self.awaits_replies);
        if requesters::all_have_left() {
            return Err(Closed);
        }
        Ok(())
    }

    /// Finds a request's command, notes it for CLIENT LIST, and checks that the client may send it
    /// now.
    fn accept(&self, request: Request) -> Result<Command, Error> {
        let command = Command::new(request)?;
        let name = command.spec.name;
        let last_command = LastCommand {
            name,
            received: Instant::now(),
        };
        self.session.client.details.lock().last_command = Some(last_command);
        self.session.tenant.counters.commands.fetch_add(1, Relaxed);

        if self.only_listens()
            && !command.changes_subscriptions()
            && !matches!(name, "ping" | "quit" | "reset")
        {
            return fail(format!(
                "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            ));
        }
        Ok(command)
    }

    /// Whether the client is a subscriber in RESP2, where a message looks like a reply.
    fn only_listens(&self) -> bool {
        !self.session.resp3 && !self.subscriptions.is_empty()
    }

    fn action_for(&self, command: &Command) -> Action {
        let refuse = |message: &str| Action::Refuse(Error::new(message));
        let name = command.spec.name;

        if self.transaction.is_open() {
            return match name {
                "multi" => refuse("MULTI calls can not be nested"),
                "watch" => refuse("WATCH inside MULTI is not allowed"),
                "exec" => Action::ExecuteTransaction,
                "discard" | "quit" | "reset" => Action::RunHere,
                _ => Action::Queue,
            };
        }

        match name {
            "multi" => Action::BeginTransaction,
            "exec" => refuse("EXEC without MULTI"),
            "discard" => refuse("DISCARD without MULTI"),
            "watch" | "quit" | "reset" => Action::RunHere,
            "time" if !time::may_ask_shard(&self.session) => Action::RunHere,
            _ if command.is_local() || keyspace::runs_here(&self.session, name) => Action::RunHere,
            _ => Action::SendToShard,
        }
    }

    /// Runs a blocking command, after all earlier ones.
    async fn run_blocking(&mut self, command: Command, pending: PendingUnit) -> Result<(), Closed> {
        let name = command.spec.name;
        // Its words would keep the socket's buffer for as long as the client waits.
        drop(command);
        self.run_pipeline().await?;

        blocking::run(&self.session, self.socket, name, pending, &mut self.feeds).await?;
        self.socket.flush_if_full().await
    }

    async fn queue(&mut self, command: &Command) {
        let outcome = self.transaction.queue(&self.session, command).await;
        if outcome.is_err() {
            self.transaction.spoil_if_open();
        }
        self.reply(outcome);
    }

    /// `EXEC`
    async fn execute_transaction(&mut self) -> Result<(), Closed> {
        let transaction = std::mem::take(&mut self.transaction);
        self.session.client.details.lock().is_in_transaction = false;
        let mut pending = match transaction.prepare(&self.session).await {
            Ok(pending) => pending,
            Err(error) => {
                self.reply(Err(error));
                return Ok(());
            }
        };

        let mut shape = ReplyShape {
            is_transaction: true,
            local_replies: Vec::new(),
        };

        let commands = transaction.commands();
        let needs_node =
            |command: &Command| command.is_local() || command.spec.name == "script|load";
        if !commands.iter().any(needs_node) {
            self.pipeline.push(pending, shape);
            return Ok(());
        }

        // The shard goes first, since an aborted transaction must have no effect on this node
        // either.
        if let Some(work) = &mut pending.peer_work {
            work.skip_new_scripts();
        }
        self.run_pipeline().await?;
        let compiled = CompiledScripts::new(&self.session.tenant);
        let result = self.session.tenant.lanes.run_one(&pending).await?;
        if !result.is_aborted {
            self.answer_local_commands(commands, &result, compiled, &mut shape)
                .await;
        }

        let lanes = &self.session.tenant.lanes;
        shape.send(result, &pending, lanes, self.socket).await
    }

    /// Runs a transaction's local commands, and adds their replies to its shape. Once these exceed
    /// the limit for a reply, the remaining commands get an error instead.
    ///
    /// Scripts enter the cache in their order among these commands.
    async fn answer_local_commands(
        &mut self,
        commands: &[Command],
        result: &RedisResult,
        mut compiled: CompiledScripts,
        shape: &mut ReplyShape,
    ) {
        let mut reply_bytes = 0;
        for (index, command) in commands.iter().enumerate() {
            if scripts::has_compiled(result, index) {
                let new = NewScript::of_command(index, command);
                let kept = compiled.keep(&self.session.tenant, &new);
                if let Err(error) = kept {
                    let reply = self.session.encode(Err(error));
                    shape.local_replies.push(LocalReply { index, reply });
                }
                tokio::task::consume_budget().await;
            }
            if !command.is_local() {
                continue;
            }

            // The command may be a flush, after which no earlier script may be sent.
            compiled.spread(&self.session.tenant).await;

            let backend = self.session.tenant.backend.clone();
            let limit = backend.limits().call_reply_bytes;
            let reply = if reply_bytes > limit {
                let failure =
                    Failure::too_large(Reason::ResultTooLarge, "reply", reply_bytes, limit);
                self.session.encode(Err(failure.into()))
            } else {
                measured(&*backend, self.encoded_answer(command)).await
            };

            reply_bytes += reply.len();
            shape.local_replies.push(LocalReply { index, reply });
            pause(&*backend).await;
        }
        compiled.spread(&self.session.tenant).await;
    }

    /// Runs a command on this node, after all earlier ones.
    async fn run_here(&mut self, command: &Command) -> Result<(), Closed> {
        self.run_pipeline().await?;

        if let Err(error) = quorum::check_health(&self.session, command) {
            self.reply(Err(error));
            return Ok(());
        }

        // WATCH is counted by the shard that it asks.
        if !command.changes_login()
            && command.spec.name != "watch"
            && let Err(failure) = self.admit().await?
        {
            if command.affects_later_commands() || failure.reason == Reason::Unauthenticated {
                return self.close_with(failure.into()).await;
            }
            self.reply(Err(failure.into()));
            return Ok(());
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
    /// The inner error refuses the command.
    async fn admit(&mut self) -> Result<Result<(), Failure>, Closed> {
        let backend = self.session.tenant.backend.clone();
        let mut admission = backend.admit();
        let admitted = match (&mut admission).now_or_never() {
            Some(admitted) => admitted,
            None => {
                // The replies to earlier commands need not wait for this one.
                self.socket.flush().await?;
                tokio::select! {
                    biased;
                    admitted = admission => admitted,
                    closed = self.socket.closed_with_backpressure() => return Err(closed),
                    () = self.session.client.killed.notified() => return Err(Closed),
                }
            }
        };
        Ok(admitted)
    }

    async fn run_admitted(&mut self, command: &Command) -> Result<(), Closed> {
        debug_assert!(
            self.pipeline.is_empty(),
            "a local command must follow all earlier ones"
        );

        if command.changes_subscriptions() {
            return self.change_subscriptions(command).await;
        }

        let reply = self.encoded_answer(command).await;
        self.pipeline.reply(self.socket, reply);
        if command.spec.name == "quit" {
            return Err(Closed);
        }
        Ok(())
    }

    /// `SUBSCRIBE`, `UNSUBSCRIBE` and their relatives, which have a confirmation for each name in
    /// place of one reply.
    async fn change_subscriptions(&mut self, command: &Command) -> Result<(), Closed> {
        let changed = tokio::select! {
            biased;
            changed = self.subscriptions.change(command, &self.session.prefix) => changed,
            // A stopping node opens no feeds, so the client must subscribe elsewhere.
            () = self.socket.drain_watch.reached(Phase::Closing) => return Err(Closed),
        };
        let confirmations = match changed {
            Ok(confirmations) => confirmations,
            Err(error) => {
                self.reply(Err(error));
                return Ok(());
            }
        };

        // No message may follow the confirmation that its subscription has ended.
        if command.unsubscribes() {
            self.session.client.take_messages(&mut self.socket.output);
        }
        for confirmation in &confirmations {
            confirmation.encode(self.session.resp3, &mut self.socket.output);
        }
        Ok(())
    }

    async fn encoded_answer(&mut self, command: &Command) -> Bytes {
        // HELLO is answered in the version that it has chosen, so this order matters.
        let outcome = self.answer(command).await;
        self.session.encode(outcome)
    }

    /// Runs a command that this node answers with one reply.
    async fn answer(&mut self, command: &Command) -> Result<Reply, Error> {
        let full_name = command.spec.name;
        let (name, subcommand) = full_name.split_once('|').unwrap_or((full_name, ""));
        let arguments = command.arguments();
        let session = &self.session;
        let tenant = &session.tenant;

        match name {
            "ping" => self.ping(arguments),
            "echo" => Ok(Reply::from(&arguments[0])),
            "time" => Ok(session.service.time.reply(session.backend().now_ms())),
            "select" => self.session.select(&arguments[0]),
            "auth" | "hello" => self.shake_hands(command).await,
            "reset" => {
                self.is_reset = true;
                self.socket.unmute();
                Ok(Reply::status("RESET"))
            }

            "watch" => self.transaction.watch(session, command).await,
            "unwatch" | "discard" | "quit" => {
                self.transaction = Transaction::default();
                session.client.details.lock().is_in_transaction = false;
                Ok(Reply::OK)
            }

            "client" if subcommand == "info" => Ok(self.client_info(command)),
            "client" if subcommand == "reply" => self.set_reply_mode(&arguments[0]),
            "client" => client_commands::run(session, subcommand, arguments).await,
            "config" if subcommand == "get" => {
                let databases = keyspace::all_prefixes(session).len();
                config::get(tenant, arguments, databases).await
            }
            "config" => config::set(tenant, arguments).await,
            "script" if subcommand == "exists" => Ok(scripts::exist(tenant, arguments).await),
            "script" => scripts::flush(tenant, arguments).await,

            "role" => Ok(introspection::role()),
            "wait" => introspection::wait(session, arguments).await,
            "command" => introspection::command(subcommand, arguments),
            "info" => introspection::info(session, arguments).await,
            "pubsub" => pubsub::describe(session, command).await,
            _ if keyspace::runs_here(session, name) => keyspace::run(session, command).await,

            // Only the commands of the group "cluster" are left.
            _ if session.is_cluster() => {
                let topology = &session.service.topology;
                topology.describe(session.backend(), command).await
            }
            _ => fail("This instance has cluster support disabled"),
        }
    }

    /// `PING [message]`
    fn ping(&self, arguments: &[Bytes]) -> Result<Reply, Error> {
        if arguments.len() > 1 {
            return Err(Error::arity("ping"));
        }

        let message = arguments.first().cloned();
        if self.only_listens() {
            return Ok(Reply::pair("pong", message.unwrap_or_default()));
        }
        Ok(message.map_or(Reply::status("PONG"), Reply::Bulk))
    }

    /// `CLIENT INFO`: the line of CLIENT LIST, and the buffers, which only the connection itself
    /// can measure. redis-py 5 fails without these fields.
    fn client_info(&self, command: &Command) -> Reply {
        let line = self.session.client.describe();
        let argument_bytes = command.words.iter().map(Bytes::len).sum();
        let buffers = self.socket.describe_buffers(argument_bytes);
        // No command is queued while this one runs.
        Reply::text(&format!("{} multi=-1 {buffers}\n", line.trim_end()))
    }

    /// `CLIENT REPLY ON | OFF | SKIP`
    fn set_reply_mode(&mut self, mode: &[u8]) -> Result<Reply, Error> {
        if is(mode, "on") {
            self.socket.unmute();
        } else if is(mode, "off") {
            self.socket.mute();
        } else if is(mode, "skip") {
            // This command's own reply, and that of the next one.
            self.socket.skip_replies(2);
        } else {
            return Err(Error::SYNTAX);
        }
        Ok(Reply::OK)
    }

    /// `AUTH` and `HELLO`
    async fn shake_hands(&mut self, command: &Command) -> Result<Reply, Error> {
        let handshake = Handshake::parse(command)?;
        let verified = handshake.verify(self.login).await?;
        // A new session begins in RESP2, so the current version is read first.
        let resp3 = handshake.resp3.unwrap_or(self.session.resp3);

        if let Some(backend) = verified
            && backend.caller() != self.session.backend().caller()
        {
            self.change_caller(backend)?;
        }
        self.session.set_resp3(resp3);
        if let Some(name) = handshake.client_name {
            self.session.client.details.lock().name = name;
        }

        if command.spec.name == "auth" {
            Ok(Reply::OK)
        } else {
            Ok(introspection::hello(&self.session))
        }
    }

    /// Moves the connection to another caller's tenant.
    fn change_caller(&mut self, backend: Arc<dyn Backend>) -> Result<(), Error> {
        if !self.subscriptions.is_empty() {
            return fail(
                "cannot change credentials while the connection has subscriptions; unsubscribe \
                 first",
            );
        }

        self.socket.payer = Some(backend.clone());
        let old = &self.session;
        let mut session = Session::new(old.service.clone(), backend, old.client.clone());
        // The selected database stays, unless the two callers see different keyspaces.
        if session.backend().caller().only_user == old.backend().caller().only_user {
            session.prefix = old.prefix.clone();
        }

        self.subscriptions = Subscriptions::new(session.tenant.clone(), session.client.clone());
        self.session = session;
        self.feeds = Vec::new();
        self.is_verified = false;
        Ok(())
    }
}
