//! Reads and writes the four kinds of definitions that can belong to a project, all in one way.

use bytes::Bytes;
use cirrus_auth::changes::checked_role;
use cirrus_kv::Transaction;
use cirrus_lua::Inspected;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::definition::Value;
use cirrus_proto::internal::v1::{Definition, Table};
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{
    ActivateLibraryRequest, DefinitionKind as Kind, LibraryRoles, Project, Schedule,
    UploadLibraryRequest,
};

use crate::libraries::{self, REMOVED_SOURCE};
use crate::reads::Reads;
use crate::security::{access, change_access};
use crate::{library_changes, schedules};

const OWNER_PREFIX: &[u8] = b"project-owner/";

fn owner_key(kind: Kind, name: &str) -> Bytes {
    [OWNER_PREFIX, &[kind as u8], name.as_bytes()]
        .concat()
        .into()
}

/// Names the definition that has caused a failure, unless one that it requires is named already.
pub(super) fn blame(kind: Kind, name: &str, failure: Failure) -> Failure {
    if failure.metadata.contains_key("definition") {
        return failure;
    }
    failure.with("definition", format!("{} {name}", kind.name()))
}

/// Returns a definition as the catalog has it.
pub(super) fn read(reads: &dyn Reads, kind: Kind, name: &str) -> Result<Definition, Failure> {
    let value = match kind {
        Kind::Library => libraries::find(reads, name)?
            .filter(|library| !library.is_removed())
            .map(|library| Value::LibraryVersion(library.activation.active_version)),
        Kind::Role => access(reads)?.roles.get(name).cloned().map(Value::Role),
        Kind::LibraryRoles => access(reads)?
            .libraries
            .get(name)
            .cloned()
            .map(Value::LibraryRoles),
        Kind::Schedule => schedules::find(reads, name)?.map(schedule_value),
        Kind::Schema | Kind::Unspecified => return Err(cannot_be_owned(kind)),
    };

    // A definition that was deleted by hand belongs to nobody.
    let owner = reads
        .get(&owner_key(kind, name))?
        .filter(|_| value.is_some());
    Ok(Definition {
        kind: kind.into(),
        name: name.to_owned(),
        owner: String::from_utf8_lossy(&owner.unwrap_or_default()).into_owned(),
        value,
    })
}

/// Returns the kinds and names of all that belongs to a project, as definitions that do not exist.
pub(super) fn owned_by(reads: &dyn Reads, project: &str) -> Result<Vec<Definition>, Failure> {
    let mut owned = Vec::new();
    for (key, owner) in reads.entries(OWNER_PREFIX)? {
        if owner == project
            && let [kind, name @ ..] = &key[..]
        {
            owned.push(Definition {
                kind: i32::from(*kind),
                name: String::from_utf8_lossy(name).into_owned(),
                ..Definition::default()
            });
        }
    }
    Ok(owned)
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
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    match definition.value.clone() {
        Some(Value::LibraryVersion(version)) => {
            let request = ActivateLibraryRequest {
                name: definition.name.clone(),
                version,
                activated_by: author.to_owned(),
                ..Default::default()
            };
            library_changes::activate(&request, transaction).map(drop)
        }
        Some(Value::Role(role)) => change_access(&Change::SetRole(role), transaction),
        Some(Value::LibraryRoles(roles)) => change_access(&Change::SetLibrary(roles), transaction),
        Some(Value::Schedule(settings)) => {
            let schedule = Schedule {
                created_at_ms: transaction.now_ms(),
                created_by: author.to_owned(),
                ..settings
            };
            remove(definition, author, transaction)?;
            schedules::insert(schedule, transaction).map(drop)
        }
        None => remove(definition, author, transaction),
    }
}

fn remove(
    definition: &Definition,
    author: &str,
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
        Kind::Role => change_access(&Change::DeleteRole(name), transaction),
        Kind::LibraryRoles => {
            let no_roles = LibraryRoles {
                library: name,
                roles: Vec::new(),
            };
            change_access(&Change::SetLibrary(no_roles), transaction)
        }
        Kind::Schedule => transaction.remove(Table::Catalog, schedules::schedule_key(&name)),
        kind @ (Kind::Schema | Kind::Unspecified) => Err(cannot_be_owned(kind)),
    }
}

/// Stores to which project a definition belongs, unless that is stored already.
pub(super) fn write_owner(
    definition: &Definition,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let key = owner_key(definition.kind(), &definition.name);
    let stored = Reads::get(transaction, &key)?.unwrap_or_default();
    if stored == definition.owner {
        Ok(())
    } else if definition.owner.is_empty() {
        transaction.remove(Table::Catalog, key)
    } else {
        transaction.write(Table::Catalog, key, definition.owner.clone().into())
    }
}

fn cannot_be_owned(kind: Kind) -> Failure {
    Failure::internal(format!("no {} belongs to a project", kind.name()))
}
