//! Stores to which project each definition belongs.
//!
//! Invariant: only a definition that exists has an owner. Otherwise a project would remove whatever
//! somebody else creates under that name.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Definition, Table};
use cirrus_proto::v1::DefinitionKind as Kind;

use crate::reads::Reads;
use crate::security::access;

const PREFIX: &[u8] = b"project-owner/";

fn key(kind: Kind, name: &str) -> Bytes {
    [PREFIX, &[kind as u8], name.as_bytes()].concat().into()
}

/// Returns a definition's project; an empty name if it has none.
pub(super) fn owner_of(reads: &dyn Reads, kind: Kind, name: &str) -> Result<String, Failure> {
    let stored = reads.get(&key(kind, name))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&stored).into_owned())
}

/// Returns all definitions that have an owner, without their values.
pub(super) fn all(reads: &dyn Reads) -> Result<Vec<Definition>, Failure> {
    let mut owned = Vec::new();
    for (key, owner) in reads.entries(PREFIX)? {
        if let [kind, name @ ..] = &key[..] {
            owned.push(Definition {
                kind: i32::from(*kind),
                name: String::from_utf8_lossy(name).into_owned(),
                owner: String::from_utf8_lossy(&owner).into_owned(),
                value: None,
            });
        }
    }
    Ok(owned)
}

/// Returns the definitions of one project, without their values.
pub(super) fn of_project(reads: &dyn Reads, project: &str) -> Result<Vec<Definition>, Failure> {
    let mut owned = all(reads)?;
    owned.retain(|definition| definition.owner == project);
    Ok(owned)
}

/// Returns the libraries that are in a project's history: those that it owns, and an uploaded one
/// with its name, which need not exist.
pub(super) fn libraries_of(reads: &dyn Reads, project: &str) -> Result<Vec<String>, Failure> {
    let owned = of_project(reads, project)?.into_iter();
    let libraries = owned.filter(|definition| definition.kind() == Kind::Library);
    let mut names: Vec<String> = libraries.map(|library| library.name).collect();
    if owner_of(reads, Kind::Library, project)?.is_empty() {
        names.push(project.to_owned());
    }
    Ok(names)
}

/// Stores a definition's project, unless that is stored already.
pub(super) fn set(
    kind: Kind,
    name: &str,
    project: &str,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if owner_of(transaction, kind, name)? == project {
        Ok(())
    } else if project.is_empty() {
        transaction.remove(Table::Catalog, key(kind, name))
    } else {
        transaction.write(Table::Catalog, key(kind, name), project.to_owned().into())
    }
}

/// Must be called when a definition is deleted outside a release.
pub(crate) fn disown(
    kind: Kind,
    name: &str,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    set(kind, name, "", transaction)
}

/// Like [`disown`], after the record of all roles has been replaced.
pub(crate) fn disown_deleted_rights(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let rights = access(transaction)?;
    for owned in all(transaction)? {
        let is_deleted = match owned.kind() {
            Kind::Role => !rights.roles.contains_key(&owned.name),
            Kind::LibraryRoles => !rights.libraries.contains_key(&owned.name),
            _ => false,
        };
        if is_deleted {
            disown(owned.kind(), &owned.name, transaction)?;
        }
    }
    Ok(())
}
