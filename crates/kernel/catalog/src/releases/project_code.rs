//! Divides the Lua files of a project into libraries and modules.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_lua::modules::{ProjectFile, file_not_found, is_path, top_level_modules};
use cirrus_proto::Failure;
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{Library, Project, SourceFile};

use crate::library_modules;
use crate::reads::Reads;

/// The Lua files of a project, without its tests.
pub(super) struct ProjectCode {
    /// The files that become entries of the catalog.
    pub(super) libraries: Vec<SourceFile>,
    /// The sources of the others, by their paths.
    modules: BTreeMap<String, Bytes>,
}

impl ProjectCode {
    pub(super) fn of(project: &Project) -> Result<Self, Failure> {
        let shared = if project.name != DEFAULT_PROJECT {
            top_level_modules(&project.libraries, &project.modules)
        } else {
            BTreeSet::new()
        };

        let mut libraries = Vec::new();
        let mut modules = BTreeMap::new();
        for module in &project.modules {
            modules.insert(module.path.clone(), module.source.clone());
        }
        for file in &project.libraries {
            if modules.contains_key(&file.name) {
                let problem = format!(
                    "{:?} is also listed among the libraries; list each file as either a module or \
                     a library",
                    file.name
                );
                return Err(Failure::invalid_field("modules", problem));
            }
            if shared.contains(&file.name) {
                modules.insert(file.name.clone(), file.source.clone());
            } else {
                libraries.push(file.clone());
            }
        }
        Ok(ProjectCode { libraries, modules })
    }

    /// Fails with LIBRARY_NOT_FOUND if the project has no file at this path.
    pub(super) fn find_file(&self, path: &str) -> Result<ProjectFile, Failure> {
        if let Some(source) = self.modules.get(path) {
            return Ok(ProjectFile::Module(source.clone()));
        }
        if self.has_library(path) {
            return Ok(ProjectFile::Library);
        }
        Err(file_not_found(path))
    }

    fn has_library(&self, name: &str) -> bool {
        self.libraries.iter().any(|file| file.name == name)
    }

    /// Returns the paths that a stored version requires, and at which the project now has something
    /// else. New versions of required libraries do not count.
    pub(super) fn changed_files(
        &self,
        header: &Library,
        reads: &dyn Reads,
    ) -> Result<Vec<String>, Failure> {
        let mut changed = Vec::new();
        for module in library_modules::read(reads, header)? {
            if self.modules.get(&module.path) != Some(&module.source) {
                changed.push(module.path);
            }
        }

        for pin in header.requires.iter().filter(|pin| !pin.names_version()) {
            let is_module = self.modules.contains_key(&pin.name);
            let is_missing = is_path(&pin.written) && !self.has_library(&pin.name);
            if (is_module || is_missing) && !changed.contains(&pin.name) {
                changed.push(pin.name.clone());
            }
        }
        Ok(changed)
    }
}
