//! Reads and writes the records of projects and releases.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{StoredProject, StoredRelease, Table};
use cirrus_proto::v1::ListReleasesResponse;
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::shadows;
use crate::reads::{Reads, decode, read_number};

const PROJECTS_MAX: usize = 1024;
/// How many of a project's latest releases can be listed and rolled back.
pub(super) const RELEASES_KEPT: u64 = 16;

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

/// Returns the number of deploys and rollbacks, of all projects together. Fails with INTERNAL if it
/// is unreadable.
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
            "release {number} of {project} is too old: only the last {RELEASES_KEPT} are kept"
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
    let stored = reads.get(&release_key(project, number))?;
    stored.map(|stored| decode("release", stored)).transpose()
}

/// Returns the kept releases of a project, the oldest first.
pub(super) fn releases(reads: &dyn Reads, project: &str) -> Result<Vec<StoredRelease>, Failure> {
    let entries = reads.entries(&releases_prefix(project))?.into_iter();
    entries
        .map(|(_, stored)| decode("release", stored))
        .collect()
}

/// Returns the names of all projects, and the releases of the one with this name, if it exists.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn list(reads: &dyn Reads, name: &str) -> Result<ListReleasesResponse, Failure> {
    let mut projects: BTreeSet<String> = shadows::all(reads)?.into_keys().collect();
    for (project, _) in reads.entries(PROJECT_PREFIX)? {
        projects.insert(String::from_utf8_lossy(&project).into_owned());
    }

    let latest_first = releases(reads, name)?.into_iter().rev();
    Ok(ListReleasesResponse {
        projects: Vec::from_iter(projects),
        releases: latest_first.filter_map(|stored| stored.release).collect(),
        current_release: project(reads, name)?.current_release,
    })
}

pub(super) fn write_project(
    name: &str,
    record: &StoredProject,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    transaction.write(
        Table::Catalog,
        project_key(name),
        record.encode_to_vec().into(),
    )
}

/// Stores a new release in place of the oldest.
pub(super) fn add_release(
    project: &str,
    number: u64,
    stored: &StoredRelease,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if number == 1 {
        check_project_count(transaction)?;
    }
    if number > RELEASES_KEPT {
        transaction.remove(Table::Catalog, release_key(project, number - RELEASES_KEPT))?;
    }
    write_release(project, number, stored, transaction)
}

pub(super) fn write_release(
    project: &str,
    number: u64,
    stored: &StoredRelease,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    transaction.write(
        Table::Catalog,
        release_key(project, number),
        stored.encode_to_vec().into(),
    )
}

fn check_project_count(reads: &dyn Reads) -> Result<(), Failure> {
    let count = reads.entries(PROJECT_PREFIX)?.len();
    if count < PROJECTS_MAX {
        return Ok(());
    }

    let problem = format!("the cluster has {count} projects, its limit");
    Err(Failure::invalid_field("name", problem)
        .with("actual", count)
        .with("limit", PROJECTS_MAX))
}
