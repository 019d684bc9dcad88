//! Changes procedure libraries in the catalog: uploads, activations, rollbacks, limits and
//! removals.
//!
//! The module `libraries` describes the stored entries and their invariants.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_lua::inspect;
use cirrus_proto::internal::v1::{self as pb, Table, reply};
use cirrus_proto::v1::{self, LibraryActivation};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::libraries::{
    Active, SOURCE_PREFIX, VERSION_PREFIX, Versioned, active, headers, library_key,
    library_not_found, required, version, version_key,
};
use super::reads::{Reads, decode};
use super::schedules;

/// Maximum number of versions of one library.
const VERSIONS_MAX: usize = 256;

/// Maximum number of earlier activations to keep. It also limits the number of rollbacks in a row.
const PREVIOUS_MAX: usize = 16;

const DELETED_PREFIX: &[u8] = b"deleted-library/";

/// Stores a source as the next version of its library, and activates it unless `stage_only` is set.
pub fn upload(
    request: &v1::UploadLibraryRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let reads: &dyn Reads = transaction;
    let inspected = inspect(
        &request.name,
        &request.source,
        transaction.limits(),
        &cirrus_lua_tyrant::EXTENSION,
        &|name, named| {
            let pin = || {
                request
                    .pins
                    .iter()
                    .find(|pin| pin.name == name)
                    .map(|pin| pin.version)
            };
            let library = match named.or_else(pin) {
                Some(number) => version(reads, name, number)?,
                None => active(reads, name)?.versioned,
            };
            let library = library.into_source();
            let mut found = required(reads, &library)?;
            found.push(library);
            Ok(found)
        },
    )?;
    if inspected
        .declarations
        .iter()
        .any(|declaration| declaration.trigger() != v1::Trigger::Unspecified)
    {
        super::cluster::check_has_timers(reads)?;
    }
    let required = |pin: &v1::LibraryPin| {
        inspected
            .requires
            .iter()
            .any(|requirement| requirement.written == pin.name)
    };
    if let Some(pin) = request.pins.iter().find(|pin| !required(pin)) {
        let problem = format!(
            "{} does not require {} without a version",
            request.name, pin.name
        );
        return Err(Failure::invalid_field("pins", problem));
    }
    let previous = load(&request.name, transaction)?;
    let last_version = match &previous {
        Some(active) => {
            check_version_count(&request.name, transaction)?;
            active.history.last_version
        }
        None => deleted_version(&request.name, transaction)?,
    };
    if (1..=last_version).contains(&request.version.into()) {
        let problem = format!(
            "must be above {last_version}, the library's last version, not {}",
            request.version
        );
        return Err(Failure::invalid_field("version", problem));
    }
    let pins = inspected.requires.into_iter();
    let header = v1::Library {
        name: request.name.clone(),
        version: (last_version + 1).max(request.version.into()),
        sha256: cirrus_proto::hex(&Sha256::digest(&request.source)),
        functions: inspected.functions,
        uploaded_at_ms: transaction.now_ms(),
        source_bytes: request.source.len() as u64,
        uploaded_by: request.uploaded_by.clone(),
        requires: pins
            .map(|pin| v1::LibraryRequirement {
                written: pin.written,
                name: pin.name,
                version: pin.version,
            })
            .collect(),
        declarations: inspected.declarations,
    };
    write_version(&header, &request.source, transaction)?;
    let uploaded = Versioned {
        header: header.clone(),
        source: request.source.clone(),
    };
    let activation = LibraryActivation {
        active_version: header.version,
        activated_at_ms: transaction.now_ms(),
        activated_by: request.uploaded_by.clone(),
        ..Default::default()
    };
    let activation = match previous {
        None => {
            let history = pb::LibraryHistory {
                activation: Some(activation.clone()),
                ..Default::default()
            };
            write(
                uploaded,
                pb::LibraryHistory {
                    last_version: header.version,
                    ..history
                },
                transaction,
            )?;
            activation
        }
        Some(mut active) => {
            active.history.last_version = header.version;
            if request.stage_only {
                let unchanged = active.activation.clone();
                write(active.versioned, active.history, transaction)?;
                unchanged
            } else {
                activate_as(uploaded, active, activation.clone(), transaction)?;
                activation
            }
        }
    };
    let response = v1::UploadLibraryResponse {
        library: Some(header),
        activation: Some(activation),
        warnings: Vec::new(),
    };
    Ok(reply::Kind::UploadLibrary(response))
}

/// Makes a stored version the active one or the canary.
pub fn activate(
    request: &v1::ActivateLibraryRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let active =
        load(&request.name, transaction)?.ok_or_else(|| library_not_found(&request.name))?;
    let chosen = version(transaction, &request.name, request.version)?;
    let mut activation = LibraryActivation {
        activated_at_ms: transaction.now_ms(),
        activated_by: request.activated_by.clone(),
        ..Default::default()
    };
    let versioned = if request.canary_percent == 0 {
        activation.active_version = request.version;
        chosen
    } else {
        if request.version == active.activation.active_version {
            let problem = format!(
                "version {} is the active one, which cannot be its own canary",
                request.version
            );
            return Err(Failure::invalid_field("version", problem));
        }
        activation.active_version = active.activation.active_version;
        activation.canary_version = request.version;
        activation.canary_percent = request.canary_percent;
        Versioned {
            header: active.versioned.header.clone(),
            source: active.versioned.source.clone(),
        }
    };
    activate_as(versioned, active, activation.clone(), transaction)?;
    Ok(reply::Kind::ActivateLibrary(v1::ActivateLibraryResponse {
        activation: Some(activation),
    }))
}

/// Undoes the last activation.
pub fn rollback(
    request: &v1::RollbackLibraryRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut active =
        load(&request.name, transaction)?.ok_or_else(|| library_not_found(&request.name))?;
    let undone = active.activation;
    let active_version = if undone.canary_version != 0 {
        undone.active_version
    } else {
        // Find the latest activation with a different active version. This skips activations that
        // only started a canary, since they kept the active version.
        loop {
            let Some(previous) = active.history.previous.pop() else {
                let problem = format!(
                    "library {} had no other version active before",
                    request.name
                );
                return Err(
                    Failure::new(Reason::NothingToRollBack, problem).with("library", &request.name)
                );
            };
            if previous.active_version != undone.active_version {
                break previous.active_version;
            }
        }
    };
    let activation = LibraryActivation {
        active_version,
        activated_at_ms: transaction.now_ms(),
        activated_by: request.activated_by.clone(),
        ..Default::default()
    };
    let versioned = version(transaction, &request.name, active_version)?;
    active.history.activation = Some(activation.clone());
    write(versioned, active.history, transaction)?;
    let response = v1::RollbackLibraryResponse {
        activation: Some(activation),
        undone: Some(undone),
    };
    Ok(reply::Kind::RollbackLibrary(response))
}

/// Limits the resources of the library's calls. The limits apply to all its versions together.
pub fn set_limits(
    request: &v1::SetLibraryLimitsRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let mut active =
        load(&request.name, transaction)?.ok_or_else(|| library_not_found(&request.name))?;
    let before = active.history.limits.take().unwrap_or_default();
    let limits = v1::LibraryLimits {
        concurrency: request.concurrency.unwrap_or(before.concurrency),
        cpu_percent: request.cpu_percent.unwrap_or(before.cpu_percent),
        set_at_ms: transaction.now_ms(),
        set_by: request.set_by.clone(),
    };
    active.history.limits = Some(limits.clone());
    write(active.versioned, active.history, transaction)?;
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
    let answer = |deleted| {
        Ok(reply::Kind::DeleteLibrary(v1::DeleteLibraryResponse {
            deleted,
        }))
    };
    let Some(mut active) = load(&request.name, transaction)? else {
        return answer(false);
    };
    let name = &request.name;
    let stored: Vec<u64> = headers(transaction, name)?
        .iter()
        .map(|header| header.version)
        .collect();
    if request.version == 0 {
        check_not_required(name, None, transaction)?;
        check_not_scheduled(name, None, transaction)?;
        for version in stored {
            remove_version(name, version, transaction)?;
        }
        let last = Bytes::copy_from_slice(&active.history.last_version.to_be_bytes());
        transaction.write(
            Table::Catalog,
            [DELETED_PREFIX, name.as_bytes()].concat().into(),
            last,
        )?;
        transaction.remove(Table::Catalog, library_key(name))?;
        return answer(true);
    }
    if !stored.contains(&request.version) {
        return answer(false);
    }
    let activation = &active.activation;
    for (role, version) in [
        ("is the active one", activation.active_version),
        ("is the canary", activation.canary_version),
    ] {
        if version == request.version {
            return Err(in_use(name, format!("version {version} of {name} {role}")));
        }
    }
    check_not_required(name, Some(request.version), transaction)?;
    check_not_scheduled(name, Some(request.version), transaction)?;
    remove_version(name, request.version, transaction)?;
    active
        .history
        .previous
        .retain(|previous| previous.active_version != request.version);
    write(active.versioned, active.history, transaction)?;
    answer(true)
}

fn in_use(name: &str, problem: String) -> Failure {
    Failure::new(Reason::LibraryInUse, problem).with("library", name)
}

/// Fails if a stored version of any library, even an inactive one, requires this library. If
/// `version` is set, fails only if that version is required.
fn check_not_required(
    name: &str,
    version: Option<u64>,
    transaction: &Transaction<'_>,
) -> Result<(), Failure> {
    for (_, header) in transaction.entries(VERSION_PREFIX)? {
        let header: v1::Library = decode("library version", header)?;
        let pinned = header
            .requires
            .iter()
            .find(|pin| pin.name == name && version.is_none_or(|one| one == pin.version));
        // A library's own versions are removed together with it, so they do not prevent its
        // removal.
        if let Some(pin) = pinned.filter(|_| version.is_some() || header.name != name) {
            let by = format!("{}@{}", header.name, header.version);
            let problem = format!("{name}@{} is required by {by}", pin.version);
            return Err(in_use(name, problem).with("required_by", by));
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
            let problem = format!("schedule {} calls {}", schedule.name, schedule.procedure);
            Err(in_use(name, problem).with("scheduled_by", schedule.name))
        }
    }
}

fn check_version_count(name: &str, transaction: &Transaction<'_>) -> Result<(), Failure> {
    let count = headers(transaction, name)?.len();
    if count < VERSIONS_MAX {
        return Ok(());
    }
    let problem =
        format!("library {name} has {count} versions, its limit; delete some that nobody calls");
    Err(Failure::new(Reason::LibraryVersionsFull, problem)
        .with("library", name)
        .with("actual", count)
        .with("limit", VERSIONS_MAX))
}

/// Loads the library's entry, which the caller will change. If an older version of Cirrus stored
/// the library's only version just in this entry, also stores that version under its own keys.
fn load(name: &str, transaction: &mut Transaction<'_>) -> Result<Option<Active>, Failure> {
    let Some(stored) = Reads::get(transaction, &library_key(name))? else {
        return Ok(None);
    };
    let active = Active::new(decode("library", stored)?)?;
    if active.alone {
        write_version(
            &active.versioned.header,
            &active.versioned.source,
            transaction,
        )?;
    }
    Ok(Some(active))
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
    write(versioned, history, transaction)
}

fn write(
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
    transaction.write(Table::Catalog, key, stored.encode_to_vec().into())
}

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
    transaction.write(
        Table::Catalog,
        version_key(VERSION_PREFIX, name, version),
        header.encode_to_vec().into(),
    )
}

fn remove_version(
    name: &str,
    version: u64,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for prefix in [VERSION_PREFIX, SOURCE_PREFIX] {
        transaction.remove(Table::Catalog, version_key(prefix, name, version))?;
    }
    Ok(())
}

fn deleted_version(name: &str, transaction: &Transaction<'_>) -> Result<u64, Failure> {
    match Reads::get(transaction, &[DELETED_PREFIX, name.as_bytes()].concat())? {
        None => Ok(0),
        Some(bytes) => {
            let bytes = bytes.as_ref().try_into();
            Ok(u64::from_be_bytes(bytes.map_err(|_| {
                Failure::internal("the catalog has a malformed version")
            })?))
        }
    }
}

#[cfg(test)]
mod tests;
