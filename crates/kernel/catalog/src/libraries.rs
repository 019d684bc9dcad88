//! Reads the procedure libraries in shard 0's TABLE_CATALOG.
//!
//! | key | value |
//! | --- | --- |
//! | `library/` + name | `StoredLibrary`: the active version with its source, and the history |
//! | `library-version/` + name + `/` + version, big-endian | `Library`: the version's header |
//! | `library-source/` + name + `/` + version, big-endian | the version's source |
//! | `library-modules/` + name + `/` + version, big-endian | `StoredModules`, if it has any |
//! | `deleted-library/` + name | the last version number of a library that was removed, big-endian |
//!
//! Invariants:
//! - A version's header and sources never change, and its number is never reused, even if it or its
//!   library is removed. Code compiled for a name and version therefore stays valid forever.
//! - The active version, the canary (which runs for a share of the keys), the versions that either
//!   requires, and those pinned by schedules are always stored.
//!
//! `StoredLibrary` includes the source of the active version, so that most calls need to read
//! nothing else.

use bytes::Bytes;
use cirrus_lua::modules::ProjectFile;
use cirrus_lua::{Extensions, Inspected, LibrarySource, inspect_stored};
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{self, LibraryActivation};
use cirrus_proto::{Failure, Reason};
use sha2::{Digest as _, Sha256};

use super::reads::{Reads, decode, read_message, read_messages};
use super::{library_modules, releases};

const LIBRARY_PREFIX: &[u8] = b"library/";
pub(super) const VERSION_PREFIX: &[u8] = b"library-version/";
pub(super) const SOURCE_PREFIX: &[u8] = b"library-source/";
pub(super) const MODULES_PREFIX: &[u8] = b"library-modules/";

/// The source of the version with which a release removes a library. While it is active, the
/// library can neither be called nor required, but its other versions stay for a rollback.
pub const REMOVED_SOURCE: &[u8] = b"-- A release has removed this library.\n";

pub(super) fn library_key(name: &str) -> Bytes {
    [LIBRARY_PREFIX, name.as_bytes()].concat().into()
}

pub(super) fn version_key(prefix: &[u8], name: &str, version: u64) -> Bytes {
    [prefix, name.as_bytes(), b"/", &version.to_be_bytes()]
        .concat()
        .into()
}

/// Returns a library's entry, which includes the active version, even if a release has removed it.
///
/// # Errors
/// LIBRARY_NOT_FOUND; INTERNAL if the stored data is unreadable.
pub fn active(reads: &dyn Reads, name: &str) -> Result<Active, Failure> {
    find(reads, name)?.ok_or_else(|| library_not_found(name))
}

/// Like [`active`], but a library that a release has removed is not found either.
pub(crate) fn usable(reads: &dyn Reads, name: &str) -> Result<Active, Failure> {
    let library = active(reads, name)?;
    if library.is_removed() {
        return Err(library_not_found(name));
    }
    Ok(library)
}

/// Like [`active`], but returns `None` if there is no such library.
pub(crate) fn find(reads: &dyn Reads, name: &str) -> Result<Option<Active>, Failure> {
    let stored = read_message(reads, &library_key(name), "library")?;
    stored.map(Active::new).transpose()
}

/// Returns all that a version requires, and then the version itself. Fails like [`version`].
pub(crate) fn in_load_order(
    reads: &dyn Reads,
    versioned: Versioned,
) -> Result<Vec<LibrarySource>, Failure> {
    let library = versioned.into_source(reads)?;
    let mut libraries = required(reads, &library)?;
    libraries.push(library);
    Ok(libraries)
}

/// Returns one version with its source.
///
/// # Errors
/// LIBRARY_NOT_FOUND; INTERNAL if the stored data is unreadable.
pub fn version(reads: &dyn Reads, name: &str, version: u64) -> Result<Versioned, Failure> {
    if let Some(header) = reads.get(&version_key(VERSION_PREFIX, name, version))? {
        let Some(source) = reads.get(&version_key(SOURCE_PREFIX, name, version))? else {
            let text = format!("the catalog has {name} version {version} without its source");
            return Err(Failure::bug(text));
        };
        return Ok(Versioned {
            header: decode("library version", header)?,
            source,
        });
    }

    // A library that was stored before Cirrus kept several versions has only its own entry, which
    // contains its only version.
    let active = active(reads, name)?.versioned;
    if active.header.version == version {
        Ok(active)
    } else {
        Err(version_not_found(name, version))
    }
}

/// Returns the functions that `require` gives of a version, sorted. This may run its top level.
///
/// # Errors
/// Those of [`inspect_version`].
pub fn exports(
    reads: &dyn Reads,
    name: &str,
    number: u64,
    limits: &Limits,
    extensions: Extensions,
) -> Result<Vec<String>, Failure> {
    // With declarations, the header lists only those.
    let header = version(reads, name, number)?.header;
    if header.declarations.is_empty() {
        return Ok(header.functions);
    }
    Ok(inspect_version(reads, name, number, limits, extensions)?.functions)
}

/// Runs the top level of a stored version again, as its upload has.
///
/// # Errors
/// Those of [`version`] and [`inspect_stored`].
pub fn inspect_version(
    reads: &dyn Reads,
    name: &str,
    number: u64,
    limits: &Limits,
    extensions: Extensions,
) -> Result<Inspected, Failure> {
    let Versioned { header, source } = version(reads, name, number)?;
    let modules = library_modules::read(reads, &header)?;

    let resolve = |required: &str, named: Option<u64>| {
        let mut pins = header.requires.iter();
        let pin = pins.find(|pin| pin.name == required && !pin.names_version());
        let pinned = named
            .or(pin.map(|pin| pin.version))
            .ok_or_else(|| library_not_found(required))?;
        in_load_order(reads, version(reads, required, pinned)?)
    };
    let find_file = |path: &str| Ok(ProjectFile::in_version(&modules, path));
    inspect_stored(name, &source, limits, extensions, &resolve, &find_file)
}

/// Returns the version that a call with this routing key runs, unless the call names a version.
pub(crate) fn version_for(name: &str, activation: &LibraryActivation, key: &[u8]) -> u64 {
    let LibraryActivation {
        active_version,
        canary_version,
        canary_percent,
        ..
    } = *activation;
    if canary_version == 0 {
        return active_version;
    }

    let project = match activation.canary_project.as_str() {
        "" => name,
        project => project,
    };
    if percentile_of(project, canary_version, key) < canary_percent {
        canary_version
    } else {
        active_version
    }
}

/// Maps a key to a number from 0 to 99, which decides whether its calls run the canary. The number
/// depends on the canary's release, so that it is not always the same keys that try new code first,
/// but not on the library. Keys with the same hash tag get the same number.
fn percentile_of(project: &str, canary_version: u64, key: &[u8]) -> u32 {
    let mut hash = Sha256::new();
    hash.update(project.as_bytes());
    hash.update(canary_version.to_be_bytes());
    hash.update(routing_key(key));
    let hash = hash.finalize();
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) % 100
}

/// Returns all libraries, sorted by name, each with its active version.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn libraries(reads: &dyn Reads) -> Result<v1::ListLibrariesResponse, Failure> {
    let mut response = v1::ListLibrariesResponse::default();
    for (_, value) in reads.entries(LIBRARY_PREFIX)? {
        let active = Active::new(decode("library", value)?)?;
        let header = active.versioned.header;
        // A limit of 0 is no limit.
        if let Some(limits) = active.history.limits
            && (limits.concurrency > 0 || limits.cpu_percent > 0)
        {
            response.limits.insert(header.name.clone(), limits);
        }
        response.libraries.push(header);
    }
    Ok(response)
}

/// Returns a warning for each library that requires another version of this one than `version`,
/// which calls are about to run. Such a library goes on using the version to which it is pinned.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn pinned_dependants(
    reads: &dyn Reads,
    name: &str,
    version: u64,
) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    for (_, value) in reads.entries(LIBRARY_PREFIX)? {
        let dependant = Active::new(decode("library", value)?)?;
        let header = match dependant.activation.canary_version {
            0 => dependant.versioned.header,
            canary => self::version(reads, &dependant.versioned.header.name, canary)?.header,
        };

        let mut pins = header.requires.iter().filter(|pin| !pin.names_version());
        if let Some(pin) = pins.find(|pin| pin.name == name && pin.version != version) {
            warnings.push(format!(
                "library {} continues to use {name}@{} until that library is deployed or uploaded \
                 again",
                header.name, pin.version
            ));
        }
    }
    Ok(warnings)
}

/// Returns every version of a library, and the history of its activations.
///
/// # Errors
/// LIBRARY_NOT_FOUND; INTERNAL if the stored data is unreadable.
pub fn versions(reads: &dyn Reads, name: &str) -> Result<v1::ListLibraryVersionsResponse, Failure> {
    let active = active(reads, name)?;
    let mut versions = headers(reads, name)?;
    // A library that was stored before Cirrus kept several versions has only its own entry.
    if versions.is_empty() {
        versions.push(active.versioned.header);
    }

    // The response has the latest activation first.
    let mut previous = active.history.previous;
    previous.reverse();
    let origin = releases::origin_of(reads, name)?;
    Ok(v1::ListLibraryVersionsResponse {
        project: origin.project,
        is_deployed: origin.is_owner,
        versions,
        activation: Some(active.activation),
        previous,
        limits: active.history.limits,
    })
}

/// Returns the headers of a library's stored versions, from the oldest to the newest.
pub(super) fn headers(reads: &dyn Reads, name: &str) -> Result<Vec<v1::Library>, Failure> {
    let prefix = [VERSION_PREFIX, name.as_bytes(), b"/"].concat();
    read_messages(reads, &prefix, "library version")
}

/// Returns the failure for a missing library.
pub(crate) fn library_not_found(name: &str) -> Failure {
    Failure::new(
        Reason::LibraryNotFound,
        format!("there is no library named {name:?}; `cirrus proc list` lists the libraries"),
    )
    .with("library", name)
}

fn version_not_found(name: &str, version: u64) -> Failure {
    Failure::new(
        Reason::LibraryNotFound,
        format!(
            "library {name} has no version {version}; `cirrus proc versions {name}` lists the \
             versions"
        ),
    )
    .with("library", name)
    .with("version", version)
}

/// A version's header and source.
pub struct Versioned {
    /// The version's record, without its source.
    pub header: v1::Library,
    /// The Lua source, as it was uploaded.
    pub source: Bytes,
}

impl Versioned {
    /// Converts the version to the type that a Luau runtime takes.
    pub(crate) fn into_source(self, reads: &dyn Reads) -> Result<LibrarySource, Failure> {
        let modules = library_modules::read(reads, &self.header)?;

        Ok(LibrarySource {
            name: self.header.name,
            version: self.header.version,
            source: self.source,
            requires: self.header.requires,
            modules,
        })
    }
}

/// A library's entry, with defaults for fields that older versions of Cirrus did not write.
pub struct Active {
    /// The version that most calls run.
    pub versioned: Versioned,
    /// Which versions calls get.
    pub activation: LibraryActivation,
    pub(super) history: pb::LibraryHistory,
    /// Whether the entry was written before Cirrus kept several versions of a library. If so, the
    /// only version is stored in this entry, and not yet under keys of its own.
    pub(super) predates_versions: bool,
}

impl Active {
    /// Whether a release has removed the library.
    pub(crate) fn is_removed(&self) -> bool {
        self.versioned.source == REMOVED_SOURCE
    }

    /// Returns the version of the library's latest release: its canary, or else the active one.
    pub(crate) fn released_version(&self) -> u64 {
        match self.activation.canary_version {
            0 => self.activation.active_version,
            canary_version => canary_version,
        }
    }

    /// Returns the limits on the library's calls on each node, if any were ever set.
    pub(crate) fn limits(&self) -> Option<&v1::LibraryLimits> {
        self.history.limits.as_ref()
    }

    pub(super) fn new(stored: pb::StoredLibrary) -> Result<Self, Failure> {
        let header = stored
            .library
            .ok_or_else(|| Failure::bug("the catalog has a library without a header"))?;

        // An entry without a history has one version, which has been active since its upload.
        let predates_versions = stored.history.is_none();
        let history = stored.history.unwrap_or_else(|| pb::LibraryHistory {
            activation: Some(LibraryActivation {
                active_version: header.version,
                activated_at_ms: header.uploaded_at_ms,
                ..Default::default()
            }),
            last_version: header.version,
            ..Default::default()
        });

        let activation = history.activation.clone().unwrap_or_default();
        Ok(Active {
            versioned: Versioned {
                header,
                source: stored.source,
            },
            activation,
            history,
            predates_versions,
        })
    }
}

/// Returns all libraries that `library` requires, directly or indirectly: each version once, after
/// its own requirements.
///
/// # Errors
/// LIBRARY_NOT_FOUND; INTERNAL if the stored data is unreadable.
pub(crate) fn required(
    reads: &dyn Reads,
    library: &LibrarySource,
) -> Result<Vec<LibrarySource>, Failure> {
    let mut found = Vec::new();
    collect_required(reads, library, &mut found)?;
    Ok(found)
}

/// Adds the libraries that `library` requires, each after its own requirements. The recursion ends,
/// since a version can only require versions that were stored earlier, so there are no cycles. The
/// number of required libraries is limited when a library is uploaded.
fn collect_required(
    reads: &dyn Reads,
    library: &LibrarySource,
    found: &mut Vec<LibrarySource>,
) -> Result<(), Failure> {
    for pin in &library.requires {
        let is_collected = found
            .iter()
            .any(|known| known.name == pin.name && known.version == pin.version);
        if is_collected {
            continue;
        }

        let required = version(reads, &pin.name, pin.version)?.into_source(reads)?;
        collect_required(reads, &required, found)?;
        found.push(required);
    }
    Ok(())
}
