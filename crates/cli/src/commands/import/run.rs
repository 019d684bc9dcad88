//! Stores a source's windows in a sink, one after the other, until the source ends, an error
//! occurs, or a signal arrives.

use std::process::ExitCode;

use cirrus_client::ClientError;

use super::source::{Sink, Source, Stored};
use super::summary::Summary;
use super::windows::{self, Window};
use crate::arguments::{Format, ImportOptions};
use crate::commands::signals::StopSignals;
use crate::failure::{CommandError, Outcome};

pub(super) async fn run<S: Source>(
    format: Format,
    options: ImportOptions,
    source: S,
    sink: impl Sink<S::Content>,
) -> Outcome {
    let mut signals = StopSignals::listen()?;
    let mut summary = Summary::new(source.unit(), options, format);
    summary.can_skip = S::HAS_FIXED_ORDER;
    let mut windows = windows::read(source, options.skip, options.keep_going);
    loop {
        let window = tokio::select! {
            window = windows.recv() => window.ok_or_else(|| CommandError::local("reading ended without a result"))?,
            () = signals.next() => return Err(summary.stopped(CommandError::local("interrupted"))),
        };
        let Window {
            entries,
            refused,
            through,
            progress,
            end,
        } = window;
        let (stored, interrupted) = store(&sink, entries, &mut signals, &summary).await?;
        let mut stored = stored.map_err(|error| summary.stopped(error.into()))?;
        stored.refused.extend(refused);
        summary.add(stored, through, progress)?;
        match end {
            Some(Ok(())) => break,
            Some(Err(problem)) => return Err(summary.stopped(CommandError::local(problem))),
            None if interrupted => return Err(summary.stopped(CommandError::local("interrupted"))),
            None => {}
        }
    }
    summary.print()?;
    Ok(if summary.is_complete() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Stores a window. The first Ctrl-C or SIGTERM does not interrupt this, so that the import can
/// report how far it got. The second one does.
async fn store<T>(
    sink: &impl Sink<T>,
    entries: Vec<(u64, T)>,
    signals: &mut StopSignals,
    summary: &Summary,
) -> Result<(Result<Stored, ClientError>, bool), CommandError> {
    let storing = sink.store(entries);
    tokio::pin!(storing);
    let mut interrupted = false;
    loop {
        tokio::select! {
            stored = &mut storing => return Ok((stored, interrupted)),
            () = signals.next() => {
                if interrupted {
                    return Err(summary.stopped(CommandError::local("interrupted")));
                }
                interrupted = true;
            }
        }
    }
}
