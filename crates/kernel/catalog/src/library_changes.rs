//! Stores, activates, limits and deletes the versions of libraries.
//!
//! Only `releases` decides which version calls run. The module `libraries` describes the stored
//! entries and their invariants.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_lua::{Extensions, Inspected, LibrarySource, inspect_in_project, inspect_stored};
use cirrus_proto::internal::v1::{self as pb, Table, reply};
use cirrus_proto::v1::{self, LibraryActivation};
use cirrus_proto::{Failure, Reason};
use sha2::{Digest as _, Sha256};

use super::libraries::{
    Active, MODULES_PREFIX, REMOVED_SOURCE, SOURCE_PREFIX, VERSION_PREFIX, Versioned, find,
    headers, in_load_order, library_key, library_not_found, usable, version, version_key,
};
use super::reads::{Reads, decode, read_number, write_message};
use super::releases::single_files;
use super::{library_modules, schedules};

/// Maximum number of versions of one library.
const VERSIONS_MAX: usize = 256;

/// Maximum number of earlier activations to keep.
const PREVIOUS_MAX: usize = 16;

const DELETED_PREFIX: &[u8] = b"deleted-library/";

/// Returns the key under which a removed library's last version number is stored.
fn deleted_key(name: &str) -> Bytes {
    [DELETED_PREFIX, name.as_bytes()].concat().into()
}

/// Stores a source as the next version of its library, and activates it unless `stage_only` is set.
pub(super) fn upload(
    request: &v1::UploadLibraryRequest,
    transaction: &mut Transaction<'_>,
    extensions: Extensions,
) -> Result<v1::UploadLibraryResponse, Failure> {
    let inspected = inspect_source(request, transaction, extensions)?;
    check_pins_are_required(request, &inspected)?;
    check_version_count(&request.name, 1, transaction)?;
    store_version(request, inspected, transaction)
}

/// Stores an inspected source. The caller must check the number of the library's versions.
pub(super) fn store_version(
    request: &v1::UploadLibraryRequest,
    inspected: Inspected,
    transaction: &mut Transaction<'_>,
) -> Result<v1::UploadLibraryResponse, Failure> {
    let existing = load_for_change(&request.name, transaction)?;
    let version = next_version(request, transaction)?;
    library_modules::write(&request.name, version, &inspected, transaction)?;
    let exported = inspected.functions.clone();
    let header = header_of(request, inspected, version, transaction.now_ms());
    let warning = existing
        .as_ref()
        .and_then(|active| warn_of_undeclared(&active.versioned.header, &header, &exported));
    write_version(&header, &request.source, transaction)?;

    let uploaded = Versioned {
        header: header.clone(),
        source: request.source.clone(),
    };
    let activation = update_entry(request, uploaded, existing, transaction)?;

    Ok(v1::UploadLibraryResponse {
        library: Some(header),
        activation: Some(activation),
        warnings: warning.into_iter().collect(),
    })
}

/// Warns of the functions that clients can call in the `active` version, and that an upload still
/// exports, but does not declare. That happens when a library gets its first declaration.
fn warn_of_undeclared(
    active: &v1::Library,
    uploaded: &v1::Library,
    exported: &[String],
) -> Option<v1::LintWarning> {
    let is_callable = |library: &v1::Library, name| library.functions.binary_search(name).is_ok();
    let lost: Vec<&str> = exported
        .iter()
        .filter(|name| is_callable(active, *name) && !is_callable(uploaded, *name))
        .map(String::as_str)
        .collect();
    if lost.is_empty() {
        return None;
    }

    Some(v1::LintWarning {
        line: 0,
        column: 0,
        code: "undeclared-function".to_owned(),
        message: format!(
            "these functions can no longer be called, because they lack \"---@procedure\": {}",
            lost.join(", ")
        ),
    })
}

/// Loads an uploaded source to find what it exports, declares and requires.
fn inspect_source(
    request: &v1::UploadLibraryRequest,
    transaction: &Transaction<'_>,
    extensions: Extensions,
) -> Result<Inspected, Failure> {
    // An import brings these. They are the only versions without a function.
    if request.source == REMOVED_SOURCE {
        return Ok(Inspected::default());
    }

    // Imports set this field for the versions of the first releases.
    let inspect = if request.allow_undeclared {
        inspect_stored
    } else {
        inspect_in_project
    };
    inspect(
        &request.name,
        &request.source,
        transaction.limits(),
        extensions,
        &|name, named_version| resolve_requirement(request, name, named_version, transaction),
        &|path| library_modules::find_in_upload(request, path),
    )
}

/// Returns a library that an uploaded source requires, after all that it requires in turn. The
/// version is the one that the source names, or else the request's pin, or else the active one.
pub(super) fn resolve_requirement(
    request: &v1::UploadLibraryRequest,
    name: &str,
    named_version: Option<u64>,
    reads: &dyn Reads,
) -> Result<Vec<LibrarySource>, Failure> {
    let pin = request.pins.iter().find(|pin| pin.name == name);
    let pinned_version = pin.map(|pin| pin.version);
    let versioned = match named_version.or(pinned_version) {
        Some(number) => version(reads, name, number)?,
        None => usable(reads, name)?.versioned,
    };
    in_load_order(reads, versioned)
}

/// Checks that the source requires each pinned library, and does so without a version.
fn check_pins_are_required(
    request: &v1::UploadLibraryRequest,
    inspected: &Inspected,
) -> Result<(), Failure> {
    for pin in &request.pins {
        let is_required = inspected
            .requires
            .iter()
            .any(|requirement| requirement.name == pin.name && !requirement.written.contains('@'));
        if !is_required {
            let problem = format!(
                "library {} does not require {} without a version, so there is nothing to pin; \
                 remove the pin",
                request.name, pin.name
            );
            return Err(Failure::invalid_field("pins", problem));
        }
    }
    Ok(())
}

/// Returns the highest number that a version of a library has had; 0 if there was none.
pub(super) fn last_version(reads: &dyn Reads, name: &str) -> Result<u64, Failure> {
    match find(reads, name)? {
        Some(library) => Ok(library.history.last_version),
        // Numbers are never reused, not even those of a library that was removed.
        None => read_number(reads, &deleted_key(name), "version"),
    }
}

/// Returns the number of an uploaded version. Fails if the request asks for a number that is not
/// above all earlier ones.
fn next_version(
    request: &v1::UploadLibraryRequest,
    transaction: &Transaction<'_>,
) -> Result<u64, Failure> {
    let last_version = last_version(transaction, &request.name)?;

    // A request for version 0 gets the next number.
    let requested = u64::from(request.version);
    if (1..=last_version).contains(&requested) {
        let problem =
            format!("must be above {last_version}, the library's last version, not {requested}");
        return Err(Failure::invalid_field("version", problem));
    }
    Ok(requested.max(last_version + 1))
}

fn header_of(
    request: &v1::UploadLibraryRequest,
    inspected: Inspected,
    version: u64,
    now_ms: u64,
) -> v1::Library {
    let functions = if request.allow_undeclared {
        inspected.functions
    } else {
        inspected.procedures()
    };

    v1::Library {
        name: request.name.clone(),
        version,
        sha256: cirrus_proto::hex(&Sha256::digest(&request.source)),
        functions,
        uploaded_at_ms: now_ms,
        source_bytes: request.source.len() as u64,
        uploaded_by: request.uploaded_by.clone(),
        requires: inspected.requires,
        modules: inspected
            .modules
            .into_iter()
            .map(|module| module.path)
            .collect(),
        declarations: inspected.declarations,
        strict_quotes: !request.double_quoted_strings,
        strict_returns: !request.allow_extra_returns,
    }
}

/// Records an upload in the library's entry, and returns the activation that applies afterwards.
fn update_entry(
    request: &v1::UploadLibraryRequest,
    uploaded: Versioned,
    existing: Option<Active>,
    transaction: &mut Transaction<'_>,
) -> Result<LibraryActivation, Failure> {
    let version = uploaded.header.version;
    let activation = LibraryActivation {
        active_version: version,
        activated_at_ms: transaction.now_ms(),
        activated_by: request.uploaded_by.clone(),
        ..Default::default()
    };

    // Every library has an active version, so the first one is activated even with `stage_only`.
    let Some(mut library) = existing else {
        let history = pb::LibraryHistory {
            activation: Some(activation.clone()),
            last_version: version,
            ..Default::default()
        };
        write_entry(uploaded, history, transaction)?;
        return Ok(activation);
    };

    library.history.last_version = version;
    if request.stage_only {
        write_entry(library.versioned, library.history, transaction)?;
        return Ok(library.activation);
    }
    activate_as(uploaded, library, activation.clone(), transaction)?;
    Ok(activation)
}

/// Changes which of a library's stored versions calls run.
pub(super) fn activate(
    name: &str,
    activation: LibraryActivation,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let library = load_existing(name, transaction)?;
    let active_version = version(transaction, name, activation.active_version)?;
    activate_as(active_version, library, activation, transaction)
}

/// Limits the resources of the library's calls. The limits apply to all its versions together.
pub fn set_limits(
    request: &v1::SetLibraryLimitsRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut library = load_existing(&request.name, transaction)?;
    let before = library.history.limits.take().unwrap_or_default();
    let limits = v1::LibraryLimits {
        concurrency: request.concurrency.unwrap_or(before.concurrency),
        cpu_percent: request.cpu_percent.unwrap_or(before.cpu_percent),
        set_at_ms: transaction.now_ms(),
        set_by: request.set_by.clone(),
    };

    library.history.limits = Some(limits.clone());
    write_entry(library.versioned, library.history, transaction)?;
    Ok(reply::Kind::SetLibraryLimits(
        v1::SetLibraryLimitsResponse {
            limits: Some(limits),
        },
    ))
}

/// Removes one version, or the whole library. Version numbers are never reused.
pub fn delete(
    request: &v1::DeleteLibraryRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut response = v1::DeleteLibraryResponse { deleted: false };
    let Some(library) = load_for_change(&request.name, transaction)? else {
        return Ok(reply::Kind::DeleteLibrary(response));
    };
    let stored_versions: Vec<u64> = headers(transaction, &request.name)?
        .iter()
        .map(|header| header.version)
        .collect();

    let is_whole_library = request.version == 0;
    if is_whole_library {
        delete_all_versions(&request.name, &library, &stored_versions, transaction)?;
        response.deleted = true;
    } else if stored_versions.contains(&request.version) {
        delete_one_version(&request.name, library, request.version, transaction)?;
        response.deleted = true;
    }
    Ok(reply::Kind::DeleteLibrary(response))
}

/// Removes a library, unless it is in use. Only its last version number stays.
fn delete_all_versions(
    name: &str,
    library: &Active,
    versions: &[u64],
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    check_not_required(name, None, transaction)?;
    check_not_scheduled(name, None, transaction)?;
    single_files::delete_project(name, transaction)?;
    remove_library(name, library, versions, transaction)
}

/// Like [`delete_all_versions`], if the caller knows that the library is not in use.
pub(super) fn remove_library(
    name: &str,
    library: &Active,
    versions: &[u64],
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for version in versions {
        remove_version(name, *version, transaction)?;
    }
    let last_version = Bytes::copy_from_slice(&library.history.last_version.to_be_bytes());
    transaction.write(Table::Catalog, deleted_key(name), last_version)?;
    transaction.remove(Table::Catalog, library_key(name))
}

/// Removes a stored version, unless it is in use.
fn delete_one_version(
    name: &str,
    library: Active,
    version: u64,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if version == library.activation.active_version {
        let problem = format!(
            "version {version} of {name} is the active version, and cannot be deleted; activate \
             another version first"
        );
        return Err(in_use(name, problem));
    }
    if version == library.activation.canary_version {
        let problem = format!(
            "version {version} of {name} is the canary, and cannot be deleted; roll back the \
             canary first"
        );
        return Err(in_use(name, problem));
    }
    check_not_required(name, Some(version), transaction)?;
    check_not_scheduled(name, Some(version), transaction)?;

    remove_versions(name, library, &[version], transaction)
}

/// Removes versions of which the caller knows that they are not in use.
pub(super) fn remove_versions(
    name: &str,
    mut library: Active,
    versions: &[u64],
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for version in versions {
        remove_version(name, *version, transaction)?;
    }

    // No release may be carried over from these activations.
    let previous = &mut library.history.previous;
    previous.retain(|activation| !versions.contains(&activation.active_version));
    write_entry(library.versioned, library.history, transaction)
}

pub(super) fn in_use(name: &str, problem: String) -> Failure {
    Failure::new(Reason::LibraryInUse, problem).with("library", name)
}

/// Fails if a stored version of any library, even an inactive one, requires this library. If
/// `version` is set, fails only if that version is required.
fn check_not_required(
    name: &str,
    version: Option<u64>,
    transaction: &Transaction<'_>,
) -> Result<(), Failure> {
    for (_, stored) in transaction.entries(VERSION_PREFIX)? {
        let header: v1::Library = decode("library version", stored)?;

        // A library's own versions are removed together with it, so they do not prevent its
        // removal.
        if version.is_none() && header.name == name {
            continue;
        }

        for requirement in &header.requires {
            let is_same_version = version.is_none_or(|version| version == requirement.version);
            if requirement.name == name && is_same_version {
                let dependent = format!("{}@{}", header.name, header.version);
                let problem = format!(
                    "{name}@{} is required by {dependent}, and cannot be deleted; delete the \
                     dependent version first",
                    requirement.version
                );
                return Err(in_use(name, problem).with("required_by", dependent));
            }
        }
    }
    Ok(())
}

/// Fails if a schedule calls the library. If `version` is set, only schedules that pin that version
/// count.
fn check_not_scheduled(
    name: &str,
    version: Option<u64>,
    transaction: &Transaction<'_>,
) -> Result<(), Failure> {
    match schedules::schedule_of(transaction, name, version)? {
        None => Ok(()),
        Some(schedule) => {
            let problem = format!(
                "schedule {} calls {}; delete the schedule first",
                schedule.name, schedule.procedure
            );
            Err(in_use(name, problem).with("scheduled_by", schedule.name))
        }
    }
}

/// Checks that a library is within its limit of versions, even with `added` further ones.
pub(super) fn check_version_count(
    name: &str,
    added: usize,
    transaction: &Transaction<'_>,
) -> Result<(), Failure> {
    let count = headers(transaction, name)?.len();
    if count + added <= VERSIONS_MAX {
        return Ok(());
    }
    let problem = format!(
        "library {name} has {count} versions, which is the limit; delete unused versions with \
         `cirrus proc delete`"
    );
    Err(Failure::new(Reason::LibraryVersionsFull, problem)
        .with("library", name)
        .with("actual", count)
        .with("limit", VERSIONS_MAX))
}

/// Loads the library's entry, which the caller will change. If an older version of Cirrus stored
/// the library's only version just in this entry, also stores that version under its own keys.
fn load_for_change(
    name: &str,
    transaction: &mut Transaction<'_>,
) -> Result<Option<Active>, Failure> {
    let Some(library) = find(transaction, name)? else {
        return Ok(None);
    };
    if library.predates_versions {
        let Versioned { header, source } = &library.versioned;
        write_version(header, source, transaction)?;
    }
    Ok(Some(library))
}

/// Like [`load_for_change`], but fails with LIBRARY_NOT_FOUND if there is no such library.
fn load_existing(name: &str, transaction: &mut Transaction<'_>) -> Result<Active, Failure> {
    load_for_change(name, transaction)?.ok_or_else(|| library_not_found(name))
}

/// Adds the current activation to the history, and stores the new one.
fn activate_as(
    versioned: Versioned,
    before: Active,
    activation: LibraryActivation,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let mut history = before.history;
    history.previous.push(before.activation);
    let excess = history.previous.len().saturating_sub(PREVIOUS_MAX);
    history.previous.drain(..excess);

    history.activation = Some(activation);
    write_entry(versioned, history, transaction)
}

/// Stores a library's entry, which consists of its active version and its history.
pub(super) fn write_entry(
    versioned: Versioned,
    history: pb::LibraryHistory,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let key = library_key(&versioned.header.name);
    let stored = pb::StoredLibrary {
        library: Some(versioned.header),
        source: versioned.source,
        history: Some(history),
    };
    write_message(key, &stored, transaction)
}

/// Stores a version's source and header under their own keys.
fn write_version(
    header: &v1::Library,
    source: &Bytes,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let name = &header.name;
    let version = header.version;
    transaction.write(
        Table::Catalog,
        version_key(SOURCE_PREFIX, name, version),
        source.clone(),
    )?;
    write_message(
        version_key(VERSION_PREFIX, name, version),
        header,
        transaction,
    )
}

fn remove_version(
    name: &str,
    version: u64,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for prefix in [VERSION_PREFIX, SOURCE_PREFIX, MODULES_PREFIX] {
        transaction.remove(Table::Catalog, version_key(prefix, name, version))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
