//! `cirrus test`: runs the tests of libraries.

use std::io;
use std::path::{Path, PathBuf};

use crate::arguments::{Global, TestArguments};
use crate::failure::{CommandError, Outcome, success_if};
use crate::library_directory::LibraryDirectory;
use crate::library_tests::{self, TestOptions};
use crate::output::{self, at};

/// Runs tests. The exit status is 1 if one fails.
pub(crate) fn run(global: &Global, arguments: &TestArguments) -> Outcome {
    let files = files(&arguments.paths)?;
    let options = TestOptions {
        filter: arguments.filter.as_deref().unwrap_or(""),
        seed: arguments.seed,
        format: global.output,
        show_output: arguments.show_output,
        coloured: output::is_coloured(&io::stdout()),
    };
    let run = library_tests::run(&files, options)?;

    if run.passed() + run.failed() == 0 {
        let problem = match &arguments.filter {
            Some(filter) => format!("no test has a name that contains {filter:?}"),
            None => {
                "no tests were found; a test is a function whose name begins with test".to_owned()
            }
        };
        return Err(CommandError::local(problem));
    }

    let summary = library_tests::text::summary(&run, options.coloured);
    output::text_or_json(global.output, &summary, &library_tests::json::run(&run))?;
    Ok(success_if(run.failed() == 0))
}

/// Returns the test files that the paths name, without duplicates.
fn files(paths: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let mut files: Vec<PathBuf> = Vec::new();
    for path in paths {
        for file in files_at(path)? {
            if !files.contains(&file) {
                files.push(file);
            }
        }
    }
    Ok(files)
}

/// Returns the test files in a directory, or the path itself if it is no directory.
fn files_at(path: &Path) -> Result<Vec<PathBuf>, CommandError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let files = LibraryDirectory::new(path).test_files()?;
    if files.is_empty() {
        let problem = "no test files were found; test files are named *_test.lua, *_tests.lua, \
                       test.lua or tests.lua, or the same with .luau";
        return Err(CommandError::local(at(path, problem)));
    }
    Ok(files)
}
