//! Tells what `cirrus restore-user` and `cirrus fork-user` do to timers and messages.

use cirrus_client::v1::{TimerDifference, UserDifference};
use cirrus_proto::json::joined;
use cirrus_proto::json_object;
use serde_json::Value;

use crate::output::{self, cell, time_with_ms};

pub(super) fn count_text(count: u64) -> String {
    match count {
        1 => "1 timer or message".to_owned(),
        _ => format!("{count} timers or messages"),
    }
}

/// Returns a line for each timer and message that differs.
pub(super) fn detail_lines(difference: &UserDifference) -> Vec<String> {
    let mut lines: Vec<String> = difference.timers.iter().map(detail_line).collect();

    // The node counts all that differ, but lists only some.
    let listed_count = difference.timers.len() as u64;
    if difference.timer_count > listed_count {
        let unlisted_count = difference.timer_count - listed_count;
        lines.push(format!("  and {unlisted_count} more timers or messages"));
    }
    lines
}

fn detail_line(timer: &TimerDifference) -> String {
    let id = timer.id.clone().unwrap_or_default();
    let time = time_with_ms(timer.at_ms);
    let name = if id.receiver.is_empty() {
        format!("timer {} for {time}", cell(&id.name))
    } else {
        format!("message to {} of {time}", cell(&id.receiver))
    };

    let fate = match (timer.is_present, timer.is_restored) {
        (_, false) => "is dropped",
        (_, true) if timer.reaches_erased_user => {
            "is paused, since it could write to a user who was erased"
        }
        (true, true) => "is as it was then",
        (false, true) => "returns",
    };
    let procedure = output::on_one_line(&timer.procedure);
    let mut line = format!("  {name} ({procedure}): {fate}");
    if timer.runs_at_once {
        line.push_str(", and runs at once");
    }
    if timer.runs_twice {
        line.push_str("; it has run before");
    }
    line
}

/// Returns a line for each consequence that an operator may not expect.
pub(super) fn warning_lines(difference: &UserDifference) -> Vec<String> {
    let warnings = [
        ("due at once", difference.due_timer_count),
        (
            "to take effect twice, since a partner keeps the first time",
            difference.repeated_timer_count,
        ),
        (
            "paused, so that no erased user gets data again",
            difference.paused_timer_count,
        ),
        (
            "not copied, since the original runs them",
            difference.uncopied_timer_count,
        ),
    ];

    let mut lines = Vec::new();
    for (warning, count) in warnings {
        if count > 0 {
            lines.push(format!("  {warning}: {}", count_text(count)));
        }
    }
    lines
}

pub(super) fn object(timer: &TimerDifference) -> Value {
    let id = timer.id.clone().unwrap_or_default();
    let identity = if id.receiver.is_empty() {
        json_object!(id { name })
    } else {
        json_object!(id { receiver })
    };
    let fields = json_object!(timer {
        procedure,
        at_ms,
        is_present,
        is_restored,
        runs_at_once,
        runs_twice,
        reaches_erased_user
    });
    joined(identity, fields)
}
