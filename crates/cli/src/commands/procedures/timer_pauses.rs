//! `cirrus proc timers pause`, `resume` and `pauses`.

use std::process::ExitCode;

use cirrus_client::Client;
use cirrus_client::v1::{Library, PauseTimersRequest, TimerPause};
use cirrus_kv::users::DELETION_TIMER;
use cirrus_proto::json::ToJson;
use serde_json::json;

use crate::arguments::{Format, Global, TimerArguments};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, cell, on_one_line};

/// A table names at most this many users of a pause.
const USERS_SHOWN_MAX: usize = 3;

pub(super) async fn pause(global: &Global, arguments: TimerArguments) -> Outcome {
    let pause = described_by(arguments)?;
    if !has_conditions(&pause) {
        return Err(CommandError::local(
            "`pause` requires --user, --procedure or --all",
        ));
    }

    let client = global.client().await?;
    check_name_is_free(&client, &pause).await?;
    if !pause.procedure.is_empty() {
        warn_if_unknown(&client, &pause.procedure).await?;
    }

    let name = pause.name.clone();
    let request = PauseTimersRequest {
        pause: Some(pause),
        lease_ms: 0,
    };
    client.admin().pause_timers(request).await?;
    print_outcome(global.output, "paused", &name)
}

pub(super) async fn resume(global: &Global, arguments: TimerArguments) -> Outcome {
    let name = described_by(arguments)?.name;
    if name.is_empty() {
        return Err(CommandError::local(
            "`resume` requires --user, --procedure, --all or --pause",
        ));
    }

    // The answer to the request cannot say whether the pause has existed, since the client may have
    // repeated it.
    let client = global.client().await?;
    let pauses = client.admin().list_timer_pauses().await?;
    if !pauses.iter().any(|pause| pause.name == name) {
        return Err(CommandError::local(format!(
            "there is no pause {}; see `cirrus proc timers pauses`. To resume timers that a \
             restore has paused, use `cirrus proc timers retry --state paused`",
            on_one_line(&name)
        )));
    }

    client.admin().resume_timers(name.as_str()).await?;
    if pauses.len() > 1 {
        output::explain("other pauses are still active; see `cirrus proc timers pauses`");
    }
    print_outcome(global.output, "resumed", &name)
}

pub(super) async fn list(global: &Global, arguments: TimerArguments) -> Outcome {
    if described_by(arguments)? != TimerPause::default() {
        return Err(CommandError::local(
            "`pauses` lists all pauses, and takes no options",
        ));
    }
    let client = global.client().await?;
    let pauses = client.admin().list_timer_pauses().await?;

    match global.output {
        Format::Json => {
            output::json(&json!({ "pauses": pauses.to_json() }))?;
        }
        Format::Table => {
            let mut table = output::table(["PAUSE", "COVERS", "SINCE", "UNTIL", "BY", "REASON"]);
            table.add_rows(pauses.iter().map(row));
            output::print_table(&table)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the pause that the options describe. Unless they name it, its name is made of its
/// conditions, so that the same options end it.
fn described_by(arguments: TimerArguments) -> Result<TimerPause, CommandError> {
    let selects_single_ones = arguments.to.is_some()
        || arguments.name.is_some()
        || arguments.state.is_some()
        || arguments.limit.is_some();
    if selects_single_ones {
        return Err(CommandError::local(
            "a pause does not support --to, --name, --state or --limit; use --user, --procedure \
             or --all",
        ));
    }

    let mut pause = TimerPause {
        all: arguments.all,
        users: Vec::from_iter(arguments.user.map(argument_bytes)),
        procedure: arguments.procedure.unwrap_or_default(),
        reason: arguments.reason.unwrap_or_default(),
        ..TimerPause::default()
    };
    pause.name = arguments.pause.unwrap_or_else(|| conditions(&pause));
    Ok(pause)
}

fn has_conditions(pause: &TimerPause) -> bool {
    pause.all || !pause.users.is_empty() || !pause.procedure.is_empty()
}

/// Describes what a pause covers, as in "user:ada,procedure:orders".
fn conditions(pause: &TimerPause) -> String {
    let mut parts = Vec::new();
    if pause.all {
        parts.push("all".to_owned());
    }
    for user in pause.users.iter().take(USERS_SHOWN_MAX) {
        parts.push(format!("user:{}", user.escape_ascii()));
    }
    if pause.users.len() > USERS_SHOWN_MAX {
        parts.push(format!("{} more", pause.users.len() - USERS_SHOWN_MAX));
    }
    if !pause.procedure.is_empty() {
        parts.push(format!("procedure:{}", pause.procedure));
    }
    if pause.exported_at_ms != 0 {
        parts.push(format!("export:{}", output::time(pause.exported_at_ms)));
    }
    parts.join(",")
}

/// Fails if a pause with this name covers something else. Replacing it would resume that.
async fn check_name_is_free(client: &Client, pause: &TimerPause) -> Result<(), CommandError> {
    let pauses = client.admin().list_timer_pauses().await?;
    let namesake = pauses.iter().find(|other| other.name == pause.name);
    match namesake {
        Some(other) if conditions(other) != conditions(pause) => Err(CommandError::local(format!(
            "--pause: a pause with this name already covers {}; choose another name",
            on_one_line(&conditions(other))
        ))),
        _ => Ok(()),
    }
}

/// A procedure may be paused before it is uploaded, or after it was deleted. But its name may also
/// be misspelt, and the real one would then go on.
async fn warn_if_unknown(client: &Client, procedure: &str) -> Result<(), CommandError> {
    let libraries = client.admin().list_libraries().await?;
    if let Some(missing) = missing_part(&libraries, procedure) {
        output::explain(format!(
            "the cluster has no {}; check the spelling",
            on_one_line(&missing)
        ));
    }
    Ok(())
}

/// Describes the library or the function that `procedure` names, if it does not exist.
fn missing_part(libraries: &[Library], procedure: &str) -> Option<String> {
    let (name, function) = procedure.split_once('.').unwrap_or((procedure, ""));
    if let Some((built_in_library, handler)) = DELETION_TIMER.split_once('.')
        && name == built_in_library
    {
        let exists = function.is_empty() || function == handler;
        return (!exists).then(|| format!("function {procedure}"));
    }

    let Some(library) = libraries.iter().find(|library| library.name == name) else {
        return Some(format!("library {name}"));
    };

    let is_callable = library.functions.iter().any(|other| other == function);
    let is_declared = library
        .declarations
        .iter()
        .any(|other| other.name == function);
    if function.is_empty() || is_callable || is_declared {
        return None;
    }
    Some(format!("function {procedure}"))
}

fn print_outcome(format: Format, verb: &str, name: &str) -> Outcome {
    let text = format!("{verb} {}", on_one_line(name));
    output::conclude(format, &text, &json!({ verb: name }))
}

fn row(pause: &TimerPause) -> [String; 6] {
    let until = match pause.expires_at_ms {
        0 => "resumed".to_owned(),
        at_ms => output::time(at_ms),
    };
    [
        on_one_line(&pause.name),
        cell(conditions(pause).as_bytes()),
        output::time(pause.created_at_ms),
        until,
        on_one_line(&pause.created_by),
        cell(pause.reason.as_bytes()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_library_or_function_is_noticed() {
        let libraries = [Library {
            name: "orders".to_owned(),
            functions: vec!["remind".to_owned()],
            ..Library::default()
        }];
        let cases = [
            ("$cirrus", None),
            ("$cirrus.delete_user", None),
            ("$cirrus.delete", Some("function $cirrus.delete")),
            ("orders", None),
            ("orders.remind", None),
            ("order.remind", Some("library order")),
            ("orders.remnid", Some("function orders.remnid")),
        ];
        for (procedure, expected) in cases {
            assert_eq!(missing_part(&libraries, procedure).as_deref(), expected);
        }
    }
}
