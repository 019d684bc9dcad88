//! Counts what an import does, and reports it: the progress, the refused entries, the totals, and
//! how far an interrupted import got.

use std::time::Instant;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::source::Stored;
use crate::arguments::{Format, ImportOptions};
use crate::failure::CommandError;
use crate::output;

pub(super) struct Summary {
    unit: &'static str,
    options: ImportOptions,
    format: Format,
    started: Instant,
    bar: ProgressBar,
    total: Stored,
    refused: u64,
    /// All entries up to this number have been processed.
    through: u64,
    /// Whether the entries have the same numbers each time.
    pub(super) can_skip: bool,
}

impl Summary {
    pub(super) fn new(unit: &'static str, options: ImportOptions, format: Format) -> Self {
        let bar = ProgressBar::new_spinner().with_message("reading");
        Summary {
            unit,
            options,
            format,
            started: Instant::now(),
            bar,
            total: Stored::default(),
            refused: 0,
            through: options.skip,
            can_skip: true,
        }
    }

    /// Counts a window, and reports its refused entries. Without `--keep-going`, fails with the
    /// last of them.
    pub(super) fn add(
        &mut self,
        mut stored: Stored,
        through: u64,
        progress: (u64, Option<u64>),
    ) -> Result<(), CommandError> {
        self.through = through;
        let mut refused = std::mem::take(&mut stored.refused);
        refused.sort_by_key(|refusal| refusal.number);
        self.refused += refused.len() as u64;
        self.total.add(stored);
        self.show(progress);
        let last = if self.options.keep_going {
            None
        } else {
            refused.pop()
        };
        for refusal in refused {
            self.bar
                .suspend(|| refusal.into_error(self.unit).report(self.format));
        }
        match last {
            None => Ok(()),
            Some(refusal) => {
                let hint = format!(". --keep-going passes over every such {}", self.unit);
                Err(self
                    .stopped(refusal.into_error(self.unit))
                    .map_message(|message| message + &hint))
            }
        }
    }

    fn show(&self, (position, size): (u64, Option<u64>)) {
        self.bar
            .set_message(format!("done up to {} {}", self.unit, self.through));
        if let Some(size) = size {
            if self.bar.length().is_none() {
                let style =
                    ProgressStyle::with_template("{wide_bar} {percent} %, {eta} left, {msg}");
                self.bar
                    .set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
                self.bar.set_length(size);
            }
            self.bar.set_position(position);
        }
        self.bar.tick();
    }

    /// Ends an import early, and returns its error with a note on how far the import got.
    pub(super) fn stopped(&self, error: CommandError) -> CommandError {
        self.bar.finish_and_clear();
        let unit = self.unit;
        let through = self.through;
        if self.options.dry_run || through == 0 {
            return error;
        }
        let but = match self.refused {
            0 => String::new(),
            refused => format!(", but for {refused} refused"),
        };
        if !self.can_skip {
            return error.map_message(|message| {
                format!("{message}. The import is incomplete, and can be repeated")
            });
        }
        let done = format!("Done up to {unit} {through}{but}; --skip {through} goes on behind it");
        error
            .map_message(|message| format!("{message}. {done}"))
            .with("skip", through.to_string())
    }

    /// Returns true if no entry was refused.
    pub(super) fn is_complete(&self) -> bool {
        self.refused == 0
    }

    /// Prints the totals.
    pub(super) fn print(&self) -> std::io::Result<()> {
        self.bar.finish_and_clear();
        let Stored {
            stored,
            existing,
            expired,
            ..
        } = self.total;
        let elapsed = self.started.elapsed();
        if self.format == Format::Json {
            return output::json(&json!({
                "stored": if self.options.dry_run { 0 } else { stored },
                "accepted": stored,
                "existing": existing,
                "expired": expired,
                "refused": self.refused,
                "through": self.through,
                "elapsed_ms": elapsed.as_millis() as u64,
                "dry_run": self.options.dry_run,
            }));
        }
        let mut text = match self.options.dry_run {
            true => format!("{stored} could be stored"),
            false => format!("{stored} stored"),
        };
        for (count, what) in [
            (existing, "there already"),
            (expired, "expired"),
            (self.refused, "refused"),
        ] {
            if count > 0 {
                text.push_str(&format!(", {count} {what}"));
            }
        }
        output::line(format!("{text}, in {:.1} s", elapsed.as_secs_f64()))
    }
}
