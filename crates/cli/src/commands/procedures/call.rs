//! `cirrus proc call`: calls a procedure, and prints its result.

use std::io;
use std::process::ExitCode;

use bytes::Bytes;
use cirrus_client::json::{from_json, to_json};
use cirrus_client::v1::lua_value::Kind;
use cirrus_client::v1::{
    self, CallEffect, CallRequest, CallResponse, CallStep, DatabaseEffect, DryRun, LuaValue,
    ReadConsistency, SqlDatabase, Timer, TimerId,
};
use cirrus_client::{ClientError, Failure, Reason};
use cirrus_proto::counted;
use comfy_table::Table;
use serde_json::{Map, Value, json};

use crate::arguments::{CallArguments, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::json_arguments;
use crate::output::{self, argument_bytes, cell, insert_bytes};

/// Calls a procedure. With text output, only the result goes to standard output; the details of a
/// dry run or trace go to standard error.
pub(super) async fn run(global: &Global, arguments: CallArguments) -> Outcome {
    let dry_run = arguments.dry_run;
    let traced = arguments.trace;
    let answer = global
        .client()
        .await?
        .raw()
        .send(request(arguments)?)
        .await
        .map_err(explained)?;
    if let Some(failure) = &answer.failure {
        let error = CommandError::from(explained(Failure::from(failure.clone()).into()));
        return Err(match global.output {
            Format::Json => error.beside(details(&answer, traced)),
            Format::Table => {
                explain(&answer);
                error
            }
        });
    }
    let failure = answer
        .dry_run
        .as_ref()
        .and_then(|dry_run| dry_run.failure.clone());
    match global.output {
        Format::Json => output::json(&object(&answer, dry_run || traced))?,
        Format::Table => {
            if failure.is_none() {
                print(&answer)?;
            }
            if dry_run || traced {
                explain(&answer);
            }
        }
    }
    match failure {
        None => Ok(ExitCode::SUCCESS),
        // The JSON object already contains the failure.
        Some(_) if global.output == Format::Json => Ok(ExitCode::FAILURE),
        Some(failure) => Err(explained(Failure::from(failure).into()).into()),
    }
}

/// Prints a string as it is, and any other result as JSON.
fn print(answer: &CallResponse) -> io::Result<()> {
    match &answer.value {
        None => output::bytes(&answer.result, true),
        Some(LuaValue {
            kind: Some(Kind::Bytes(text)),
        }) => output::bytes(text, true),
        Some(value) => output::json(&to_json(value)),
    }
}

/// If the call failed only because of `--text-result`, explains this in the error's message.
fn explained(mut error: ClientError) -> ClientError {
    let returned = match &error.failure {
        Some(failure) if failure.reason == Reason::ProcedureReturnedNothing => {
            failure.metadata.get("returned")
        }
        _ => None,
    };
    if let Some(returned) = returned {
        error.message = format!(
            "the procedure returned {returned}; with --text-result that counts as a failure, and \
             nothing was written"
        );
    }
    error
}

fn request(arguments: CallArguments) -> Result<CallRequest, CommandError> {
    let CallArguments {
        procedure,
        keys,
        json,
        text_result,
        consistency,
        dry_run,
        trace,
        args,
    } = arguments;
    let mut keys = keys.into_iter().map(argument_bytes);
    let key = keys.next().unwrap_or_default();
    let args = args.into_iter().map(argument_bytes);
    let mut request = CallRequest {
        procedure,
        key,
        more_keys: keys.collect(),
        typed_result: !text_result,
        consistency: consistency
            .map_or(ReadConsistency::Unspecified, ReadConsistency::from)
            .into(),
        dry_run,
        trace,
        failure_in_response: trace,
        ..Default::default()
    };
    match json {
        true => request.values = typed(args)?,
        false => request.args = args.collect(),
    }
    Ok(request)
}

/// Parses each argument as JSON. An argument that is not JSON is used as a string.
pub(super) fn typed(args: impl Iterator<Item = Bytes>) -> Result<Vec<LuaValue>, CommandError> {
    let typed = args.enumerate().map(|(index, text)| {
        let value = match json_arguments::parse(&text) {
            Ok(Some(value)) => from_json(&value),
            Ok(None) => Ok(text.into()),
            Err(problem) => Err(problem),
        };
        value.map_err(|problem| CommandError::local(format!("argument {}: {problem}", index + 1)))
    });
    typed.collect()
}

fn explain(answer: &CallResponse) {
    if !answer.steps.is_empty() {
        output::explain(output::table_text(&steps(&answer.steps)));
    }
    match &answer.dry_run {
        Some(dry_run) if *dry_run == DryRun::default() => {
            output::explain("it would write nothing");
        }
        Some(dry_run) if dry_run.failure.is_none() => {
            output::explain(output::table_text(&effects(dry_run)))
        }
        _ => {}
    }
    let version = answer.library_version;
    let cpu_us = answer.cpu_us;
    let memory_bytes = answer.memory_bytes;
    let memory = counted(memory_bytes, "byte");
    output::explain(format!(
        "version {version}, {cpu_us} us of CPU time, {memory} of memory"
    ));
}

fn steps(steps: &[CallStep]) -> Table {
    let mut table = output::table(["AT US", "TOOK US", "OPERATION", "KEY", "TEXT"]);
    for CallStep {
        operation,
        key,
        at_us,
        took_us,
        text,
    } in steps
    {
        let at = at_us.to_string();
        let took = took_us.to_string();
        table.add_row([
            at,
            took,
            operation.clone(),
            cell(key),
            cell(text.as_bytes()),
        ]);
    }
    table
}

fn effects(dry_run: &DryRun) -> Table {
    let mut table = output::table(["WOULD", "KEY", "VALUE", "EXPIRES"]);
    for CallEffect {
        key,
        deleted,
        value,
        expires_at_ms,
    } in &dry_run.effects
    {
        let verb = if *deleted { "delete" } else { "put" };
        let expires = if *expires_at_ms == 0 {
            String::new()
        } else {
            output::time(*expires_at_ms)
        };
        table.add_row([verb.to_owned(), cell(key), cell(value), expires]);
    }
    for DatabaseEffect {
        database,
        pages,
        bytes,
    } in &dry_run.databases
    {
        let SqlDatabase {
            dbfile,
            user,
            dbname,
        } = database.clone().unwrap_or_default();
        let dbfile = if dbfile == 0 {
            String::new()
        } else {
            format!(" in dbfile {dbfile}")
        };
        let named = format!("{}/{dbname}{dbfile}", cell(&user));
        let changes = format!("{}, {}", counted(*pages, "page"), counted(*bytes, "byte"));
        table.add_row(["change database".to_owned(), named, changes, String::new()]);
    }
    let name = |id: &TimerId| format!("{}/{}", cell(&id.user), cell(&id.name));
    for Timer {
        id,
        procedure,
        key,
        at_ms,
        ..
    } in &dry_run.timers
    {
        table.add_row(match id.as_ref().filter(|id| id.receiver.is_empty()) {
            Some(id) => [
                "set timer".to_owned(),
                name(id),
                format!("{procedure} at {}", output::time(*at_ms)),
                String::new(),
            ],
            None => [
                "send message".to_owned(),
                cell(key),
                procedure.clone(),
                String::new(),
            ],
        });
    }
    for id in &dry_run.cancelled_timers {
        table.add_row([
            "cancel timer".to_owned(),
            name(id),
            String::new(),
            String::new(),
        ]);
    }
    table
}

/// Returns the library version that ran, the CPU time and memory that the call used, and the call's
/// steps if they were requested.
fn details(answer: &CallResponse, with_steps: bool) -> Map<String, Value> {
    let mut object = Map::new();
    object.insert(
        "library_version".to_owned(),
        Value::from(answer.library_version),
    );
    object.insert("cpu_us".to_owned(), Value::from(answer.cpu_us));
    object.insert("memory_bytes".to_owned(), Value::from(answer.memory_bytes));
    if with_steps {
        let steps = answer.steps.iter().map(|step| {
            let mut object = Map::new();
            object.insert("operation".to_owned(), Value::from(step.operation.as_str()));
            insert_bytes(&mut object, "key", &step.key);
            object.insert("at_us".to_owned(), Value::from(step.at_us));
            object.insert("took_us".to_owned(), Value::from(step.took_us));
            object.insert("text".to_owned(), Value::from(step.text.as_str()));
            Value::from(object)
        });
        object.insert("steps".to_owned(), steps.collect());
    }
    object
}

fn object(answer: &CallResponse, with_steps: bool) -> Value {
    let mut object = Map::new();
    match &answer.value {
        Some(value) => {
            object.insert("value".to_owned(), to_json(value));
        }
        None => insert_bytes(&mut object, "result", &answer.result),
    }
    object.extend(details(answer, with_steps));
    if let Some(dry_run) = &answer.dry_run {
        let effects = dry_run.effects.iter().map(|effect| {
            let mut object = Map::new();
            insert_bytes(&mut object, "key", &effect.key);
            object.insert("deleted".to_owned(), Value::from(effect.deleted));
            insert_bytes(&mut object, "value", &effect.value);
            object.insert(
                "expires_at_ms".to_owned(),
                Value::from(effect.expires_at_ms),
            );
            Value::from(object)
        });
        object.insert("effects".to_owned(), effects.collect());
        let databases = dry_run.databases.iter().map(
            |DatabaseEffect {
                 database,
                 pages,
                 bytes,
             }| {
                let SqlDatabase {
                    dbfile,
                    user,
                    dbname,
                } = database.clone().unwrap_or_default();
                let mut object = Map::new();
                object.insert("dbfile".to_owned(), Value::from(dbfile));
                insert_bytes(&mut object, "user", &user);
                object.insert("dbname".to_owned(), Value::from(dbname));
                object.insert("pages".to_owned(), Value::from(*pages));
                object.insert("bytes".to_owned(), Value::from(*bytes));
                Value::from(object)
            },
        );
        object.insert("databases".to_owned(), databases.collect());
        object.insert(
            "timers".to_owned(),
            dry_run.timers.iter().map(super::timers::object).collect(),
        );
        let cancelled = dry_run
            .cancelled_timers
            .iter()
            .map(|TimerId { user, name, .. }| {
                let mut object = Map::new();
                insert_bytes(&mut object, "user", user);
                insert_bytes(&mut object, "name", name);
                Value::from(object)
            });
        object.insert("cancelled_timers".to_owned(), cancelled.collect());
        if let Some(failure) = &dry_run.failure {
            object.insert("error".to_owned(), failure_object(failure));
        }
    }
    Value::from(object)
}

/// Formats a failure that is part of a response.
pub(super) fn failure_object(failure: &v1::Failure) -> Value {
    let mut object = json!({ "reason": failure.reason, "message": failure.message });
    if let Some(reason) = failure.metadata.get("procedure_reason") {
        object["procedure_reason"] = Value::from(reason.as_str());
    }
    object
}
