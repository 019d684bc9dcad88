//! Makes the releases of a library that is uploaded by itself, and is thus a project of its own.

use cirrus_kv::Transaction;
use cirrus_lua::Extensions;
use cirrus_proto::internal::v1::{PromoteRelease, RollBackRelease, reply};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{
    DefinitionKind, LibraryActivation, LintWarning, UploadLibraryRequest, UploadLibraryResponse,
};
use cirrus_proto::{Failure, Reason};

use super::{Activated, Budget, canaries, carry_over, owners, records, release_of, shadows};
use crate::reads::Reads;
use crate::{libraries, library_changes};

/// A release that makes calls run a stored version.
struct Activation<'a> {
    library: &'a str,
    version: u64,
    /// 0: the version runs for all users.
    canary_percent: u32,
    author: &'a str,
}

/// Stores a source as its library's next version, and releases that unless it is only staged. A
/// request with a version, but without a source, releases that stored version.
///
/// # Errors
/// CHANGE_REFUSED if a deployed project has the library or its name; LIBRARY_INVALID;
/// LIBRARY_VERSIONS_FULL; LIBRARY_NOT_FOUND; INVALID_FIELD.
pub fn upload(
    request: &UploadLibraryRequest,
    transaction: &mut Transaction<'_>,
    extensions: Extensions,
) -> Result<reply::Kind, Failure> {
    let name = &request.name;
    open_project(name, transaction)?;
    check_may_have_canary(name, request.canary_percent, transaction)?;
    if request.version != 0 && request.source.is_empty() && !request.stage_only {
        return release_stored(request, transaction);
    }

    let is_first = libraries::find(transaction, name)?.is_none();
    let stores_old_version = request.stage_only && request.version != 0;
    if stores_old_version && !request.is_import {
        return Err(outdated_import());
    }
    if !stores_old_version {
        check_is_no_module(name, transaction)?;
    }

    let mut staged = UploadLibraryRequest {
        stage_only: true,
        ..request.clone()
    };
    if staged.version == 0 {
        staged.version = super::next_number(transaction, name, [name])?;
    }
    let mut response = library_changes::upload(&staged, transaction, extensions)?;

    let activation = Activation {
        library: name,
        version: staged.version.into(),
        canary_percent: request.canary_percent,
        author: &request.uploaded_by,
    };
    // A library's first version is active as soon as it is stored. But an import only names the
    // active version afterwards, and no rollback may return to the oldest one that it brings.
    if is_first && stores_old_version {
        records::note_change(name, transaction)?;
    } else if is_first {
        record(&activation, Predecessor::None, transaction)?;
    } else if !request.stage_only {
        response.activation = Some(release(&activation, transaction)?);
        let warnings = libraries::pinned_dependants(transaction, name, activation.version)?;
        response
            .warnings
            .extend(warnings.into_iter().map(pinned_dependant));
    }
    Ok(reply::Kind::UploadLibrary(Box::new(response)))
}

/// An importer that does not set the field could store a library's versions, but not release the
/// right one. Calls would then run the oldest version.
fn outdated_import() -> Failure {
    let problem = "must be set if both stage_only and version are. To import libraries, use \
                   `cirrus import json` of version 0.5 or later";
    Failure::invalid_field("is_import", problem)
}

/// Fails if a new library would have the name of a deployed project's module. Whoever uploads that
/// file would not change the project, but make the module's functions callable.
fn check_is_no_module(name: &str, reads: &dyn Reads) -> Result<(), Failure> {
    if libraries::find(reads, name)?.is_some_and(|library| !library.is_removed()) {
        return Ok(());
    }

    for library in libraries::libraries(reads)?.libraries {
        if !library.modules.iter().any(|path| path == name) {
            continue;
        }
        let owner = owners::owner_of(reads, DefinitionKind::Library, &library.name)?;
        if !owner.is_empty() {
            let problem = format!(
                "{name} is a private module of the project {owner}: change it with `cirrus \
                 deploy`, or upload the file under another name"
            );
            return Err(Failure::new(Reason::ChangeRefused, problem).with("library", name));
        }
    }
    Ok(())
}

fn check_may_have_canary(name: &str, percent: u32, reads: &dyn Reads) -> Result<(), Failure> {
    if percent != 0 && libraries::find(reads, name)?.is_none_or(|library| library.is_removed()) {
        let problem = format!(
            "library {name} has no active version yet, so its first version cannot be a canary; \
             upload the library without a canary percentage"
        );
        return Err(Failure::invalid_field("canary_percent", problem));
    }
    Ok(())
}

fn pinned_dependant(message: String) -> LintWarning {
    LintWarning {
        code: "pinned-dependant".to_owned(),
        message,
        ..LintWarning::default()
    }
}

/// Releases a stored version, or promotes it if it is the canary.
fn release_stored(
    request: &UploadLibraryRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let name = &request.name;
    let version = request.version.into();
    let stored = libraries::version(transaction, name, version)?;
    let before = libraries::active(transaction, name)?.activation;

    let percent = request.canary_percent;
    if percent != 0 && version == before.active_version {
        let problem = format!(
            "version {version} is already the active version, so it cannot be a canary; choose \
             another version"
        );
        return Err(Failure::invalid_field("version", problem));
    }

    if version == before.canary_version {
        let promotion = PromoteRelease {
            project: name.clone(),
            from_release: 0,
        };
        canaries::promote(&promotion, percent, &request.uploaded_by, transaction)?;
    } else {
        let activation = Activation {
            library: name,
            version,
            canary_percent: percent,
            author: &request.uploaded_by,
        };
        release(&activation, transaction)?;
    }

    let response = UploadLibraryResponse {
        library: Some(stored.header),
        activation: Some(libraries::active(transaction, name)?.activation),
        warnings: Vec::new(),
    };
    Ok(reply::Kind::UploadLibrary(Box::new(response)))
}

/// Removes the releases of a library that is about to be deleted with all its versions.
///
/// # Errors
/// LIBRARY_IN_USE if a deployed project has the library.
pub(crate) fn delete_project(name: &str, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let owner = owners::owner_of(transaction, DefinitionKind::Library, name)?;
    if !owner.is_empty() {
        let problem = format!(
            "library {name} belongs to the project {owner}: delete its file, and run `cirrus deploy`"
        );
        return Err(library_changes::in_use(name, problem));
    }

    let is_own_project =
        name != DEFAULT_PROJECT && owners::of_project(transaction, name)?.is_empty();
    if is_own_project {
        records::remove_project(name, transaction)?;
    }
    Ok(())
}

/// Checks that a library is a project of its own, and completes that project's history.
fn open_project(name: &str, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    if let Some(problem) = conflict_with_deployed_project(name, transaction)? {
        return Err(Failure::new(Reason::ChangeRefused, problem).with("library", name));
    }
    carry_over::record(name, transaction)
}

fn conflict_with_deployed_project(
    name: &str,
    reads: &dyn Reads,
) -> Result<Option<String>, Failure> {
    let owner = owners::owner_of(reads, DefinitionKind::Library, name)?;
    if !owner.is_empty() {
        return Ok(Some(format!(
            "library {name} belongs to the project {owner}: change it with `cirrus deploy`, \
             `cirrus deploy --canary` or `cirrus rollback {owner}`"
        )));
    }
    if !owners::of_project(reads, name)?.is_empty() {
        return Ok(Some(format!(
            "library {name} has the name of a project: add its file to that project, and run \
             `cirrus deploy`"
        )));
    }
    Ok(None)
}

/// Makes a stored version the project's next release, in place of its canary if it has one.
fn release(
    wanted: &Activation<'_>,
    transaction: &mut Transaction<'_>,
) -> Result<LibraryActivation, Failure> {
    let name = wanted.library;
    if libraries::active(transaction, name)?
        .activation
        .canary_version
        != 0
    {
        roll_back_current(name, wanted.author, transaction)?;
    }
    let library = libraries::active(transaction, name)?;
    let active_version = library.activation.active_version;

    let mut activation = LibraryActivation {
        active_version: wanted.version,
        activated_at_ms: transaction.now_ms(),
        activated_by: wanted.author.to_owned(),
        ..LibraryActivation::default()
    };
    if wanted.canary_percent != 0 {
        activation.active_version = active_version;
        activation.canary_version = wanted.version;
        activation.canary_percent = wanted.canary_percent;
    }
    library_changes::activate(name, activation.clone(), transaction)?;

    let has_release = records::project(transaction, name)?.current_release != 0;
    if library.is_removed() {
        record(wanted, Predecessor::None, transaction)?;
    } else if !has_release && wanted.canary_percent == 0 {
        record(wanted, Predecessor::Unknown, transaction)?;
    } else if wanted.version == active_version {
        // This changes no code. It only ends the library's suspensions.
        records::note_change(name, transaction)?;
    } else {
        record(wanted, Predecessor::Version(active_version), transaction)?;
    }
    Ok(activation)
}

/// What a rollback of a release returns to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Predecessor {
    /// The rollback removes the library.
    None,
    /// The library was imported, so the rollback is refused.
    Unknown,
    Version(u64),
}

/// Adds the release of an activation.
fn record(
    activation: &Activation<'_>,
    predecessor: Predecessor,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let name = activation.library;
    let version_before = match predecessor {
        Predecessor::Version(version) => version,
        Predecessor::None | Predecessor::Unknown => 0,
    };
    let activated = Activated {
        library: name.to_owned(),
        owner: String::new(),
        version_before,
        version_after: activation.version,
        at_ms: transaction.now_ms(),
        author: activation.author.to_owned(),
    };

    // An older version comes back under a new number.
    let project = records::project(transaction, name)?;
    let number = activation.version.max(project.last_release + 1);
    let mut release = release_of(name, project.current_release, number, &[activated]);
    release.has_unknown_predecessor = predecessor == Predecessor::Unknown;
    records::add_release(&release, transaction)?;
    shadows::end(name, transaction)
}

fn roll_back_current(
    name: &str,
    author: &str,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let request = RollBackRelease {
        project: name.to_owned(),
        from_release: 0,
    };
    super::roll_back(
        &request,
        author,
        transaction,
        Budget::begin(Budget::CHANGES),
    )
    .map(drop)
}
