//! `cirrus proc lint`, which needs no server.

use std::path::{Path, PathBuf};

use cirrus_lua::{LibrarySource, inspect};
use cirrus_lua_lint::Warning;
use cirrus_proto::json::{array, null_if_unset};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use serde_json::{Value, json};

use crate::arguments::Format;
use crate::failure::{CommandError, Outcome, success_if};
use crate::library_directory::{LibraryDirectory, is_test};
use crate::output;

/// A library's name and source.
pub(super) struct NamedSource {
    pub(super) name: String,
    pub(super) source: Vec<u8>,
}

struct LintedFile {
    path: String,
    warnings: Vec<Warning>,
}

/// Reads a library. Its name is the file's name without the extension.
pub(super) fn read(file: &Path) -> Result<NamedSource, CommandError> {
    let Some(name) = file.file_stem().and_then(|stem| stem.to_str()) else {
        let problem = output::at(file, "a library is named by its file");
        return Err(CommandError::local(problem));
    };
    let source =
        std::fs::read(file).map_err(|error| CommandError::local(output::at(file, error)))?;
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
            files.extend(LibraryDirectory::new(path).files()?);
        } else {
            files.push(path.clone());
        }
    }

    let mut linted = Vec::new();
    for file in &files {
        let NamedSource { name, source } = read(file)?;
        linted.push(LintedFile {
            path: file.display().to_string(),
            warnings: warnings(&name, &source),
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
pub(super) fn warning_text(name: &str, warning: &Warning) -> String {
    let location = location(name, warning.line, warning.column.unwrap_or(0));
    format!("{location}: {}: {}", warning.code, warning.message)
}

pub(super) fn warning_object(warning: &Warning) -> Value {
    let column = warning.column.unwrap_or(0);
    object(warning.line, column, warning.code, &warning.message)
}

/// Formats a position as compilers do. The column is 0 if it is unknown.
pub(super) fn location(name: &str, line: u32, column: u32) -> String {
    match column {
        0 => format!("{name}:{line}"),
        column => format!("{name}:{line}:{column}"),
    }
}

/// Returns a warning as JSON. The column is 0 if it is unknown.
pub(super) fn object(line: u32, column: u32, code: &str, message: &str) -> Value {
    json!({ "line": line, "column": null_if_unset(&column), "code": code, "message": message })
}
