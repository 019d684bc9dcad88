//! Stores the releases that are tried on live calls.
//!
//! | key | value |
//! | --- | --- |
//! | `shadow/` + project | the project's latest `Shadow` |
//! | `shadow-candidate/` + project | its `StoredCandidate`, until it is stopped |
//!
//! Neither is a definition, so a restore starts no shadow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_kv::{Savepoint, Transaction, effect, tables};
use cirrus_proto::internal::v1::definition::Value;
use cirrus_proto::internal::v1::{Definition, Done, StoredCandidate, Table, reply};
use cirrus_proto::v1::{
    DefinitionKind, ReleaseAction, ReleaseChange, ReleasePlan, Shadow, ShadowSettings,
    StopShadowRequest,
};
use cirrus_proto::{Failure, Reason};

use crate::libraries;
use crate::reads::{Reads, decode, read_message, write_message};
use crate::security::access;

/// Maximum number of stored shadows, including those that have ended.
pub(super) const SHADOWS_MAX: usize = 16;

const SHADOW_PREFIX: &[u8] = b"shadow/";
const CANDIDATE_PREFIX: &[u8] = b"shadow-candidate/";

fn shadow_key(project: &str) -> Bytes {
    [SHADOW_PREFIX, project.as_bytes()].concat().into()
}

pub(super) fn candidate_key(project: &str) -> Bytes {
    [CANDIDATE_PREFIX, project.as_bytes()].concat().into()
}

/// Returns all shadows, by their projects. Fails with INTERNAL if one is unreadable.
pub fn all(reads: &dyn Reads) -> Result<BTreeMap<String, Shadow>, Failure> {
    let mut shadows = BTreeMap::new();
    for (project, stored) in reads.entries(SHADOW_PREFIX)? {
        let project = String::from_utf8_lossy(&project).into_owned();
        shadows.insert(project, decode("shadow", stored)?);
    }
    Ok(shadows)
}

/// Returns a project's latest shadow. Fails with INTERNAL if it is unreadable.
pub fn find(reads: &dyn Reads, project: &str) -> Result<Option<Shadow>, Failure> {
    read_message(reads, &shadow_key(project), "shadow")
}

/// Checks that a release has all functions whose differences a shadow would accept. `applied` is
/// the catalog after the release.
///
/// # Errors
/// INVALID_FIELD for the first name that the release lacks; INTERNAL.
pub fn check_accepted(
    settings: &ShadowSettings,
    plan: &ReleasePlan,
    applied: &dyn Reads,
) -> Result<(), Failure> {
    let functions = functions_after(plan.of_kind(DefinitionKind::Library), applied)?;
    for name in &settings.accepted_functions {
        if !functions.contains(name) {
            let problem =
                format!("the release has no function {name:?}; use the form LIBRARY.FUNCTION");
            return Err(Failure::invalid_field("shadow.accepted_functions", problem));
        }
    }
    Ok(())
}

/// Returns the functions that some libraries have after a release, as "library.function".
fn functions_after<'p>(
    changes: impl Iterator<Item = &'p ReleaseChange>,
    applied: &dyn Reads,
) -> Result<BTreeSet<String>, Failure> {
    let mut functions = BTreeSet::new();
    for change in changes.filter(|change| change.version_after != 0) {
        let library = libraries::version(applied, &change.name, change.version_after)?;
        for function in library.header.functions {
            functions.insert(format!("{}.{function}", change.name));
        }
    }
    Ok(functions)
}

/// Takes back the release that the transaction has applied since a savepoint, and stores it as a
/// shadow instead. Returns the shadow's id.
pub(super) fn start(
    plan: &ReleasePlan,
    settings: &ShadowSettings,
    author: &str,
    transaction: &mut Transaction<'_>,
    since: Savepoint,
) -> Result<u64, Failure> {
    let candidate = describe_candidate(plan, transaction, since)?;
    let candidate_functions = functions_after(plan.shadowed_libraries(), transaction)?;
    transaction.rollback_to(since);

    let project = &plan.project;
    let others = all(transaction)?;
    if !others.contains_key(project) && others.len() >= SHADOWS_MAX {
        remove_oldest_ended(&others, transaction)?;
    }

    // With the time in it, an id is not used again even if a recovery loses its shadow.
    let now_ms = transaction.now_ms();
    let id = others
        .values()
        .map(|other| other.id + 1)
        .fold(now_ms.max(1), u64::max);
    let mut stored_plan = plan.clone();
    stored_plan
        .changes
        .retain(|change| change.action() != ReleaseAction::Unchanged);
    let shadow = Shadow {
        id,
        plan: Some(stored_plan),
        percent: settings.percent,
        started_at_ms: now_ms,
        started_by: author.to_owned(),
        ends_at_ms: now_ms + settings.duration_ms,
        running: true,
        wanted_calls: settings.wanted_calls,
        accepted_functions: settings.accepted_functions.clone(),
        candidate_functions: Vec::from_iter(candidate_functions),
    };

    write_message(shadow_key(project), &shadow, transaction)?;
    write_message(candidate_key(project), &candidate, transaction)?;
    Ok(id)
}

fn describe_candidate(
    plan: &ReleasePlan,
    applied: &Transaction<'_>,
    since: Savepoint,
) -> Result<StoredCandidate, Failure> {
    // The record of rights is left out: its accounts go on changing while the shadow runs.
    let written = applied.written_after(since, Table::Catalog);
    let mut effects = Vec::new();
    for (key, value) in written.filter(|(key, _)| tables::is_definition(key)) {
        effects.push(match value {
            Some(value) => effect::put(Table::Catalog, key.clone(), value.clone()),
            None => effect::delete(Table::Catalog, key.clone()),
        });
    }

    Ok(StoredCandidate {
        effects,
        libraries: plan
            .shadowed_libraries()
            .map(|change| change.name.clone())
            .collect(),
        rights: changed_rights(plan, applied)?,
    })
}

fn changed_rights(plan: &ReleasePlan, applied: &dyn Reads) -> Result<Vec<Definition>, Failure> {
    let after = access(applied)?;
    let changes = plan
        .altered(DefinitionKind::Role)
        .chain(plan.altered(DefinitionKind::LibraryRoles));

    let mut rights = Vec::new();
    for change in changes {
        let name = change.name.clone();
        let value = if change.kind() == DefinitionKind::Role {
            after.roles.get(&name).cloned().map(Value::Role)
        } else {
            after.libraries.get(&name).cloned().map(Value::LibraryRoles)
        };
        rights.push(Definition {
            kind: change.kind,
            name,
            value,
            ..Definition::default()
        });
    }
    Ok(rights)
}

fn remove_oldest_ended(
    shadows: &BTreeMap<String, Shadow>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let now_ms = transaction.now_ms();
    let ended = shadows.iter().filter(|(_, shadow)| !shadow.runs_at(now_ms));
    let Some((project, _)) = ended.min_by_key(|(_, shadow)| shadow.ends_at_ms) else {
        let problem = format!(
            "{SHADOWS_MAX} shadows are running, which is the limit; wait for a shadow to end"
        );
        return Err(Failure::new(Reason::ChangeRefused, problem).with("limit", SHADOWS_MAX));
    };
    transaction.remove(Table::Catalog, shadow_key(project))?;
    transaction.remove(Table::Catalog, candidate_key(project))
}

/// Ends a shadow, unless another one has replaced it. Fails like [`find`].
pub fn stop(
    request: &StopShadowRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    if find(transaction, &request.project)?.is_some_and(|shadow| shadow.id == request.shadow_id) {
        end(&request.project, transaction)?;
    }
    Ok(reply::Kind::Done(Done {}))
}

/// Ends a project's shadow, if it has one.
pub(super) fn end(project: &str, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let Some(mut shadow) = find(transaction, project)?.filter(|shadow| shadow.running) else {
        return Ok(());
    };
    shadow.running = false;
    shadow.ends_at_ms = shadow.ends_at_ms.min(transaction.now_ms());
    write_message(shadow_key(project), &shadow, transaction)?;
    transaction.remove(Table::Catalog, candidate_key(project))
}
