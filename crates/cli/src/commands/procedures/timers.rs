//! `cirrus proc timers`: list, retry and drop timers and undelivered messages.

use std::process::ExitCode;

use cirrus_client::v1::{
    ChangeTimersRequest, ListTimersRequest, Timer, TimerAction, TimerId, TimerState,
};
use serde_json::{Map, Value, json};

use super::call::failure_object;
use crate::arguments::{Format, Global, TimerArguments, TimerVerb};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, cell, insert_bytes};

const PAGE_SIZE: usize = 1000;
const LISTED_BY_DEFAULT: usize = 100;

pub(super) async fn run(global: &Global, arguments: TimerArguments) -> Outcome {
    let TimerArguments {
        verb,
        user,
        name,
        procedure,
        state,
        all,
        limit,
    } = arguments;
    let request = ListTimersRequest {
        user: user.map(argument_bytes).unwrap_or_default(),
        name: name.map(argument_bytes).unwrap_or_default(),
        procedure: procedure.unwrap_or_default(),
        state: state
            .map_or(TimerState::Unspecified, TimerState::from)
            .into(),
        ..ListTimersRequest::default()
    };
    let has_filter = request != ListTimersRequest::default();

    match verb {
        TimerVerb::List => list(global, request, limit.unwrap_or(LISTED_BY_DEFAULT)).await,
        TimerVerb::Drop if !all && !has_filter => Err(CommandError::local(
            "say what to drop with --user, --name, --procedure or --state, or give --all",
        )),
        TimerVerb::Drop => change(global, request, limit, TimerAction::Drop).await,
        TimerVerb::Retry => change(global, request, limit, TimerAction::Retry).await,
    }
}

async fn list(global: &Global, mut request: ListTimersRequest, limit: usize) -> Outcome {
    let client = global.client().await?;
    let mut timers = Vec::new();
    loop {
        // One more than the limit shows whether there are more.
        let wanted = (limit - timers.len()).saturating_add(1);
        request.page_size = wanted.min(PAGE_SIZE) as u32;
        let page = client.admin().list_timers(request.clone()).await?;
        timers.extend(page.timers);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || timers.len() > limit {
            break;
        }
    }
    let has_more = timers.len() > limit;
    timers.truncate(limit);

    match global.output {
        Format::Json => {
            let objects: Value = timers.iter().map(object).collect();
            output::json(&json!({ "timers": objects, "more": has_more }))?;
        }
        Format::Table => {
            let mut table = output::table([
                "USER",
                "TIMER",
                "MESSAGE TO",
                "PROCEDURE",
                "STATE",
                "DUE",
                "ATTEMPTS",
                "ERROR",
            ]);
            table.add_rows(timers.iter().map(row));
            output::print_table(&table)?;
            if has_more {
                output::explain(format!(
                    "there are more than these {limit}: raise --limit, or choose a --user"
                ));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Drops or retries the timers and messages that the request lists, page by page.
async fn change(
    global: &Global,
    mut request: ListTimersRequest,
    limit: Option<usize>,
    action: TimerAction,
) -> Outcome {
    let client = global.client().await?;
    // A timer that sets itself again may be replaced between the listing and the change. Drop its
    // replacement, too, unless the timers were selected by their state.
    let includes_renewed =
        action == TimerAction::Drop && request.state() == TimerState::Unspecified;

    let mut remaining = limit.unwrap_or(usize::MAX);
    let mut changed = 0u64;
    while remaining > 0 {
        request.page_size = remaining.min(PAGE_SIZE) as u32;
        let mut page = client.admin().list_timers(request.clone()).await?;
        remaining = remaining.saturating_sub(page.timers.len());
        if includes_renewed {
            clear_creation_times(&mut page.timers);
        }

        let change = ChangeTimersRequest {
            timers: page.timers,
            action: action.into(),
        };
        changed += u64::from(client.admin().change_timers(change).await?);

        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }

    let verb = match action {
        TimerAction::Drop => "dropped",
        _ => "retried",
    };
    match global.output {
        Format::Json => output::json(&json!({ verb: changed }))?,
        Format::Table => output::line(format!("{verb} {changed}"))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes a change apply to these timers even if they have been set again since they were listed.
/// Messages stay as they are.
fn clear_creation_times(timers: &mut [Timer]) {
    for timer in timers {
        if timer.id.as_ref().is_some_and(|id| !is_message(id)) {
            timer.created_at_ms = 0;
        }
    }
}

/// Whether this is the id of a message. A timer has no receiver.
pub(super) fn is_message(id: &TimerId) -> bool {
    !id.receiver.is_empty()
}

fn state(timer: &Timer) -> &'static str {
    match timer.state() {
        TimerState::Waiting => "waiting",
        TimerState::Retrying => "retrying",
        TimerState::Failed => "failed",
        TimerState::Paused => "paused",
        TimerState::Unspecified => "unknown",
    }
}

fn row(timer: &Timer) -> [String; 8] {
    let id = timer.id.clone().unwrap_or_default();
    let dash = || "-".to_owned();
    let (name, receiver) = if is_message(&id) {
        (dash(), cell(&timer.key))
    } else {
        (cell(&id.name), dash())
    };
    let due = match timer.due_at_ms {
        0 => dash(),
        at_ms => output::time(at_ms),
    };
    let error = match &timer.failure {
        Some(failure) => format!("{}: {}", failure.reason, cell(failure.message.as_bytes())),
        None => String::new(),
    };

    [
        cell(&id.user),
        name,
        receiver,
        timer.procedure.clone(),
        state(timer).to_owned(),
        due,
        timer.attempts.to_string(),
        error,
    ]
}

pub(super) fn object(timer: &Timer) -> Value {
    let id = timer.id.clone().unwrap_or_default();
    let mut object = Map::new();
    insert_bytes(&mut object, "user", &id.user);
    insert_bytes(&mut object, "key", &timer.key);
    if is_message(&id) {
        object.insert("sequence".to_owned(), id.sequence.into());
        object.insert("kind".to_owned(), "message".into());
    } else {
        insert_bytes(&mut object, "name", &id.name);
        object.insert("kind".to_owned(), "timer".into());
    }

    let due_at_ms = match timer.due_at_ms {
        0 => Value::Null,
        at_ms => Value::from(at_ms),
    };
    let fields = [
        ("procedure", Value::from(timer.procedure.as_str())),
        ("state", state(timer).into()),
        ("created_at_ms", timer.created_at_ms.into()),
        ("at_ms", timer.at_ms.into()),
        ("due_at_ms", due_at_ms),
        ("attempts", timer.attempts.into()),
        ("error", timer.failure.as_ref().map(failure_object).into()),
    ];
    object.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    object.into()
}
