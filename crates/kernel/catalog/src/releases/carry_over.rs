//! Turns the activations that a project's history lacks into releases.
//!
//! Cirrus 0.3 could upload and activate a library without a release. Each library keeps its latest
//! activations with their times, so all that are later than the project's last change are such.

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredRelease;
use cirrus_proto::v1::{DefinitionKind, LibraryActivation};

use super::{Activated, owners, records, release_of};
use crate::libraries::{self, Active, REMOVED_SOURCE};
use crate::reads::Reads;

/// Stores a project's [`unrecorded`] releases. This must precede each change of its history.
pub(super) fn record(project: &str, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    for release in unrecorded(transaction, project)? {
        records::add_release(&release, transaction)?;
    }
    Ok(())
}

/// Returns the releases that follow a project's stored ones, the oldest first.
pub(super) fn unrecorded(reads: &dyn Reads, project: &str) -> Result<Vec<StoredRelease>, Failure> {
    let mut record = records::project(reads, project)?;
    let current = records::find_release(reads, project, record.current_release)?;
    let current = current.unwrap_or_default();

    let mut releases = Vec::new();
    for libraries in unrecorded_changes(reads, project)? {
        let highest_version = libraries.iter().map(|library| library.version_after).max();
        let number = highest_version.unwrap_or(0).max(record.last_release + 1);
        let mut release = release_of(project, record.current_release, number, &libraries);
        release.schemas_after.clone_from(&current.schemas_after);
        release.has_unknown_predecessor =
            libraries.iter().any(|library| library.version_before == 0);
        releases.push(release);

        record.current_release = number;
        record.last_release = number;
    }
    Ok(releases)
}

/// Returns the libraries that each unrecorded release has changed. All canaries are in the last.
fn unrecorded_changes(reads: &dyn Reads, project: &str) -> Result<Vec<Vec<Activated>>, Failure> {
    let names = owners::libraries_of(reads, project)?;
    let last_change_ms = last_change_ms(reads, project)?;

    let mut activations = Vec::new();
    let mut canaries = Vec::new();
    for name in names {
        let found = libraries::find(reads, &name)?;
        let Some(library) = found.filter(|library| !library.is_removed()) else {
            continue;
        };
        activations.extend(version_changes_after(
            reads,
            project,
            &library,
            last_change_ms,
        )?);

        let activation = &library.activation;
        if activation.canary_version != 0 {
            canaries.push(Activated {
                version_after: activation.canary_version,
                ..describe(reads, &name, activation.active_version, activation)?
            });
        }
    }

    activations.sort_by_key(|activation| activation.at_ms);
    let mut releases: Vec<_> = activations.into_iter().map(|one| vec![one]).collect();

    // A promotion or a rollback only finds the canaries of the latest release.
    let current = records::current_plan(reads, project)?;
    let is_in_latest_release = |canary: &Activated| {
        releases.is_empty() && current.sets_version(&canary.library, canary.version_after)
    };
    if !canaries.iter().all(is_in_latest_release) {
        releases.push(canaries);
    }
    Ok(releases)
}

/// Returns when a project's history was last changed; 0 if it has none.
fn last_change_ms(reads: &dyn Reads, project: &str) -> Result<u64, Failure> {
    let mut latest_ms = records::project(reads, project)?.changed_at_ms;
    for stored in records::releases(reads, project)? {
        let release = stored.release.unwrap_or_default();
        latest_ms = latest_ms
            .max(release.created_at_ms)
            .max(release.rolled_back_at_ms);
    }
    Ok(latest_ms)
}

/// Returns the activations after a time that have changed a library's active version; none if they
/// have led back to the version of that time.
fn version_changes_after(
    reads: &dyn Reads,
    project: &str,
    library: &Active,
    after_ms: u64,
) -> Result<Vec<Activated>, Failure> {
    let name = &library.versioned.header.name;
    let mut changes = Vec::new();
    if library.activation.activated_at_ms <= after_ms {
        return Ok(changes);
    }

    // A rollback of Cirrus 0.3 has deleted the activation that it has undone.
    let recorded = recorded_version(reads, project, name)?;
    let mut version_before = recorded.unwrap_or(0);
    for activation in library.history.previous.iter().chain([&library.activation]) {
        let version = activation.active_version;
        let is_later = activation.activated_at_ms > after_ms;
        let is_removal = libraries::version(reads, name, version)?.source == REMOVED_SOURCE;
        if is_removal || (!is_later && recorded.is_some()) {
            continue;
        }
        if is_later && version != version_before {
            changes.push(describe(reads, name, version_before, activation)?);
        }
        version_before = version;
    }

    // Another project may have changed the library, and have rolled that back. No rollback of this
    // project may return to that code.
    let active_version = library.activation.active_version;
    if changes
        .first()
        .is_some_and(|first| first.version_before == active_version)
    {
        changes.clear();
    }
    Ok(changes)
}

/// Returns the version that a library has according to its project's stored releases, if one of
/// those that are kept and not rolled back has changed it.
fn recorded_version(reads: &dyn Reads, project: &str, name: &str) -> Result<Option<u64>, Failure> {
    let mut number = records::project(reads, project)?.current_release;
    while let Some(stored) = records::find_release(reads, project, number)? {
        let plan = records::plan_of(&stored);
        let mut changes = plan.of_kind(DefinitionKind::Library);
        if let Some(change) = changes.find(|change| change.name == name) {
            return Ok(Some(change.version_after));
        }
        number = plan.release_before;
    }
    Ok(None)
}

fn describe(
    reads: &dyn Reads,
    name: &str,
    version_before: u64,
    activation: &LibraryActivation,
) -> Result<Activated, Failure> {
    Ok(Activated {
        library: name.to_owned(),
        owner: owners::owner_of(reads, DefinitionKind::Library, name)?,
        version_before,
        version_after: activation.active_version,
        at_ms: activation.activated_at_ms,
        author: activation.activated_by.clone(),
    })
}
