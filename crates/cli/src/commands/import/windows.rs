//! Reads ahead from a source, in windows of bounded size.

use std::thread;

use tokio::sync::mpsc;

use super::source::{Content as _, Progress, Refusal, Source};
use crate::arguments::ImportOptions;
use crate::failure::CommandError;

/// A window ends when it has this many entries, or when their contents have this many bytes.
const WINDOW_ENTRIES: usize = 8192;
const WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// Number of windows that can wait while one is being stored and another is being read.
const WINDOWS_AHEAD: usize = 1;

/// Consecutive entries.
pub(super) struct Window<T> {
    pub(super) entries: Vec<(u64, T)>,
    /// Entries that could not be read.
    pub(super) refused: Vec<Refusal>,
    /// The number of the last entry that was read.
    pub(super) through: u64,
    /// The source's progress after this window.
    pub(super) progress: Progress,
    pub(super) source_state: SourceState,
}

/// The state of a source after a window.
pub(super) enum SourceState {
    /// Another window follows.
    Open,
    /// The source was read to its end.
    Ended,
    /// The source could not be read to its end, for this reason.
    Failed(String),
}

/// Starts a thread that reads the entries after number `options.skip`, and sends them in windows.
pub(super) fn read<S: Source>(
    mut source: S,
    options: ImportOptions,
) -> mpsc::Receiver<Window<S::Content>> {
    let (sender, receiver) = mpsc::channel(WINDOWS_AHEAD);
    // Nothing waits for this thread to end, since it may wait for standard input forever.
    thread::spawn(move || {
        let mut through = options.skip;
        loop {
            let window = read_window(&mut source, through, options);
            through = window.through;
            let is_last = !matches!(window.source_state, SourceState::Open);

            let import_has_ended = sender.blocking_send(window).is_err();
            if import_has_ended || is_last {
                return;
            }
        }
    });
    receiver
}

/// Reads the next window, and skips the entries up to number `through`. Without `--keep-going`, an
/// entry that cannot be read ends the window, since the import stops there.
fn read_window<S: Source>(
    source: &mut S,
    mut through: u64,
    options: ImportOptions,
) -> Window<S::Content> {
    let mut entries = Vec::new();
    let mut refused = Vec::new();
    let mut bytes = 0;
    let source_state = loop {
        let entry = match source.next() {
            Ok(Some(entry)) => entry,
            Ok(None) => break SourceState::Ended,
            Err(problem) => break SourceState::Failed(problem),
        };
        if entry.number <= through {
            continue;
        }
        through = entry.number;

        match entry.content {
            Ok(content) => {
                bytes += content.bytes();
                entries.push((entry.number, content));
            }
            Err(problem) => {
                refused.push(Refusal {
                    number: entry.number,
                    name: None,
                    problem: CommandError::local(problem),
                });
                if !options.keep_going {
                    break SourceState::Open;
                }
            }
        }

        let is_full = bytes >= WINDOW_BYTES || entries.len() + refused.len() >= WINDOW_ENTRIES;
        if is_full {
            break SourceState::Open;
        }
    };

    Window {
        entries,
        refused,
        through,
        progress: source.progress(),
        source_state,
    }
}
