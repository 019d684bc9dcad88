//! Tells what `cirrus restore-user` and `cirrus fork-user` do to timers and messages.

use cirrus_client::v1::{TimerDifference, UserDifference};
use serde_json::{Map, Value};

use crate::output::{self, cell, insert_bytes, time_with_ms};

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

/// Adds the fields about timers and messages to a user's JSON object.
pub(super) fn insert_fields(object: &mut Map<String, Value>, difference: &UserDifference) {
    let counts = [
        ("timer_count", difference.timer_count),
        ("due_timer_count", difference.due_timer_count),
        ("repeated_timer_count", difference.repeated_timer_count),
        ("paused_timer_count", difference.paused_timer_count),
        ("uncopied_timer_count", difference.uncopied_timer_count),
    ];
    for (name, count) in counts {
        object.insert(name.to_owned(), count.into());
    }

    let timers: Value = difference.timers.iter().map(timer_object).collect();
    object.insert("timers".to_owned(), timers);
}

fn timer_object(timer: &TimerDifference) -> Value {
    let id = timer.id.clone().unwrap_or_default();
    let mut object = Map::new();
    if id.receiver.is_empty() {
        insert_bytes(&mut object, "name", &id.name);
    } else {
        insert_bytes(&mut object, "receiver", &id.receiver);
    }
    object.insert("procedure".to_owned(), timer.procedure.clone().into());
    object.insert("at_ms".to_owned(), timer.at_ms.into());

    let flags = [
        ("is_present", timer.is_present),
        ("is_restored", timer.is_restored),
        ("runs_at_once", timer.runs_at_once),
        ("runs_twice", timer.runs_twice),
        ("reaches_erased_user", timer.reaches_erased_user),
    ];
    for (name, flag) in flags {
        object.insert(name.to_owned(), flag.into());
    }
    object.into()
}
