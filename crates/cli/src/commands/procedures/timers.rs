//! `cirrus proc timers`: list, show, retry and delete timers and undelivered messages.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;

use bytes::Bytes;
use cirrus_client::Advice;
use cirrus_client::json::{ToJson, array, joined, null_if_unset, to_json};
use cirrus_client::v1::{
    ChangeMatchingTimersRequest, ListTimersRequest, Timer, TimerAction, TimerId, TimerState,
};
use cirrus_proto::json_object;
use serde_json::{Value, json};

use super::call::failure_object;
use super::{timer_jobs, timer_pauses};
use crate::arguments::{Format, Global, TimerArguments, TimerVerb};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, cell, on_one_line};

const PAGE_SIZE: usize = 1000;
const LISTED_BY_DEFAULT: usize = 100;
const SHOWN_BY_DEFAULT: usize = 10;

pub(super) async fn run(global: &Global, arguments: TimerArguments) -> Outcome {
    let request = selection(&arguments)?;
    let has_filter = request != ListTimersRequest::default();
    let limit = arguments.limit;
    let has_options = has_filter || arguments.all || limit.is_some();

    match arguments.verb {
        verb if verb != TimerVerb::Cancel && arguments.job.is_some() => {
            Err(CommandError::local("--job is only for `cancel`"))
        }
        TimerVerb::Pause => timer_pauses::pause(global, arguments).await,
        TimerVerb::Resume => timer_pauses::resume(global, arguments).await,
        TimerVerb::Pauses => timer_pauses::list(global, arguments).await,
        _ if arguments.pause.is_some() || arguments.reason.is_some() => Err(CommandError::local(
            "--pause and --reason are only for `pause` and `resume`",
        )),
        TimerVerb::Jobs | TimerVerb::Cancel if has_options => Err(CommandError::local(
            "`jobs` and `cancel` do not accept timer filters; use --job to select the job to \
             cancel",
        )),
        TimerVerb::Jobs => timer_jobs::list(global).await,
        TimerVerb::Cancel => timer_jobs::cancel(global, arguments.job).await,
        TimerVerb::List => list(global, request, limit.unwrap_or(LISTED_BY_DEFAULT)).await,
        TimerVerb::Show => show(global, request, limit.unwrap_or(SHOWN_BY_DEFAULT)).await,
        TimerVerb::Delete if !arguments.all && !has_filter => Err(CommandError::local(
            "`delete` requires --user, --to, --name, --procedure, --state or --all",
        )),
        TimerVerb::Delete => change(global, request, limit, TimerAction::Drop).await,
        TimerVerb::Retry => change(global, request, limit, TimerAction::Retry).await,
    }
}

/// Returns the request that lists what the options select.
fn selection(arguments: &TimerArguments) -> Result<ListTimersRequest, CommandError> {
    let procedure = arguments.procedure.as_ref().map(OsString::from);
    condition("--procedure", procedure.as_ref())?;

    let state = arguments
        .state
        .map_or(TimerState::Unspecified, TimerState::from);
    Ok(ListTimersRequest {
        user: condition("--user", arguments.user.as_ref())?,
        receiver: condition("--to", arguments.to.as_ref())?,
        name: condition("--name", arguments.name.as_ref())?,
        procedure: arguments.procedure.clone().unwrap_or_default(),
        state: state.into(),
        ..ListTimersRequest::default()
    })
}

/// Returns the value of an option; empty if it is not given. An empty value is refused, since a
/// script's unset variable would otherwise select everybody's timers.
fn condition(option: &str, value: Option<&OsString>) -> Result<Bytes, CommandError> {
    match value {
        Some(value) if value.is_empty() => {
            Err(CommandError::local(format!("{option}: must not be empty")))
        }
        Some(value) => Ok(argument_bytes(value.clone())),
        None => Ok(Bytes::new()),
    }
}

/// The first timers and messages of a list.
struct Listing {
    timers: Vec<Timer>,
    has_more: bool,
}

impl Listing {
    async fn fetch(
        global: &Global,
        mut request: ListTimersRequest,
        limit: usize,
    ) -> Result<Listing, CommandError> {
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
        Ok(Listing { timers, has_more })
    }

    fn print_json(&self, to_object: fn(&Timer) -> Value) -> std::io::Result<()> {
        output::json(&json!({ "timers": array(&self.timers, to_object), "more": self.has_more }))
    }

    fn explain_if_cut_off(&self) {
        if self.has_more {
            output::explain(format!(
                "there are more than these {}: raise --limit, or choose a --user",
                self.timers.len()
            ));
        }
    }
}

async fn list(global: &Global, request: ListTimersRequest, limit: usize) -> Outcome {
    let listing = Listing::fetch(global, request, limit).await?;
    match global.output {
        Format::Json => listing.print_json(object)?,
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
            table.add_rows(listing.timers.iter().map(row));
            output::print_table(&table)?;
            listing.explain_if_cut_off();
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints timers and messages with all that is known about them.
async fn show(global: &Global, mut request: ListTimersRequest, limit: usize) -> Outcome {
    request.with_values = true;
    let listing = Listing::fetch(global, request, limit).await?;

    match global.output {
        Format::Json => listing.print_json(whole_object)?,
        Format::Table => {
            for (index, timer) in listing.timers.iter().enumerate() {
                if index > 0 {
                    output::line("")?;
                }
                for (name, text) in whole_fields(timer) {
                    output::line(format!("{name:<15}{text}"))?;
                }
            }
            listing.explain_if_cut_off();
        }
    }

    if listing.timers.iter().any(|timer| timer.value.is_none()) {
        output::explain(
            "some values are left out, because you lack permission to read their user's data",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Drops or retries the timers and messages that the request lists. The cluster does that as one
/// job, which it finishes even if this program ends.
async fn change(
    global: &Global,
    request: ListTimersRequest,
    limit: Option<usize>,
    action: TimerAction,
) -> Outcome {
    // For a job, 0 means all.
    if limit == Some(0) {
        return Err(CommandError::local("--limit: must be at least 1"));
    }
    let job = ChangeMatchingTimersRequest {
        job_id: String::new(),
        action: action.into(),
        user: request.user,
        name: request.name,
        procedure: request.procedure,
        state: request.state,
        receiver: request.receiver,
        limit: limit.unwrap_or(0) as u64,
    };

    let client = global.client().await?;
    let changed = match client.admin().change_matching_timers(job).await {
        Ok(changed) => changed,
        Err(error) if error.reason().map(|reason| reason.advice()) == Some(Advice::FixRequest) => {
            return Err(error.into());
        }
        Err(error) => {
            return Err(CommandError::from(error).map_message(|message| {
                format!(
                    "{message}. Check with `cirrus proc timers jobs` whether the job is still \
                     running"
                )
            }));
        }
    };

    let verb = match action {
        TimerAction::Drop => "dropped",
        _ => "retried",
    };
    let text = format!("{verb} {changed}");
    output::conclude(global.output, &text, &json!({ verb: changed }))
}

/// Whether this is the id of a message. A timer has no receiver.
pub(super) fn is_message(id: &TimerId) -> bool {
    !id.receiver.is_empty()
}

fn state(timer: &Timer) -> &'static str {
    state_name(timer.state())
}

pub(super) fn state_name(state: TimerState) -> &'static str {
    match state {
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
        _ if !timer.pause.is_empty() => format!("after pause {}", cell(timer.pause.as_bytes())),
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

/// Returns the names and the texts of the lines that `show` prints. Nothing in them is shortened.
fn whole_fields(timer: &Timer) -> Vec<(&'static str, String)> {
    let id = timer.id.clone().unwrap_or_default();
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();

    let mut fields = vec![("user", text(&id.user))];
    if is_message(&id) {
        let message = format!("{} to {}", id.sequence, text(&id.receiver));
        fields.push(("message", message));
    } else {
        fields.push(("timer", text(&id.name)));
    }
    fields.push(("procedure", on_one_line(&timer.procedure)));
    fields.push(("key", text(&timer.key)));
    if let Some(value) = &timer.value {
        fields.push(("value", to_json(value).to_string()));
    }

    fields.push(("state", state(timer).to_owned()));
    if !timer.pause.is_empty() {
        fields.push(("pause", on_one_line(&timer.pause)));
    }
    let times = [
        ("created", timer.created_at_ms),
        ("due", timer.due_at_ms),
        ("failing since", timer.failing_since_ms),
    ];
    for (name, at_ms) in times {
        if at_ms != 0 {
            fields.push((name, output::time(at_ms)));
        }
    }
    fields.push(("attempts", timer.attempts.to_string()));

    if let Some(failure) = &timer.failure {
        let error = format!("{}: {}", failure.reason, failure.message);
        fields.push(("error", on_one_line(&error)));
        for (name, value) in BTreeMap::from_iter(&failure.metadata) {
            fields.push(("", on_one_line(&format!("{name}: {value}"))));
        }
    }
    fields
}

/// Like [`object`], with the value and the details of the error.
fn whole_object(timer: &Timer) -> Value {
    let mut whole = object(timer);
    if let Some(value) = &timer.value {
        whole["value"] = to_json(value);
    }
    if let Some(failure) = &timer.failure {
        whole["error"]["metadata"] = json!(BTreeMap::from_iter(&failure.metadata));
        whole["failing_since_ms"] = timer.failing_since_ms.into();
    }
    whole
}

pub(super) fn object(timer: &Timer) -> Value {
    let id = timer.id.clone().unwrap_or_default();
    let identity = if is_message(&id) {
        json_object!(id {
            user,
            key: timer.key,
            sequence,
            kind: "message"
        })
    } else {
        json_object!(id {
            user,
            key: timer.key,
            name,
            kind: "timer"
        })
    };

    let mut fields = json_object!(timer {
        procedure,
        state: state(timer),
        created_at_ms,
        at_ms,
        due_at_ms: null_if_unset(&timer.due_at_ms),
        attempts,
        error: timer.failure.as_ref().map(failure_object)
    });
    if !timer.pause.is_empty() {
        fields["pause"] = timer.pause.to_json();
    }
    joined(identity, fields)
}
