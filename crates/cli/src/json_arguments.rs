//! Reads the arguments of commands that are run with the flag `--json`. An argument that is not
//! JSON is plain text.

use serde::de::IgnoredAny;
use serde_json::Value;

/// Parses an argument as JSON. Returns `None` if it is plain text, such as `ada`.
///
/// # Errors
/// Fails with a human-readable message if the argument begins like JSON but is not valid, or if a
/// number is too large.
pub(crate) fn parse(argument: &[u8]) -> Result<Option<Value>, String> {
    let error = match serde_json::from_slice(argument) {
        Ok(value) => return Ok(Some(value)),
        Err(error) => error,
    };

    let first_byte = argument.trim_ascii_start().first();
    if matches!(first_byte, Some(b'[' | b'{' | b'"')) {
        return Err(format!(
            "the argument starts like JSON, but is not valid JSON: {error}"
        ));
    }

    // A number that is too large for a double is still valid JSON. Report it instead of passing it
    // on as text.
    match serde_json::from_slice::<IgnoredAny>(argument) {
        Ok(_) => Err(error.to_string()),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_no_json_is_text_unless_it_begins_like_json() {
        for (argument, expected) in [
            ("7", json!(7)),
            (" null", json!(null)),
            ("\"7\"", json!("7")),
            ("[1, {}]", json!([1, {}])),
        ] {
            assert_eq!(parse(argument.as_bytes()), Ok(Some(expected)), "{argument}");
        }
        for argument in [
            "ada",
            "",
            "tru",
            "2026-11-24",
            "007",
            "-",
            "1,5",
            "1 [2]",
            "o'neill",
        ] {
            assert_eq!(parse(argument.as_bytes()), Ok(None), "{argument}");
        }
        assert_eq!(parse(&[0xFF]), Ok(None));
        for argument in [
            "[1,", "{\"a\"", "{a: 1}", " [ada]", "\"ada", "[1] x", "1e999",
        ] {
            assert!(parse(argument.as_bytes()).is_err(), "{argument}");
        }
    }
}
