//! `cirrus init`: writes a new project from templates, and the files that its editor needs.

use std::path::Path;

use serde_json::json;

use crate::arguments::Format;
use crate::commands::procedures::new::write_new;
use crate::commands::procedures::types::luau_definitions;
use crate::failure::{CommandError, Outcome};
use crate::library_directory::is_test;
use crate::output::{self, at};
use crate::project::{PROJECT_FILE, check_project_name};

/// Stands for the project's name in the templates, and in their paths.
const PLACEHOLDER: &str = "PROJECT";
/// The names of the role and the schedule are longer, and may have 64 bytes.
const NAME_BYTES_MAX: usize = 56;

const TYPES_FILE: &str = "cirrus.d.luau";
/// The settings with which luau-lsp finds [`TYPES_FILE`] in Visual Studio Code.
const SETTINGS_FILE: &str = ".vscode/settings.json";
const SETTINGS: &str = include_str!("init/settings.json");

struct Template {
    path: &'static str,
    text: &'static str,
}

const TEMPLATES: [Template; 4] = [
    Template {
        path: PROJECT_FILE,
        text: include_str!("init/project.toml"),
    },
    Template {
        path: "PROJECT.lua",
        text: include_str!("init/library.lua"),
    },
    Template {
        path: "PROJECT_test.lua",
        text: include_str!("init/library_test.lua"),
    },
    Template {
        path: "schemas/PROJECT.sql",
        text: include_str!("init/schema.sql"),
    },
];

pub(super) fn run(format: Format, directory: &Path, name: Option<String>) -> Outcome {
    let name = match name {
        Some(name) => name,
        None => name_of(directory)?,
    };
    check_name(&name).map_err(|problem| format!("{problem}; choose another with --name"))?;

    let files = TEMPLATES.map(|template| template.path.replace(PLACEHOLDER, &name));
    for file in &files {
        let path = directory.join(file);
        if path.symlink_metadata().is_ok() {
            return Err(CommandError::local(at(
                &path,
                "already exists; nothing was written; use an empty directory, or move the \
                 existing file away",
            )));
        }
    }

    for (file, template) in files.iter().zip(TEMPLATES) {
        write_with_folder(
            &directory.join(file),
            &template.text.replace(PLACEHOLDER, &name),
        )?;
    }

    let mut files = Vec::from(files);
    files.extend(set_up_editor(directory)?);

    let text = format!(
        "wrote {}\n\
         to run it, in its directory: cirrus dev\n\
         to call it: cirrus call {name}.add --key ada hello",
        files.join(", ")
    );
    output::conclude(format, &text, &json!({ "project": name, "files": files }))
}

/// Writes the editor's files, and returns their names. A file that exists already is the user's, so
/// this only says how to complete it.
fn set_up_editor(directory: &Path) -> Result<Vec<String>, CommandError> {
    let mut written = Vec::new();

    let types = directory.join(TYPES_FILE);
    if types.symlink_metadata().is_ok() {
        let path = types.display();
        output::explain(format!(
            "kept {path}; to update it: cirrus proc types > {path}"
        ));
    } else {
        write_with_folder(&types, &luau_definitions())?;
        written.push(TYPES_FILE.to_owned());
    }

    let settings = directory.join(SETTINGS_FILE);
    if settings.symlink_metadata().is_ok() {
        output::explain(format!(
            "kept {}; luau-lsp needs these settings in it:\n{}",
            settings.display(),
            SETTINGS.trim_end()
        ));
    } else {
        write_with_folder(&settings, SETTINGS)?;
        written.push(SETTINGS_FILE.to_owned());
    }
    Ok(written)
}

/// Writes a new file, and creates its folder if that is missing.
fn write_with_folder(file: &Path, text: &str) -> Result<(), CommandError> {
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder).map_err(|error| at(folder, error))?;
    }
    write_new(file, text)
}

/// Returns a directory's name, with a dash for each character that a project's name cannot have.
fn name_of(directory: &Path) -> std::io::Result<String> {
    let absolute = std::path::absolute(directory)?;
    let name = absolute.file_name().unwrap_or_default().to_string_lossy();
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let dashed = name.replace(|character| !is_allowed(character), "-");
    Ok(dashed.trim_matches('-').to_owned())
}

fn check_name(name: &str) -> Result<(), String> {
    check_project_name(name)?;
    cirrus_lua::check_library_name(name).map_err(|failure| failure.message)?;
    if name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "name: is {} bytes, above the limit of {NAME_BYTES_MAX}",
            name.len()
        ));
    }
    if is_test(name) {
        return Err(format!(
            "{name}.lua would be a test file, not a library: the name must not be test or tests, \
             or end in _test or _tests"
        ));
    }
    Ok(())
}
