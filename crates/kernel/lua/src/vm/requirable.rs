//! The libraries and modules that a call or an upload has already loaded, for `require`.

use cirrus_proto::v1::LibraryRequirement;
use mlua::{Lua, Table};

use crate::library::LibrarySource;
use crate::modules::from_top;

/// The tables with the functions of loaded libraries. Each version is loaded only once, even if
/// several libraries require it.
#[derive(Default)]
pub struct LoadedLibraries(Vec<LoadedLibrary>);

struct LoadedLibrary {
    name: String,
    version: u64,
    exports: Table,
}

impl LoadedLibraries {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns a loaded library's exports.
    pub fn get(&self, name: &str, version: u64) -> Option<&Table> {
        self.0
            .iter()
            .find(|library| library.version == version && library.name == name)
            .map(|library| &library.exports)
    }

    /// Adds a library that has been loaded.
    pub fn insert(&mut self, library: &LibrarySource, exports: Table) {
        self.0.push(LoadedLibrary {
            name: library.name.clone(),
            version: library.version,
            exports,
        });
    }
}

/// What `require` can return in one library and its modules. The keys are the arguments with which
/// a file at the project's top would ask for it.
pub struct Requirable(pub(super) Table);

impl Requirable {
    /// Creates an empty one, with room for this many entries.
    pub fn with_capacity(lua: &Lua, capacity: usize) -> mlua::Result<Self> {
        lua.create_table_with_capacity(0, capacity).map(Requirable)
    }

    /// Adds pinned libraries, which must have been loaded.
    pub fn add_pins(
        &self,
        pins: &[LibraryRequirement],
        loaded: &LoadedLibraries,
    ) -> mlua::Result<()> {
        for pin in pins {
            if let Some(exports) = loaded.get(&pin.name, pin.version) {
                self.0.raw_set(pin.written.as_str(), exports)?;
            }
        }
        Ok(())
    }

    /// Adds a module whose top level has run.
    pub(crate) fn add_module(&self, path: &str, exports: &Table) -> mlua::Result<()> {
        // A file at the top can also be required by its bare name.
        if !path.contains('/') {
            self.0.raw_set(path, exports)?;
        }
        self.0.raw_set(from_top(path), exports)
    }

    /// Returns the exports of a module, if it has been added.
    pub fn module(&self, path: &str) -> mlua::Result<Option<Table>> {
        self.0.raw_get(from_top(path))
    }
}
