//! Stores a source's windows in a sink, one after the other, until the source ends, an error
//! occurs, or a signal arrives.

use super::source::{Sink, Source, Stored};
use super::summary::Summary;
use super::windows::{self, SourceState};
use crate::arguments::{Format, ImportOptions};
use crate::commands::signals::StopSignals;
use crate::failure::{CommandError, Outcome, success_if};

/// Imports a source, and prints the totals. The exit status is 1 if an entry was refused.
pub(super) async fn run<S: Source>(
    format: Format,
    options: ImportOptions,
    source: S,
    sink: impl Sink<S::Content>,
) -> Outcome {
    let mut signals = StopSignals::listen()?;
    let mut summary = Summary::new(S::UNIT, options, format);
    summary.can_skip = S::HAS_FIXED_ORDER;

    let mut windows = windows::read(source, options);
    loop {
        let received = tokio::select! {
            received = windows.recv() => received,
            () = signals.next() => return Err(interrupted(&summary)),
        };
        let Some(window) = received else {
            return Err(CommandError::local(
                "the input reader stopped unexpectedly; this is a bug in Cirrus, please report it",
            ));
        };

        let StoredWindow {
            mut stored,
            was_interrupted,
        } = store(&sink, window.entries, &mut signals, &summary).await?;
        stored.refused.extend(window.refused);
        summary.add(stored, window.through, window.progress)?;

        match window.source_state {
            SourceState::Ended => break,
            SourceState::Failed(problem) => {
                return Err(summary.stopped(CommandError::local(problem)));
            }
            SourceState::Open if was_interrupted => return Err(interrupted(&summary)),
            SourceState::Open => {}
        }
    }

    summary.print()?;
    Ok(success_if(summary.is_complete()))
}

/// The outcome of storing a window.
struct StoredWindow {
    stored: Stored,
    /// Whether a signal arrived meanwhile, so that no further window may be stored.
    was_interrupted: bool,
}

/// Stores a window. The first Ctrl-C or SIGTERM does not interrupt this, so that the import can
/// report how far it got. The second one does.
async fn store<T>(
    sink: &impl Sink<T>,
    entries: Vec<(u64, T)>,
    signals: &mut StopSignals,
    summary: &Summary,
) -> Result<StoredWindow, CommandError> {
    let storing = sink.store(entries);
    tokio::pin!(storing);

    let mut was_interrupted = false;
    let outcome = loop {
        tokio::select! {
            outcome = &mut storing => break outcome,
            () = signals.next() => {
                if was_interrupted {
                    return Err(interrupted(summary));
                }
                was_interrupted = true;
            }
        }
    };

    let stored = outcome.map_err(|error| summary.stopped(error.into()))?;
    Ok(StoredWindow {
        stored,
        was_interrupted,
    })
}

/// Returns the error for an import that a signal has ended.
fn interrupted(summary: &Summary) -> CommandError {
    summary.stopped(CommandError::local("interrupted"))
}
