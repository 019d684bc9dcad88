//! `cirrus call`, `test`, `logs` and `proc`: the commands for procedures and their libraries.

pub(super) mod backfill;
pub(super) mod call;
pub(super) mod errors;
mod limits;
mod lint;
pub(super) mod logs;
pub(super) mod new;
mod running;
mod schedules;
pub(super) mod test;
mod timer_jobs;
mod timer_pauses;
mod timers;
pub(super) mod types;
mod versions;

use std::io;
use std::process::ExitCode;

use cirrus_client::v1::{
    Library, LibraryActivation, LibraryLimits, LintWarning, ListLibrariesResponse, LuaModule,
    UploadLibraryRequest,
};
use cirrus_client::{Failure, Reason};
use cirrus_lua_tools::shipped;
use cirrus_proto::json::{ToJson, array, joined};
use cirrus_proto::json_object;
use lint::NamedSource;
use serde_json::{Value, json};

use crate::arguments::{Format, Global, LibraryName, ProcedureCommand};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;

pub(crate) async fn run(global: &Global, command: ProcedureCommand) -> Outcome {
    match command {
        ProcedureCommand::Upload {
            file,
            shipped,
            canary,
            author,
        } => {
            let NamedSource { name, source } = match file {
                Some(file) => lint::read(&file)?,
                None => shipped_library(shipped.unwrap_or_default())?,
            };
            let request = UploadLibraryRequest {
                name,
                source: source.into(),
                canary_percent: canary.unwrap_or(0),
                uploaded_by: author.name(),
                ..Default::default()
            };
            upload(global, request).await
        }
        ProcedureCommand::Lint { files } => lint::run(global.output, &files),
        ProcedureCommand::Types { typescript } if typescript.is_empty() => types::luau(),
        ProcedureCommand::Types { typescript } => types::typescript(&typescript),
        ProcedureCommand::New { name, dir } => new::run(global, &name, &dir),
        ProcedureCommand::List => list(global).await,
        ProcedureCommand::Versions { library } => versions::list(global, library).await,
        ProcedureCommand::Limit {
            library,
            concurrency,
            cpu_percent,
            none,
            author,
        } => {
            if none {
                let no_limit = Some(0);
                limits::run(global, library, no_limit, no_limit, author).await
            } else {
                limits::run(global, library, concurrency, cpu_percent, author).await
            }
        }
        ProcedureCommand::Diff { library, from, to } => {
            versions::diff(global, library, from, to).await
        }
        ProcedureCommand::Show { library } => show(global, library).await,
        ProcedureCommand::Delete { library } => delete(global, library).await,
        ProcedureCommand::Errors { library } => errors::list(global, library).await,
        ProcedureCommand::Running => running::list(global).await,
        ProcedureCommand::Kill { call } => running::kill(global, call).await,
        ProcedureCommand::Schedule(arguments) => schedules::create(global, arguments).await,
        ProcedureCommand::Schedules => schedules::list(global).await,
        ProcedureCommand::Unschedule { name } => schedules::delete(global, name).await,
        ProcedureCommand::Timers(arguments) => timers::run(global, arguments).await,
    }
}

/// Returns the name and the source of a library that comes with Cirrus.
fn shipped_library(name: String) -> Result<NamedSource, CommandError> {
    match shipped::source(&name) {
        Some(source) => Ok(NamedSource {
            name,
            source: source.into(),
        }),
        None => Err(CommandError::local(format!(
            "there is no built-in library {name:?}; check the name, or pass the path of a Lua file"
        ))),
    }
}

async fn upload(global: &Global, request: UploadLibraryRequest) -> Outcome {
    let client = global.client().await?;
    let answer = client.admin().upload_library_with(request).await?;
    let library = answer.library.unwrap_or_default();
    let activation = answer.activation.unwrap_or_default();

    match global.output {
        Format::Table => print_upload(&library, &activation, &answer.warnings)?,
        Format::Json => {
            let mut object = object(&library);
            object["active_version"] = activation.active_version.into();
            object["canary_percent"] = activation.canary_percent.into();
            object["warnings"] = array(&answer.warnings, lint::warning_object);
            output::json(&object)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_upload(
    library: &Library,
    activation: &LibraryActivation,
    warnings: &[LintWarning],
) -> io::Result<()> {
    let name = &library.name;
    let version = library.version;
    for warning in warnings {
        output::explain(format!("warning: {}", lint::warning_text(name, warning)));
    }

    let functions = library.functions.join(", ");
    output::line(format!("{name} version {version}: {functions}"))?;

    if activation.canary_version == version {
        let percent = activation.canary_percent;
        output::line(format!(
            "release {version} of {name} is a canary for {percent} % of the users"
        ))?;
        output::line(format!("to finish: cirrus promote {name} --from {version}"))?;
        output::line(format!("to undo: cirrus rollback {name} --from {version}"))?;
    }
    Ok(())
}

async fn list(global: &Global) -> Outcome {
    let client = global.client().await?;
    let ListLibrariesResponse {
        libraries,
        limits: limits_by_name,
    } = client.admin().list_libraries_with_limits().await?;

    let mut table = output::table(["LIBRARY", "VERSION", "BYTES", "CALLS", "CPU %", "FUNCTIONS"]);
    let mut objects = Vec::new();
    for library in &libraries {
        let limits = limits_by_name.get(&library.name);
        table.add_row(row(library, &limits.cloned().unwrap_or_default()));

        let mut object = object(library);
        object["limits"] = limits.to_json();
        objects.push(object);
    }

    let text = output::table_text(&table);
    output::conclude(global.output, &text, &json!({ "libraries": objects }))
}

fn row(library: &Library, limits: &LibraryLimits) -> [String; 6] {
    // 0 means that there is no limit.
    [
        library.name.clone(),
        library.version.to_string(),
        library.source_bytes.to_string(),
        output::number_or(limits.concurrency, "-"),
        output::number_or(limits.cpu_percent, "-"),
        library.functions.join(" "),
    ]
}

async fn show(global: &Global, library: LibraryName) -> Outcome {
    let answer = global
        .client()
        .await?
        .admin()
        .get_library(library.name, library.version)
        .await?;
    match global.output {
        Format::Table => {
            let needs_newline = !answer.source.ends_with(b"\n");
            output::bytes(&answer.source, needs_newline)?;
        }
        Format::Json => {
            let modules = array(&answer.modules, module_object);
            let library = object(&answer.library.unwrap_or_default());
            let mut shown = joined(library, json_object!(answer { source }));
            shown["modules"] = modules;
            output::json(&shown)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn module_object(module: &LuaModule) -> Value {
    json_object!(module { path, source })
}

/// Deletes a version, or the whole library if none is named. The exit status is 1 if it did not
/// exist.
async fn delete(global: &Global, library: LibraryName) -> Outcome {
    let LibraryName { name, version } = library;
    let deleted = global
        .client()
        .await?
        .admin()
        .delete_library(&name, version)
        .await?;

    let subject = if version == 0 {
        name
    } else {
        format!("{name} version {version}")
    };
    match global.output {
        Format::Json => output::json(&json!({ "deleted": deleted }))?,
        Format::Table if deleted => output::line(format!("deleted {subject}"))?,
        Format::Table => {
            let failure = Failure::new(
                Reason::LibraryNotFound,
                format!("there is no library {subject}"),
            );
            return Err(CommandError::from(failure).into_answer());
        }
    }
    Ok(success_if(deleted))
}

pub(super) fn object(library: &Library) -> Value {
    json_object!(library {
        name,
        version,
        sha256,
        functions,
        uploaded_at_ms,
        source_bytes,
        uploaded_by,
        requires: required_versions(library)
    })
}

/// Returns the libraries that this one requires, each as NAME@VERSION.
fn required_versions(library: &Library) -> Vec<String> {
    library
        .requires
        .iter()
        .map(|pin| format!("{}@{}", pin.name, pin.version))
        .collect()
}
