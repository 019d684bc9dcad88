//! A library: one uploaded source text, with the rules for its names.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::name::{NAME_CHARACTERS_MAX, is_name};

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
    /// The libraries that it requires, as pinned by the upload.
    pub requires: Vec<Requirement>,
}

/// A library that a source requires, pinned to one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The argument of `require` in the source: "library" or "library@version".
    pub written: String,
    /// The name of the required library.
    pub name: String,
    /// The pinned version.
    pub version: u64,
}

/// Parses "library" or "library@version".
pub fn parse_requirement(written: &str) -> Result<(&str, Option<u64>), Failure> {
    let (name, version) = match written.split_once('@') {
        None => (written, None),
        Some((name, version)) => {
            let number = version.parse().ok().filter(|&number| number > 0);
            let problem = || {
                Failure::invalid_field(
                    "version",
                    format!("a version is a number from 1, not {version:?}"),
                )
            };
            (name, Some(number.ok_or_else(problem)?))
        }
    };
    check_library_name(name)?;
    Ok((name, version))
}

/// Fails if `name` is not a valid name for a library.
pub fn check_library_name(name: &str) -> Result<(), Failure> {
    if !is_name(name) {
        let problem = format!(
            "a library's name is 1 to {NAME_CHARACTERS_MAX} characters, letters, digits, '_' and \
             '-'; got {:?}",
            name.chars()
                .take(NAME_CHARACTERS_MAX + 1)
                .collect::<String>()
        );
        return Err(Failure::invalid_field("name", problem));
    }
    Ok(())
}

/// Whether a function with this name can be exported. Names that begin with `_` are private, and
/// `require` belongs to the sandbox.
pub(crate) fn is_export_name(name: &str) -> bool {
    name != "require"
        && name.len() <= NAME_CHARACTERS_MAX
        && name.starts_with(|char: char| char.is_ascii_alphabetic())
        && name
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || char == '_')
}

/// Compiles a library's source to Luau's bytecode.
pub fn compile(name: &str, source: &[u8]) -> Result<Vec<u8>, Failure> {
    if let Err(error) = std::str::from_utf8(source) {
        let offset = error.valid_up_to();
        let line = 1 + source[..offset]
            .iter()
            .filter(|&&byte| byte == b'\n')
            .count() as u32;
        let message = format!("{name}:{line}: the source is not UTF-8 at byte {offset}");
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
