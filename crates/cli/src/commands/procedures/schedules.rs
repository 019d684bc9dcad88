//! `cirrus proc schedule|schedules|unschedule`: create, list and delete schedules.

use std::time::Duration;

use bytes::Bytes;
use cirrus_client::json::{ToJson, array, joined, to_json};
use cirrus_client::v1::lua_value::Kind;
use cirrus_client::v1::{
    MissedTicks, Schedule, ScheduleProcedureRequest, ScheduleProgress, ScheduleRun, ScheduleStatus,
};
use cirrus_proto::{counted, json_object};
use humantime::format_duration;
use serde_json::{Value, json};

use super::call::{call_arguments, failure_object};
use crate::arguments::{Format, Global, ScheduleArguments};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output::{self, argument_bytes, cell};

pub(super) async fn create(global: &Global, arguments: ScheduleArguments) -> Outcome {
    let request = request(global, arguments).await?;
    let client = global.client().await?;
    let answer = client.admin().schedule_procedure(request).await?;
    let schedule = answer.schedule.unwrap_or_default();

    let start = if answer.created {
        let first = output::time(schedule.created_at_ms.saturating_add(schedule.every_ms));
        format!("first at {first}")
    } else {
        "as before".to_owned()
    };
    let text = format!(
        "{name} runs {} on {} every {}, {start}\nto end it: cirrus proc unschedule {name}",
        schedule.procedure,
        cell(&schedule.key),
        interval(&schedule),
        name = schedule.name
    );

    let mut object = schedule_object(&schedule);
    object["created"] = answer.created.into();
    output::conclude(global.output, &text, &object)
}

async fn request(
    global: &Global,
    arguments: ScheduleArguments,
) -> Result<ScheduleProcedureRequest, CommandError> {
    let mut keys = arguments.keys.into_iter().map(argument_bytes);
    let first_key = keys.next().unwrap_or_default();
    let mut request = ScheduleProcedureRequest {
        name: arguments.name.unwrap_or_default(),
        procedure: arguments.procedure,
        key: first_key,
        more_keys: keys.collect(),
        every_ms: arguments.every.as_millis() as u64,
        missed_ticks: MissedTicks::from(arguments.missed).into(),
        created_by: arguments.author.name(),
        ..Default::default()
    };

    (request.args, request.values) =
        call_arguments(global, &request.procedure, arguments.args, arguments.json).await?;
    Ok(request)
}

/// Lists the schedules. The exit status is 1 if a shard does not answer.
pub(super) async fn list(global: &Global) -> Outcome {
    let answer = global.client().await?.admin().list_schedules().await?;
    let is_complete = answer.unreachable_shard_ids.is_empty();
    match global.output {
        Format::Json => {
            output::json(&json!({
                "schedules": array(&answer.schedules, status_object),
                "unreachable_shard_ids": answer.unreachable_shard_ids,
            }))?;
        }
        Format::Table => {
            let header = [
                "NAME",
                "PROCEDURE",
                "KEY",
                "EVERY",
                "MISSED",
                "NEXT",
                "RUNS",
                "FAILED",
                "SKIPPED",
                "LAST",
            ];
            output::line(output::rows_text(header, answer.schedules.iter().map(row)))?;
            for shard_id in answer.unreachable_shard_ids {
                output::explain(format!("shard {shard_id} does not answer"));
            }
        }
    }
    Ok(success_if(is_complete))
}

/// Deletes a schedule. The exit status is 1 if it did not exist.
pub(super) async fn delete(global: &Global, name: String) -> Outcome {
    let answer = global
        .client()
        .await?
        .admin()
        .delete_schedule(&name)
        .await?;
    match global.output {
        Format::Json => {
            let progress = answer.progress.as_ref().map(progress_object);
            output::json(&json!({ "deleted": answer.deleted, "progress": progress }))?;
        }
        Format::Table if !answer.deleted => {
            return Err(CommandError::local(format!(
                "there is no schedule {name}; see `cirrus proc schedules`"
            ))
            .into_answer());
        }
        Format::Table => output::line(ended_line(&name, answer.progress.as_ref()))?,
    }
    Ok(success_if(answer.deleted))
}

fn ended_line(name: &str, progress: Option<&ScheduleProgress>) -> String {
    let Some(progress) = progress else {
        return format!("{name} ended");
    };

    let runs = counted(progress.runs, "run");
    let failures = progress.failures;
    let skipped = counted(progress.skipped, "tick");
    format!("{name} ended after {runs}, {failures} of them failed, {skipped} skipped")
}

fn row(status: &ScheduleStatus) -> Vec<String> {
    let schedule = status.schedule.clone().unwrap_or_default();
    let mut row = vec![
        schedule.name.clone(),
        schedule.procedure.clone(),
        cell(&schedule.key),
        interval(&schedule),
        missed(&schedule).to_owned(),
    ];

    // The progress is unknown if the schedule's shard does not answer.
    let progress_cells = match &status.progress {
        Some(progress) => [
            output::time(status.next_due_at_ms),
            progress.runs.to_string(),
            progress.failures.to_string(),
            progress.skipped.to_string(),
            last_run_cell(progress),
        ],
        None => std::array::from_fn(|_| "?".to_owned()),
    };
    row.extend(progress_cells);
    row
}

/// Returns the last run's result or failure; an empty text if there was no run yet.
fn last_run_cell(progress: &ScheduleProgress) -> String {
    let Some(run) = &progress.last_run else {
        return String::new();
    };

    if let Some(failure) = &run.failure {
        let reason = &failure.reason;
        let message = cell(failure.message.as_bytes());
        return match failure.metadata.get("procedure_reason") {
            Some(procedure_reason) => format!("{reason}: {procedure_reason}: {message}"),
            None => format!("{reason}: {message}"),
        };
    }

    let Some(result) = &run.result else {
        return "ok".to_owned();
    };
    match &result.kind {
        None | Some(Kind::Nil(_)) => "ok".to_owned(),
        Some(Kind::Bytes(text)) => format!("ok: {}", cell(text)),
        Some(_) => {
            let json = to_json(result).to_string();
            format!("ok: {}", cell(json.as_bytes()))
        }
    }
}

fn interval(schedule: &Schedule) -> String {
    format_duration(Duration::from_millis(schedule.every_ms)).to_string()
}

fn missed(schedule: &Schedule) -> &'static str {
    match schedule.missed_ticks() {
        MissedTicks::CatchUp => "catch-up",
        MissedTicks::Skip | MissedTicks::Unspecified => "skip",
    }
}

fn schedule_object(schedule: &Schedule) -> Value {
    // A schedule has its arguments either as plain strings, or as typed values.
    let mut arguments: Vec<Value> = schedule.args.iter().map(Bytes::to_json).collect();
    arguments.extend(schedule.values.iter().map(to_json));

    json_object!(schedule {
        name,
        id,
        procedure,
        key,
        more_keys,
        args: arguments,
        every_ms,
        missed: missed(schedule),
        created_at_ms,
        created_by
    })
}

fn status_object(status: &ScheduleStatus) -> Value {
    // The progress is missing if the schedule's shard does not answer.
    let is_known = status.progress.is_some();
    let fields = json_object!(status {
        shard_id,
        progress: status.progress.as_ref().map(progress_object),
        next_tick: is_known.then_some(status.next_tick),
        next_due_at_ms: is_known.then_some(status.next_due_at_ms)
    });

    let schedule = status.schedule.clone().unwrap_or_default();
    joined(schedule_object(&schedule), fields)
}

fn progress_object(progress: &ScheduleProgress) -> Value {
    json_object!(progress {
        runs,
        failures,
        skipped,
        last_run: progress.last_run.as_ref().map(run_object)
    })
}

fn run_object(run: &ScheduleRun) -> Value {
    let mut object = json_object!(run {
        tick,
        due_at_ms,
        ran_at_ms,
        library_version
    });
    match &run.failure {
        None => object["result"] = run.result.as_ref().map(to_json).into(),
        Some(failure) => object["error"] = failure_object(failure),
    }
    object
}

#[cfg(test)]
mod tests {
    use cirrus_client::v1::{Failure, LuaValue};

    use super::*;

    fn status(progress: Option<ScheduleProgress>) -> ScheduleStatus {
        let schedule = Schedule {
            name: "flush".to_owned(),
            procedure: "counters.flush".to_owned(),
            key: "hits".into(),
            args: vec!["x".into()],
            every_ms: 5_400_000,
            missed_ticks: MissedTicks::CatchUp.into(),
            ..Default::default()
        };
        ScheduleStatus {
            schedule: Some(schedule),
            shard_id: 3,
            progress,
            next_tick: 8,
            next_due_at_ms: 1_000,
        }
    }

    #[test]
    fn a_row_says_how_it_went() {
        let run = |failure| {
            Some(ScheduleRun {
                tick: 7,
                failure,
                ..Default::default()
            })
        };
        let progress = |last_run| {
            Some(ScheduleProgress {
                runs: 7,
                failures: 1,
                skipped: 2,
                last_run,
            })
        };
        let row_of = |progress| row(&status(progress)).join("|");
        let beginning = "flush|counters.flush|hits|1h 30m|catch-up|";
        assert_eq!(
            row_of(progress(run(None))),
            format!("{beginning}1970-01-01T00:00:01Z|7|1|2|ok")
        );
        let failure = Failure {
            reason: "CALL_TIMEOUT".to_owned(),
            message: "too\nlong".to_owned(),
            ..Default::default()
        };
        assert!(row_of(progress(run(Some(failure)))).ends_with(r"|7|1|2|CALL_TIMEOUT: too\nlong"));
        let own = [("procedure_reason".to_owned(), "SOLD_OUT".to_owned())].into();
        let failure = Failure {
            reason: "PROCEDURE_FAILED".to_owned(),
            metadata: own,
            ..Default::default()
        };
        assert_eq!(failure_object(&failure)["procedure_reason"], "SOLD_OUT");
        assert!(row_of(progress(run(Some(failure)))).ends_with("|PROCEDURE_FAILED: SOLD_OUT: "));
        assert!(row_of(Some(ScheduleProgress::default())).ends_with("|0|0|0|"));
        for (result, expected) in [
            (LuaValue::nil(), "ok"),
            (LuaValue::from("text"), "ok: text"),
            (LuaValue::from(7), "ok: 7"),
            (LuaValue::from(false), "ok: false"),
            ([LuaValue::from("a")].into_iter().collect(), "ok: [\"a\"]"),
        ] {
            let run = Some(ScheduleRun {
                result: Some(result),
                ..Default::default()
            });
            assert!(row_of(progress(run)).ends_with(&format!("|{expected}")));
        }
        assert_eq!(
            row_of(None),
            format!("{beginning}?|?|?|?|?"),
            "its shard does not answer"
        );
    }

    #[test]
    fn what_is_not_known_is_null_for_programs() {
        let object = status_object(&status(None));
        assert_eq!(
            (&object["progress"], &object["next_tick"]),
            (&Value::Null, &Value::Null)
        );
        assert_eq!(object["args"], json!(["x"]));
        let object = status_object(&status(Some(ScheduleProgress::default())));
        assert_eq!(
            (&object["progress"]["runs"], &object["next_tick"]),
            (&json!(0), &json!(8))
        );
    }
}
