//! Passes what scripts log to the node's own log and, if there is one, to a [`LogSink`].

/// The severity of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// `log.debug`, and `_log` at level 0.
    Debug,
    /// `log.info`, `log`, `print`, and `_log` at any other level.
    Info,
    /// `log.warn`.
    Warn,
    /// `log.error`, and `_log` at level 2.
    Error,
}

/// A line that a call has logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// The library that exports the function.
    pub library: &'a str,
    /// The library's version.
    pub version: u64,
    /// The function that was called.
    pub function: &'a str,
    /// The level that the script chose.
    pub level: LogLevel,
    /// The logged text, up to 1 KiB. Invalid UTF-8 is replaced.
    pub text: &'a str,
}

/// Receives what scripts log. A call waits until [`write`](Self::write) returns, since both run on
/// the same thread.
pub trait LogSink: Send + Sync {
    /// Receives a line. The call that logged it may still fail.
    fn write(&self, line: LogLine<'_>);

    /// Whether lines go only here, and not to the node's own log.
    fn is_exclusive(&self) -> bool {
        false
    }
}

/// Maximum number of lines that one call may log, whatever their levels.
const LINES_MAX: usize = 100;

/// The log lines of one call.
pub struct CallLog<'a> {
    /// The library that was called.
    pub library: &'a str,
    /// Its version.
    pub version: u64,
    /// The function that was called.
    pub function: &'a str,
    sink: Option<&'a dyn LogSink>,
    lines: usize,
    /// Lines that are held back until the call ends; `None` if lines are written immediately. If
    /// the call is stopped to be repeated later, its lines are dropped, since the repeated call
    /// logs them again.
    held: Option<Vec<(LogLevel, String)>>,
}

impl<'a> CallLog<'a> {
    /// If `holds` is set, lines are held back until the call has ended.
    pub fn new(
        (library, version): (&'a str, u64),
        function: &'a str,
        sink: Option<&'a dyn LogSink>,
        holds: bool,
    ) -> Self {
        let held = holds.then(Vec::new);
        CallLog {
            library,
            version,
            function,
            sink,
            lines: 0,
            held,
        }
    }

    /// Counts a line, and returns whether the call may log it. The first line above the limit is
    /// replaced with a warning.
    pub(crate) fn admit_line(&mut self) -> bool {
        self.lines += 1;
        if self.lines == LINES_MAX + 1 {
            let text = format!("a call may log only {LINES_MAX} lines; further lines are dropped");
            self.write(LogLevel::Warn, &text);
        }
        self.lines <= LINES_MAX
    }

    /// Writes a line, or holds it back if the log does so.
    pub(crate) fn write(&mut self, level: LogLevel, text: &str) {
        match &mut self.held {
            Some(held) => held.push((level, text.to_owned())),
            None => self.emit(level, text),
        }
    }

    /// Writes the lines that were held back, now that the call has ended.
    pub(crate) fn release(&mut self) {
        let Some(held) = self.held.take() else {
            return;
        };
        for (level, text) in held {
            self.emit(level, &text);
        }
    }

    /// Passes a line to the sink, and to the node's own log unless the sink is exclusive.
    fn emit(&self, level: LogLevel, text: &str) {
        let CallLog {
            library,
            version,
            function,
            ..
        } = *self;

        let is_for_sink_only = self.sink.is_some_and(LogSink::is_exclusive);
        if !is_for_sink_only {
            match level {
                LogLevel::Error => tracing::error!(library, function, "{text}"),
                LogLevel::Warn => tracing::warn!(library, function, "{text}"),
                LogLevel::Info => tracing::info!(library, function, "{text}"),
                LogLevel::Debug => tracing::debug!(library, function, "{text}"),
            }
        }

        if let Some(sink) = self.sink {
            sink.write(LogLine {
                library,
                version,
                function,
                level,
                text,
            });
        }
    }
}
