//! Runs test files of libraries, and reports the results to people and programs.

pub(crate) mod json;
pub(crate) mod text;
pub(crate) mod worker;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cirrus_evaluator::test_roles;
use cirrus_lua_tools::Linker;
use cirrus_lua_tools::testing::{
    MakeDatabases, TestFailure, TestFile, TestReport, TestSettings, run_tests,
};
use cirrus_sql_evaluator::databases_in_memory;

use crate::arguments::Format;
use crate::failure::CommandError;
use crate::library_directory::LibraryDirectory;
use crate::output::at;
use crate::project::Manifest;
use crate::project_sources::ProjectSources;
use crate::{output, schema_directory};

/// The results of a test run.
pub(crate) struct TestRun {
    seed: u64,
    files: Vec<FileReport>,
    took: Duration,
}

struct FileReport {
    path: PathBuf,
    source: String,
    tests: Vec<TestReport>,
    /// The reason why the file could not be run. `None` if its tests ran.
    failure: Option<Box<TestFailure>>,
    took: Duration,
}

/// Which tests run, and how they are reported.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TestOptions<'a> {
    /// Run only tests whose names contain this text.
    pub(crate) filter: &'a str,
    pub(crate) seed: u64,
    /// With text, each result is printed while the tests run.
    pub(crate) format: Format,
    /// Whether to show the output of tests that pass, too.
    pub(crate) show_output: bool,
    pub(crate) coloured: bool,
}

/// Runs test files, each with the libraries beside it.
pub(crate) fn run(files: &[PathBuf], options: TestOptions<'_>) -> Result<TestRun, CommandError> {
    let began = Instant::now();
    let mut reports = Vec::new();
    for path in files {
        reports.push(run_file(path, options)?);
    }

    Ok(TestRun {
        seed: options.seed,
        files: reports,
        took: began.elapsed(),
    })
}

fn run_file(path: &Path, options: TestOptions<'_>) -> Result<FileReport, CommandError> {
    let source = std::fs::read(path).map_err(|error| at(path, error))?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let test_file = TestFile {
        name: &name,
        source: &source,
    };
    let settings = settings(path, options.seed)?;
    let sources = ProjectSources::open(LibraryDirectory::of_file(path))?;
    let linker = Linker::new(&sources, &settings.limits);

    let mut report = FileReport {
        path: path.to_owned(),
        source: String::from_utf8_lossy(&source).into_owned(),
        tests: Vec::new(),
        failure: None,
        took: Duration::ZERO,
    };
    let began = Instant::now();

    // The callback cannot fail, so the first error in printing waits until the tests have ended.
    let mut printed = Ok(());
    let is_wanted = |test_name: &str| test_name.contains(options.filter);
    let outcome = run_tests(test_file, &linker, &settings, &is_wanted, &mut |test| {
        if printed.is_ok() && options.format == Format::Table {
            printed = print_progress(&report, &test, options);
        }
        report.tests.push(test);
    });
    printed?;

    if let Err(failure) = outcome {
        if options.format == Format::Table {
            output::line(text::file_failure(&report, &failure, options.coloured))?;
        }
        report.failure = Some(failure);
    }
    report.took = began.elapsed();
    Ok(report)
}

/// Returns the settings for a test file. Its databases have the schemas that lie beside it. In a
/// project, its calls run under the project's roles.
fn settings(test_file: &Path, seed: u64) -> Result<TestSettings, CommandError> {
    let schemas = schema_directory::beside(test_file)?;
    let make_databases: MakeDatabases = Arc::new(move || databases_in_memory(Arc::clone(&schemas)));

    let mut roles = None;
    if let Some(Manifest { project, .. }) =
        Manifest::read(LibraryDirectory::of_file(test_file).path())?
    {
        let defined = test_roles(&project.roles, &project.library_roles);
        roles = Some(defined.map_err(|failure| failure.message)?);
    }

    Ok(TestSettings {
        seed,
        roles,
        databases: Some(make_databases),
        ..TestSettings::default()
    })
}

/// Prints the outcome of a test that has just ended, and is not in `file` yet.
fn print_progress(
    file: &FileReport,
    test: &TestReport,
    options: TestOptions<'_>,
) -> std::io::Result<()> {
    let is_first_test = file.tests.is_empty();
    if is_first_test {
        output::line(file.path.display().to_string())?;
    }
    output::line(text::progress(file, test, options))
}

impl TestRun {
    pub(crate) fn passed(&self) -> usize {
        self.tests().filter(|test| test.failure.is_none()).count()
    }

    /// Returns the number of tests that failed and files that could not be run.
    pub(crate) fn failed(&self) -> usize {
        let failed_tests = self.tests().filter(|test| test.failure.is_some());
        let failed_files = self.files.iter().filter(|file| file.failure.is_some());
        failed_tests.count() + failed_files.count()
    }

    fn tests(&self) -> impl Iterator<Item = &TestReport> {
        self.files.iter().flat_map(|file| &file.tests)
    }

    /// Returns the total, such as "3 passed, 1 failed in 12 ms".
    pub(crate) fn total(&self) -> String {
        let ms = self.took.as_millis();
        match self.failed() {
            0 => format!("{} passed in {ms} ms", self.passed()),
            failed => format!("{} passed, {failed} failed in {ms} ms", self.passed()),
        }
    }
}
