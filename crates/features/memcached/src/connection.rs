//! Serves one connection. Writes that have arrived together are sent together, and all other
//! commands run one at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use cirrus_gateway::{Session, Transport};
use cirrus_limiter::Permit;
use cirrus_platform::{Stream, requesters};
use cirrus_proto::internal::v1::{ChangeItem, ItemMode, ItemOutcome, ItemStatus};
use cirrus_proto::{Failure, Reason};

use crate::reply;
use crate::request::{self, Request, Style};
use crate::service::Service;
use crate::socket::{End, Frame, Socket};
use crate::statistics::VERSION;
use crate::store::{Access, Outcome, READ_AHEAD_BYTES_MAX, READ_WINDOW_MIN, Store, WINDOW_MAX};

struct Connection<'s> {
    service: &'s Service,
    socket: Socket<'s>,
    /// Whether the current command has `noreply`.
    is_silent: bool,
    /// Whether the client waits for the current command's reply.
    is_awaited: bool,
    /// Whether a command was skipped because its client had left. No replies follow, since a client
    /// that still reads would take the next one for that command's.
    has_skipped: bool,
    /// Whether the client has asked with `verbosity` that its errors be logged.
    is_verbose: bool,
    /// How many writes are sent at once, and how many keys a get reads at once. Both shrink when
    /// requests were sent in vain, so that such requests stay in proportion to the served ones.
    write_window: usize,
    read_window: usize,
}

/// A write that was read before the one ahead of it has run.
struct ReadAhead {
    frame: Frame,
    _permit: Permit,
}

/// How the client wants a write to be answered.
struct ReplyFormat<'l> {
    style: Style<'l>,
    is_silent: bool,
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
        is_awaited: true,
        has_skipped: false,
        is_verbose: false,
        write_window: WINDOW_MAX,
        read_window: WINDOW_MAX,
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
        // The commands behind the login may want no replies, and a login alone changes nothing.
        requesters::set_awaits_replies(false);
        let store = self.authenticate(transport).await?;

        loop {
            // Yield now and then: commands that are answered at once never do, and could starve
            // other tasks.
            tokio::task::consume_budget().await;
            let Received { line, value } = self.read().await?;

            self.is_awaited = request::is_awaited(&line);
            requesters::set_awaits_replies(self.is_awaited);
            if requesters::all_have_left() {
                self.has_skipped = true;
                continue;
            }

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
            Ok(Request::Item(mut item, _)) => {
                item.key = store.stored_key(&item.key);
                store.refuse(&item, refusal).await
            }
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
            Request::Item(mut item, style) => {
                item.key = store.stored_key(&item.key);
                let further = self.read_ahead(store, &item);
                if further.is_empty() {
                    let outcome = store.run(&item).await;
                    self.reply_with_item(&item, &style, outcome)?;
                } else {
                    Box::pin(self.write_together(store, *item, style, &further)).await?;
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

    /// Takes the writes that have arrived right behind `first`, and can be sent together with it.
    fn read_ahead(&mut self, store: &Store<'_>, first: &ChangeItem) -> Vec<ReadAhead> {
        let mut further = Vec::new();
        if !may_be_chained(first) {
            return further;
        }

        while further.len() + 1 < self.write_window
            && let Some(frame) = self.socket.peek()
            && frame.value.len() <= self.service.gateway.limits().value_bytes
            && parse_chained(&frame).is_some()
            // A chain is retried or given up as a whole.
            && request::is_awaited(&frame.line) == self.is_awaited
            && let Some(_permit) = store.reserve_write()
        {
            self.socket.consume(&frame);
            further.push(ReadAhead { frame, _permit });
        }
        further
    }

    /// Runs the current write and further ones in their order, and answers each.
    async fn write_together(
        &mut self,
        store: &Store<'_>,
        first: ChangeItem,
        style: Style<'_>,
        further: &[ReadAhead],
    ) -> Result<(), End> {
        let is_silent = self.is_silent;
        let mut changes = vec![first];
        let mut formats = vec![ReplyFormat { style, is_silent }];
        for write in further {
            let (mut change, format) = parse_chained(&write.frame).expect("it was parsed before");
            change.key = store.stored_key(&change.key);
            changes.push(change);
            formats.push(format);
        }

        let mut answered = 0;
        while answered < changes.len() {
            tokio::task::consume_budget().await;
            self.socket.check_open()?;
            if requesters::all_have_left() {
                self.has_skipped = true;
                return Ok(());
            }

            let outcomes = self.write_some(store, &changes[answered..]).await;
            for outcome in outcomes {
                let format = &formats[answered];
                self.is_silent = format.is_silent;
                self.reply_with_item(&changes[answered], &format.style, outcome)?;
                self.socket.flush_if_full().await?;
                answered += 1;
            }
        }
        Ok(())
    }

    /// Runs the first changes, at least one, and returns their outcomes.
    async fn write_some(&mut self, store: &Store<'_>, changes: &[ChangeItem]) -> Vec<Outcome> {
        let in_window = &changes[..changes.len().min(self.write_window)];
        let chain = store.next_chain(in_window);
        let outcomes = store.run_chain(chain).await;

        let twice_served = (2 * outcomes.len()).min(WINDOW_MAX);
        let has_broken = outcomes.len() < chain.len();
        if has_broken || twice_served > self.write_window {
            self.write_window = twice_served;
        }
        outcomes
    }

    fn reply_with_item(
        &mut self,
        item: &ChangeItem,
        style: &Style<'_>,
        outcome: Outcome,
    ) -> Result<(), End> {
        let mode = item.mode();
        self.count_set(mode);
        let outcome = match &outcome {
            Ok(outcome) => outcome,
            Err(failure) => return self.fail(failure),
        };

        // Of the commands for one item, only `mg` counts as a get.
        if mode == ItemMode::Touch && matches!(style, Style::Meta { .. }) {
            self.count_hit(outcome);
        }

        let now_ms = self.service.gateway.now_ms();
        let Some(reply) = reply::of_item(mode, style, outcome, now_ms) else {
            return Ok(());
        };
        if let Err(no_room) = self.socket.reserve_for_reply(reply.len(), Access::of(item)) {
            return self.fail(&no_room);
        }
        self.reply(reply);
        Ok(())
    }

    /// Answers a get, reading some of its keys at a time.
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
        let mut next_keys: Vec<&[u8]> = Vec::new();
        loop {
            let room = WINDOW_MAX - next_keys.len();
            next_keys.extend(keys.by_ref().take(room));
            if next_keys.is_empty() {
                self.reply("END");
                return Ok(());
            }

            let outcomes = match self.get_some(store, &item, &next_keys).await {
                Ok(outcomes) => outcomes,
                Err(no_room) => return self.fail(&no_room),
            };
            for (key, outcome) in next_keys.drain(..outcomes.len()).zip(outcomes) {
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

    /// Runs `item` for the first keys, at least one, and returns their outcomes. Fails if there is
    /// no room for their reply.
    async fn get_some(
        &mut self,
        store: &Store<'_>,
        item: &ChangeItem,
        keys: &[&[u8]],
    ) -> Result<Vec<Outcome>, Failure> {
        let access = Access::of(item);
        let wanted = keys.len().min(self.read_window);
        let required = wanted.min(READ_WINDOW_MIN);
        let further = match access {
            Access::Read => wanted - required,
            Access::Change => 0,
        };
        // This counts the further values until the reply's permit does.
        let room = store.reserve_reads(further);
        let count = required + room.read_count;

        let mut items = Vec::with_capacity(count);
        for key in &keys[..count] {
            let key = store.stored_key(key);
            items.push(ChangeItem {
                key,
                ..item.clone()
            });
        }
        let mut outcomes = store.run_together(&items).await;

        // Fewer values may be small enough to need no room.
        let mut reserved = self
            .socket
            .reserve_for_reply(reply_bytes(keys, &outcomes), access);
        if reserved.is_err() {
            outcomes.truncate(READ_WINDOW_MIN);
            reserved = self
                .socket
                .reserve_for_reply(reply_bytes(keys, &outcomes), access);
        }

        let is_cut_short = outcomes.len() < count;
        let has_room_to_grow = 2 * reply_bytes(keys, &outcomes) <= READ_AHEAD_BYTES_MAX;
        if is_cut_short {
            self.read_window = READ_WINDOW_MIN;
        } else if count == self.read_window && has_room_to_grow {
            self.read_window = (2 * count).min(WINDOW_MAX);
        }
        reserved.map(|()| outcomes)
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
        if !self.is_silent && !self.has_skipped {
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

/// Whether a command is a write with a small reply. A touch may return a value of any size.
fn may_be_chained(item: &ChangeItem) -> bool {
    let returns_item = item.mode() == ItemMode::Touch && item.returns_value;
    Access::of(item) == Access::Change && !returns_item
}

/// Parses a command; `None` unless it is well-formed and [`may_be_chained`].
fn parse_chained(frame: &Frame) -> Option<(ChangeItem, ReplyFormat<'_>)> {
    match request::parse(&frame.line, frame.value.clone()) {
        Ok(Request::Item(item, style)) if may_be_chained(&item) => {
            let is_silent = request::is_silent(&frame.line);
            Some((*item, ReplyFormat { style, is_silent }))
        }
        _ => None,
    }
}

/// Returns the size of the keys and values that a get has found.
fn reply_bytes(keys: &[&[u8]], outcomes: &[Outcome]) -> usize {
    let mut bytes = 0;
    for (key, outcome) in keys.iter().zip(outcomes) {
        if let Ok(item) = outcome
            && item.status() == ItemStatus::Done
        {
            bytes += key.len() + item.value.len();
        }
    }
    bytes
}
