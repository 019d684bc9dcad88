//! Changes a project's libraries, schemas, roles and schedules in one transaction
//! ([decision 123](../../../../../docs/decisions/0123-a-release-is-one-catalog-entry.md)).
//!
//! | key | value |
//! | --- | --- |
//! | `project/` + name | `StoredProject` |
//! | `project-release/` + name + `/` + number, big-endian | `StoredRelease`, for the latest ones |
//! | `project-owner/` + kind + a definition's name | the project to which that belongs |
//! | `project-epoch` | the [`count`] of releases, big-endian |
//!
//! [`apply`] runs twice for each request: on a snapshot, where its result is checked and dropped,
//! and then in the catalog's executor, where [`commit`] accepts only the same plan.

mod budget;
mod candidate;
mod definitions;
mod draft;
pub(crate) mod owners;
mod pruning;
mod records;
pub mod shadows;
mod uploads;

use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_lua::Extensions;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::{
    ChangeRelease, RollBackRelease, SchemaPosition, StoredProject, StoredRelease, reply,
};
use cirrus_proto::v1::{Project, Release, ReleaseAction, ReleaseChange, ReleasePlan};
use cirrus_proto::{Failure, Reason};

pub use self::budget::Budget;
pub use self::candidate::Candidate;
use self::draft::Draft;
pub use self::records::{count, list, release};
use crate::SchemaEngine;

/// How soon a release should be checked again if another one came first.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Applies a deploy or a rollback if it was approved, and still has the approved effect. If the
/// command asks for a shadow, starts that instead.
///
/// # Errors
/// CHANGE_REFUSED if another change to the project came first; NOT_READY after another project's
/// release, which the checks have not seen; those of [`apply`].
pub fn commit(
    command: &ChangeRelease,
    transaction: &mut Transaction<'_>,
    engine: &dyn SchemaEngine,
    extensions: Extensions,
) -> Result<reply::Kind, Failure> {
    let mut verdict = command.verdict.clone().unwrap_or_default();
    if let Some(approved) = &verdict.approved {
        let count_before = count(transaction)?;
        let before = transaction.savepoint();
        // This node may be slower than the one that has checked the release.
        let budget = Budget::begin(2 * Budget::CHANGES);
        if apply(command, transaction, engine, extensions, budget)? != *approved {
            let problem = "the project's definitions were changed during its checks; try again";
            return Err(Failure::new(Reason::ChangeRefused, problem));
        }
        if verdict.epoch != count_before {
            let problem = "a release has come into force during the request";
            return Err(Failure::new(Reason::NotReady, problem).retry_after(RETRY_DELAY));
        }

        if let Some(settings) = command.shadow
            && !approved.changes_nothing()
        {
            verdict.shadow_id =
                shadows::start(approved, settings, &command.author, transaction, before)?;
        }
    }
    Ok(reply::Kind::ReleaseVerdict(Box::new(verdict)))
}

/// Makes the changes of a deploy or a rollback, and describes them. This runs users' code.
///
/// # Errors
/// NOTHING_TO_ROLL_BACK, and those of an upload, a schema, a role or a schedule, whose kind and
/// name are then in the metadata `definition`. The transaction must be dropped afterwards.
pub fn apply(
    command: &ChangeRelease,
    transaction: &mut Transaction<'_>,
    engine: &dyn SchemaEngine,
    extensions: Extensions,
    budget: Budget,
) -> Result<ReleasePlan, Failure> {
    match &command.change {
        Some(Change::Deploy(project)) => deploy(
            project,
            &command.author,
            transaction,
            engine,
            extensions,
            budget,
        ),
        Some(Change::RollBack(request)) => roll_back(request, &command.author, transaction, budget),
        None => Err(Failure::invalid_field("project", "must be set")),
    }
}

fn deploy(
    project: &Project,
    author: &str,
    transaction: &mut Transaction<'_>,
    engine: &dyn SchemaEngine,
    extensions: Extensions,
    budget: Budget,
) -> Result<ReleasePlan, Failure> {
    let mut record = records::project(transaction, &project.name)?;
    let mut draft = Draft::begin(&project.name, author, budget, transaction)?;
    draft.deploy(project, engine, extensions)?;
    let changes = draft.finish()?;

    let mut plan = ReleasePlan {
        project: project.name.clone(),
        release_before: record.current_release,
        release_after: record.current_release,
        changes: changes.described,
    };
    let is_change = |change: &ReleaseChange| change.action() != ReleaseAction::Unchanged;
    if !plan.changes.iter().any(is_change) {
        return Ok(plan);
    }

    record.last_release += 1;
    plan.release_after = record.last_release;
    let mut stored_plan = plan.clone();
    stored_plan.changes.retain(is_change);
    let stored = StoredRelease {
        release: Some(Release {
            plan: Some(stored_plan),
            created_at_ms: transaction.now_ms(),
            created_by: author.to_owned(),
            ..Release::default()
        }),
        replaced: changes.replaced,
        schemas_before: expected_schemas(&plan, changes.schemas_before, transaction)?,
        schemas_after: changes.schemas_after,
    };
    records::add_release(&project.name, plan.release_after, &stored, transaction)?;

    make_current(&plan, record, transaction)?;
    Ok(plan)
}

/// Returns the schemas for which the libraries before a plan were written. Those that it has
/// `found` may be newer: a rollout or a release that was rolled back may have changed them.
fn expected_schemas(
    plan: &ReleasePlan,
    mut found: Vec<SchemaPosition>,
    transaction: &Transaction<'_>,
) -> Result<Vec<SchemaPosition>, Failure> {
    let previous = records::find_release(transaction, &plan.project, plan.release_before)?;
    for left in previous.unwrap_or_default().schemas_after {
        if let Some(position) = found
            .iter_mut()
            .find(|position| position.dbname == left.dbname)
            && left.last_migration < position.last_migration
        {
            *position = left;
        }
    }
    Ok(found)
}

/// Like [`apply`], for a rollback.
pub fn roll_back(
    request: &RollBackRelease,
    author: &str,
    transaction: &mut Transaction<'_>,
    budget: Budget,
) -> Result<ReleasePlan, Failure> {
    let project = &request.project;
    let record = records::project(transaction, project)?;
    let number = record.current_release;
    check_is_current(request, number)?;
    let mut stored = release(transaction, project, number)?;

    let mut draft = Draft::begin(project, author, budget, transaction)?;
    draft.restore(&stored)?;
    let changes = draft.finish()?;

    let undone = stored.release.get_or_insert_default();
    undone.rolled_back_at_ms = transaction.now_ms();
    undone.rolled_back_by = author.to_owned();
    let plan = ReleasePlan {
        project: project.clone(),
        release_before: number,
        release_after: undone.plan.as_ref().map_or(0, |plan| plan.release_before),
        changes: changes.described,
    };
    records::write_release(project, number, &stored, transaction)?;

    make_current(&plan, record, transaction)?;
    Ok(plan)
}

fn check_is_current(request: &RollBackRelease, current: u64) -> Result<(), Failure> {
    let RollBackRelease {
        project,
        from_release,
    } = request;
    let problem = if current == 0 {
        format!("project {project} has no current release")
    } else if *from_release != 0 && *from_release != current {
        format!("the current release of {project} is {current}, not {from_release}")
    } else {
        return Ok(());
    };
    Err(Failure::new(Reason::NothingToRollBack, problem))
}

/// Makes a plan's release the current one, and removes the versions that are no longer needed.
fn make_current(
    plan: &ReleasePlan,
    mut record: StoredProject,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    record.current_release = plan.release_after;
    records::increase_count(transaction)?;
    shadows::end(&plan.project, transaction)?;
    pruning::prune(plan, &mut record, transaction)?;
    records::write_project(&plan.project, &record, transaction)
}

#[cfg(test)]
mod tests;
