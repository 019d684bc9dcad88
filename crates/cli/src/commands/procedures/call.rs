//! `cirrus call` and `cirrus eval`: run a procedure or a piece of Lua, and print the result.
//!
//! Arguments are text unless `--json` is given, since `007` and `1e3` can be names as well as
//! numbers. A failed call's trace comes in a normal response (`failure_in_response`): a status
//! travels in HTTP/2's trailers, which clients limit to a few kilobytes.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use bytes::Bytes;
use cirrus_client::json::{JsonArgument, ToJson, array, joined, resolve_arguments, to_json};
use cirrus_client::v1::lua_value::Kind;
use cirrus_client::v1::{
    self, CallEffect, CallRequest, CallResponse, CallStep, DatabaseEffect, DryRun, LuaCode,
    LuaValue, ProcedureDeclaration, ReadConsistency, Timer, TimerId,
};
use cirrus_client::{ClientError, Failure, Reason};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::{counted, json_object};
use comfy_table::Table;
use serde_json::{Value, json};

use super::timers;
use crate::arguments::{CallArguments, EvalArguments, Format, Global};
use crate::failure::{CommandError, Outcome, success_if};
use crate::json_arguments;
use crate::output::{self, argument_bytes, cell};

pub(crate) async fn run(global: &Global, arguments: CallArguments) -> Outcome {
    send(global, request(global, arguments).await?).await
}

pub(crate) async fn eval(global: &Global, arguments: EvalArguments) -> Outcome {
    let code = LuaCode {
        source: arguments.code,
    };
    let request = CallRequest {
        eval: Some(Box::new(code)),
        key: argument_bytes(arguments.key),
        typed_result: true,
        dry_run: !arguments.commit,
        // The steps contain the log lines. A dry run always has them.
        trace: arguments.commit,
        failure_in_response: arguments.commit,
        ..Default::default()
    };
    send(global, request).await
}

/// Makes a call. With text output, only the result goes to standard output; the details of a dry
/// run or trace go to standard error.
async fn send(global: &Global, request: CallRequest) -> Outcome {
    let wants_steps = request.dry_run || request.trace;
    let is_traced = request.trace;
    let is_eval = request.eval.is_some();
    let client = global.client().await?;
    let answer = client
        .raw()
        .send(request)
        .await
        .map_err(with_text_result_hint)?;

    // A traced call has its failure in the response, so that its steps can be shown, too.
    if let Some(failure) = &answer.failure {
        let error = call_error(failure);
        if global.output == Format::Json {
            return Err(error.beside(details(&answer, is_traced)));
        }
        explain(&answer, is_eval);
        return Err(error);
    }

    let dry_run_failure = answer
        .dry_run
        .as_ref()
        .and_then(|dry_run| dry_run.failure.as_ref());
    if global.output == Format::Json {
        output::json(&object(&answer, wants_steps))?;
        // The JSON object already contains the failure.
        return Ok(success_if(dry_run_failure.is_none()));
    }

    if dry_run_failure.is_none() {
        print(&answer)?;
    }
    if wants_steps {
        explain(&answer, is_eval);
    }
    let has_report = |dry_run: &DryRun| *dry_run != DryRun::default();
    if is_eval && dry_run_failure.is_none() && answer.dry_run.as_ref().is_some_and(has_report) {
        output::explain("nothing was written; to make these changes, add --commit");
    }
    match dry_run_failure {
        Some(failure) => Err(call_error(failure)),
        None => Ok(ExitCode::SUCCESS),
    }
}

/// Converts a failure that is part of a response.
fn call_error(failure: &v1::Failure) -> CommandError {
    let error = ClientError::from(Failure::from(failure.clone()));
    with_text_result_hint(error).into()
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
fn with_text_result_hint(mut error: ClientError) -> ClientError {
    if let Some(failure) = &error.failure
        && failure.reason == Reason::ProcedureReturnedNothing
        && let Some(returned) = failure.metadata.get("returned")
    {
        error.message = format!(
            "the procedure returned {returned}; with --text-result that counts as a failure, and \
             nothing was written"
        );
    }
    error
}

async fn request(global: &Global, arguments: CallArguments) -> Result<CallRequest, CommandError> {
    let mut keys = arguments.keys.into_iter().map(argument_bytes);
    let first_key = keys.next().unwrap_or_default();
    let consistency = arguments
        .consistency
        .map_or(ReadConsistency::Unspecified, ReadConsistency::from);
    let mut request = CallRequest {
        procedure: arguments.procedure,
        key: first_key,
        more_keys: keys.collect(),
        typed_result: !arguments.text_result,
        tyrant_result: arguments.text_result,
        consistency: consistency.into(),
        dry_run: arguments.dry_run,
        trace: arguments.trace,
        // An error would not carry the steps of a call that fails.
        failure_in_response: arguments.trace,
        ..Default::default()
    };

    (request.args, request.values) =
        call_arguments(global, &request.procedure, arguments.args, arguments.json).await?;
    Ok(request)
}

/// Returns a procedure's declaration, unless the cluster refuses to show its library. The call then
/// reports a missing procedure, or an argument of the wrong type.
async fn declaration_of(
    global: &Global,
    procedure: &str,
) -> Result<Option<ProcedureDeclaration>, CommandError> {
    let Ok(name) = ProcedureName::parse(procedure) else {
        return Ok(None);
    };
    let client = global.client().await?;
    let version = name.version.unwrap_or(0);
    let library = match client.admin().get_library(name.library, version).await {
        Ok(response) => response.library.unwrap_or_default(),
        Err(error) if error.failure.as_ref().is_some_and(Failure::is_permanent) => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    let mut declarations = library.declarations.into_iter();
    Ok(declarations.find(|declaration| declaration.name == name.function))
}

/// Converts a procedure's arguments to the fields `args` and `values` of a request. Only one of
/// them is filled: the second with `--json`; see [`parse_json`].
pub(super) async fn call_arguments(
    global: &Global,
    procedure: &str,
    arguments: Vec<OsString>,
    is_json: bool,
) -> Result<(Vec<Bytes>, Vec<LuaValue>), CommandError> {
    let arguments = arguments.into_iter().map(argument_bytes);
    if !is_json {
        return Ok((arguments.collect(), Vec::new()));
    }

    let parsed = parse_json(arguments)?;
    let mut declaration = None;
    if parsed.iter().any(JsonArgument::needs_declaration) {
        declaration = declaration_of(global, procedure).await?;
    }
    let values = resolve_arguments(parsed, declaration.as_ref())?;
    Ok((Vec::new(), values))
}

/// Parses each argument as JSON. An argument that is not JSON is used as a string.
fn parse_json(arguments: impl Iterator<Item = Bytes>) -> Result<Vec<JsonArgument>, CommandError> {
    let mut values = Vec::new();
    for (index, argument) in arguments.enumerate() {
        let invalid = |problem: String| format!("argument {}: {problem}", index + 1);
        let value = match json_arguments::parse(&argument).map_err(invalid)? {
            Some(json) => JsonArgument::parse(&json).map_err(invalid)?,
            None => JsonArgument::Value(argument.into()),
        };
        values.push(value);
    }
    Ok(values)
}

/// Prints a call's steps, a dry run's effects, and the resources used, to standard error.
fn explain(answer: &CallResponse, is_eval: bool) {
    if !answer.steps.is_empty() {
        output::explain(output::table_text(&steps_table(&answer.steps)));
    }

    if let Some(dry_run) = &answer.dry_run {
        // An empty report has neither effects nor a failure.
        if *dry_run == DryRun::default() {
            output::explain("it would write nothing");
        } else if dry_run.failure.is_none() {
            output::explain(output::table_text(&effects_table(dry_run)));
        }
    }

    let cpu_us = answer.cpu_us;
    let memory = counted(answer.memory_bytes, "byte");
    let costs = format!("{cpu_us} us of CPU time, {memory} of memory");
    if is_eval {
        output::explain(costs);
    } else {
        output::explain(format!("version {}, {costs}", answer.library_version));
    }
}

fn steps_table(steps: &[CallStep]) -> Table {
    let mut table = output::table(["AT US", "TOOK US", "OPERATION", "KEY", "TEXT"]);
    for step in steps {
        table.add_row([
            step.at_us.to_string(),
            step.took_us.to_string(),
            step.operation.clone(),
            cell(&step.key),
            cell(step.text.as_bytes()),
        ]);
    }
    table
}

fn effects_table(dry_run: &DryRun) -> Table {
    let mut table = output::table(["WOULD", "KEY", "VALUE", "EXPIRES"]);
    table.add_rows(dry_run.effects.iter().map(write_row));
    table.add_rows(dry_run.databases.iter().map(database_row));
    table.add_rows(dry_run.timers.iter().map(timer_row));
    table.add_rows(dry_run.cancelled_timers.iter().map(cancelled_timer_row));
    table
}

fn write_row(effect: &CallEffect) -> [String; 4] {
    let verb = if effect.deleted { "delete" } else { "put" };
    let expires = match effect.expires_at_ms {
        0 => String::new(),
        at_ms => output::time(at_ms),
    };
    [
        verb.to_owned(),
        cell(&effect.key),
        cell(&effect.value),
        expires,
    ]
}

fn database_row(effect: &DatabaseEffect) -> [String; 4] {
    let database = effect.database.clone().unwrap_or_default();
    let mut name = format!("{}/{}", cell(&database.user), database.dbname);
    if database.dbfile != 0 {
        name += &format!(" in dbfile {}", database.dbfile);
    }

    let pages = counted(effect.pages, "page");
    let bytes = counted(effect.bytes, "byte");
    let changes = format!("{pages}, {bytes}");
    ["change database".to_owned(), name, changes, String::new()]
}

fn timer_row(timer: &Timer) -> [String; 4] {
    match &timer.id {
        Some(id) if !timers::is_message(id) => [
            "set timer".to_owned(),
            timer_name(id),
            format!("{} at {}", timer.procedure, output::time(timer.at_ms)),
            String::new(),
        ],
        _ => [
            "send message".to_owned(),
            cell(&timer.key),
            timer.procedure.clone(),
            String::new(),
        ],
    }
}

fn cancelled_timer_row(id: &TimerId) -> [String; 4] {
    [
        "cancel timer".to_owned(),
        timer_name(id),
        String::new(),
        String::new(),
    ]
}

fn timer_name(id: &TimerId) -> String {
    format!("{}/{}", cell(&id.user), cell(&id.name))
}

/// Returns the library version that ran, the CPU time and memory that the call used, and the call's
/// steps if they were requested.
fn details(answer: &CallResponse, with_steps: bool) -> Value {
    let mut object = json_object!(answer {
        library_version,
        cpu_us,
        memory_bytes
    });
    if with_steps {
        object["steps"] = answer.steps.to_json();
    }
    object
}

fn object(answer: &CallResponse, with_steps: bool) -> Value {
    let result = match &answer.value {
        Some(value) => json!({ "value": to_json(value) }),
        None => json_object!(answer { result }),
    };
    let object = joined(result, details(answer, with_steps));
    match &answer.dry_run {
        Some(dry_run) => joined(object, dry_run_fields(dry_run)),
        None => object,
    }
}

fn dry_run_fields(dry_run: &DryRun) -> Value {
    let id_object = |id: &TimerId| json_object!(id { user, name });
    let mut fields = json_object!(dry_run {
        effects,
        databases: array(&dry_run.databases, database_object),
        timers: array(&dry_run.timers, timers::object),
        cancelled_timers: array(&dry_run.cancelled_timers, id_object)
    });
    if let Some(failure) = &dry_run.failure {
        fields["error"] = failure_object(failure);
    }
    fields
}

fn database_object(effect: &DatabaseEffect) -> Value {
    let database = effect.database.clone().unwrap_or_default();
    joined(database.to_json(), json_object!(effect { pages, bytes }))
}

/// Formats a failure that is part of a response.
pub(super) fn failure_object(failure: &v1::Failure) -> Value {
    let mut object = json_object!(failure { reason, message });
    if let Some(reason) = failure.metadata.get("procedure_reason") {
        object["procedure_reason"] = Value::from(reason.as_str());
    }
    object
}
