//! `cirrus proc timers`: list, retry and drop timers and undelivered messages.

use std::process::ExitCode;

use cirrus_client::v1::{ChangeTimersRequest, ListTimersRequest, Timer, TimerAction, TimerState};
use serde_json::{Map, Value, json};

use super::call::failure_object;
use crate::arguments::{Format, Global, TimerArguments, TimerVerb};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, cell, insert_bytes};

const PAGE_SIZE: usize = 1000;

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
    match verb {
        TimerVerb::List => list(global, request, limit.unwrap_or(100)).await,
        TimerVerb::Drop if !all && request == ListTimersRequest::default() => {
            Err(CommandError::local(
                "say what to drop with --user, --name, --procedure or --state, or give --all",
            ))
        }
        TimerVerb::Drop => change(global, request, limit, (TimerAction::Drop, "dropped")).await,
        TimerVerb::Retry => change(global, request, limit, (TimerAction::Retry, "retried")).await,
    }
}

async fn list(global: &Global, mut request: ListTimersRequest, limit: usize) -> Outcome {
    let client = global.client().await?;
    let mut timers = Vec::new();
    // One more than the limit shows whether there are more.
    loop {
        request.page_size = (limit - timers.len()).saturating_add(1).min(PAGE_SIZE) as u32;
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
        Format::Json => output::json(
            &json!({ "timers": timers.iter().map(object).collect::<Vec<_>>(), "more": has_more }),
        )?,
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

async fn change(
    global: &Global,
    mut request: ListTimersRequest,
    limit: Option<usize>,
    (action, done): (TimerAction, &str),
) -> Outcome {
    let client = global.client().await?;
    let mut left = limit.unwrap_or(usize::MAX);
    let mut changed = 0u64;
    while left > 0 {
        request.page_size = left.min(PAGE_SIZE) as u32;
        let mut page = client.admin().list_timers(request.clone()).await?;
        // A timer that keeps setting itself is a new one by the time of the change. It is still
        // meant, unless its state was.
        if action == TimerAction::Drop && request.state() == TimerState::Unspecified {
            let is_timer =
                |timer: &&mut Timer| timer.id.as_ref().is_some_and(|id| id.receiver.is_empty());
            page.timers
                .iter_mut()
                .filter(is_timer)
                .for_each(|timer| timer.created_at_ms = 0);
        }
        left = left.saturating_sub(page.timers.len());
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
    match global.output {
        Format::Json => output::json(&json!({ done: changed }))?,
        Format::Table => output::line(format!("{done} {changed}"))?,
    }
    Ok(ExitCode::SUCCESS)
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
    let none = || "-".to_owned();
    let (name, receiver) = if id.receiver.is_empty() {
        (cell(&id.name), none())
    } else {
        (none(), cell(&timer.key))
    };
    let due = if timer.due_at_ms == 0 {
        none()
    } else {
        output::time(timer.due_at_ms)
    };
    let error = timer
        .failure
        .as_ref()
        .map(|failure| format!("{}: {}", failure.reason, cell(failure.message.as_bytes())));
    let procedure = timer.procedure.clone();
    let state = state(timer).to_owned();
    let attempts = timer.attempts.to_string();
    [
        cell(&id.user),
        name,
        receiver,
        procedure,
        state,
        due,
        attempts,
        error.unwrap_or_default(),
    ]
}

pub(super) fn object(timer: &Timer) -> Value {
    let id = timer.id.clone().unwrap_or_default();
    let mut object = Map::new();
    insert_bytes(&mut object, "user", &id.user);
    insert_bytes(&mut object, "key", &timer.key);
    let kind = if id.receiver.is_empty() {
        insert_bytes(&mut object, "name", &id.name);
        "timer"
    } else {
        object.insert("sequence".to_owned(), id.sequence.into());
        "message"
    };
    let fields = [
        ("kind", Value::from(kind)),
        ("procedure", timer.procedure.as_str().into()),
        ("state", state(timer).into()),
        ("created_at_ms", timer.created_at_ms.into()),
        ("at_ms", timer.at_ms.into()),
        (
            "due_at_ms",
            Some(timer.due_at_ms)
                .filter(|due_at_ms| *due_at_ms != 0)
                .into(),
        ),
        ("attempts", timer.attempts.into()),
        ("error", timer.failure.as_ref().map(failure_object).into()),
    ];
    object.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    object.into()
}
