//! Serves one connection, a command at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use cirrus_gateway::{Session, Transport};
use cirrus_platform::Stream;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode, ItemOutcome, ItemStatus};
use cirrus_proto::{Failure, Reason};
use futures::future::join_all;

use crate::reply;
use crate::request::{self, Request, Style};
use crate::service::Service;
use crate::socket::{End, Socket};
use crate::statistics::VERSION;
use crate::store::{Access, Store};

/// Number of a get's keys that are read at once.
const READS_AT_ONCE: usize = 8;

struct Connection<'s> {
    service: &'s Service,
    socket: Socket<'s>,
    /// Whether the current command has `noreply`.
    is_silent: bool,
    /// Whether the client has asked with `verbosity` that its errors be logged.
    is_verbose: bool,
}

/// A command as it has arrived.
struct Received {
    /// Empty if it was skipped.
    line: Vec<u8>,
    /// Empty if the command has none. An error tells why the value or the line was skipped.
    value: Result<Bytes, Failure>,
}

/// Serves a connection until it ends.
pub async fn serve(service: &Service, stream: Box<dyn Stream>, transport: &dyn Transport) {
    let drain = service.gateway.drain();
    let stream = drain.track(stream);
    if stream.is_late() {
        return;
    }

    let until_answered = drain.hold();
    service.statistics.opened.fetch_add(1, Relaxed);
    let mut connection = Connection {
        service,
        socket: Socket::new(service, stream),
        is_silent: false,
        is_verbose: false,
    };
    if let Err(End::With(line)) = connection.run(transport).await {
        connection.socket.push(line);
    }
    // If this fails, the client has left.
    let _ = connection.socket.flush().await;
    service.statistics.closed.fetch_add(1, Relaxed);

    drop(until_answered);
    connection.socket.into_stream().close().await;
}

impl<'s> Connection<'s> {
    async fn run(&mut self, transport: &dyn Transport) -> Result<(), End> {
        let store = self.authenticate(transport).await?;
        loop {
            // Yield now and then: commands that are answered at once never do, and could starve
            // other tasks.
            tokio::task::consume_budget().await;
            let Received { line, value } = self.read().await?;
            match value {
                Ok(value) => self.dispatch(&store, &line, value).await?,
                Err(refusal) => Box::pin(self.answer_skipped(&store, &line, refusal)).await?,
            }
            self.socket.flush_if_full().await?;
        }
    }

    async fn dispatch(&mut self, store: &Store<'_>, line: &[u8], value: Bytes) -> Result<(), End> {
        let request = request::parse(line, value);

        // The gateway checks and counts the commands that reach items. All others but `quit` are
        // admitted here, even malformed ones.
        let skips_admission = matches!(
            request,
            Ok(Request::Get { .. } | Request::Item(..) | Request::Quit)
        );
        if !skips_admission && let Err(failure) = store.admit().await {
            return self.fail(&failure);
        }

        match request {
            Ok(request) => self.answer(store, request).await?,
            Err(malformed) => self.refuse(malformed),
        }
        Ok(())
    }

    async fn answer_skipped(
        &mut self,
        store: &Store<'_>,
        line: &[u8],
        refusal: Failure,
    ) -> Result<(), End> {
        if let Err(failure) = store.admit().await {
            return self.fail(&failure);
        }

        let failure = match request::parse(line, Bytes::new()) {
            Ok(Request::Item(item, _)) => store.refuse(&item, refusal).await,
            _ => refusal,
        };
        self.fail(&failure)
    }

    async fn read(&mut self) -> Result<Received, End> {
        let line = match self.socket.line().await? {
            Ok(line) => line,
            Err(refusal) => {
                self.is_silent = false;
                return Ok(Received {
                    line: Vec::new(),
                    value: Err(refusal),
                });
            }
        };
        self.is_silent = request::is_silent(&line);

        let length = request::value_bytes(&line).map_err(|error| End::With(error.to_owned()))?;
        let value = match length {
            Some(bytes) => self.socket.value(bytes).await?,
            None => Ok(Bytes::new()),
        };
        Ok(Received { line, value })
    }

    async fn authenticate(&mut self, transport: &dyn Transport) -> Result<Store<'s>, End> {
        let session = Arc::new(self.log_in(transport).await?);
        self.socket.session = Some(session.clone());
        Ok(Store::new(self.service, session))
    }

    /// As in memcached, a client that must log in sends its credentials as the value of a `set`.
    async fn log_in(&mut self, transport: &dyn Transport) -> Result<Session, End> {
        let sessions = &self.service.sessions;
        // Try a login without a secret only if it can succeed. Otherwise, each client with a
        // password would cause a refusal in the audit log.
        if !sessions.needs_secret(transport) {
            match sessions.log_in(transport, None).await {
                Err(failure) if failure.reason == Reason::Unauthenticated => {}
                outcome => return Ok(outcome?),
            }
        }

        let Received { line, value } = self.read().await?;
        if !line.starts_with(b"set ") {
            // The client sends no credentials. Attempt the login anyway, so that the refusal
            // reaches the client and the audit log.
            sessions.log_in(transport, None).await?;
            return Err(End::Closed);
        }

        let secret = value?;
        let mut words = secret.splitn(2, |byte| *byte == b' ');
        let account = words.next().unwrap_or_default();
        let password = words.next().unwrap_or_default();
        let session = sessions
            .log_in(transport, Some([account, password]))
            .await?;
        self.reply("STORED");
        Ok(session)
    }

    async fn answer(&mut self, store: &Store<'_>, request: Request<'_>) -> Result<(), End> {
        match request {
            Request::Get {
                keys,
                with_cas,
                exptime,
            } => self.get(store, keys, with_cas, exptime).await?,
            Request::Item(item, style) => {
                let mode = item.mode();
                let access = Access::of(&item);
                self.count_set(mode);
                match store.run(*item).await {
                    Ok(outcome) => self.reply_with_item(mode, access, &style, &outcome)?,
                    Err(failure) => self.fail(&failure)?,
                }
            }
            Request::Flush => match store.flush().await {
                Ok(()) => self.reply("OK"),
                Err(failure) => self.fail(&failure)?,
            },
            Request::Stats => {
                let now_ms = self.service.gateway.now_ms();
                self.reply(self.service.statistics.report(now_ms));
            }
            Request::Version => self.reply(format!("VERSION {VERSION}")),
            Request::Verbosity(level) => {
                self.is_verbose = level > 0;
                self.reply("OK");
            }
            Request::NoOperation => self.reply("MN"),
            Request::Quit => return Err(End::Closed),
        }
        Ok(())
    }

    fn reply_with_item(
        &mut self,
        mode: ItemMode,
        access: Access,
        style: &Style<'_>,
        outcome: &ItemOutcome,
    ) -> Result<(), End> {
        // Of the commands for one item, only `mg` counts as a get.
        if mode == ItemMode::Touch && matches!(style, Style::Meta { .. }) {
            self.count_hit(outcome);
        }

        let now_ms = self.service.gateway.now_ms();
        let Some(reply) = reply::of_item(mode, style, outcome, now_ms) else {
            return Ok(());
        };
        if let Err(no_room) = self.socket.reserve_for_reply(reply.len(), access) {
            return self.fail(&no_room);
        }
        self.reply(reply);
        Ok(())
    }

    /// Answers a get, reading a few of its keys at a time.
    async fn get(
        &mut self,
        store: &Store<'_>,
        keys: &[u8],
        with_cas: bool,
        exptime: Option<i64>,
    ) -> Result<(), End> {
        let item = ChangeItem {
            mode: ItemMode::Touch.into(),
            exptime,
            returns_value: true,
            ..Default::default()
        };
        let mut keys: Box<dyn Iterator<Item = &[u8]> + Send> = Box::new(request::words(keys));
        loop {
            let batch: Vec<Bytes> = keys
                .by_ref()
                .take(READS_AT_ONCE)
                .map(Bytes::copy_from_slice)
                .collect();
            if batch.is_empty() {
                self.reply("END");
                return Ok(());
            }

            let outcomes = join_all(batch.iter().map(|key| {
                store.run(ChangeItem {
                    key: key.clone(),
                    ..item.clone()
                })
            }))
            .await;

            let value_bytes = outcomes.iter().flatten().map(|item| item.value.len()).sum();
            if let Err(no_room) = self
                .socket
                .reserve_for_reply(value_bytes, Access::of(&item))
            {
                return self.fail(&no_room);
            }
            for (key, outcome) in batch.iter().zip(outcomes) {
                let outcome = match outcome {
                    Ok(outcome) => outcome,
                    // An outage must not look like a missing key.
                    Err(failure) => return self.fail(&failure),
                };
                let is_hit = self.count_hit(&outcome);
                if is_hit {
                    self.reply(reply::of_hit(key, &outcome, with_cas));
                }
            }
            self.socket.flush_if_full().await?;
        }
    }

    fn count_set(&self, mode: ItemMode) {
        use ItemMode::{Add, Append, Prepend, Replace, Set};
        if matches!(mode, Set | Add | Replace | Append | Prepend) {
            self.service.statistics.sets.fetch_add(1, Relaxed);
        }
    }

    /// Counts a read, and returns whether it has found its item.
    fn count_hit(&self, outcome: &ItemOutcome) -> bool {
        let is_hit = outcome.status() == ItemStatus::Done;
        let statistics = &self.service.statistics;
        if is_hit {
            statistics.hits.fetch_add(1, Relaxed);
        } else {
            statistics.misses.fetch_add(1, Relaxed);
        }
        is_hit
    }

    fn reply(&mut self, reply: impl AsRef<[u8]>) {
        if !self.is_silent {
            self.socket.push(reply);
        }
    }

    /// Reports a failure. The connection ends if the command may still take effect, since later
    /// ones must not overtake it, or if the client's credentials are not valid.
    fn fail(&mut self, failure: &Failure) -> Result<(), End> {
        match failure.reason {
            Reason::OutcomeUnknown => Err(End::Closed),
            Reason::Unauthenticated => Err(failure.clone().into()),
            _ => {
                self.refuse(&reply::of_failure(failure));
                Ok(())
            }
        }
    }

    /// Sends an error line. After `noreply`, it is only counted: the client would take it for the
    /// reply to its next command, and closing the connection would lose the commands that follow.
    fn refuse(&mut self, error: &str) {
        if self.is_verbose {
            self.service.log_error(error);
        }
        if self.is_silent {
            self.service.statistics.noreply_errors.fetch_add(1, Relaxed);
        }
        self.reply(error);
    }
}
