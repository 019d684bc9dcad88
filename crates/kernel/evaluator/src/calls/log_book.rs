//! Keeps the latest log lines of a node's calls in memory, and streams new lines to subscribers:
//! clients that watch the log. Also keeps the failed calls, which an erasure must drop like lines.
//!
//! A call never waits for a subscriber. Each subscriber has a bounded queue and a rate limit; lines
//! that exceed either are dropped, and the subscriber learns how many. Without subscribers, a line
//! costs only its memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use cirrus_lua::LogSink;
use cirrus_proto::internal::v1::FollowLocalLogsResponse;
use cirrus_proto::v1::{FollowLogsRequest, ListCallErrorsResponse, LogLevel, LogLine};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::wall_clock;
use metrics::Counter;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::error_groups::{ErrorGroups, FailedCall};
use crate::procedure_settings::ProcedureSettings;
use crate::token_bucket::TokenBucket;

/// Maximum number of lines that wait for one subscriber.
const QUEUE_LINES: usize = 1024;

/// Maximum number of lines in one message to a subscriber.
const BATCH_LINES: usize = 256;

/// Maximum time until a subscriber learns about dropped lines, even if no further lines are
/// written.
const DROPPED_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the log lines of one node's calls.
pub(crate) struct LogBook {
    node_id: u64,
    settings: ProcedureSettings,
    state: Mutex<State>,
    /// Returns the version of the key ring; `None` if the cluster does not encrypt, and so cannot
    /// erase.
    key_ring_version: KeyRingVersion,
    lines: Counter,
    dropped: Counter,
}

type KeyRingVersion = Box<dyn Fn() -> Option<u64> + Send + Sync>;

#[derive(Default)]
struct State {
    /// The version of the key ring under which the kept lines were written.
    key_ring_version: Option<u64>,
    /// The kept lines, the latest last.
    kept: VecDeque<Arc<LogLine>>,
    errors: ErrorGroups,
    subscribers: Vec<Subscriber>,
}

struct Subscriber {
    library: String,
    level: LogLevel,
    rate: TokenBucket,
    queue: mpsc::Sender<Arc<LogLine>>,
    dropped: Arc<AtomicU64>,
}

/// Receives the new lines for one subscriber. Dropping this ends the stream.
pub(crate) struct Subscription {
    queue: mpsc::Receiver<Arc<LogLine>>,
    dropped: Arc<AtomicU64>,
}

/// Registers descriptions of this module's metrics.
pub(crate) fn describe() {
    metrics::describe_counter!(
        "cirrus_call_log_lines_total",
        "Lines that procedure calls have logged."
    );
    metrics::describe_counter!(
        "cirrus_call_log_lines_dropped_total",
        "Log lines of procedures that were not sent to a client that follows the logs, because \
         there were too many lines."
    );
}

impl LogBook {
    pub(crate) fn new(
        node_id: u64,
        settings: ProcedureSettings,
        key_ring_version: KeyRingVersion,
    ) -> Arc<Self> {
        Arc::new(LogBook {
            node_id,
            settings,
            state: Mutex::default(),
            key_ring_version,
            lines: metrics::counter!("cirrus_call_log_lines_total"),
            dropped: metrics::counter!("cirrus_call_log_lines_dropped_total"),
        })
    }

    /// Locks the state. After an erasure, all kept lines are dropped first, since any of them may
    /// have the erased user's data.
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let version = (self.key_ring_version)();
        if state.key_ring_version != version {
            state.key_ring_version = version;
            state.kept.clear();
            state.errors = ErrorGroups::default();
        }
        state
    }

    /// Returns the log for a `CallRunner`. Its lines have this shard id until
    /// [`RunnerLines::serve`] changes it.
    pub(crate) fn lines(self: &Arc<Self>, shard_id: u32) -> Arc<RunnerLines> {
        Arc::new(RunnerLines {
            book: self.clone(),
            shard_id: AtomicU32::new(shard_id),
        })
    }

    /// Sends a line to the subscribers, and keeps it among the latest ones.
    fn write(&self, shard_id: u32, line: cirrus_lua::LogLine<'_>) {
        self.lines.increment(1);
        let mut line = LogLine {
            node_id: self.node_id,
            shard_id,
            library: line.library.to_owned(),
            library_version: line.version,
            function: line.function.to_owned(),
            level: level_of(line.level).into(),
            time_ms: 0,
            text: line.text.to_owned(),
        };

        let mut state = self.lock();
        // Read the clock while holding the lock, so that the lines are sorted by time.
        line.time_ms = wall_clock().now_ms;
        let line = Arc::new(line);

        self.send_to_subscribers(&mut state.subscribers, &line);
        if self.settings.log_lines_kept > 0 {
            if state.kept.len() >= self.settings.log_lines_kept {
                state.kept.pop_front();
            }
            state.kept.push_back(line);
        }
    }

    /// Counts a failed call. The first of its cause also goes to the node's own log, unless the
    /// procedure has refused it on purpose. That line has nothing of a user's.
    pub(super) fn record_failure(&self, call: &FailedCall<'_>) {
        let group = call.to_group(self.node_id, wall_clock().now_ms);
        let is_deliberate = !group.chosen_code.is_empty();

        let mut state = self.lock();
        let is_new = state.errors.merge(group);
        state.errors.evict();
        drop(state);

        if is_new && !is_deliberate {
            let in_library = call.stack.iter().find(|frame| frame.source == call.library);
            tracing::warn!(
                library = call.library,
                version = call.library_version,
                function = call.function,
                reason = call.failure.reason.as_str(),
                line = in_library.map(|frame| frame.line),
                "a call has failed: see `cirrus proc errors`"
            );
        }
    }

    /// Returns the failed calls of a library, or of all if its name is empty.
    pub(crate) fn errors(&self, library: &str) -> ListCallErrorsResponse {
        self.lock().errors.list(library)
    }

    /// Offers a line to the subscribers that want it, and removes those that have left.
    fn send_to_subscribers(&self, subscribers: &mut Vec<Subscriber>, line: &Arc<LogLine>) {
        if subscribers.is_empty() {
            return;
        }

        let now = Instant::now();
        subscribers.retain(|subscriber| !subscriber.queue.is_closed());
        for subscriber in subscribers {
            if !subscriber.wants(line) {
                continue;
            }
            let is_queued = subscriber.offer(line, now);
            if !is_queued {
                self.dropped.increment(1);
            }
        }
    }

    /// Returns the requested kept lines, the latest last, and a stream of new lines if the request
    /// asks for them. No line between the two is missing or repeated.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if the maximum number of subscribers is reached.
    pub(crate) fn read(
        &self,
        request: &FollowLogsRequest,
    ) -> Result<(Vec<LogLine>, Option<Subscription>), Failure> {
        let level = request.level();
        let mut state = self.lock();
        let subscription = if request.follow {
            Some(self.add_subscriber(&mut state, request)?)
        } else {
            None
        };

        // The request asks for the last lines, so they are collected backwards.
        let wanted = state
            .kept
            .iter()
            .rev()
            .filter(|line| wants(&request.library, level, line));
        let mut kept: Vec<LogLine> = wanted
            .take(last_of(request))
            .map(|line| LogLine::clone(line))
            .collect();
        kept.reverse();
        Ok((kept, subscription))
    }

    fn add_subscriber(
        &self,
        state: &mut State,
        request: &FollowLogsRequest,
    ) -> Result<Subscription, Failure> {
        state
            .subscribers
            .retain(|subscriber| !subscriber.queue.is_closed());
        let limit = self.settings.log_followers;
        if state.subscribers.len() >= limit {
            let problem = format!(
                "{limit} clients are following the procedure log on node {}, which is the limit \
                 (procedures.log_followers); stop another `cirrus logs`, or retry later",
                self.node_id
            );
            let failure = Failure::new(Reason::TooManyRequests, problem).with("limit", limit);
            return Err(failure.retry_after(Duration::from_secs(1)));
        }

        let (sender, queue) = mpsc::channel(QUEUE_LINES);
        let dropped = Arc::new(AtomicU64::new(0));
        let lines_per_second = f64::from(self.settings.log_lines_per_second);
        state.subscribers.push(Subscriber {
            library: request.library.clone(),
            level: request.level(),
            rate: TokenBucket::new(lines_per_second, Instant::now()),
            queue: sender,
            dropped: dropped.clone(),
        });
        Ok(Subscription { queue, dropped })
    }
}

/// Returns how many kept lines a request asks for. By default, a request that follows the log gets
/// none of them, and any other gets all.
pub fn last_of(request: &FollowLogsRequest) -> usize {
    match request.last {
        Some(last) => last as usize,
        None if request.follow => 0,
        None => usize::MAX,
    }
}

impl Subscriber {
    fn wants(&self, line: &LogLine) -> bool {
        wants(&self.library, self.level, line)
    }

    /// Queues the line for the subscriber. If that is not possible, counts it as dropped, and
    /// returns false.
    fn offer(&mut self, line: &Arc<LogLine>, now: Instant) -> bool {
        let is_queued = self.rate.try_take(1.0, now) && self.queue.try_send(line.clone()).is_ok();
        if !is_queued {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        is_queued
    }
}

/// Whether the subscriber wants the line. An empty library name matches all libraries, and an
/// unspecified level matches all levels.
fn wants(library: &str, level: LogLevel, line: &LogLine) -> bool {
    (library.is_empty() || library == line.library) && line.level >= level as i32
}

fn level_of(level: cirrus_lua::LogLevel) -> LogLevel {
    match level {
        cirrus_lua::LogLevel::Debug => LogLevel::Debug,
        cirrus_lua::LogLevel::Info => LogLevel::Info,
        cirrus_lua::LogLevel::Warn => LogLevel::Warn,
        cirrus_lua::LogLevel::Error => LogLevel::Error,
    }
}

impl Subscription {
    /// Waits until new lines arrive or lines are dropped. Returns the new lines, and the number of
    /// dropped ones.
    pub(crate) async fn next(&mut self) -> FollowLocalLogsResponse {
        loop {
            let mut lines = Vec::new();
            tokio::select! {
                // The queue cannot be closed, since the log book keeps its sender while this
                // receiver exists.
                _ = self.queue.recv_many(&mut lines, BATCH_LINES) => {}
                () = tokio::time::sleep(DROPPED_INTERVAL) => {}
            }
            let dropped = self.dropped.swap(0, Ordering::Relaxed);
            if !lines.is_empty() || dropped > 0 {
                let lines = lines.into_iter().map(Arc::unwrap_or_clone).collect();
                return FollowLocalLogsResponse {
                    lines,
                    dropped,
                    more_kept: false,
                };
            }
        }
    }
}

/// Splits the kept lines into messages. Only the last message, which may be empty, says that there
/// are no more.
pub(crate) fn kept_messages(kept: Vec<LogLine>) -> Vec<FollowLocalLogsResponse> {
    let mut messages: Vec<_> = kept
        .chunks(BATCH_LINES)
        .map(|lines| FollowLocalLogsResponse {
            lines: lines.to_vec(),
            dropped: 0,
            more_kept: true,
        })
        .collect();
    match messages.last_mut() {
        Some(last) => last.more_kept = false,
        None => messages.push(FollowLocalLogsResponse::default()),
    }
    messages
}

/// Passes the log lines of one `CallRunner` to the node's log book.
pub(crate) struct RunnerLines {
    book: Arc<LogBook>,
    shard_id: AtomicU32,
}

impl RunnerLines {
    /// Sets the shard of the following calls.
    pub(crate) fn serve(&self, shard_id: u32) {
        self.shard_id.store(shard_id, Ordering::Relaxed);
    }
}

impl LogSink for RunnerLines {
    fn write(&self, line: cirrus_lua::LogLine<'_>) {
        self.book.write(self.shard_id.load(Ordering::Relaxed), line);
    }

    /// Whether lines must stay out of the node's own log. That holds in a cluster that encrypts:
    /// lines may contain a user's data, and erasing the user cannot remove them from that log.
    fn is_exclusive(&self) -> bool {
        (self.book.key_ring_version)().is_some()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn book(settings: ProcedureSettings) -> Arc<LogBook> {
        LogBook::new(7, settings, Box::new(|| None))
    }

    fn write(book: &Arc<LogBook>, library: &str, level: cirrus_lua::LogLevel, text: &str) {
        book.lines(3).write(cirrus_lua::LogLine {
            library,
            version: 2,
            function: "f",
            level,
            text,
        });
    }

    fn request(
        library: &str,
        level: LogLevel,
        follow: bool,
        last: Option<u32>,
    ) -> FollowLogsRequest {
        FollowLogsRequest {
            library: library.to_owned(),
            level: level.into(),
            follow,
            last,
        }
    }

    fn texts(lines: &[LogLine]) -> Vec<&str> {
        lines.iter().map(|line| line.text.as_str()).collect()
    }

    #[test]
    fn the_last_lines_are_kept_and_found_by_library_and_level() {
        use cirrus_lua::LogLevel::{Debug, Error, Info, Warn};
        let book = book(ProcedureSettings {
            log_lines_kept: 5,
            ..Default::default()
        });
        for (library, level, text) in [
            ("a", Error, "0"),
            ("a", Debug, "1"),
            ("b", Info, "2"),
            ("a", Warn, "3"),
            ("b", Error, "4"),
            ("a", Info, "5"),
        ] {
            write(&book, library, level, text);
        }
        /// Library, level, whether the request follows the log, how many of the last lines it
        /// wants, and the lines that it gets.
        type Case<'a> = (&'a str, LogLevel, bool, Option<u32>, &'a [&'a str]);
        let cases: &[Case<'_>] = &[
            (
                "",
                LogLevel::Unspecified,
                false,
                None,
                &["1", "2", "3", "4", "5"],
            ),
            ("", LogLevel::Debug, false, None, &["1", "2", "3", "4", "5"]),
            ("", LogLevel::Warn, false, None, &["3", "4"]),
            ("a", LogLevel::Info, false, None, &["3", "5"]),
            ("c", LogLevel::Debug, false, None, &[]),
            ("", LogLevel::Debug, false, Some(2), &["4", "5"]),
            ("a", LogLevel::Debug, true, Some(2), &["3", "5"]),
            ("a", LogLevel::Debug, true, None, &[]),
        ];
        for (library, level, follow, last, expected) in cases {
            let (kept, subscription) = book
                .read(&request(library, *level, *follow, *last))
                .unwrap();
            assert_eq!(texts(&kept), *expected, "{library:?} {level:?} {last:?}");
            assert_eq!(subscription.is_some(), *follow);
        }
        let (kept, _) = book
            .read(&request("b", LogLevel::Error, false, None))
            .unwrap();
        let line = &kept[0];
        let now_ms = wall_clock().now_ms;
        assert_eq!(
            (
                line.node_id,
                line.shard_id,
                line.library_version,
                line.function.as_str()
            ),
            (7, 3, 2, "f")
        );
        assert!(
            line.level() == LogLevel::Error && line.time_ms.abs_diff(now_ms) < 60_000,
            "{line:?}"
        );
    }

    #[tokio::test]
    async fn a_subscriber_gets_what_is_written_from_then_on() {
        use cirrus_lua::LogLevel::{Debug, Info, Warn};
        let book = book(ProcedureSettings::default());
        write(&book, "a", Info, "before");
        let (kept, subscription) = book
            .read(&request("a", LogLevel::Info, true, Some(10)))
            .unwrap();
        let mut subscription = subscription.unwrap();
        assert_eq!(texts(&kept), ["before"]);
        for (library, level, text) in [
            ("a", Debug, "low"),
            ("b", Warn, "other"),
            ("a", Info, "1"),
            ("a", Warn, "2"),
        ] {
            write(&book, library, level, text);
        }
        let got = subscription.next().await;
        assert_eq!((texts(&got.lines), got.dropped), (vec!["1", "2"], 0));
        drop(subscription);
        write(&book, "a", Info, "nobody");
        assert!(book.state.lock().subscribers.is_empty());
    }

    #[tokio::test]
    async fn what_is_beyond_the_rate_or_the_queue_is_counted() {
        use cirrus_lua::LogLevel::Info;
        for (lines_per_second, expected) in [(100, 100), (1_000_000, QUEUE_LINES)] {
            let book = book(ProcedureSettings {
                log_lines_per_second: lines_per_second,
                ..Default::default()
            });
            let (_, subscription) = book
                .read(&request("", LogLevel::Debug, true, None))
                .unwrap();
            let mut subscription = subscription.unwrap();
            for number in 0..5000 {
                write(&book, "a", Info, &number.to_string());
            }
            let mut lines = 0;
            let mut dropped = 0;
            while lines + dropped < 5000 {
                let got = subscription.next().await;
                assert!(got.lines.len() <= BATCH_LINES);
                lines += got.lines.len();
                dropped += got.dropped as usize;
            }
            // The rate limit let a few more lines through while the test was writing them.
            assert!(
                lines >= expected && lines < 4 * expected,
                "{lines} of {lines_per_second} a second"
            );
            assert_eq!(lines + dropped, 5000);
        }
    }

    #[test]
    fn subscribers_are_bounded_and_those_that_left_make_room() {
        let book = book(ProcedureSettings {
            log_followers: 2,
            ..Default::default()
        });
        let follow = request("", LogLevel::Debug, true, None);
        let first = book.read(&follow).unwrap();
        let _second = book.read(&follow).unwrap();
        let refused = book.read(&follow).err().unwrap();
        assert_eq!(
            (refused.reason, refused.metadata["limit"].as_str()),
            (Reason::TooManyRequests, "2")
        );
        assert!(
            book.read(&request("", LogLevel::Debug, false, None))
                .is_ok(),
            "who does not follow takes no place"
        );
        drop(first);
        assert!(book.read(&follow).is_ok());
    }

    #[test]
    fn kept_lines_come_in_messages_of_bounded_size() {
        for (count, sizes) in [
            (0, vec![0]),
            (1, vec![1]),
            (256, vec![256]),
            (600, vec![256, 256, 88]),
        ] {
            let messages = kept_messages(vec![LogLine::default(); count]);
            assert_eq!(
                messages
                    .iter()
                    .map(|message| message.lines.len())
                    .collect::<Vec<_>>(),
                sizes
            );
            let (last, others) = messages.split_last().unwrap();
            assert!(!last.more_kept && others.iter().all(|message| message.more_kept));
        }
    }

    #[test]
    fn no_line_survives_an_erasure() {
        static VERSION: AtomicU64 = AtomicU64::new(1);
        let book = LogBook::new(
            7,
            ProcedureSettings::default(),
            Box::new(|| Some(VERSION.load(Ordering::Relaxed))),
        );
        let kept = || {
            book.read(&request("", LogLevel::Debug, false, None))
                .unwrap()
                .0
                .len()
        };
        write(&book, "mail", cirrus_lua::LogLevel::Info, "ada@example.org");
        assert!(kept() == 1 && book.lines(3).is_exclusive());
        VERSION.store(2, Ordering::Relaxed);
        assert_eq!(kept(), 0);
    }
}
