//! Formats test reports for people.

use std::fmt::Write as _;
use std::time::Duration;

use cirrus_lua::Step;
use cirrus_lua_tools::testing::{TestCall, TestFailure, TestReport, TestWrite};

use super::{FileReport, TestOptions, TestRun};
use crate::output::{self, cell};

/// Maximum number of steps to show for each call.
const STEPS_SHOWN: usize = 30;

const GREEN: &str = "32";
const RED: &str = "1;31";
const FAINT: &str = "2";

fn painted(text: &str, colour: &str, coloured: bool) -> String {
    if coloured {
        format!("\x1b[{colour}m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}

/// Formats the outcome of a test that has just ended.
pub(super) fn progress(file: &FileReport, test: &TestReport, options: TestOptions<'_>) -> String {
    let took = painted(&milliseconds(test.took), FAINT, options.coloured);
    let Some(failure) = &test.failure else {
        let ok = painted("ok", GREEN, options.coloured);
        let mut text = format!("  {ok}    {}  {took}", test.name);
        if options.show_output {
            push_output(&mut text, test);
        }
        return text;
    };

    let failed = painted("FAIL", RED, options.coloured);
    let mut text = format!("  {failed}  {}  {took}", test.name);
    push_failure(&mut text, file, failure);
    if let Some(call) = &test.last_call {
        push_call(&mut text, call);
    }
    push_output(&mut text, test);
    text
}

pub(super) fn file_failure(file: &FileReport, failure: &TestFailure, coloured: bool) -> String {
    let failed = painted("FAIL", RED, coloured);
    let mut text = format!(
        "{}\n  {failed}  the file cannot be run",
        file.path.display()
    );
    push_failure(&mut text, file, failure);
    text
}

/// Appends a line, indented to show that it belongs to a test. Writing to a string cannot fail.
macro_rules! push {
    ($text:expr, $($line:tt)*) => {{
        let _ = write!($text, "\n        {}", format!($($line)*).replace('\n', "\n        "));
    }};
}

fn push_failure(text: &mut String, file: &FileReport, failure: &TestFailure) {
    let path = file.path.display();
    match failure.line {
        Some(line) => push!(text, "{path}:{line}: {}", failure.message),
        None => push!(text, "{path}: {}", failure.message),
    }
    if let Some(line) = source_line(file, failure) {
        push!(text, "    {line}");
    }

    if let (Some(expected), Some(actual)) = (&failure.expected, &failure.actual) {
        // A value's further lines begin below its first one.
        let aligned = |value: &str| value.replace('\n', "\n            ");
        push!(text, "  expected  {}", aligned(expected));
        push!(text, "  actual    {}", aligned(actual));
    }

    let file_name = file.path.file_name().unwrap_or_default().to_string_lossy();
    for frame in &failure.stack {
        let is_shown_above = Some(frame.line) == failure.line && frame.source == file_name;
        if is_shown_above {
            continue;
        }
        match &frame.function {
            Some(function) => push!(text, "  at {}:{} in {function}", frame.source, frame.line),
            None => push!(text, "  at {}:{}", frame.source, frame.line),
        }
    }
}

/// Returns the source line at which the test failed.
pub(super) fn source_line<'f>(file: &'f FileReport, failure: &TestFailure) -> Option<&'f str> {
    // Lines are counted from 1.
    let index = failure.line?.checked_sub(1)?;
    let line = file.source.lines().nth(index as usize)?.trim();
    if line.is_empty() { None } else { Some(line) }
}

fn push_call(text: &mut String, call: &TestCall) {
    let arguments = call.arguments.join(", ");
    let name = format!("{}({arguments})", call.procedure);
    match &call.outcome {
        Ok(result) => push!(text, "the last call, {name}, returned {result}"),
        Err(failure) => push!(text, "the last call, {name}, failed: {failure}"),
    }

    if !call.steps.is_empty() {
        push_steps(text, &call.steps);
    }
    for write in &call.writes {
        push_write(text, write);
    }
}

fn push_steps(text: &mut String, steps: &[Step]) {
    let mut table = output::table(["  AT US", "TOOK US", "OPERATION", "KEY", "TEXT"]);
    for step in steps.iter().take(STEPS_SHOWN) {
        table.add_row([
            format!("  {}", step.at.as_micros()),
            step.took.as_micros().to_string(),
            step.operation.clone(),
            cell(&step.key),
            cell(step.text.as_bytes()),
        ]);
    }

    push!(text, "{}", output::table_text(&table));
    if steps.len() > STEPS_SHOWN {
        push!(text, "  … and {} more", steps.len() - STEPS_SHOWN);
    }
}

fn push_write(text: &mut String, write: &TestWrite) {
    let key = cell(&write.key);
    let Some(value) = &write.value else {
        push!(text, "  removed {key}");
        return;
    };

    let never_expires = write.expires_at_ms == 0;
    if never_expires {
        push!(text, "  wrote {key} = {}", cell(value));
    } else {
        let expires = output::time(write.expires_at_ms);
        push!(text, "  wrote {key} = {}, expires {expires}", cell(value));
    }
}

fn push_output(text: &mut String, test: &TestReport) {
    if test.output.is_empty() {
        return;
    }
    push!(text, "output:");
    for line in &test.output {
        push!(text, "  {line}");
    }
}

/// Returns a table of the files, and a line with the total.
pub(crate) fn summary(run: &TestRun, coloured: bool) -> String {
    let mut table = output::table(["FILE", "PASSED", "FAILED", "MS"]);
    for file in &run.files {
        if !file.tests.is_empty() || file.failure.is_some() {
            table.add_row(summary_row(file));
        }
    }

    let colour = if run.failed() == 0 { GREEN } else { RED };
    let total = painted(&run.total(), colour, coloured);
    format!("\n{}\n{total}", output::table_text(&table))
}

fn summary_row(file: &FileReport) -> [String; 4] {
    let failed_tests = file.tests.iter().filter(|test| test.failure.is_some());
    let failed = failed_tests.count();
    let passed = file.tests.len() - failed;
    let failed_cell = if file.failure.is_some() {
        "cannot run".to_owned()
    } else {
        failed.to_string()
    };

    [
        file.path.display().to_string(),
        passed.to_string(),
        failed_cell,
        file.took.as_millis().to_string(),
    ]
}

fn milliseconds(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1000.0)
}
