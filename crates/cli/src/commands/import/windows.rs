//! Reads ahead from a source, in windows of bounded size.

use std::thread;

use tokio::sync::mpsc;

use super::source::{Content as _, Refusal, Source};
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
    pub(super) progress: (u64, Option<u64>),
    /// Set only in the last window. An error means that the source could not be read to its end.
    pub(super) end: Option<Result<(), String>>,
}

/// Starts a thread that reads the entries after number `skip`. Without `keep_going`, an entry that
/// cannot be read ends its window.
pub(super) fn read<S: Source>(
    mut source: S,
    skip: u64,
    keep_going: bool,
) -> mpsc::Receiver<Window<S::Content>> {
    let (windows, receiver) = mpsc::channel(WINDOWS_AHEAD);
    // Nothing waits for this thread to end, since it may wait for standard input forever.
    thread::spawn(move || {
        let mut through = skip;
        loop {
            let window = window(&mut source, &mut through, keep_going);
            let ended = window.end.is_some();
            if windows.blocking_send(window).is_err() || ended {
                return;
            }
        }
    });
    receiver
}

fn window<S: Source>(source: &mut S, through: &mut u64, keep_going: bool) -> Window<S::Content> {
    let mut entries = Vec::new();
    let mut refused = Vec::new();
    let mut bytes = 0;
    let end = loop {
        let entry = match source.next() {
            Ok(Some(entry)) => entry,
            Ok(None) => break Some(Ok(())),
            Err(problem) => break Some(Err(problem)),
        };
        if entry.number <= *through {
            continue;
        }
        *through = entry.number;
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
                if !keep_going {
                    break None;
                }
            }
        }
        if bytes >= WINDOW_BYTES || entries.len() + refused.len() >= WINDOW_ENTRIES {
            break None;
        }
    };
    Window {
        entries,
        refused,
        through: *through,
        progress: source.progress(),
        end,
    }
}
