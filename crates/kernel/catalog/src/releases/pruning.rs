//! Deletes the old versions of a release's libraries, so that a project can be deployed for ever.
//!
//! A version stays if it is among its library's latest, is active or the canary, is pinned by a
//! schedule, or would be restored by a rollback of the project. So does all that such a version
//! requires, or that any version of another library does. A removed library is deleted
//! once no kept release has changed it, and none of its versions is required.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredProject;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{DefinitionKind, Library, ReleasePlan};

use super::draft::version_of;
use super::{owners, records};
use crate::libraries::{self, Active, VERSION_PREFIX};
use crate::library_changes::{check_version_count, remove_library, remove_versions};
use crate::reads::{Reads, decode};
use crate::schedules;

/// How many of a library's latest versions always stay.
pub(super) const VERSIONS_KEPT: usize = 32;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct VersionId {
    library: String,
    number: u64,
}

impl VersionId {
    fn new(library: &str, number: u64) -> Self {
        let library = library.to_owned();
        VersionId { library, number }
    }
}

/// A library that may lose versions.
struct Candidate {
    entry: Active,
    /// The oldest first.
    versions: Vec<u64>,
}

/// Prunes the libraries that a plan alters, and those that the project has removed earlier. Updates
/// the project's list of the latter.
pub(super) fn prune(
    plan: &ReleasePlan,
    project: &mut StoredProject,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let candidates = candidates(plan, project, transaction)?;
    let needed = needed_versions(&plan.project, &candidates, transaction)?;

    project.removed_libraries.clear();
    for (name, Candidate { entry, versions }) in candidates {
        let mut unneeded = versions.clone();
        unneeded.retain(|number| !needed.contains(&VersionId::new(&name, *number)));

        if entry.is_removed() && unneeded == versions {
            remove_library(&name, &entry, &versions, transaction)?;
            continue;
        }
        if entry.is_removed() {
            unneeded.retain(|number| *number != entry.activation.active_version);
            project.removed_libraries.push(name.clone());
        }

        if !unneeded.is_empty() {
            remove_versions(&name, entry, &unneeded, transaction)?;
        }
        check_version_count(&name, 0, transaction)?;
    }
    Ok(())
}

fn candidates(
    plan: &ReleasePlan,
    project: &StoredProject,
    reads: &dyn Reads,
) -> Result<BTreeMap<String, Candidate>, Failure> {
    let altered: Vec<&String> = plan
        .altered(DefinitionKind::Library)
        .map(|change| &change.name)
        .collect();

    let mut candidates = BTreeMap::new();
    for name in altered.iter().copied().chain(&project.removed_libraries) {
        // Somebody may have deleted a removed library since, or uploaded it again.
        let Some(entry) = libraries::find(reads, name)? else {
            continue;
        };
        // An uploaded library keeps its versions until somebody deletes them.
        let is_uploaded = *name == plan.project
            && owners::owner_of(reads, DefinitionKind::Library, name)?.is_empty();
        if entry.is_removed() || (altered.contains(&name) && !is_uploaded) {
            let headers = libraries::headers(reads, name)?;
            let versions = headers.iter().map(|header| header.version).collect();
            candidates.insert(name.clone(), Candidate { entry, versions });
        }
    }
    Ok(candidates)
}

fn needed_versions(
    project: &str,
    candidates: &BTreeMap<String, Candidate>,
    reads: &dyn Reads,
) -> Result<BTreeSet<VersionId>, Failure> {
    let mut unvisited = versions_in_use(project, candidates, reads)?;
    let mut requirements = BTreeMap::new();
    for (_, stored) in reads.entries(VERSION_PREFIX)? {
        let header: Library = decode("library version", stored)?;
        let id = VersionId::new(&header.name, header.version);
        if !candidates.contains_key(&header.name) {
            unvisited.push(id.clone());
        }
        requirements.insert(id, header.requires);
    }

    let mut needed = BTreeSet::new();
    while let Some(id) = unvisited.pop() {
        let pins = requirements.remove(&id).unwrap_or_default();
        unvisited.extend(
            pins.iter()
                .map(|pin| VersionId::new(&pin.name, pin.version)),
        );
        needed.insert(id);
    }
    Ok(needed)
}

/// Returns the candidates' versions that must stay even if nothing requires them.
fn versions_in_use(
    project: &str,
    candidates: &BTreeMap<String, Candidate>,
    reads: &dyn Reads,
) -> Result<Vec<VersionId>, Failure> {
    let releases = records::releases(reads, project)?;
    let mut restorable: Vec<_> = releases
        .into_iter()
        .flat_map(|release| release.replaced)
        .collect();
    restorable.retain(|replaced| replaced.kind() == DefinitionKind::Library);

    let mut in_use = Vec::new();
    for replaced in &restorable {
        in_use.push(VersionId::new(&replaced.name, version_of(replaced)));
    }
    for (name, Candidate { entry, versions }) in candidates {
        if !entry.is_removed() || restorable.iter().any(|replaced| replaced.name == *name) {
            let latest = versions.iter().rev().take(VERSIONS_KEPT);
            in_use.extend(latest.map(|number| VersionId::new(name, *number)));
            in_use.push(VersionId::new(name, entry.activation.active_version));
        }
        in_use.push(VersionId::new(name, entry.activation.canary_version));
    }

    for schedule in schedules::all(reads)? {
        let procedure = ProcedureName::parse(&schedule.procedure)?;
        if let Some(candidate) = candidates.get(procedure.library) {
            let active_version = candidate.entry.activation.active_version;
            let number = procedure.version.unwrap_or(active_version);
            in_use.push(VersionId::new(procedure.library, number));
        }
    }
    Ok(in_use)
}
