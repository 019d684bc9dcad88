//! `cirrus proc deploy`: tests the libraries of a directory, stores them, and activates them
//! together.
//!
//! 1. [`sources`] reads the directory's libraries. If they require libraries that are missing
//!    there, it fetches those from the cluster;
//! 2. the tests run, and a failure ends the deployment;
//! 3. [`plan`] finds the libraries that differ from the cluster's active versions, and the
//!    libraries that require them;
//! 4. [`rollout`] stores new versions of these libraries, which require each other's new versions,
//!    and the changed [`schemas`], and then activates the libraries. If a step fails, the earlier
//!    steps are undone.

mod plan;
mod rollout;
mod schemas;
mod sources;

use std::io;
use std::process::ExitCode;

use bytes::Bytes;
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
use rollout::{Changes, Deployed, DeployedSchema};
use schemas::PlannedSchema;
use sources::LocalLibrary;

/// What a deployment has found out before it changes anything.
#[derive(Default)]
struct Deployment {
    /// `None` if there are no tests, or if they were skipped.
    tests: Option<TestRun>,
    /// The cluster's active version of each library.
    active: Vec<Library>,
    plan: Vec<Planned>,
    /// One for each library in `plan`.
    line_changes: Vec<LineChanges>,
    schemas: Vec<PlannedSchema>,
}

/// How many lines a library's source gains and loses.
struct LineChanges {
    added: usize,
    removed: usize,
}

pub(super) async fn run(global: &Global, arguments: DeployArguments) -> Outcome {
    let format = global.output;
    let directory = LibraryDirectory::new(arguments.dir);
    let client = global.client().await?;
    let local = sources::read(&directory, &client).await?;

    let tests = if arguments.skip_tests {
        None
    } else {
        test(format, &directory, &local.sources)?
    };
    let tests = match tests {
        Some(tests) if tests.failed() > 0 => return report_failed_tests(format, tests),
        passed => passed,
    };

    let deployment = Deployment::prepare(&client, &directory, &local.libraries, tests).await?;
    if format == Format::Table {
        match &deployment.tests {
            Some(tests) => output::line(tests.total())?,
            None if arguments.skip_tests => {}
            None => output::explain(format!("{} has no tests", directory.path().display())),
        }
        warn(&deployment.plan);
    }

    if deployment.changed_libraries() > 0 && !arguments.mixed_versions {
        schemas::check_rollouts_are_done(&client, &deployment.schemas).await?;
    }

    if arguments.dry_run {
        deployment.report_plan(format, "planned")?;
    } else if deployment.changes_nothing() {
        deployment.report_plan(format, "unchanged")?;
    } else {
        let author = arguments.author.name();
        deployment.carry_out(&client, format, &author).await?;
    }
    Ok(ExitCode::SUCCESS)
}

fn report_failed_tests(format: Format, tests: TestRun) -> Outcome {
    match format {
        Format::Json => {
            let nothing_planned = Deployment {
                tests: Some(tests),
                ..Deployment::default()
            };
            output::json(&nothing_planned.object("tests_failed", &[], &[]))?;
        }
        Format::Table => {
            output::line(tests.summary(output::is_coloured(&io::stdout())))?;
            output::explain("nothing was deployed: tests failed");
        }
    }
    Ok(ExitCode::FAILURE)
}

impl Deployment {
    /// Compares the directory's libraries and schemas with the cluster's.
    async fn prepare(
        client: &Client,
        directory: &LibraryDirectory,
        libraries: &[LocalLibrary],
        tests: Option<TestRun>,
    ) -> Result<Deployment, CommandError> {
        let active = client.admin().list_libraries().await?;
        let plan = plan::plan(libraries, &active);
        let schemas = schemas::plan(client, schema_directory::read(directory.path())?).await?;

        let mut line_changes = Vec::with_capacity(plan.len());
        for library in &plan {
            line_changes.push(count_line_changes(client, library).await?);
        }

        Ok(Deployment {
            tests,
            active,
            plan,
            line_changes,
            schemas,
        })
    }

    fn changed_libraries(&self) -> usize {
        self.plan
            .iter()
            .filter(|library| library.change != Change::None)
            .count()
    }

    fn changes_nothing(&self) -> bool {
        let changes_schema = self.schemas.iter().any(|schema| schema.is_changed);
        !changes_schema && self.changed_libraries() == 0
    }

    /// Prints the plan without deploying it. `outcome` is the value for the JSON field of that
    /// name: "planned" for a dry run, or "unchanged".
    fn report_plan(&self, format: Format, outcome: &str) -> io::Result<()> {
        if format == Format::Json {
            let mut libraries = Vec::new();
            for (library, lines) in self.plan.iter().zip(&self.line_changes) {
                libraries.push(planned_object(library, lines));
            }
            return output::json(&self.object(outcome, &libraries, &[]));
        }

        schemas::print_planned(&self.schemas)?;
        let mut table = output::table(["LIBRARY", "ACTIVE", "LINES", "CHANGE"]);
        for (library, lines) in self.plan.iter().zip(&self.line_changes) {
            table.add_row(planned_row(library, lines));
        }
        output::print_table(&table)?;

        let total = library_count(&self.plan);
        if self.changes_nothing() {
            return output::line("nothing to deploy: all of it is active already");
        }
        let changed = self.changed_libraries();
        output::line(format!("would deploy {changed} of {total}"))
    }

    /// Rolls the libraries and the schemas out, and prints how to undo that.
    async fn carry_out(
        &self,
        client: &Client,
        format: Format,
        author: &str,
    ) -> Result<(), CommandError> {
        let schemas = schemas::changed_requests(&self.schemas);
        schemas::check_later_ones(client, &schemas).await?;

        let changes = rollout::roll_out(client, &self.plan, &schemas, &self.active, author).await?;
        let undo = rollout::commands_to_undo(&changes);
        match format {
            Format::Json => {
                let libraries: Vec<Value> = changes
                    .libraries
                    .iter()
                    .map(|library| deployed_object(library, &self.plan))
                    .collect();
                output::json(&self.object("deployed", &libraries, &undo))?;
            }
            Format::Table => print_deployed(&self.plan, &changes, &undo)?,
        }
        Ok(())
    }

    /// Returns the report for programs, which has the same fields for every outcome.
    fn object(&self, outcome: &str, libraries: &[Value], undo: &[String]) -> Value {
        let schemas: Value = self.schemas.iter().map(PlannedSchema::object).collect();
        json!({
            "outcome": outcome,
            "tests": self.tests.as_ref().map(TestRun::object),
            "schemas": schemas,
            "libraries": libraries,
            "undo": undo,
        })
    }
}

/// Runs the directory's tests. Returns `None` if there are none.
fn test(
    format: Format,
    directory: &LibraryDirectory,
    sources: &sources::Sources,
) -> Result<Option<TestRun>, CommandError> {
    let files = directory.test_files()?;
    if files.is_empty() {
        return Ok(None);
    }

    let options = TestOptions {
        filter: "",
        seed: 1,
        progress: match format {
            Format::Table => Progress::FailuresOnly,
            Format::Json => Progress::None,
        },
        show_output: false,
        coloured: output::is_coloured(&io::stdout()),
    };
    library_tests::run(&files, |_| sources, options, &mut |text| output::line(text)).map(Some)
}

/// Compares a library's source with that of its active version.
async fn count_line_changes(
    client: &Client,
    library: &Planned,
) -> Result<LineChanges, CommandError> {
    let old_source = match (&library.change, library.active) {
        (Change::Source, Some(version)) => {
            let answer = client.admin().get_library(&library.name, version).await?;
            answer.source
        }
        (Change::New, _) => Bytes::new(),
        // The source is unchanged, so it is compared with itself.
        _ => library.source.clone(),
    };

    let old = String::from_utf8_lossy(&old_source);
    let new = String::from_utf8_lossy(&library.source);
    let diff = TextDiff::from_lines(&*old, &*new);
    let count = |tag: ChangeTag| {
        diff.iter_all_changes()
            .filter(|change| change.tag() == tag)
            .count()
    };
    Ok(LineChanges {
        added: count(ChangeTag::Insert),
        removed: count(ChangeTag::Delete),
    })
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
        for warning in warnings(library) {
            let text = lint::warning_text(&library.name, &warning);
            output::explain(format!("warning: {text}"));
        }
    }
}

fn warning_objects(library: &Planned) -> Vec<Value> {
    warnings(library).iter().map(lint::warning_object).collect()
}

fn version_text(version: Option<u64>) -> String {
    version.map_or_else(|| "-".to_owned(), |version| version.to_string())
}

fn planned_row(library: &Planned, lines: &LineChanges) -> [String; 4] {
    let line_changes = if lines.added == 0 && lines.removed == 0 {
        String::new()
    } else {
        format!("+{} -{}", lines.added, lines.removed)
    };
    [
        library.name.clone(),
        version_text(library.active),
        line_changes,
        library.change.to_string(),
    ]
}

fn library_count(plan: &[Planned]) -> String {
    if plan.len() == 1 {
        "1 library".to_owned()
    } else {
        format!("{} libraries", plan.len())
    }
}

fn print_deployed(plan: &[Planned], changes: &Changes, undo: &[String]) -> io::Result<()> {
    for DeployedSchema { dbname, version } in &changes.schemas {
        output::line(format!("stored schema {dbname} version {version}"))?;
    }

    let deployed = &changes.libraries;
    let mut table = output::table(["LIBRARY", "WAS", "IS", "CHANGE"]);
    for library in plan {
        let new_version = deployed.iter().find(|stored| stored.name == library.name);
        let (before, after) = match new_version {
            Some(stored) => (stored.previous_version, Some(stored.version)),
            None => (library.active, library.active),
        };
        table.add_row([
            library.name.clone(),
            version_text(before),
            version_text(after),
            library.change.to_string(),
        ]);
    }
    output::print_table(&table)?;

    let total = library_count(plan);
    output::line(format!("deployed {} of {total}", deployed.len()))?;
    if !undo.is_empty() {
        output::line("to undo:")?;
    }
    for command in undo {
        output::line(format!("  {command}"))?;
    }
    Ok(())
}

fn planned_object(library: &Planned, lines: &LineChanges) -> Value {
    json!({
        "name": library.name,
        "active_version": library.active,
        "changed": library.change != Change::None,
        "change": library.change.to_string(),
        "lines_added": lines.added,
        "lines_removed": lines.removed,
        "warnings": warning_objects(library),
    })
}

fn deployed_object(deployed: &Deployed, plan: &[Planned]) -> Value {
    let planned = plan.iter().find(|planned| planned.name == deployed.name);
    json!({
        "name": deployed.name,
        "was_version": deployed.previous_version,
        "version": deployed.version,
        "change": deployed.change.to_string(),
        "warnings": planned.map(warning_objects).unwrap_or_default(),
    })
}

/// Returns the version that `library` gets when it requires `name`.
fn pinned_version(library: &Library, name: &str) -> Option<u64> {
    library
        .requires
        .iter()
        .find(|pin| pin.written == name)
        .map(|pin| pin.version)
}

/// Returns a library's active version. `active` is the cluster's list of libraries.
fn active_version(active: &[Library], name: &str) -> Option<u64> {
    active
        .iter()
        .find(|library| library.name == name)
        .map(|library| library.version)
}
