//! `cirrus proc lint`, which needs no server.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use cirrus_lua::{LibrarySource, inspect};
use cirrus_lua_tools::Warning;
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use serde_json::{Value, json};

use crate::arguments::Format;
use crate::failure::{CommandError, Outcome};
use crate::library_directory::{LibraryDirectory, is_test};
use crate::output;

/// Reads a library. Returns its name (the file name without the extension) and its source.
pub(super) fn read(file: &Path) -> Result<(String, Vec<u8>), CommandError> {
    let name = file
        .file_stem()
        .and_then(|stem| stem.to_str())
        .ok_or_else(|| {
            CommandError::local(format!(
                "{}: a library is named by its file",
                file.display()
            ))
        })?;
    let source = std::fs::read(file)
        .map_err(|error| CommandError::local(format!("{}: {error}", file.display())))?;
    Ok((name.to_owned(), source))
}

/// Lints files, and prints the warnings. The exit status is 1 if there are any.
pub(super) fn run(format: Format, paths: &[PathBuf]) -> Outcome {
    let mut files = Vec::new();
    for path in paths {
        match path.is_dir() {
            true => files.extend(LibraryDirectory::new(path).files()?),
            false => files.push(path.clone()),
        }
    }
    let mut linted = Vec::new();
    for file in &files {
        let (name, source) = read(file)?;
        linted.push((file.display().to_string(), warnings(&name, &source)));
    }
    match format {
        Format::Table => {
            for (file, warnings) in &linted {
                for Warning {
                    line,
                    column,
                    code,
                    message,
                } in warnings
                {
                    let location = location(file, *line, column.unwrap_or(0));
                    output::line(format!("{location}: {code}: {message}"))?;
                }
            }
        }
        Format::Json => {
            let files = linted.iter().map(|(file, warnings)| {
                let warnings = warnings.iter();
                let warnings = warnings
                    .map(|found| {
                        object(
                            found.line,
                            found.column.unwrap_or(0),
                            found.code,
                            &found.message,
                        )
                    })
                    .collect::<Vec<_>>();
                json!({ "file": file, "warnings": warnings })
            });
            output::json(&json!({ "files": files.collect::<Vec<_>>() }))?;
        }
    }
    let clean = linted.iter().all(|(_, warnings)| warnings.is_empty());
    Ok(if clean {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Lints a source, and returns the warnings. If the syntax is valid but an upload would refuse the
/// source, adds a warning that gives the reason.
fn warnings(name: &str, source: &[u8]) -> Vec<Warning> {
    if is_test(name) {
        return cirrus_lua_tools::lint_test(source);
    }
    let mut warnings = cirrus_lua_tools::lint(source);
    if warnings
        .iter()
        .any(|warning| warning.code == "syntax-error")
    {
        return warnings;
    }
    // An upload also needs the sources of required libraries, which only a server has. Ignore
    // failures that occur because these are missing.
    let resolve = |name: &str, _: Option<u64>| -> Result<Vec<LibrarySource>, Failure> {
        Err(Failure::new(
            Reason::LibraryNotFound,
            format!("{name} is looked for at the upload"),
        ))
    };
    if let Err(failure) = inspect(
        name,
        source,
        &Limits::DEFAULT,
        &cirrus_lua_tyrant::EXTENSION,
        &resolve,
    ) && !failure.metadata.contains_key("required")
    {
        let line = failure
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
        let refused = Warning {
            line: line.unwrap_or(1),
            column: None,
            code: "refused",
            message,
        };
        warnings.insert(0, refused);
    }
    warnings
}

/// Formats a position as compilers do.
pub(super) fn location(name: &str, line: u32, column: u32) -> String {
    match column {
        0 => format!("{name}:{line}"),
        column => format!("{name}:{line}:{column}"),
    }
}

pub(super) fn object(line: u32, column: u32, code: &str, message: &str) -> Value {
    let column = if column == 0 {
        Value::Null
    } else {
        Value::from(column)
    };
    json!({ "line": line, "column": column, "code": code, "message": message })
}
