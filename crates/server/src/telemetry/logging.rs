//! Writes `tracing` events to standard error or a file, with a filter, as text or JSON.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::prelude::*;

use super::traces::Traces;
use crate::config::{LogFormat, LogSection};
use crate::error::ServeError;

/// These modules log an error for every message that reaches a stopped group, which is normal while
/// a node stops. If a group has failed, its supervisor logs the reason.
const MUTED: &str = "openraft::raft::raft_inner=off,openraft::raft::stream_append=off";

/// Where the log goes: to the open file, or else to standard error.
struct Destination {
    file: Mutex<Option<File>>,
    has_colours: bool,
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

impl Write for &Destination {
    /// `tracing` passes each event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let bytes = &on_one_line(event, self.has_colours);
        match &mut *self.file.lock() {
            // If the file's disk is full, the line should at least appear somewhere.
            Some(file) => file
                .write_all(bytes)
                .or_else(|_| io::stderr().write_all(bytes))?,
            None => io::stderr().write_all(bytes)?,
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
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

/// Sets up the process's log, unless it already has one, as in a test with several nodes. From now
/// on, SIGHUP no longer ends the process. Returns the task that reopens the file on this signal.
pub(crate) fn initialise(
    section: &LogSection,
    traces: Option<&Traces>,
) -> Result<impl Future<Output = ()> + use<>, ServeError> {
    let path = section.file.clone();
    let has_colours = path.is_empty() && io::stderr().is_terminal();
    let destination = Arc::new(Destination {
        file: Mutex::new(open(&path)?),
        has_colours,
    });

    let lines = tracing_subscriber::fmt::layer()
        .with_writer(Arc::clone(&destination))
        // Otherwise a failed write is reported with `eprintln!`, which panics once the terminal has
        // been closed.
        .log_internal_errors(false)
        .with_ansi(has_colours);
    let lines = match section.format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    let filter = EnvFilter::try_new(format!("{MUTED},{}", section.filter))?;
    let mut layers = vec![lines.with_filter(filter).boxed()];
    if let Some(traces) = traces {
        layers.push(traces.layer().boxed());
    }

    let installed = tracing_subscriber::registry().with(layers).try_init();
    if installed.is_err() {
        tracing::debug!("tracing was set up before; its settings stay");
    }

    let hangups = signal(SignalKind::hangup())
        .map_err(|error| ServeError::Log(format!("SIGHUP: {error}")))?;
    Ok(reopen_on_hangup(hangups, path, destination))
}

async fn reopen_on_hangup(mut hangups: Signal, path: String, destination: Arc<Destination>) {
    while hangups.recv().await.is_some() {
        match open(&path) {
            Ok(file) => {
                *destination.file.lock() = file;
                tracing::info!("reopened the log after SIGHUP");
            }
            Err(error) => tracing::error!(%error, "the log continues in its old file"),
        }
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
