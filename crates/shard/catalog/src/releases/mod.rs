//! Changes a project's libraries, schemas, roles and schedules in one transaction
//! ([decision 123](../../../../../docs/decisions/0123-a-release-is-one-catalog-entry.md)).
//!
//! | key | value |
//! | --- | --- |
//! | `project/` + name | `StoredProject` |
//! | `project-release/` + name + `/` + number, big-endian | `StoredRelease`, for the latest ones |
//! | `project-owner/` + kind + a definition's name | the project to which that belongs |
//! | `project-epoch` | the [`ReleaseEpoch`], big-endian |
//!
//! [`apply`] runs twice for each request: on a snapshot, where its result is checked and dropped,
//! and then in the catalog's executor, where [`commit`] accepts only the same plan.

mod definitions;
mod draft;
mod epoch;
mod pruning;
mod records;
mod uploads;

use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::{
    ChangeRelease, ReleaseVerdict, RollBackRelease, StoredProject, StoredRelease, reply,
};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{Project, Release, ReleaseAction, ReleaseChange, ReleasePlan};
use cirrus_proto::{Failure, Reason};

use self::draft::Draft;
pub use self::epoch::{ReleaseEpoch, Stamped};
pub use self::records::{list, release};

/// Applies a deploy or a rollback if it was approved, and still has the approved effect.
///
/// # Errors
/// CHANGE_REFUSED if another change came first; those of [`apply`].
pub fn commit(
    command: &ChangeRelease,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<reply::Kind, Failure> {
    if let Some(approved) = &command.approved {
        let plan = apply(command, transaction, limits)?;
        if plan != *approved {
            let problem = "the project's definitions were changed during its checks; try again";
            return Err(Failure::new(Reason::ChangeRefused, problem));
        }
    }

    let applied = command.approved.clone();
    Ok(reply::Kind::ReleaseVerdict(Box::new(ReleaseVerdict {
        applied,
    })))
}

/// Makes the changes of a deploy or a rollback, and describes them. This runs users' code.
///
/// # Errors
/// NOTHING_TO_ROLL_BACK, and those of an upload, a schema, a role or a schedule, whose kind and
/// name are then in the metadata `definition`. The transaction must be dropped afterwards.
pub fn apply(
    command: &ChangeRelease,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<ReleasePlan, Failure> {
    match &command.change {
        Some(Change::Deploy(project)) => deploy(project, &command.author, transaction, limits),
        Some(Change::RollBack(request)) => roll_back(request, &command.author, transaction),
        None => Err(Failure::invalid_field("project", "must be set")),
    }
}

fn deploy(
    project: &Project,
    author: &str,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<ReleasePlan, Failure> {
    let mut record = records::project(transaction, &project.name)?;
    let mut draft = Draft::begin(&project.name, author, transaction)?;
    draft.deploy(project, limits)?;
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
        schemas: changes.schemas,
    };
    records::add_release(&project.name, plan.release_after, &stored, transaction)?;

    conclude(&plan, record, transaction)?;
    Ok(plan)
}

/// Like [`apply`], for a rollback.
pub fn roll_back(
    request: &RollBackRelease,
    author: &str,
    transaction: &mut Transaction<'_>,
) -> Result<ReleasePlan, Failure> {
    let project = &request.project;
    let record = records::project(transaction, project)?;
    let number = record.current_release;
    check_is_current(request, number)?;
    let mut stored = release(transaction, project, number)?;

    let mut draft = Draft::begin(project, author, transaction)?;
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

    conclude(&plan, record, transaction)?;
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
fn conclude(
    plan: &ReleasePlan,
    mut record: StoredProject,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    record.current_release = plan.release_after;
    ReleaseEpoch::advance(transaction)?;
    pruning::prune(plan, &mut record, transaction)?;
    records::write_project(&plan.project, &record, transaction)
}

#[cfg(test)]
mod tests;
