//! `cirrus proc deploy`: tests the libraries of a directory, stores them, and activates them
//! together.
//!
//! 1. [`sources`] reads the directory's libraries. If they require libraries that are missing
//!    there, it fetches those from the cluster;
//! 2. the tests run, and a failure ends the deployment;
//! 3. [`plan`] finds the libraries that differ from the cluster's active versions, and the
//!    libraries that require them;
//! 4. [`rollout`] stores new versions of these libraries, which require each other's new versions,
//!    and then activates them all. If a step fails, the earlier steps are undone.

mod plan;
mod rollout;
mod schemas;
mod sources;

use std::io;
use std::process::ExitCode;

use cirrus_client::Client;
use cirrus_client::v1::Library;
use cirrus_lua_tools::Warning;
use serde_json::{Value, json};
use similar::{ChangeTag, TextDiff};

use super::lint;
use crate::arguments::{DeployArguments, Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::library_directory::LibraryDirectory;
use crate::library_tests::{self, Progress, TestOptions, TestRun};
use crate::{output, schema_directory};
use plan::{Change, Planned};
use rollout::Deployed;
use schemas::PlannedSchema;

pub(super) async fn run(global: &Global, arguments: DeployArguments) -> Outcome {
    let DeployArguments {
        dir,
        dry_run,
        skip_tests,
        author,
    } = arguments;
    let directory = LibraryDirectory::new(dir);
    let client = global.client().await?;
    let local = sources::read(&directory, &client).await?;
    let tests = if skip_tests {
        None
    } else {
        test(global, &directory, &local.sources)?
    };
    if let Some(tests) = tests.as_ref().filter(|tests| tests.failed() > 0) {
        match global.output {
            Format::Json => output::json(&report("tests_failed", Some(tests), &[], &[], None))?,
            Format::Table => {
                output::line(tests.summary(output::is_coloured(&io::stdout())))?;
                output::explain("nothing was deployed: tests failed");
            }
        }
        return Ok(ExitCode::FAILURE);
    }
    let active = client.admin().list_libraries().await?;
    let plan = plan::plan(&local.libraries, &active);
    let schemas = schemas::plan(&client, schema_directory::read(directory.path())?).await?;
    let counts = changed_lines(&client, &plan).await?;
    if global.output == Format::Table {
        match &tests {
            Some(tests) => output::line(tests.total())?,
            None if skip_tests => {}
            None => output::explain(format!("{} has no tests", directory.path().display())),
        }
    }
    if global.output == Format::Table {
        warn(&plan);
    }
    let schemas_change = schemas.iter().any(|schema| schema.is_changed);
    if dry_run || (!schemas_change && plan.iter().all(|library| library.change == Change::None)) {
        match global.output {
            Format::Json => {
                let outcome = if dry_run { "planned" } else { "unchanged" };
                output::json(&report(
                    outcome,
                    tests.as_ref(),
                    &schemas,
                    &planned(&plan, &counts),
                    None,
                ))?;
            }
            Format::Table => {
                for line in schemas.iter().filter_map(|schema| schema.line(true)) {
                    output::line(line)?;
                }
                tell_plan(&plan, &counts)?;
            }
        }
        return Ok(ExitCode::SUCCESS);
    }
    schemas::store(&client, &schemas).await?;
    if global.output == Format::Table {
        for line in schemas.iter().filter_map(|schema| schema.line(false)) {
            output::line(line)?;
        }
    }
    let deployed = rollout::roll_out(&client, &plan, &active, &author.name())
        .await
        .map_err(CommandError::from)?;
    let undo = rollout::commands_to_undo(&deployed);
    match global.output {
        Format::Json => {
            let libraries: Vec<Value> = deployed
                .iter()
                .map(|library| deployed_object(library, &plan))
                .collect();
            output::json(&report(
                "deployed",
                tests.as_ref(),
                &schemas,
                &libraries,
                Some(&undo),
            ))?;
        }
        Format::Table => tell_deployed(&plan, &deployed, &undo)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the directory's tests. Returns `None` if there are none.
fn test(
    global: &Global,
    directory: &LibraryDirectory,
    sources: &sources::Sources,
) -> Result<Option<TestRun>, CommandError> {
    let files = directory.test_files()?;
    if files.is_empty() {
        return Ok(None);
    }
    let for_people = global.output == Format::Table;
    let options = TestOptions {
        filter: "",
        seed: 1,
        progress: if for_people {
            Progress::FailuresOnly
        } else {
            Progress::None
        },
        show_output: false,
        coloured: output::is_coloured(&io::stdout()),
    };
    library_tests::run(&files, |_| sources, options, &mut |text| output::line(text)).map(Some)
}

/// Returns the number of lines that each library gains and loses.
async fn changed_lines(
    client: &Client,
    plan: &[Planned],
) -> Result<Vec<(usize, usize)>, CommandError> {
    let mut counts = Vec::with_capacity(plan.len());
    for library in plan {
        let old = match (&library.change, library.active) {
            (Change::Source, Some(version)) => {
                client
                    .admin()
                    .get_library(&library.name, version)
                    .await?
                    .source
            }
            (Change::New, _) => Default::default(),
            _ => library.source.clone(),
        };
        let old = String::from_utf8_lossy(&old);
        let new = String::from_utf8_lossy(&library.source);
        let diff = TextDiff::from_lines(&*old, &*new);
        let count = |tag: ChangeTag| {
            diff.iter_all_changes()
                .filter(|change| change.tag() == tag)
                .count()
        };
        counts.push((count(ChangeTag::Insert), count(ChangeTag::Delete)));
    }
    Ok(counts)
}

/// Lints a library, and returns the warnings. Skips libraries whose source has not changed.
fn warnings(library: &Planned) -> Vec<Warning> {
    match library.change {
        Change::New | Change::Source => cirrus_lua_tools::lint(&library.source),
        Change::Requires(_) | Change::None => Vec::new(),
    }
}

fn warn(plan: &[Planned]) {
    for library in plan {
        for Warning {
            line,
            column,
            code,
            message,
        } in warnings(library)
        {
            let location = lint::location(&library.name, line, column.unwrap_or(0));
            output::explain(format!("warning: {location}: {code}: {message}"));
        }
    }
}

fn warning_objects(library: &Planned) -> Vec<Value> {
    let found = warnings(library).into_iter();
    found
        .map(|found| {
            lint::object(
                found.line,
                found.column.unwrap_or(0),
                found.code,
                &found.message,
            )
        })
        .collect()
}

fn version_text(version: Option<u64>) -> String {
    version.map_or_else(|| "-".to_owned(), |version| version.to_string())
}

fn tell_plan(plan: &[Planned], counts: &[(usize, usize)]) -> Result<(), CommandError> {
    let mut table = output::table(["LIBRARY", "ACTIVE", "LINES", "CHANGE"]);
    for (library, (added, removed)) in plan.iter().zip(counts) {
        let lines = if (*added, *removed) == (0, 0) {
            String::new()
        } else {
            format!("+{added} -{removed}")
        };
        table.add_row([
            library.name.clone(),
            version_text(library.active),
            lines,
            library.change.to_string(),
        ]);
    }
    output::print_table(&table)?;
    let changed = plan
        .iter()
        .filter(|library| library.change != Change::None)
        .count();
    output::line(match changed {
        0 => "nothing to deploy: all of it is active already".to_owned(),
        changed => format!("would deploy {changed} of {}", libraries(plan)),
    })?;
    Ok(())
}

fn libraries(plan: &[Planned]) -> String {
    if plan.len() == 1 {
        "1 library".to_owned()
    } else {
        format!("{} libraries", plan.len())
    }
}

fn tell_deployed(
    plan: &[Planned],
    deployed: &[Deployed],
    undo: &[String],
) -> Result<(), CommandError> {
    let mut table = output::table(["LIBRARY", "WAS", "IS", "CHANGE"]);
    for library in plan {
        let now = deployed
            .iter()
            .find(|deployed| deployed.name == library.name);
        let (was, is) = match now {
            Some(deployed) => (version_text(deployed.was), deployed.version.to_string()),
            None => (version_text(library.active), version_text(library.active)),
        };
        table.add_row([library.name.clone(), was, is, library.change.to_string()]);
    }
    output::print_table(&table)?;
    output::line(format!(
        "deployed {} of {}",
        deployed.len(),
        libraries(plan)
    ))?;
    output::line("to undo:")?;
    for command in undo {
        output::line(format!("  {command}"))?;
    }
    Ok(())
}

fn planned(plan: &[Planned], counts: &[(usize, usize)]) -> Vec<Value> {
    let libraries = plan.iter().zip(counts).map(|(library, (added, removed))| {
        json!({
            "name": library.name,
            "active_version": library.active,
            "changed": library.change != Change::None,
            "change": library.change.to_string(),
            "lines_added": added,
            "lines_removed": removed,
            "warnings": warning_objects(library),
        })
    });
    libraries.collect()
}

fn deployed_object(deployed: &Deployed, plan: &[Planned]) -> Value {
    let planned = plan.iter().find(|planned| planned.name == deployed.name);
    json!({
        "name": deployed.name,
        "was_version": deployed.was,
        "version": deployed.version,
        "change": deployed.change.to_string(),
        "warnings": planned.map(warning_objects).unwrap_or_default(),
    })
}

fn report(
    outcome: &str,
    tests: Option<&TestRun>,
    schemas: &[PlannedSchema],
    libraries: &[Value],
    undo: Option<&[String]>,
) -> Value {
    json!({
        "outcome": outcome,
        "tests": tests.map(TestRun::object),
        "schemas": schemas.iter().map(PlannedSchema::object).collect::<Vec<Value>>(),
        "libraries": libraries,
        "undo": undo.unwrap_or_default(),
    })
}

/// Returns a library's active version. `active` is the cluster's list of libraries.
fn active_version(active: &[Library], name: &str) -> Option<u64> {
    active
        .iter()
        .find(|library| library.name == name)
        .map(|library| library.version)
}
