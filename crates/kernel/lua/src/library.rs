//! A library: one uploaded source text, with the rules for its names.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::name::{NAME_CHARACTERS_MAX, is_name};
use cirrus_proto::v1::{LibraryRequirement, LuaModule};

use crate::compiling::{self, Levels, Safepoints};
use crate::errors::{library_invalid, syntax_error};

/// A library as stored in the catalog, which contains the data about the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibrarySource {
    /// The library's name: 1 to 64 letters, digits, `_` or `-`.
    pub name: String,
    /// The version that the upload created. Name and version together identify the source, so code
    /// compiled for them can be reused.
    pub version: u64,
    /// The source text in Luau or Lua 5.1, encoded in UTF-8.
    pub source: Bytes,
    /// The libraries that it and its modules require, as pinned by the upload.
    pub requires: Vec<LibraryRequirement>,
    /// The modules that it reaches, each after those that it requires.
    pub modules: Vec<LuaModule>,
}

/// Parses "library" or "library@version".
pub(crate) fn parse_requirement(written: &str) -> Result<(&str, Option<u64>), Failure> {
    let (name, version) = match written.split_once('@') {
        None => (written, None),
        Some((name, version)) => (name, Some(parse_version(version)?)),
    };
    check_library_name(name)?;
    Ok((name, version))
}

fn parse_version(text: &str) -> Result<u64, Failure> {
    match text.parse::<u64>() {
        Ok(version) if version > 0 => Ok(version),
        _ => {
            let problem = format!("must be a positive integer, not {text:?}");
            Err(Failure::invalid_field("version", problem))
        }
    }
}

/// Fails if `name` is not a valid name for a library.
pub fn check_library_name(name: &str) -> Result<(), Failure> {
    if is_name(name) {
        return Ok(());
    }

    // One character more than allowed is enough to show that a name is too long.
    let shown: String = name.chars().take(NAME_CHARACTERS_MAX + 1).collect();
    let problem = format!(
        "a library's name must be 1 to {NAME_CHARACTERS_MAX} letters, digits, '_' or '-'; got \
         {shown:?}"
    );
    Err(Failure::invalid_field("name", problem))
}

/// Whether a function with this name can be exported. Names that begin with `_` are private, and
/// `require` belongs to the sandbox.
pub fn is_export_name(name: &str) -> bool {
    if name == "require" || name.len() > NAME_CHARACTERS_MAX {
        return false;
    }

    let begins_with_letter = name.starts_with(|char: char| char.is_ascii_alphabetic());
    let is_word_char = |char: char| char.is_ascii_alphanumeric() || char == '_';
    begins_with_letter && name.chars().all(is_word_char)
}

/// Compiles a library's source to Luau's bytecode.
pub fn compile(name: &str, source: &[u8]) -> Result<Vec<u8>, Failure> {
    if let Err(error) = std::str::from_utf8(source) {
        let offset = error.valid_up_to();
        let line = compiling::line_number(source, offset) as u32;
        let message = format!(
            "{name}:{line}: the source is not UTF-8 at byte {offset}; save the file as UTF-8"
        );
        return Err(library_invalid(name, message, Some(line)).with("offset", offset));
    }

    let levels = Levels {
        optimization: 1,
        safepoints: Safepoints::Sparse,
    };
    compiling::bytecode(source, levels).map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => syntax_error(name, &message),
        other => library_invalid(name, other.to_string(), None),
    })
}
