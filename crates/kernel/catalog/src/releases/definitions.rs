//! Reads and writes the four kinds of definitions that can belong to a project, all in one way.
//!
//! All roles share one record, which may have megabytes. So a release edits it in memory, as
//! `rights`.

use bytes::Bytes;
use cirrus_auth::changes::{checked_role, edit};
use cirrus_kv::Transaction;
use cirrus_lua::Inspected;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::definition::Value;
use cirrus_proto::internal::v1::{Definition, StoredAccess, Table};
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{
    DefinitionKind as Kind, LibraryActivation, LibraryRoles, Project, Schedule,
    UploadLibraryRequest,
};

use super::owners;
use crate::libraries::{self, REMOVED_SOURCE};
use crate::reads::Reads;
use crate::{library_changes, schedules};

/// Names the definition that has caused a failure, unless one that it requires is named already.
pub(super) fn blame(kind: Kind, name: &str, failure: Failure) -> Failure {
    if failure.metadata.contains_key("definition") {
        return failure;
    }
    failure.with("definition", format!("{} {name}", kind.name()))
}

/// Returns a definition as the catalog has it.
pub(super) fn read(
    reads: &dyn Reads,
    rights: &StoredAccess,
    kind: Kind,
    name: &str,
) -> Result<Definition, Failure> {
    let value = match kind {
        Kind::Library => libraries::find(reads, name)?
            .filter(|library| !library.is_removed())
            .map(|library| Value::LibraryVersion(library.released_version())),
        Kind::Role => rights.roles.get(name).cloned().map(Value::Role),
        Kind::LibraryRoles => rights.libraries.get(name).cloned().map(Value::LibraryRoles),
        Kind::Schedule => schedules::find(reads, name)?.map(schedule_value),
        Kind::Schema | Kind::Unspecified => return Err(cannot_be_owned(kind)),
    };

    Ok(Definition {
        kind: kind.into(),
        name: name.to_owned(),
        owner: owners::owner_of(reads, kind, name)?,
        value,
    })
}

/// Returns a project's roles, library roles and schedules, as [`read`] would after its release.
pub(super) fn listed_in(project: &Project) -> Result<Vec<Definition>, Failure> {
    let definition = |kind: Kind, name: &str, value| Definition {
        kind: kind.into(),
        name: name.to_owned(),
        owner: project.name.clone(),
        value,
    };

    let mut listed = Vec::new();
    for role in &project.roles {
        let checked =
            checked_role(role).map_err(|failure| blame(Kind::Role, &role.name, failure))?;
        listed.push(definition(
            Kind::Role,
            &role.name,
            Some(Value::Role(checked)),
        ));
    }
    for granted in &project.library_roles {
        let value = (!granted.roles.is_empty()).then(|| Value::LibraryRoles(granted.clone()));
        listed.push(definition(Kind::LibraryRoles, &granted.library, value));
    }
    for request in &project.schedules {
        let value = schedule_value(schedules::requested_schedule(request, 0));
        listed.push(definition(Kind::Schedule, &request.name, Some(value)));
    }
    Ok(listed)
}

fn schedule_value(schedule: Schedule) -> Value {
    Value::Schedule(Schedule {
        id: 0,
        created_at_ms: 0,
        created_by: String::new(),
        ..schedule
    })
}

/// Gives a definition its value, or removes it if it has none.
pub(super) fn write_value(
    definition: &Definition,
    author: &str,
    rights: &mut StoredAccess,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    match definition.value.clone() {
        Some(Value::LibraryVersion(version)) => {
            let activation = LibraryActivation {
                active_version: version,
                activated_at_ms: transaction.now_ms(),
                activated_by: author.to_owned(),
                ..LibraryActivation::default()
            };
            library_changes::activate(&definition.name, activation, transaction)
        }
        Some(Value::Role(role)) => edit(rights, &Change::SetRole(role), transaction.now_ms()),
        Some(Value::LibraryRoles(roles)) => {
            edit(rights, &Change::SetLibrary(roles), transaction.now_ms())
        }
        Some(Value::Schedule(settings)) => {
            let schedule = Schedule {
                created_at_ms: transaction.now_ms(),
                created_by: author.to_owned(),
                ..settings
            };
            schedules::put(schedule, transaction)
        }
        None => remove(definition, author, rights, transaction),
    }
}

fn remove(
    definition: &Definition,
    author: &str,
    rights: &mut StoredAccess,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let name = definition.name.clone();
    match definition.kind() {
        Kind::Library => {
            let request = UploadLibraryRequest {
                name,
                source: Bytes::from_static(REMOVED_SOURCE),
                uploaded_by: author.to_owned(),
                ..Default::default()
            };
            library_changes::store_version(&request, Inspected::default(), transaction).map(drop)
        }
        Kind::Role => edit(rights, &Change::DeleteRole(name), transaction.now_ms()),
        Kind::LibraryRoles => {
            let no_roles = LibraryRoles {
                library: name,
                roles: Vec::new(),
            };
            edit(rights, &Change::SetLibrary(no_roles), transaction.now_ms())
        }
        Kind::Schedule => transaction.remove(Table::Catalog, schedules::schedule_key(&name)),
        kind @ (Kind::Schema | Kind::Unspecified) => Err(cannot_be_owned(kind)),
    }
}

fn cannot_be_owned(kind: Kind) -> Failure {
    Failure::bug(format!("no {} belongs to a project", kind.name()))
}
