//! `cirrus proc types`: type definitions for editors and for the TypeScript client. They are the
//! same for every output format.

use std::path::PathBuf;
use std::process::ExitCode;

use cirrus_lua_tools::{Linker, TYPES, TypedLibrary, testing, typescript_types};
use cirrus_proto::limits::Limits;

use super::lint;
use crate::failure::Outcome;
use crate::library_directory::LibraryDirectory;
use crate::output;
use crate::project_sources::ProjectSources;

/// Prints the types of the functions that Cirrus adds to Luau.
pub(super) fn luau() -> Outcome {
    output::bytes(luau_definitions().as_bytes(), false)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the definition file for luau-lsp, which covers libraries and tests.
pub(crate) fn luau_definitions() -> String {
    [TYPES, testing::TYPES].concat()
}

/// Prints the types of the procedures in these files and directories.
pub(super) fn typescript(paths: &[PathBuf]) -> Outcome {
    let mut libraries = Vec::new();
    for path in paths {
        let directory = if path.is_dir() {
            LibraryDirectory::new(path)
        } else {
            LibraryDirectory::of_file(path)
        };
        let sources = ProjectSources::open(directory)?;
        let names = if path.is_dir() {
            sources.libraries()?
        } else {
            vec![lint::read(path)?.name]
        };

        let linker = Linker::new(&sources, &Limits::DEFAULT);
        for name in names {
            let refused = |failure| output::at(path, failure);
            libraries.push(linker.find(&name, None).map_err(refused)?);
        }
    }

    let typed = libraries.iter().map(|linked| TypedLibrary {
        name: &linked.source.name,
        functions: &linked.inspected.functions,
        declarations: &linked.inspected.declarations,
    });
    output::bytes(typescript_types(typed).as_bytes(), false)?;
    Ok(ExitCode::SUCCESS)
}
