//! Stores the modules that a version of a library carries.
//!
//! They have a key of their own, since lists of libraries and pruning read all headers.

use cirrus_kv::Transaction;
use cirrus_lua::Inspected;
use cirrus_lua::modules::ProjectFile;
use cirrus_proto::internal::v1::StoredModules;
use cirrus_proto::v1::{Library, LuaModule, UploadLibraryRequest};
use cirrus_proto::{Failure, Reason};

use super::libraries::{MODULES_PREFIX, version_key};
use super::reads::{Reads, decode, write_message};

/// Returns a version's modules, each after those that it requires.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn read(reads: &dyn Reads, header: &Library) -> Result<Vec<LuaModule>, Failure> {
    if header.modules.is_empty() {
        return Ok(Vec::new());
    }

    let Library { name, version, .. } = header;
    let Some(stored) = reads.get(&version_key(MODULES_PREFIX, name, *version))? else {
        let text = format!("the catalog has {name} version {version} without its modules");
        return Err(Failure::bug(text));
    };
    let stored: StoredModules = decode("list of modules", stored)?;
    Ok(stored.modules)
}

/// Stores the modules of a new version.
pub(crate) fn write(
    name: &str,
    version: u64,
    inspected: &Inspected,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if inspected.modules.is_empty() {
        return Ok(());
    }

    let stored = StoredModules {
        modules: inspected.modules.clone(),
    };
    write_message(
        version_key(MODULES_PREFIX, name, version),
        &stored,
        transaction,
    )
}

/// Finds a file that the source of an upload requires. Only imports bring such files.
pub(crate) fn find_in_upload(
    request: &UploadLibraryRequest,
    path: &str,
) -> Result<ProjectFile, Failure> {
    if let Some(module) = request.modules.iter().find(|module| module.path == path) {
        return Ok(ProjectFile::Module(module.source.clone()));
    }
    if request.pins.iter().any(|pin| pin.name == path) {
        return Ok(ProjectFile::Library);
    }
    let problem =
        "an upload can contain only one file; deploy the whole directory with `cirrus deploy`";
    Err(Failure::new(Reason::LibraryNotFound, problem))
}
