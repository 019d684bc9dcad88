//! Reads and writes the records of projects and releases.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{StoredProject, StoredRelease, Table};
use cirrus_proto::v1::{ListReleasesResponse, ReleasePlan};
use cirrus_proto::{Failure, Reason};

use super::{canaries, carry_over, owners, shadows};
use crate::libraries;
use crate::reads::{Reads, decode, read_message, read_messages, read_number, write_message};

const PROJECTS_MAX: usize = 1024;
/// How many of a project's latest releases can be listed and rolled back.
pub const RELEASES_KEPT: usize = 16;

const COUNT_KEY: &[u8] = b"project-epoch";
const PROJECT_PREFIX: &[u8] = b"project/";
const RELEASE_PREFIX: &[u8] = b"project-release/";

fn project_key(name: &str) -> Bytes {
    [PROJECT_PREFIX, name.as_bytes()].concat().into()
}

fn releases_prefix(project: &str) -> Vec<u8> {
    [RELEASE_PREFIX, project.as_bytes(), b"/"].concat()
}

fn release_key(project: &str, number: u64) -> Bytes {
    let mut key = releases_prefix(project);
    key.extend(number.to_be_bytes());
    key.into()
}

/// Returns the number of deploys, promotions and rollbacks, of all projects together. Fails with
/// INTERNAL if it is unreadable.
pub fn count(reads: &dyn Reads) -> Result<u64, Failure> {
    read_number(reads, COUNT_KEY, "release epoch")
}

pub(super) fn increase_count(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let next = count(transaction)? + 1;
    let value = Bytes::copy_from_slice(&next.to_be_bytes());
    transaction.write(Table::Catalog, Bytes::from_static(COUNT_KEY), value)
}

/// Returns a project's record, which is empty before its first release.
pub(super) fn project(reads: &dyn Reads, name: &str) -> Result<StoredProject, Failure> {
    decode(
        "project",
        reads.get(&project_key(name))?.unwrap_or_default(),
    )
}

/// Returns a release with what it has replaced.
///
/// # Errors
/// NOTHING_TO_ROLL_BACK if it is not kept.
pub fn release(reads: &dyn Reads, project: &str, number: u64) -> Result<StoredRelease, Failure> {
    let Some(stored) = find_release(reads, project, number)? else {
        let problem = format!(
            "release {number} of {project} is too old: only the last {RELEASES_KEPT} are kept; \
             deploy the code that you want instead"
        );
        return Err(Failure::new(Reason::NothingToRollBack, problem));
    };
    Ok(stored)
}

pub(super) fn find_release(
    reads: &dyn Reads,
    project: &str,
    number: u64,
) -> Result<Option<StoredRelease>, Failure> {
    read_message(reads, &release_key(project, number), "release")
}

/// Returns what a release has changed.
pub(super) fn plan_of(stored: &StoredRelease) -> ReleasePlan {
    let release = stored.release.as_ref();
    let plan = release.and_then(|release| release.plan.clone());
    plan.unwrap_or_default()
}

/// Returns the plan of a project's current release. It is empty if there is none.
pub(super) fn current_plan(reads: &dyn Reads, name: &str) -> Result<ReleasePlan, Failure> {
    let number = project(reads, name)?.current_release;
    let stored = find_release(reads, name, number)?;
    Ok(plan_of(&stored.unwrap_or_default()))
}

/// Returns the kept releases of a project, the oldest first.
pub(super) fn releases(reads: &dyn Reads, project: &str) -> Result<Vec<StoredRelease>, Failure> {
    read_messages(reads, &releases_prefix(project), "release")
}

/// Returns the names of all projects, sorted.
fn project_names(reads: &dyn Reads) -> Result<Vec<String>, Failure> {
    let mut projects: BTreeSet<String> = shadows::all(reads)?.into_keys().collect();
    for (project, _) in reads.entries(PROJECT_PREFIX)? {
        let project = String::from_utf8_lossy(&project).into_owned();
        if super::taken_over_by(reads, &project)?.is_none() {
            projects.insert(project);
        }
    }

    // An upload to Cirrus 0.3 has left no record of its project.
    for library in libraries::libraries(reads)?.libraries {
        let origin = super::origin_of(reads, &library.name)?;
        let is_removed = library.functions.is_empty();
        if !is_removed {
            projects.insert(origin.project);
        }
    }
    Ok(Vec::from_iter(projects))
}

/// Returns the names of all projects, and the releases of the one with this name, if it exists. An
/// uploaded file is no project while a deployed one has its library.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn list(reads: &dyn Reads, name: &str) -> Result<ListReleasesResponse, Failure> {
    let projects = project_names(reads)?;
    if super::taken_over_by(reads, name)?.is_some() {
        return Ok(ListReleasesResponse {
            projects,
            ..ListReleasesResponse::default()
        });
    }

    let carried_over = carry_over::unrecorded(reads, name)?;
    let current_release = match carried_over.last() {
        Some(latest) => plan_of(latest).release_after,
        None => project(reads, name)?.current_release,
    };

    let mut listed = Vec::new();
    let oldest_first = releases(reads, name)?.into_iter().chain(carried_over);
    for stored in oldest_first.rev().take(RELEASES_KEPT) {
        let mut release = stored.release.unwrap_or_default();
        let plan = release.plan.get_or_insert_default();
        if plan.release_after == current_release {
            canaries::describe_share(reads, plan)?;
        }
        listed.push(release);
    }
    Ok(ListReleasesResponse {
        projects,
        releases: listed,
        current_release,
    })
}

pub(super) fn write_project(
    name: &str,
    record: &StoredProject,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    write_message(project_key(name), record, transaction)
}

/// Stores a new release in place of the oldest, and makes it its project's current one.
pub(super) fn add_release(
    stored: &StoredRelease,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let plan = plan_of(stored);
    let name = &plan.project;
    let mut record = project(transaction, name)?;
    assert!(plan.release_after > record.last_release);

    let kept = releases(transaction, name)?;
    let surplus = (kept.len() + 1).saturating_sub(RELEASES_KEPT);
    for oldest in &kept[..surplus] {
        let key = release_key(name, plan_of(oldest).release_after);
        transaction.remove(Table::Catalog, key)?;
    }
    write_release(name, plan.release_after, stored, transaction)?;

    record.last_release = plan.release_after;
    record.current_release = plan.release_after;
    record.changed_at_ms = transaction.now_ms();
    write_project(name, &record, transaction)
}

/// Notes that a project has activated libraries without a new release. They are then not mistaken
/// for activations that must be carried over.
pub(super) fn note_change(name: &str, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let mut record = project(transaction, name)?;
    record.changed_at_ms = transaction.now_ms();
    write_project(name, &record, transaction)
}

/// Removes a project's record and its releases.
pub(super) fn remove_project(name: &str, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    for stored in releases(transaction, name)? {
        let key = release_key(name, plan_of(&stored).release_after);
        transaction.remove(Table::Catalog, key)?;
    }
    transaction.remove(Table::Catalog, project_key(name))
}

pub(super) fn write_release(
    project: &str,
    number: u64,
    stored: &StoredRelease,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    write_message(release_key(project, number), stored, transaction)
}

/// Fails if no further project may be deployed. Those of uploaded files do not count.
pub(super) fn check_project_count(reads: &dyn Reads) -> Result<(), Failure> {
    let owners = owners::all(reads)?.into_iter().map(|owned| owned.owner);
    let owners: BTreeSet<String> = owners.collect();

    let mut count = 0;
    for (name, _) in reads.entries(PROJECT_PREFIX)? {
        let name = String::from_utf8_lossy(&name);
        if owners.contains(&*name) || libraries::find(reads, &name)?.is_none() {
            count += 1;
        }
    }
    if count < PROJECTS_MAX {
        return Ok(());
    }

    let problem = format!(
        "the cluster has {count} projects, which is the limit; add the libraries to an existing \
         project"
    );
    Err(Failure::invalid_field("name", problem)
        .with("actual", count)
        .with("limit", PROJECTS_MAX))
}
