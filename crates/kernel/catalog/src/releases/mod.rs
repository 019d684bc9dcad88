//! Changes a project's libraries, schemas, roles and schedules in one transaction. Nothing else
//! changes the code that calls run.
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
pub mod canaries;
mod candidate;
mod carry_over;
mod definitions;
mod draft;
pub(crate) mod owners;
mod project_code;
mod pruning;
mod records;
pub mod shadows;
pub mod single_files;
mod uploads;

use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_lua::Extensions;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::definition::Value;
use cirrus_proto::internal::v1::{
    ChangeRelease, Definition, RollBackRelease, SchemaPosition, StoredRelease, reply,
};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{
    DefinitionKind, Project, Release, ReleaseAction, ReleaseChange, ReleasePlan,
};
use cirrus_proto::{Failure, Reason};

pub use self::budget::Budget;
pub use self::candidate::Candidate;
use self::draft::Draft;
pub use self::records::{RELEASES_KEPT, count, list, release};
use crate::reads::Reads;
use crate::{SchemaEngine, libraries, library_changes};

/// How soon a release should be checked again if another one came first.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Applies a deploy, a promotion or a rollback if it was approved, and still has the approved
/// effect. If the command asks for a shadow, starts that instead.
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
            let problem = "the project's definitions were changed concurrently while the release \
                           was being checked; retry the command";
            return Err(Failure::new(Reason::ChangeRefused, problem));
        }
        if verdict.epoch != count_before {
            let problem = "a new release became active during the request; retry the request";
            return Err(Failure::new(Reason::NotReady, problem).retry_after(RETRY_DELAY));
        }

        if let Some(settings) = &command.shadow
            && !approved.changes_nothing()
        {
            verdict.shadow_id =
                shadows::start(approved, settings, &command.author, transaction, before)?;
        }
    }
    Ok(reply::Kind::ReleaseVerdict(Box::new(verdict)))
}

/// Makes the changes of a deploy, a promotion or a rollback, and describes them. This runs users'
/// code.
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
    let author = &command.author;
    match &command.change {
        Some(Change::Deploy(project)) => {
            let mut plan = deploy(project, author, transaction, engine, extensions, budget)?;
            if command.canary_percent != 0 && !plan.changes_nothing() {
                plan.canary_percent = command.canary_percent;
                canaries::start(&plan, author, transaction)?;
            }
            Ok(plan)
        }
        Some(Change::Promote(request)) => {
            canaries::promote(request, command.canary_percent, author, transaction)
        }
        Some(Change::RollBack(request)) => roll_back(request, author, transaction, budget),
        None => Err(Failure::invalid_field(
            "project",
            "must be set; a deploy needs the project's name and contents",
        )),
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
    canaries::check_none_runs(project, transaction)?;

    carry_over::record(&project.name, transaction)?;
    let names = project.libraries.iter().map(|file| &file.name);
    let version = next_number(transaction, &project.name, names)?;
    let record = records::project(transaction, &project.name)?;

    let mut draft = Draft::begin(&project.name, author, budget, transaction)?;
    draft.deploy(project, version, engine, extensions)?;
    let changes = draft.finish()?;

    let mut plan = ReleasePlan {
        project: project.name.clone(),
        release_before: record.current_release,
        release_after: record.current_release,
        changes: changes.described,
        canary_percent: 0,
    };
    let is_change = |change: &ReleaseChange| change.action() != ReleaseAction::Unchanged;
    if !plan.changes.iter().any(is_change) {
        return Ok(plan);
    }

    if record.last_release == 0 {
        records::check_project_count(transaction)?;
    }
    plan.release_after = version.into();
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
        has_unknown_predecessor: false,
    };
    records::add_release(&stored, transaction)?;

    make_current(&plan, transaction)?;
    Ok(plan)
}

/// Returns the number of a project's next release. Since the release gives that number to the
/// libraries that it changes, it is above all versions that these libraries have had.
fn next_number<'a>(
    reads: &dyn Reads,
    project: &str,
    libraries: impl IntoIterator<Item = &'a String>,
) -> Result<u32, Failure> {
    let mut highest = records::project(reads, project)?.last_release;
    for name in libraries {
        highest = highest.max(library_changes::last_version(reads, name)?);
    }
    u32::try_from(highest + 1).map_err(|_| {
        let problem = format!(
            "project {project} has reached the highest possible release number, {highest}; deploy \
             under another project name"
        );
        Failure::new(Reason::ChangeRefused, problem)
    })
}

/// The project whose releases say how a library has come to its present version.
pub(crate) struct Origin {
    pub(crate) project: String,
    /// Whether the library belongs to that project, and cannot be uploaded by itself.
    pub(crate) is_owner: bool,
}

pub(crate) fn origin_of(reads: &dyn Reads, library: &str) -> Result<Origin, Failure> {
    let owner = owners::owner_of(reads, DefinitionKind::Library, library)?;
    if !owner.is_empty() {
        return Ok(Origin {
            project: owner,
            is_owner: true,
        });
    }

    // A directory without a project file owns nothing, but its releases change libraries.
    let mut project = library;
    if let Some(found) = libraries::find(reads, library)?
        && found.activation.canary_version == 0
    {
        let deployed = records::releases(reads, DEFAULT_PROJECT)?;
        let mut plans = deployed.iter().map(records::plan_of);
        if plans.any(|plan| plan.sets_version(library, found.activation.active_version)) {
            project = DEFAULT_PROJECT;
        }
    }
    Ok(Origin {
        project: project.to_owned(),
        is_owner: false,
    })
}

/// Returns the deployed project that has taken over the only library of an uploaded file's project.
/// The file's own releases then no longer say which code runs.
fn taken_over_by(reads: &dyn Reads, project: &str) -> Result<Option<String>, Failure> {
    let owner = owners::owner_of(reads, DefinitionKind::Library, project)?;
    if owner.is_empty() || owner == project {
        return Ok(None);
    }

    let changes = records::current_plan(reads, project)?.changes;
    let is_single_file = changes.iter().all(|change| change.name == project)
        && owners::of_project(reads, project)?.is_empty();
    Ok(is_single_file.then_some(owner))
}

/// A change of the version that a library's calls run.
struct Activated {
    library: String,
    /// Empty if no deployed project has the library.
    owner: String,
    /// 0: none.
    version_before: u64,
    version_after: u64,
    at_ms: u64,
    author: String,
}

/// Returns the record of a release that has changed nothing but the versions of these libraries.
fn release_of(project: &str, before: u64, number: u64, libraries: &[Activated]) -> StoredRelease {
    let mut release = Release::default();
    let mut changes = Vec::new();
    let mut replaced = Vec::new();
    for activated in libraries {
        let has_existed = activated.version_before != 0;
        let action = if has_existed {
            ReleaseAction::Changed
        } else {
            ReleaseAction::Added
        };
        changes.push(ReleaseChange {
            kind: DefinitionKind::Library.into(),
            name: activated.library.clone(),
            action: action.into(),
            version_before: activated.version_before,
            version_after: activated.version_after,
            ..ReleaseChange::default()
        });
        replaced.push(Definition {
            kind: DefinitionKind::Library.into(),
            name: activated.library.clone(),
            owner: activated.owner.clone(),
            value: has_existed.then_some(Value::LibraryVersion(activated.version_before)),
        });
        release.created_at_ms = activated.at_ms;
        release.created_by.clone_from(&activated.author);
    }

    release.plan = Some(ReleasePlan {
        project: project.to_owned(),
        release_before: before,
        release_after: number,
        changes,
        canary_percent: 0,
    });
    StoredRelease {
        release: Some(release),
        replaced,
        ..StoredRelease::default()
    }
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
    carry_over::record(project, transaction)?;
    let number = check_is_current(project, request.from_release, transaction)?;
    if request.from_release == 0 {
        canaries::check_latest_has_not_failed(project, transaction)?;
    }
    let mut stored = release(transaction, project, number)?;
    if stored.has_unknown_predecessor {
        let problem = format!(
            "cannot roll back: release {number} is the oldest known release of {project}; deploy \
             the code that you want instead"
        );
        return Err(Failure::new(Reason::NothingToRollBack, problem));
    }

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
        canary_percent: 0,
    };
    records::write_release(project, number, &stored, transaction)?;

    make_current(&plan, transaction)?;
    Ok(plan)
}

/// Returns the number of a project's current release, which must be `expected` unless that is 0.
fn check_is_current(project: &str, expected: u64, reads: &dyn Reads) -> Result<u64, Failure> {
    let current = records::project(reads, project)?.current_release;

    let problem = if let Some(owner) = taken_over_by(reads, project)? {
        format!("{project} is a library of the project {owner}; specify that project instead")
    } else if current == 0 {
        format!(
            "project {project} has no current release; check the project's name, or deploy the \
             project first"
        )
    } else if expected != 0 && expected != current {
        format!(
            "the current release of {project} is {current}, not {expected}; check `cirrus releases \
             {project}` before you retry"
        )
    } else {
        return Ok(current);
    };
    Err(Failure::new(Reason::NothingToRollBack, problem))
}

/// Makes a plan's release the current one, and removes the versions that are no longer needed.
fn make_current(plan: &ReleasePlan, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let mut record = records::project(transaction, &plan.project)?;
    record.current_release = plan.release_after;
    record.changed_at_ms = transaction.now_ms();
    records::increase_count(transaction)?;
    shadows::end(&plan.project, transaction)?;
    pruning::prune(plan, &mut record, transaction)?;
    records::write_project(&plan.project, &record, transaction)
}

#[cfg(test)]
mod module_tests;
#[cfg(test)]
mod tests;
