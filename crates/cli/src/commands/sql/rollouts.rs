//! `cirrus sql schema rollout`, and the dry run before one.

use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{
    SqlChangeRolloutRequest, SqlRollout, SqlRolloutOptions, SqlRolloutState as State,
    SqlTrySchemaRequest, SqlTrySchemaResponse, SqlUpgradeTrial,
};
use cirrus_proto::json::array;
use cirrus_proto::{counted, json_object};
use indicatif::{ProgressBar, ProgressFinish};
use serde_json::{Value, json};

use crate::arguments::{Format, Global, RolloutAction, RolloutArguments};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;

const POLL: Duration = Duration::from_millis(250);
/// A dry run names its slowest upgrade if that took at least this long.
const SLOW_UPGRADE_MS: u64 = 100;

pub(super) fn options(arguments: RolloutArguments) -> SqlRolloutOptions {
    SqlRolloutOptions {
        percent: arguments.canary,
        databases_per_second: arguments.rate,
        failures_max: arguments.max_failures,
    }
}

pub(super) async fn run(
    global: &Global,
    action: RolloutAction,
    dbname: String,
    arguments: RolloutArguments,
) -> Outcome {
    let client = global.client().await?;
    let mut options = options(arguments);
    if action == RolloutAction::Watch && options != SqlRolloutOptions::default() {
        return Err(CommandError::local(
            "`watch` does not accept rollout options; use `resume` to change them",
        ));
    }
    // `promote` extends the rollout to all users, unless `--canary` names a percentage.
    if action == RolloutAction::Promote && options.percent.is_none() {
        options.percent = Some(100);
    }

    let new_state = match action {
        RolloutAction::Watch => None,
        RolloutAction::Pause => Some(State::Paused),
        RolloutAction::Resume | RolloutAction::Promote => Some(State::Running),
        RolloutAction::Finish => Some(State::Done),
    };
    if let Some(state) = new_state {
        let request = SqlChangeRolloutRequest {
            dbname: dbname.clone(),
            state: state.into(),
            options: Some(options),
            request_id: None,
        };
        client.raw().send(request).await?;
    }

    let Some(rollout) = watch(&client, &dbname, arguments.no_wait).await? else {
        return Err(CommandError::local(format!(
            "{dbname} has no rollout; start one with `cirrus sql schema set --rollout`"
        )));
    };
    match global.output {
        Format::Json => output::json(&object(&rollout))?,
        Format::Table => print(&dbname, &rollout)?,
    }
    Ok(exit_code(&rollout))
}

/// Shows the progress until the rollout no longer runs, and returns its last state; `None` if the
/// dbname has no rollout. The rollout goes on without this command.
pub(super) async fn watch(
    client: &Client,
    dbname: &str,
    no_wait: bool,
) -> Result<Option<SqlRollout>, CommandError> {
    let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    loop {
        let schemas = client.admin().list_schemas().await?;
        let schema = schemas.into_iter().find(|schema| schema.dbname == dbname);
        let Some(rollout) = schema.and_then(|schema| schema.rollout) else {
            return Ok(None);
        };
        if no_wait || rollout.state() != State::Running {
            return Ok(Some(rollout));
        }

        progress.set_message(line(&rollout));
        tokio::time::sleep(POLL).await;
    }
}

pub(super) fn exit_code(rollout: &SqlRollout) -> ExitCode {
    success_if(rollout.state() != State::Stopped)
}

fn state_name(rollout: &SqlRollout) -> String {
    format!("{:?}", rollout.state()).to_lowercase()
}

pub(super) fn line(rollout: &SqlRollout) -> String {
    let SqlRollout {
        version,
        examined,
        upgraded,
        failed,
        ..
    } = rollout;
    format!(
        "the rollout of version {version} is {}: {examined} looked at, {upgraded} upgraded, \
         {failed} failed",
        state_name(rollout)
    )
}

pub(super) fn print(dbname: &str, rollout: &SqlRollout) -> std::io::Result<()> {
    output::line(line(rollout))?;
    match rollout.state() {
        State::Stopped => output::explain(format!(
            "{}; `cirrus sql schema status {dbname}` lists the failed databases",
            rollout.note
        )),
        State::Paused if !rollout.note.is_empty() => output::explain(format!(
            "{}; to continue, run `cirrus sql schema rollout promote {dbname}`",
            rollout.note
        )),
        _ => {}
    }
    Ok(())
}

pub(super) fn object(rollout: &SqlRollout) -> Value {
    let options = rollout.options.unwrap_or_default();
    json_object!(rollout {
        version,
        state: state_name(rollout),
        note,
        examined,
        upgraded,
        failed,
        percent: options.percent,
        databases_per_second: options.databases_per_second,
        failures_max: options.failures_max
    })
}

/// Tries an upgrade on copies of databases. The exit status is 1 if it fails on one.
pub(super) async fn dry_run(global: &Global, request: SqlTrySchemaRequest) -> Outcome {
    let progress = ProgressBar::new_spinner()
        .with_message("upgrading copies")
        .with_finish(ProgressFinish::AndClear);
    progress.enable_steady_tick(POLL);
    let answer = global.patient_client().await?.raw().send(request).await?;
    drop(progress);

    let failed_trials = answer.trials.iter().filter(|trial| trial.failure.is_some());
    let failed = failed_trials.count();
    match global.output {
        Format::Json => {
            let mut object = json!({
                "databases": answer.databases,
                "failed": failed,
                "trials": array(&answer.trials, trial_object),
            });
            if !answer.replaced_versions.is_empty() {
                object["replaced_versions"] = json!(answer.replaced_versions);
            }
            output::json(&object)?;
        }
        Format::Table => print_trials(&answer)?,
    }

    Ok(success_if(failed == 0))
}

fn print_trials(answer: &SqlTrySchemaResponse) -> std::io::Result<()> {
    for version in &answer.replaced_versions {
        output::line(format!("version {version} would be withdrawn"))?;
    }

    let mut failures = Vec::new();
    for trial in &answer.trials {
        if let Some(failure) = &trial.failure {
            failures.push([trial_name(trial), output::on_one_line(&failure.message)]);
        }
    }
    let failed = failures.len();
    if failed > 0 {
        output::line(output::rows_text(["WOULD FAIL", "MESSAGE"], failures))?;
    }

    output::line(format!(
        "{} of {} tried, {failed} failed; nothing is stored",
        answer.trials.len(),
        counted(answer.databases, "database")
    ))?;

    if let Some(slowest) = answer.trials.iter().max_by_key(|trial| trial.took_ms)
        && slowest.took_ms >= SLOW_UPGRADE_MS
    {
        let before = output::size(slowest.size_before_bytes);
        let after = output::size(slowest.size_after_bytes);
        output::explain(format!(
            "the slowest is {}: {} ms, from {before} to {after}",
            trial_name(slowest),
            slowest.took_ms
        ));
    }
    Ok(())
}

fn trial_name(trial: &SqlUpgradeTrial) -> String {
    match &trial.database {
        Some(database) => output::database_name(database),
        None => String::new(),
    }
}

fn trial_object(trial: &SqlUpgradeTrial) -> Value {
    json_object!(trial {
        database: trial_name(trial),
        size_before_bytes,
        size_after_bytes,
        took_ms,
        failure: trial.failure.as_ref().map(|failure| &failure.message)
    })
}
