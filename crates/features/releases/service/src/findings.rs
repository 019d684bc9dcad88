//! Collects what the checks of a release find, within the bounds of a reply.

use std::fmt::Display;

use cirrus_proto::Failure;
use cirrus_proto::v1::{ReleaseCheck, ReleaseProblem, ReleaseReport};

/// Maximum number of problems, and also of warnings.
const ENTRIES_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 2000;

/// Which checks a request wants, and what they have found so far.
#[derive(Default)]
pub struct Findings {
    skipped: Vec<ReleaseCheck>,
    pub(crate) report: ReleaseReport,
}

impl Findings {
    pub(crate) fn skipping(skipped: &[ReleaseCheck]) -> Self {
        Findings {
            skipped: skipped.to_vec(),
            ..Findings::default()
        }
    }

    /// Whether a check is to run.
    pub fn wants(&self, check: ReleaseCheck) -> bool {
        !self.skipped.contains(&check)
    }

    /// Whether no check has failed so far.
    pub fn have_passed(&self) -> bool {
        self.report.problems.is_empty()
    }

    /// Adds a problem, which stops the release.
    pub fn refuse(&mut self, check: ReleaseCheck, subject: impl Display, message: impl Display) {
        self.add(problem(check, subject, message));
    }

    /// Like [`Self::refuse`], for a problem with a reason.
    pub fn refuse_for(&mut self, check: ReleaseCheck, subject: impl Display, failure: &Failure) {
        self.add(ReleaseProblem {
            reason: failure.reason.as_str().to_owned(),
            ..problem(check, subject, &failure.message)
        });
    }

    fn add(&mut self, problem: ReleaseProblem) {
        let problems = &mut self.report.problems;
        if problems.len() < ENTRIES_MAX && !problems.contains(&problem) {
            problems.push(problem);
        }
    }

    pub(crate) fn warn(&mut self, text: impl Display) {
        if self.report.warnings.len() < ENTRIES_MAX {
            self.report.warnings.push(shortened(text));
        }
    }

    /// Says what a check has covered.
    pub fn summarize(&mut self, text: String) {
        self.report.summaries.push(text);
    }
}

fn problem(check: ReleaseCheck, subject: impl Display, message: impl Display) -> ReleaseProblem {
    ReleaseProblem {
        check: check.into(),
        subject: shortened(subject),
        message: shortened(message),
        reason: String::new(),
    }
}

fn shortened(text: impl Display) -> String {
    let mut text = text.to_string();
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}
