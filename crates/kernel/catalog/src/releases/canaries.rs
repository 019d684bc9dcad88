//! Makes a release run for a share of the users, changes that share, and ends a failing canary.
//!
//! Only the libraries' activations say that a release is a canary: each library that it has changed
//! keeps the earlier version active, and has the release's version as its canary.

use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{Done, EndCanary, PromoteRelease, RollBackRelease, reply};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{
    DefinitionKind, LibraryActivation, Project, ReleaseAction, ReleaseChange, ReleasePlan,
};
use cirrus_proto::{Failure, Reason};

use super::{Budget, carry_over, origin_of, owners, records};
use crate::reads::Reads;
use crate::{events, libraries, library_changes};

/// A library that runs a release's version as its canary.
struct Canary {
    library: String,
    activation: LibraryActivation,
}

fn canaries_of(reads: &dyn Reads, plan: &ReleasePlan) -> Result<Vec<Canary>, Failure> {
    let mut canaries = Vec::new();
    for change in plan.altered(DefinitionKind::Library) {
        if let Some(library) = libraries::find(reads, &change.name)?
            && change.version_after != 0
            && library.activation.canary_version == change.version_after
        {
            canaries.push(Canary {
                library: change.name.clone(),
                activation: library.activation,
            });
        }
    }
    Ok(canaries)
}

/// Whether each user gets all of these canaries or none. That is not so if they were carried over.
fn choose_same_users(canaries: &[Canary]) -> bool {
    let mut activations = canaries.iter().map(|canary| &canary.activation);
    canaries.len() < 2 || activations.all(|activation| !activation.canary_project.is_empty())
}

/// Adds to a release's plan for which share of the users it runs, if it is a canary.
pub(super) fn describe_share(reads: &dyn Reads, plan: &mut ReleasePlan) -> Result<(), Failure> {
    let canaries = canaries_of(reads, plan)?;
    let shares = canaries
        .iter()
        .map(|canary| canary.activation.canary_percent);
    plan.canary_percent = shares.max().unwrap_or(0);
    if choose_same_users(&canaries) {
        return Ok(());
    }

    for change in &mut plan.changes {
        if let Some(canary) = canaries.iter().find(|canary| canary.library == change.name) {
            change.detail = format!("for its own {} %", canary.activation.canary_percent);
        }
    }
    Ok(())
}

/// Fails if a deploy would end a canary, or give its code to all users without a word.
pub(super) fn check_none_runs(project: &Project, reads: &dyn Reads) -> Result<(), Failure> {
    let mut names: Vec<String> = project
        .libraries
        .iter()
        .map(|file| file.name.clone())
        .collect();
    names.extend(owners::libraries_of(reads, &project.name)?);

    for name in names {
        let library = libraries::find(reads, &name)?;
        if library.is_some_and(|library| library.activation.canary_version != 0) {
            let other = origin_of(reads, &name)?.project;
            let problem = format!(
                "library {name} has a canary: first run `cirrus promote {other}` or `cirrus \
                 rollback {other}`"
            );
            return Err(Failure::new(Reason::ChangeRefused, problem));
        }
    }
    Ok(())
}

/// Limits the release that a transaction has just deployed to the plan's share of the users.
pub(super) fn start(
    plan: &ReleasePlan,
    author: &str,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if let Some(problem) = obstacle_to(plan) {
        return Err(Failure::new(Reason::ChangeRefused, problem));
    }

    for change in plan.altered(DefinitionKind::Library) {
        if change.action() == ReleaseAction::Changed {
            let activation = LibraryActivation {
                active_version: change.version_before,
                canary_version: change.version_after,
                canary_percent: plan.canary_percent,
                canary_project: plan.project.clone(),
                activated_at_ms: transaction.now_ms(),
                activated_by: author.to_owned(),
            };
            library_changes::activate(&change.name, activation, transaction)?;
        }
    }
    Ok(())
}

/// Returns why a release cannot be a canary.
fn obstacle_to(plan: &ReleasePlan) -> Option<String> {
    if plan.project == DEFAULT_PROJECT {
        return Some("a canary needs a project: add the file cirrus-project.toml".to_owned());
    }
    if let Some(change) = plan.changes.iter().find(|change| affects_all_users(change)) {
        return Some(format!(
            "\"{change}\" would affect all users, so it cannot be part of a canary: deploy that \
             change before the canary, or after its promotion"
        ));
    }

    let mut libraries = plan.altered(DefinitionKind::Library);
    if !libraries.any(|change| change.action() == ReleaseAction::Changed) {
        return Some(
            "a canary must change a library that is already deployed; deploy this release without \
             --canary"
                .to_owned(),
        );
    }
    None
}

/// Whether a change would alter what the earlier release may do. Schemas have their own checks.
fn affects_all_users(change: &ReleaseChange) -> bool {
    match (change.kind(), change.action()) {
        (_, ReleaseAction::Unchanged | ReleaseAction::Reassigned) => false,
        (DefinitionKind::Schema, _) => false,
        (DefinitionKind::Library, action) => action == ReleaseAction::Removed,
        _ => true,
    }
}

/// Makes a project's canary run for `percent` of the users; with 0, for all of them.
pub(super) fn promote(
    request: &PromoteRelease,
    percent: u32,
    author: &str,
    transaction: &mut Transaction<'_>,
) -> Result<ReleasePlan, Failure> {
    let project = &request.project;
    carry_over::record(project, transaction)?;
    let mut plan = records::current_plan(transaction, project)?;
    super::check_is_current(project, request.from_release, transaction)
        .map_err(|failure| Failure::new(Reason::ChangeRefused, failure.message))?;

    let canaries = canaries_of(transaction, &plan)?;
    if canaries.is_empty() {
        let problem = format!(
            "release {} of {project} is not a canary: the release already runs for all users",
            plan.release_after
        );
        return Err(Failure::new(Reason::ChangeRefused, problem));
    }

    if percent != 0 && !choose_same_users(&canaries) {
        let problem = format!(
            "the canaries of {project} were started by Cirrus 0.3, so their percentage cannot be \
             changed; promote the canaries to all users, or roll them back"
        );
        return Err(Failure::new(Reason::ChangeRefused, problem));
    }

    plan.canary_percent = percent;
    plan.changes.retain(|change| {
        let mut names = canaries.iter().map(|canary| &canary.library);
        change.kind() == DefinitionKind::Library && names.any(|name| *name == change.name)
    });
    for change in &mut plan.changes {
        // The deploy has taken the library over, and the promotion takes nothing.
        change.taken_from.clear();
    }

    for canary in canaries {
        let mut activation = match percent {
            0 => LibraryActivation {
                active_version: canary.activation.canary_version,
                ..LibraryActivation::default()
            },
            _ => LibraryActivation {
                canary_percent: percent,
                ..canary.activation
            },
        };
        activation.activated_at_ms = transaction.now_ms();
        activation.activated_by = author.to_owned();
        library_changes::activate(&canary.library, activation, transaction)?;
    }
    records::note_change(project, transaction)?;
    records::increase_count(transaction)?;
    Ok(plan)
}

/// Fails if the cluster has rolled back a project's latest release by itself. An operator who has
/// seen that release's errors would otherwise roll back the good release before it.
pub(super) fn check_latest_has_not_failed(project: &str, reads: &dyn Reads) -> Result<(), Failure> {
    let record = records::project(reads, project)?;
    let latest = records::find_release(reads, project, record.last_release)?;
    let latest = latest.and_then(|stored| stored.release).unwrap_or_default();
    let current = record.current_release;
    if !latest.has_failed
        || latest
            .plan
            .is_none_or(|plan| plan.release_before != current)
    {
        return Ok(());
    }

    let problem = format!(
        "the failing canary, release {}, is rolled back already; to undo release {current} as \
         well, run `cirrus rollback {project} --from {current}`",
        record.last_release
    );
    Err(Failure::new(Reason::NothingToRollBack, problem))
}

/// Rolls back the release of a canary whose calls fail. Several nodes may ask for that, and late,
/// so this does nothing after any other activation of the library.
///
/// # Errors
/// Those of [`super::roll_back`].
pub fn end_failing(
    request: &EndCanary,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let EndCanary {
        library,
        canary_version,
        activated_at_ms,
        evidence,
    } = request;
    let is_running = libraries::find(transaction, library)?.is_some_and(|found| {
        found.activation.canary_version != 0
            && found.activation.canary_version == *canary_version
            && found.activation.activated_at_ms == *activated_at_ms
    });
    if !is_running {
        return Ok(reply::Kind::Done(Done {}));
    }

    let rollback = RollBackRelease {
        project: origin_of(transaction, library)?.project,
        from_release: 0,
    };
    let author = format!("automatic rollback of version {canary_version}");
    let budget = Budget::begin(Budget::CHANGES);
    let plan = super::roll_back(&rollback, &author, transaction, budget)?;

    let mut undone = records::release(transaction, &plan.project, plan.release_before)?;
    undone.release.get_or_insert_default().has_failed = true;
    records::write_release(&plan.project, plan.release_before, &undone, transaction)?;

    let event = format!(
        "the canary {library}@{canary_version} is rolled back with release {} of {}: {evidence}",
        plan.release_before, plan.project
    );
    events::record(&[event], transaction)?;
    Ok(reply::Kind::Done(Done {}))
}
