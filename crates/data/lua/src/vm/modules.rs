//! The required libraries that a call or an upload has already loaded.

use mlua::Table;

use crate::library::LibrarySource;

/// The tables with the functions of loaded libraries. Each version is loaded only once, even if
/// several libraries require it.
#[derive(Default)]
pub struct Modules(Vec<Module>);

struct Module {
    name: String,
    version: u64,
    exports: Table,
}

impl Modules {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns a loaded library's exports.
    pub fn get(&self, name: &str, version: u64) -> Option<&Table> {
        self.0
            .iter()
            .find(|module| module.version == version && module.name == name)
            .map(|module| &module.exports)
    }

    /// Adds a library that has been loaded.
    pub fn insert(&mut self, library: &LibrarySource, exports: Table) {
        self.0.push(Module {
            name: library.name.clone(),
            version: library.version,
            exports,
        });
    }
}
