//! `cirrus init`, `deploy`, `promote`, `rollback`, `releases` and `shadow`. The cluster checks and
//! applies a release, so these only read files and print reports.

mod init;
mod releases;
pub(super) mod report;
mod shadow;

use std::path::Path;
use std::time::Duration;

use cirrus_client::v1::{
    DefinitionKind, PromoteRequest, ReleasePlan, ReleaseReport, RollbackRequest, ShadowSettings,
    SourceFile,
};
use cirrus_client::{Client, ClientError};
use similar::{ChangeTag, TextDiff};

use self::report::Direction;
use crate::arguments::{
    Check, DeployArguments, Global, ProjectCommand, PromoteArguments, RollbackArguments,
};
use crate::failure::{CommandError, Outcome};
use crate::project::{self, Manifest, PROJECT_FILE};

/// The tests and the trials of migrations take longer than other requests.
pub(super) const RELEASE_TIMEOUT_MIN: Duration = Duration::from_secs(60);

pub(crate) async fn run(global: &Global, command: ProjectCommand) -> Outcome {
    match command {
        ProjectCommand::Init { dir, name } => init::run(global.output, &dir, name),
        ProjectCommand::Deploy(arguments) => deploy(global, arguments).await,
        ProjectCommand::Promote(arguments) => promote(global, arguments).await,
        ProjectCommand::Rollback(arguments) => roll_back(global, arguments).await,
        ProjectCommand::Releases { project } => releases::list(global, project).await,
        ProjectCommand::Shadow { project, stop } => shadow::show(global, project, stop).await,
    }
}

pub(super) async fn deploy(global: &Global, arguments: DeployArguments) -> Outcome {
    let options = arguments.options;
    let mut request = project::deploy_request(&arguments.dir, options.author.name())?;
    request.dry_run = options.dry_run;
    request.canary_percent = arguments.canary.unwrap_or(0);
    request
        .skip_checks
        .extend(options.skip.into_iter().map(Check::number));
    let skips_sql = request.skip_checks.contains(&Check::Sql.number());
    let project = request.project.clone().unwrap_or_default();

    let client = global.client_waiting(RELEASE_TIMEOUT_MIN).await?;
    let direction = Direction::Deploy { skips_sql };
    if let Some(wanted_calls) = arguments.shadow.shadow_calls {
        let timeout_ms = arguments.shadow.shadow_timeout.as_millis();
        request.shadow = Some(ShadowSettings {
            percent: arguments.shadow.shadow_percent,
            duration_ms: u64::try_from(timeout_ms).unwrap_or(u64::MAX),
            wanted_calls,
            accepted_functions: arguments.shadow.accept,
        });
        let deploy = shadow::ShadowedDeploy {
            client: &client,
            project: &project.name,
            direction,
            format: global.output,
        };
        return deploy.run(request).await;
    }

    let mut report = await_release(client.admin().deploy(request), &project.name).await?;
    if options.dry_run
        && let Some(plan) = &mut report.plan
    {
        add_line_counts(&client, plan, &project.libraries).await?;
    }
    report::print(&report, direction, global.output)
}

async fn promote(global: &Global, arguments: PromoteArguments) -> Outcome {
    let project = required_project(arguments.project)?;
    let options = arguments.options;
    let request = PromoteRequest {
        project: project.clone(),
        from_release: arguments.from.unwrap_or(0),
        canary_percent: arguments.canary.unwrap_or(0),
        dry_run: options.dry_run,
        skip_checks: options.skip.into_iter().map(Check::number).collect(),
        author: options.author.name(),
        request_id: None,
    };
    let skips_sql = request.skip_checks.contains(&Check::Sql.number());

    let client = global.client_waiting(RELEASE_TIMEOUT_MIN).await?;
    let report = await_release(client.admin().promote(request), &project).await?;
    report::print(&report, Direction::Promotion { skips_sql }, global.output)
}

async fn roll_back(global: &Global, arguments: RollbackArguments) -> Outcome {
    let project = required_project(arguments.project)?;
    let options = arguments.options;
    let request = RollbackRequest {
        project: project.clone(),
        from_release: arguments.from.unwrap_or(0),
        dry_run: options.dry_run,
        skip_checks: options.skip.into_iter().map(Check::number).collect(),
        author: options.author.name(),
        request_id: None,
    };

    let client = global.client_waiting(RELEASE_TIMEOUT_MIN).await?;
    let report = await_release(client.admin().rollback(request), &project).await?;
    report::print(&report, Direction::Rollback, global.output)
}

/// Like [`named_or_local`], but fails if there is neither.
fn required_project(named: Option<String>) -> Result<String, CommandError> {
    named_or_local(named)?.ok_or_else(|| {
        CommandError::local(format!(
            "there is no {PROJECT_FILE} in this directory; pass the project's name"
        ))
    })
}

/// Returns the project that the user has named, or else the one in the working directory.
fn named_or_local(named: Option<String>) -> Result<Option<String>, CommandError> {
    if named.is_some() {
        return Ok(named);
    }
    Ok(Manifest::read(Path::new("."))?.map(|manifest| manifest.project.name))
}

async fn with_spinner<T>(request: impl Future<Output = T>) -> T {
    let spinner =
        indicatif::ProgressBar::new_spinner().with_message("the cluster checks the release");
    spinner.enable_steady_tick(Duration::from_millis(100));
    let outcome = request.await;
    spinner.finish_and_clear();
    outcome
}

/// Waits for a request that may apply a release. If its outcome is unknown, says how to find out.
async fn await_release(
    request: impl Future<Output = Result<ReleaseReport, ClientError>>,
    project: &str,
) -> Result<ReleaseReport, CommandError> {
    with_spinner(request).await.map_err(|mut error| {
        if error.outcome_unknown {
            error.message += &format!("; see `cirrus releases {project}`");
        }
        error.into()
    })
}

/// Notes in a plan how many lines each changed library gains and loses.
async fn add_line_counts(
    client: &Client,
    plan: &mut ReleasePlan,
    files: &[SourceFile],
) -> Result<(), ClientError> {
    for change in &mut plan.changes {
        let replaces_version = change.kind() == DefinitionKind::Library
            && ![0, change.version_after].contains(&change.version_before);
        let file = files.iter().find(|file| file.name == change.name);
        let Some(file) = file.filter(|_| replaces_version) else {
            continue;
        };

        let old = client
            .admin()
            .get_library(&change.name, change.version_before)
            .await?;
        if old.source != file.source {
            let separator = if change.detail.is_empty() { "" } else { "; " };
            let counts = line_counts(&old.source, &file.source);
            change.detail = format!("{counts}{separator}{}", change.detail);
        }
    }
    Ok(())
}

fn line_counts(old: &[u8], new: &[u8]) -> String {
    let old = String::from_utf8_lossy(old);
    let new = String::from_utf8_lossy(new);
    let diff = TextDiff::from_lines(&*old, &*new);
    let count = |tag| {
        diff.iter_all_changes()
            .filter(|change| change.tag() == tag)
            .count()
    };
    format!(
        "+{} -{} lines",
        count(ChangeTag::Insert),
        count(ChangeTag::Delete)
    )
}
