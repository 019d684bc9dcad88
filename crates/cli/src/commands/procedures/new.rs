//! `cirrus proc new`: writes a new library and its tests from templates.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use cirrus_lua::check_library_name;
use serde_json::json;

use crate::arguments::Global;
use crate::failure::{CommandError, Outcome};
use crate::library_directory::is_test;
use crate::output::{self, at};

const LIBRARY: &str = include_str!("new/library.lua");
const TESTS: &str = include_str!("new/library_test.lua");

/// Placeholder for the library's name in the templates.
const NAME: &str = "LIBRARY";

pub(super) fn run(global: &Global, name: &str, directory: &Path) -> Outcome {
    check_library_name(name).map_err(|failure| failure.message)?;
    if is_test(name) {
        return Err(CommandError::local(format!(
            "{name}.lua would be a test file, not a library; choose another name that is not test \
             or tests, and does not end in _test or _tests"
        )));
    }

    std::fs::create_dir_all(directory).map_err(|error| at(directory, error))?;
    let library = directory.join(format!("{name}.lua"));
    let tests = directory.join(format!("{name}_test.lua"));

    // All names are checked first, so that both files are written or neither. A file with the other
    // extension would be the same library.
    let luau_library = directory.join(format!("{name}.luau"));
    for file in [&luau_library, &library, &tests] {
        if file.symlink_metadata().is_ok() {
            let problem = at(
                file,
                "already exists; nothing was written; choose another name, or move the existing \
                 file away",
            );
            return Err(CommandError::local(problem));
        }
    }
    write_new(&library, &LIBRARY.replace(NAME, name))?;
    write_new(&tests, &TESTS.replace(NAME, name))?;

    let library = library.display().to_string();
    let tests = tests.display().to_string();
    let text = format!("wrote {library} and {tests}\nto run the tests: cirrus test {tests}");
    let object = json!({ "library": library, "tests": tests });
    output::conclude(global.output, &text, &object)
}

/// Writes a new file. Fails if it exists already.
pub(crate) fn write_new(file: &Path, text: &str) -> Result<(), CommandError> {
    let written = File::create_new(file).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| CommandError::local(at(file, error)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use cirrus_lua_tools::Linker;
    use cirrus_lua_tools::testing::{TestFile, TestSettings, run_tests};

    use super::*;

    #[test]
    fn what_is_written_passes_its_tests() {
        for name in ["stock", "a-b_1"] {
            let settings = TestSettings::default();
            let sources =
                BTreeMap::from([(name.to_owned(), Bytes::from(LIBRARY.replace(NAME, name)))]);
            let linker = Linker::new(&sources, &settings.limits);
            assert_eq!(
                linker
                    .find(name, None)
                    .unwrap()
                    .inspected
                    .declarations
                    .len(),
                2
            );
            let source = TESTS.replace(NAME, name);
            let mut names = Vec::new();
            let file = TestFile {
                name: "t",
                source: source.as_bytes(),
            };
            run_tests(file, &linker, &settings, &|_| true, &mut |test| {
                assert_eq!(test.failure, None, "{}", test.name);
                names.push(test.name);
            })
            .unwrap();
            assert_eq!(names.len(), 3);
        }
    }
}
