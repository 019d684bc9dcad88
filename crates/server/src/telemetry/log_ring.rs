//! Keeps the latest lines of the log in memory, for debug bundles.
//!
//! Lines are redacted before they are kept. What remains is the message of Cirrus's own lines,
//! their numbers, and the texts of listed fields. So whatever may contain a secret or users' data
//! belongs into a field, and never into the message.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::panic::PanicHookInfo;

use cirrus_control_plane::redaction::{REDACTED, without_cause, without_urls};
use cirrus_proto::Reason;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::logging::timestamp;

const RING_BYTES_MAX: usize = 512 * 1024;
const LINE_CHARACTERS_MAX: usize = 1000;

/// The module that writes what procedures log.
const PROCEDURES: &str = "cirrus_lua::call_log";
/// The module whose field `reason` says why the node is not ready.
const READINESS: &str = "cirrus_server::lifecycle::readiness";

/// The fields whose texts only describe the cluster, or name code.
const KEPT_FIELDS: &[&str] = &[
    "address",
    "advertise",
    "cluster",
    "function",
    "grpc",
    "http",
    "http_public",
    "library",
    "memcached",
    "method",
    "outcome",
    "peer",
    "procedure",
    "protocol",
    "redis",
    "resource",
    "schedule",
    "step",
    "version",
];

static IMPORTANT: Mutex<Ring> = Mutex::new(Ring::new());
/// The levels debug and trace have their own ring, since they would displace all other lines.
static VERBOSE: Mutex<Ring> = Mutex::new(Ring::new());

struct Ring {
    lines: VecDeque<Box<str>>,
    bytes: usize,
}

impl Ring {
    const fn new() -> Ring {
        Ring {
            lines: VecDeque::new(),
            bytes: 0,
        }
    }

    fn push(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push_back(line.into_boxed_str());
        while self.bytes > RING_BYTES_MAX
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }
}

/// Returns the kept lines, from the oldest to the latest.
pub(super) fn contents() -> String {
    let mut lines: Vec<Box<str>> = Vec::new();
    for ring in [&IMPORTANT, &VERBOSE] {
        lines.extend(ring.lock().lines.iter().cloned());
    }
    // Each line begins with its time.
    lines.sort();
    lines.into_iter().collect()
}

/// Keeps a line that needs no further redaction.
pub(super) fn record(level: Level, target: &str, text: &str) {
    let text = text.replace(char::is_control, " ");
    let time = timestamp();
    let line = format!("{time} {level:>5} {target}: {text:.LINE_CHARACTERS_MAX$}\n");
    let ring = if level <= Level::INFO {
        &IMPORTANT
    } else {
        &VERBOSE
    };
    ring.lock().push(line);
}

/// Keeps the place of a panic. Its message may quote any data.
pub(super) fn record_panic(panic: &PanicHookInfo<'_>) {
    if let Some(location) = panic.location() {
        record(Level::ERROR, "panic", &location.to_string());
    }
}

/// Puts events into the rings. It ignores spans, and so their fields.
pub(super) struct RingLayer;

impl<S: Subscriber> Layer<S> for RingLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        if target == PROCEDURES {
            return;
        }

        // Libraries log headers and entries. Only the fact that one has complained is kept.
        if !target.starts_with("cirrus") {
            if level <= Level::WARN {
                record(level, target, REDACTED);
            }
            return;
        }

        let mut line = RedactedLine {
            target,
            parts: Vec::new(),
        };
        event.record(&mut line);
        record(level, target, &line.parts.join(" "));
    }
}

struct RedactedLine {
    target: &'static str,
    parts: Vec<String>,
}

impl Visit for RedactedLine {
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.parts.push(format!("{field}={value}"));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.parts.push(format!("{field}={value}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.parts.push(format!("{field}={value}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.parts.push(format!("{field}={value}"));
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.parts.push(format!("{field}={value}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let part = match field.name() {
            // An event's message comes first. A later field may have the same name.
            "message" if self.parts.is_empty() => without_urls(value),
            "reason" if self.target == READINESS => format!("reason={}", without_cause(value)),
            name if KEPT_FIELDS.contains(&name) => format!("{name}={}", without_urls(value)),
            name => format!("{name}={}", kind_of_error(value)),
        };
        self.parts.push(part);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Replaces a text with the operating system's error or the reason that it names, if there is one.
fn kind_of_error(text: &str) -> String {
    if let Some(error) = os_error(text) {
        return format!("[{error}]");
    }
    match text.split(':').next().and_then(Reason::parse) {
        Some(reason) => reason.as_str().to_owned(),
        None => REDACTED.to_owned(),
    }
}

fn os_error(text: &str) -> Option<io::Error> {
    let (_, rest) = text.split_once("(os error ")?;
    let (number, _) = rest.split_once(')')?;
    let number: u8 = number.parse().ok()?;
    Some(io::Error::from_raw_os_error(number.into()))
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn only_what_is_known_to_be_harmless_is_kept() {
        let subscriber = tracing_subscriber::registry().with(RingLayer);
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::info_span!("request", key = "planted").entered();
            tracing::warn!(shard = 7, failure = "INTERNAL: planted", "it failed");
            tracing::warn!(error = "planted (os error 28)", "to s3://a:planted@b");
            tracing::warn!(tick = 1, message = "planted", "a run failed");
            tracing::debug!(unlisted = ?["planted"], "a detail");
            tracing::error!(target: "h2::codec", "planted");
            tracing::error!(target: PROCEDURES, "planted");
        });

        let log = contents();
        assert!(!log.contains("planted"), "{log}");
        for kept in [
            "it failed shard=7 failure=INTERNAL",
            "(os error 28)",
            "a detail unlisted=[redacted]",
            "h2::codec",
        ] {
            assert!(log.contains(kept), "{log}");
        }
    }

    #[test]
    fn a_full_ring_drops_its_oldest_lines() {
        let mut ring = Ring::new();
        for number in 0..1000 {
            ring.push(format!("{number:1024}"));
        }
        assert_eq!(ring.bytes, RING_BYTES_MAX);
        assert_eq!(ring.lines[0].trim(), "488");
    }
}
