//! `cirrus releases`: lists a project's latest releases.

use cirrus_client::Client;
use cirrus_client::v1::{ListReleasesResponse, ReleaseChange, ReleasePlan};
use cirrus_proto::json_object;

use super::named_or_local;
use super::report::summary;
use crate::arguments::Global;
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn list(global: &Global, project: Option<String>) -> Outcome {
    let client = global.client().await?;
    let project = choose_project(&client, project).await?;

    let listing = client.admin().list_releases(&project).await?;
    if listing.releases.is_empty() {
        let problem = format!(
            "project {project} has no releases; check the name, or run `cirrus deploy` first"
        );
        return Err(with_projects(&problem, &listing.projects).into_answer());
    }

    let object = json_object!(listing {
        project: project,
        current_release,
        releases
    });
    output::conclude(global.output, &releases_table(&listing), &object)
}

/// Returns the named project, or else the working directory's, or else the cluster's only one.
pub(super) async fn choose_project(
    client: &Client,
    named: Option<String>,
) -> Result<String, CommandError> {
    if let Some(project) = named_or_local(named)? {
        return Ok(project);
    }
    match &client.admin().list_releases("").await?.projects[..] {
        [only] => Ok(only.clone()),
        others => Err(with_projects("pass a project name", others)),
    }
}

fn with_projects(problem: &str, projects: &[String]) -> CommandError {
    if projects.is_empty() {
        return CommandError::local(
            "nothing has been deployed to this cluster; run `cirrus deploy` first",
        );
    }
    CommandError::local(format!(
        "{problem}; the cluster has these projects: {}",
        projects.join(", ")
    ))
}

/// Lists a release's changes. Those of a canary come with their details, such as their own shares.
fn changes_text(plan: &ReleasePlan) -> String {
    if plan.canary_percent == 0 {
        return summary(plan);
    }
    let describe = |change: &ReleaseChange| match change.detail.as_str() {
        "" => change.to_string(),
        detail => format!("{change} ({detail})"),
    };
    let changes: Vec<String> = plan.changes.iter().map(describe).collect();
    output::on_one_line(&changes.join(", "))
}

fn releases_table(listing: &ListReleasesResponse) -> String {
    let mut plans = listing
        .releases
        .iter()
        .filter_map(|release| release.plan.as_ref());
    let canary = plans.find(|plan| plan.canary_percent != 0);
    let beside_canary = canary.map_or(0, |plan| plan.release_before);

    let mut table = output::table(["RELEASE", "STATE", "DEPLOYED", "BY", "CHANGES"]);
    for release in &listing.releases {
        let plan = release.plan.clone().unwrap_or_default();
        let state = if plan.canary_percent != 0 {
            format!("canary, {} %", plan.canary_percent)
        } else if plan.release_after == listing.current_release {
            "current".to_owned()
        } else if release.has_failed {
            "failed, rolled back".to_owned()
        } else if release.rolled_back_at_ms != 0 {
            "rolled back".to_owned()
        } else if plan.release_after == beside_canary {
            "current for the others".to_owned()
        } else {
            "replaced".to_owned()
        };
        table.add_row([
            plan.release_after.to_string(),
            state,
            output::time(release.created_at_ms),
            output::on_one_line(&release.created_by),
            changes_text(&plan),
        ]);
    }
    output::table_text(&table)
}
