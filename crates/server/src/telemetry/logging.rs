//! Writes `tracing` events to standard error or a file, with a filter, as text or JSON.
//!
//! Threads only format their events, and put them into a [`LogQueue`]. A thread of its own writes
//! them, so that a pipe that nobody reads, or a disk that hangs, costs nothing but lines.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Write};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;

use cirrus_platform::threads;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::Level;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::prelude::*;

use super::log_filter::FilterControl;
use super::log_queue::LogQueue;
use super::log_ring::{self, RingLayer};
use super::traces::Traces;
use crate::config::{LogFormat, LogSection};
use crate::error::ServeError;

/// Maximum size of the lines that wait to be written.
const QUEUE_BYTES_MAX: usize = 4 << 20;

static LOG: OnceLock<Log> = OnceLock::new();

/// The process's log.
struct Log {
    queue: LogQueue,
    format: LogFormat,
    has_colours: bool,
}

/// Makes sure that the log tells how a process ends. Panics go to the log, and the waiting lines
/// are written before a crash, and when this is dropped. Keep it for longer than the runtime.
#[must_use]
pub struct LogGuard(());

impl LogGuard {
    /// Installs the process's hooks for panics and crashes.
    pub fn install() -> LogGuard {
        // The default hook writes to standard error, and may block. A node survives most panics.
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| match LOG.get() {
            Some(log) => {
                log.queue.push(log.own_line(Level::ERROR, &describe(panic)));
                log_ring::record_panic(panic);
            }
            None => default_hook(panic),
        }));
        cirrus_guarded_stack::before_crash(flush);
        LogGuard(())
    }
}

impl Drop for LogGuard {
    fn drop(&mut self) {
        flush();
    }
}

/// Waits for a short time until all lines are written. Call it before the process ends. A signal
/// handler may call it.
pub(crate) fn flush() {
    if let Some(log) = LOG.get() {
        log.queue.flush();
    }
}

/// Logs a line whatever the filter is. It must contain no secrets and no users' data.
pub(super) fn announce(message: &str) {
    if let Some(log) = LOG.get() {
        log.queue.push(log.own_line(Level::INFO, message));
    }
    log_ring::record(Level::INFO, module_path!(), message);
}

/// Returns the time in the form that `tracing` gives it.
pub(super) fn timestamp() -> String {
    let mut time = String::new();
    // Writing to a string cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}

fn describe(panic: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let description = format!("thread '{}' {panic}", thread.name().unwrap_or_default());

    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        return format!("{description}\n{backtrace}");
    }
    description
}

impl Log {
    /// Formats a line that no filter may hide, in the form that `tracing` gives the others.
    fn own_line(&self, level: Level, message: &str) -> Vec<u8> {
        let time = timestamp();
        let target = module_path!();
        let event = match self.format {
            LogFormat::Text => format!("{time} {level:>5} {target}: {message}"),
            LogFormat::Json => serde_json::json!({
                "timestamp": time,
                "level": level.as_str(),
                "fields": { "message": message },
                "target": target,
            })
            .to_string(),
        };
        on_one_line(event.as_bytes(), self.has_colours)
    }
}

/// Escapes the control characters in one event, so that a caller's text cannot forge a line or
/// steer a terminal.
fn on_one_line(event: &[u8], has_colours: bool) -> Vec<u8> {
    let text = String::from_utf8_lossy(event);
    let body = text.strip_suffix('\n').unwrap_or(&text);

    let mut line = String::with_capacity(event.len());
    for (offset, letter) in body.char_indices() {
        match letter {
            '\x1b' if has_colours && begins_with_colour(&body[offset..]) => line.push(letter),
            '\n' => line.push_str("\\n"),
            // This form is also valid in JSON.
            _ if letter.is_control() => line.push_str(&format!("\\u{:04x}", letter as u32)),
            _ => line.push(letter),
        }
    }
    line.push('\n');
    line.into_bytes()
}

/// Whether a text begins with an escape sequence that only sets a colour, such as `ESC[1;31m`.
fn begins_with_colour(text: &str) -> bool {
    let Some(sequence) = text.strip_prefix("\x1b[") else {
        return false;
    };
    sequence
        .trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == ';')
        .starts_with('m')
}

impl Write for &Log {
    /// `tracing` passes each event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.queue.push(on_one_line(event, self.has_colours));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Where the log goes: to the open file, or else to standard error.
struct Destination {
    path: String,
    file: Option<File>,
}

impl Destination {
    /// Writes the queued lines, for as long as the process runs.
    fn write_queued(mut self, log: &Log) {
        let mut unreported_drops = 0;
        loop {
            let batch = log.queue.take();
            if batch.is_reopening_due {
                self.reopen();
            }

            unreported_drops += batch.dropped_lines;
            if unreported_drops > 0 {
                let message = format!(
                    "log lines were dropped here, because the log output was too slow: \
                     {unreported_drops}"
                );
                if self.write(&log.own_line(Level::WARN, &message)).is_ok() {
                    unreported_drops = 0;
                }
            }

            // A pipe keeps single lines in one piece, even if other processes write to it, too.
            for line in batch.lines {
                if self.write(&line).is_err() {
                    log.queue.count_dropped_line();
                    unreported_drops += 1;
                }
            }
        }
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        match &mut self.file {
            // If the file's disk is full, the line should at least appear somewhere.
            Some(file) => file
                .write_all(line)
                .or_else(|_| io::stderr().write_all(line)),
            None => io::stderr().write_all(line),
        }
    }

    fn reopen(&mut self) {
        match open(&self.path) {
            Ok(file) => {
                self.file = file;
                tracing::info!("reopened the log after SIGHUP");
            }
            Err(error) => {
                tracing::error!(%error, "cannot reopen the log file; logging continues in the old \
                                         file")
            }
        }
    }
}

/// Opens the log's file. An empty path stands for standard error, and gives `None`.
// Simulated nodes do not set up a log.
#[allow(clippy::disallowed_methods)]
fn open(path: &str) -> Result<Option<File>, ServeError> {
    if path.is_empty() {
        return Ok(None);
    }
    match OpenOptions::new().create(true).append(true).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) => Err(ServeError::Log(format!("cannot open {path}: {error}"))),
    }
}

/// Returns the process's log. The first call creates it, and starts the thread that writes it.
fn start(section: &LogSection) -> Result<&'static Log, ServeError> {
    let destination = Destination {
        path: section.file.clone(),
        file: open(&section.file)?,
    };
    let log = Log {
        queue: LogQueue::new(QUEUE_BYTES_MAX),
        format: section.format,
        has_colours: section.file.is_empty() && io::stderr().is_terminal(),
    };

    if LOG.set(log).is_ok() {
        threads::spawn("logging", move || destination.write_queued(LOG.wait())).map_err(
            |error| ServeError::Log(format!("cannot start the logging thread: {error}")),
        )?;
    }
    Ok(LOG.wait())
}

/// Sets up the process's log, unless it already has one, as in a test with several nodes. From now
/// on, SIGHUP no longer ends the process. Returns the task that reopens the file on this signal.
pub(crate) fn initialise(
    section: &LogSection,
    traces: Option<&Traces>,
) -> Result<impl Future<Output = ()> + use<>, ServeError> {
    let log = start(section)?;
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(move || log)
        // Otherwise errors are reported with `eprintln!`, which may block or panic.
        .log_internal_errors(false)
        .with_ansi(log.has_colours);
    let lines = match section.format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    let (filter, control) = FilterControl::create(&section.filter)?;
    let mut layers = vec![lines.and_then(RingLayer).with_filter(filter).boxed()];
    if let Some(traces) = traces {
        layers.push(traces.layer().boxed());
    }

    let installed = tracing_subscriber::registry().with(layers).try_init();
    if installed.is_err() {
        tracing::debug!("tracing was set up before; its settings stay");
    } else {
        control.install();
    }

    let hangups = signal(SignalKind::hangup())
        .map_err(|error| ServeError::Log(format!("SIGHUP: {error}")))?;
    Ok(reopen_on_hangup(hangups, log))
}

async fn reopen_on_hangup(mut hangups: Signal, log: &'static Log) {
    while hangups.recv().await.is_some() {
        log.queue.request_reopening();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_callers_text_cannot_forge_a_line() {
        assert_eq!(
            on_one_line(b"a\nERROR b\r\x1b[2J\x1b[1m\n", false),
            b"a\\nERROR b\\u000d\\u001b[2J\\u001b[1m\n"
        );
        assert_eq!(
            on_one_line(b"\x1b[1;31ma\x1b[2J\n", true),
            b"\x1b[1;31ma\\u001b[2J\n"
        );
    }
}
