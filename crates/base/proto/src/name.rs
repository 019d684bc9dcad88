//! Checks the names of libraries, schedules and procedures.

use crate::Failure;
use crate::v1::LibraryRequirement;

/// Maximum length of a name, in characters.
pub const NAME_CHARACTERS_MAX: usize = 64;
/// The library of code that is sent with a call. No stored library can have this name.
pub const EVAL_LIBRARY: &str = "(eval)";
/// The only function of [`EVAL_LIBRARY`].
pub const EVAL_FUNCTION: &str = "code";
/// The procedure that the gateway enters into a call with `eval`.
pub const EVAL_PROCEDURE: &str = "(eval).code";
/// A failure quotes at most this many characters of a malformed name.
const QUOTED_CHARACTERS_MAX: usize = 160;

/// Whether a library or a schedule may have this name, which can contain letters, digits, `_` and
/// `-`.
pub fn is_name(name: &str) -> bool {
    let allowed =
        |character: char| character.is_ascii_alphanumeric() || character == '_' || character == '-';
    !name.is_empty() && name.len() <= NAME_CHARACTERS_MAX && name.chars().all(allowed)
}

/// Checks a request's field that names a library or a schedule.
///
/// # Errors
/// INVALID_FIELD.
pub fn check_name(field: &str, name: &str) -> Result<(), Failure> {
    if !is_name(name) {
        return Err(Failure::invalid_field(
            field,
            "must be 1 to 64 letters, digits, '_' or '-'",
        ));
    }
    Ok(())
}

impl LibraryRequirement {
    /// Whether the source names the version itself. If not, the upload has chosen it.
    pub fn names_version(&self) -> bool {
        self.written.contains('@')
    }
}

/// A procedure's name: "library.function", or "library@version.function" for a specific version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcedureName<'a> {
    /// The part before the dot. Parsing does not check whether this is a valid library name.
    pub library: &'a str,
    /// The version, counted from 1. `None`: the active version.
    pub version: Option<u64>,
    /// The part after the dot, which may be any string.
    pub function: &'a str,
}

impl<'a> ProcedureName<'a> {
    /// Parses a name. Fails with INVALID_FIELD if the name has neither of these forms.
    pub fn parse(procedure: &'a str) -> Result<Self, Failure> {
        let malformed = || Self::malformed(procedure);
        let (before_dot, function) = procedure.split_once('.').ok_or_else(malformed)?;

        let mut name = ProcedureName {
            library: before_dot,
            version: None,
            function,
        };
        if let Some((library, version)) = before_dot.split_once('@') {
            name.library = library;
            name.version = Some(parse_version(version).ok_or_else(malformed)?);
        }

        if name.library.is_empty() || name.function.is_empty() {
            return Err(malformed());
        }
        Ok(name)
    }

    /// Returns the INVALID_FIELD failure for a string that is not a procedure's name.
    pub fn malformed(procedure: &str) -> Failure {
        let quoted: String = procedure.chars().take(QUOTED_CHARACTERS_MAX).collect();
        let problem =
            format!("must be \"library.function\" or \"library@version.function\", not {quoted:?}");
        Failure::invalid_field("procedure", problem)
    }
}

/// Parses a version's number, which counts from 1.
fn parse_version(text: &str) -> Option<u64> {
    // `parse` alone would also accept a plus sign.
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let version: u64 = text.parse().ok()?;
    (version > 0).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_optional_and_from_one() {
        let name = |library, version, function| {
            Ok(ProcedureName {
                library,
                version,
                function,
            })
        };
        for (text, expected) in [
            ("a.b", name("a", None, "b")),
            ("a@1.b", name("a", Some(1), "b")),
            (
                "a-b@18446744073709551615.c.d",
                name("a-b", Some(u64::MAX), "c.d"),
            ),
        ] {
            assert_eq!(ProcedureName::parse(text), expected, "{text}");
        }
        for text in [
            "",
            "a",
            ".b",
            "a.",
            "a@.b",
            "a@0.b",
            "a@-1.b",
            "a@+1.b",
            "a@x.b",
            "@1.b",
            "a@18446744073709551616.b",
        ] {
            assert!(ProcedureName::parse(text).is_err(), "{text}");
        }
    }
}
