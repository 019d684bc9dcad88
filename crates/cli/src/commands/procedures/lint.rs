//! `cirrus proc lint`, which needs no server.

use std::path::{Path, PathBuf};

use cirrus_client::v1::LintWarning;
use cirrus_lua::{LibrarySource, inspect};
use cirrus_lua_lint::Warning;
use cirrus_proto::json::{array, null_if_unset};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason, json_object};
use serde_json::{Value, json};

use crate::arguments::Format;
use crate::failure::{CommandError, Outcome, success_if};
use crate::library_directory::{LibraryDirectory, is_test};
use crate::output;
use crate::project::PROJECT_FILE;
use crate::project_sources::{ProjectSources, read_modules};

/// A library's name and source.
pub(super) struct NamedSource {
    pub(super) name: String,
    pub(super) source: Vec<u8>,
}

/// A file that is to be linted.
struct LuaFile {
    path: PathBuf,
    is_module: bool,
}

impl LuaFile {
    /// Describes a file at the top of these sources.
    fn at_top(path: PathBuf, sources: &ProjectSources) -> LuaFile {
        let name = path.file_stem().unwrap_or_default();
        let is_module = sources.is_module(&name.to_string_lossy());
        LuaFile { path, is_module }
    }
}

struct LintedFile {
    path: String,
    warnings: Vec<LintWarning>,
}

/// Reads a library. Its name is the file's name without the extension.
pub(super) fn read(file: &Path) -> Result<NamedSource, CommandError> {
    let Some(name) = file.file_stem().and_then(|stem| stem.to_str()) else {
        let problem = output::at(
            file,
            "the file name must be valid UTF-8, since it becomes the library's name",
        );
        return Err(CommandError::local(problem));
    };
    let source = std::fs::read(file).map_err(|error| output::at(file, error))?;
    Ok(NamedSource {
        name: name.to_owned(),
        source,
    })
}

/// Lints files, and prints the warnings. The exit status is 1 if there are any.
pub(super) fn run(format: Format, paths: &[PathBuf]) -> Outcome {
    let mut files = Vec::new();
    for path in paths {
        if path.is_dir() {
            files.extend(files_in(&LibraryDirectory::new(path))?);
        } else {
            files.push(single_file(path)?);
        }
    }

    let mut linted = Vec::new();
    for file in &files {
        let NamedSource { name, source } = read(&file.path)?;
        // A module is never uploaded by itself, so it need not export a function.
        let warnings = if file.is_module && !is_test(&name) {
            cirrus_lua_lint::lint(&source)
        } else {
            warnings(&name, &source)
        };
        linted.push(LintedFile {
            path: file.path.display().to_string(),
            warnings: warnings.into_iter().map(LintWarning::from).collect(),
        });
    }

    match format {
        Format::Table => {
            for file in &linted {
                for warning in &file.warnings {
                    output::line(warning_text(&file.path, warning))?;
                }
            }
        }
        Format::Json => {
            output::json(&json!({ "files": array(&linted, file_object) }))?;
        }
    }

    let is_clean = linted.iter().all(|file| file.warnings.is_empty());
    Ok(success_if(is_clean))
}

/// Returns a directory's libraries and tests, and the modules that they reach.
fn files_in(directory: &LibraryDirectory) -> Result<Vec<LuaFile>, CommandError> {
    let sources = ProjectSources::open(directory.clone())?;
    let mut files = Vec::new();
    for path in directory.files()? {
        files.push(LuaFile::at_top(path, &sources));
    }

    for module in read_modules(directory)? {
        files.extend(directory.file_at(&module.path).map(|path| LuaFile {
            path,
            is_module: true,
        }));
    }
    Ok(files)
}

/// Describes a file that the command line names.
fn single_file(path: &Path) -> Result<LuaFile, CommandError> {
    let directory = LibraryDirectory::of_file(path);
    // If this fails, reading the file does, too, and says why.
    let folder = directory.path().canonicalize().unwrap_or_default();
    let is_project = |folder: &Path| folder.join(PROJECT_FILE).is_file();
    if !is_project(&folder) && folder.ancestors().any(is_project) {
        return Ok(LuaFile {
            path: path.to_owned(),
            is_module: true,
        });
    }

    let sources = ProjectSources::open(directory)?;
    Ok(LuaFile::at_top(path.to_owned(), &sources))
}

fn file_object(file: &LintedFile) -> Value {
    json!({ "file": file.path, "warnings": array(&file.warnings, warning_object) })
}

/// Lints a source, and returns the warnings. If the syntax is valid but an upload would refuse the
/// source, adds a warning that gives the reason.
fn warnings(name: &str, source: &[u8]) -> Vec<Warning> {
    if is_test(name) {
        return cirrus_lua_lint::lint_test(source);
    }

    let mut warnings = cirrus_lua_lint::lint(source);
    let has_syntax_error = warnings
        .iter()
        .any(|warning| warning.code == "syntax-error");
    if !has_syntax_error && let Some(refusal) = upload_refusal(name, source) {
        warnings.insert(0, refusal);
    }
    warnings
}

/// Returns a warning with the reason for which an upload would refuse the source, if it would.
fn upload_refusal(name: &str, source: &[u8]) -> Option<Warning> {
    let find_nothing = |name: &str, _: Option<u64>| -> Result<Vec<LibrarySource>, Failure> {
        Err(Failure::new(
            Reason::LibraryNotFound,
            format!("{name} is looked for at the upload"),
        ))
    };
    let extensions = cirrus_lua_extensions::EXTENSIONS;
    let Err(failure) = inspect(name, source, &Limits::DEFAULT, extensions, &find_nothing) else {
        return None;
    };

    // An upload also needs the sources of required libraries, which only a server has. Ignore
    // failures that occur because these are missing.
    if failure.metadata.contains_key("required") {
        return None;
    }

    // A warning has its position apart from its message.
    let line: Option<u32> = failure
        .metadata
        .get("line")
        .and_then(|line| line.parse().ok());
    let message = match line {
        Some(line) => failure
            .message
            .trim_start_matches(&format!("{name}:{line}: "))
            .to_owned(),
        None => failure.message,
    };
    Some(Warning {
        line: line.unwrap_or(1),
        column: None,
        code: "refused",
        message,
    })
}

/// Formats a warning about the source with this name, as compilers do.
pub(super) fn warning_text(name: &str, warning: &LintWarning) -> String {
    // A line or a column of 0 is unknown.
    let location = match (warning.line, warning.column) {
        (0, _) => name.to_owned(),
        (line, 0) => format!("{name}:{line}"),
        (line, column) => format!("{name}:{line}:{column}"),
    };
    format!("{location}: {}: {}", warning.code, warning.message)
}

pub(super) fn warning_object(warning: &LintWarning) -> Value {
    json_object!(warning {
        line,
        column: null_if_unset(&warning.column),
        code,
        message
    })
}
