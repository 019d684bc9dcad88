//! `cirrus proc timers jobs` and `cancel`: the retries and drops that have not ended.

use std::process::ExitCode;

use cirrus_client::v1::{ChangeMatchingTimersRequest, TimerAction, TimerJob, TimerState};
use serde_json::{Value, json};

use super::timers::state_name;
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line};

pub(super) async fn list(global: &Global) -> Outcome {
    let client = global.client().await?;
    let jobs = client.admin().list_timer_jobs().await?;

    match global.output {
        Format::Json => {
            let objects: Value = jobs.into_iter().map(object).collect();
            output::json(&json!({ "jobs": objects }))?;
        }
        Format::Table => {
            let mut table = output::table(["JOB", "ACTION", "SELECTS", "SINCE", "CHANGED"]);
            table.add_rows(jobs.into_iter().map(row));
            output::print_table(&table)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn cancel(global: &Global, job_id: Option<String>) -> Outcome {
    let Some(job_id) = job_id else {
        return Err(CommandError::local(
            "`cancel` requires --job; see `cirrus proc timers jobs` for the job ids",
        ));
    };

    let client = global.client().await?;
    let progress = client.admin().cancel_timer_job(job_id.as_str()).await?;
    let changed = progress.changed;
    if !progress.is_cancelled {
        return Err(CommandError::local(format!(
            "the job had finished already, and has changed {changed} timers and messages"
        )));
    }

    let text = format!(
        "cancelled {}, which has changed at most {changed}",
        on_one_line(&job_id)
    );
    let object = json!({ "cancelled": job_id, "changed_at_most": changed });
    output::conclude(global.output, &text, &object)
}

fn action_name(action: TimerAction) -> &'static str {
    match action {
        TimerAction::Drop => "drop",
        TimerAction::Retry => "retry",
        TimerAction::Unspecified => "unknown",
    }
}

/// Describes what a job selects, as in "user:ada,state:failed".
fn conditions(request: &ChangeMatchingTimersRequest) -> String {
    let texts = [
        ("user", &request.user[..]),
        ("to", &request.receiver[..]),
        ("name", &request.name[..]),
        ("procedure", request.procedure.as_bytes()),
    ];
    let mut parts = Vec::new();
    for (option, text) in texts {
        if !text.is_empty() {
            parts.push(format!("{option}:{}", text.escape_ascii()));
        }
    }
    if request.state() != TimerState::Unspecified {
        parts.push(format!("state:{}", state_name(request.state())));
    }

    if parts.is_empty() {
        parts.push("all".to_owned());
    }
    if request.limit != 0 {
        parts.push(format!("limit:{}", request.limit));
    }
    parts.join(",")
}

fn row(job: TimerJob) -> [String; 5] {
    let request = job.request.unwrap_or_default();
    [
        on_one_line(&request.job_id),
        action_name(request.action()).to_owned(),
        conditions(&request),
        output::time(job.began_at_ms),
        job.progress.unwrap_or_default().changed.to_string(),
    ]
}

fn object(job: TimerJob) -> Value {
    let request = job.request.unwrap_or_default();
    json!({
        "id": request.job_id,
        "action": action_name(request.action()),
        "selects": conditions(&request),
        "began_at_ms": job.began_at_ms,
        "changed": job.progress.unwrap_or_default().changed,
    })
}
