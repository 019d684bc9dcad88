//! Finds what a source requires, without compiling or running it.

use super::shape::{Token, next_token};

/// The characters that can enclose a string.
const DELIMITERS: [char; 6] = ['"', '\'', '`', '[', '=', ']'];

/// Returns the string literals that a source passes to `require`, also through `pcall`. The source
/// need not be valid.
pub(crate) fn required_literals(source: &[u8]) -> Vec<&str> {
    let mut literals = Vec::new();
    // For each open bracket, whether it is embedded in a string.
    let mut brackets: Vec<bool> = Vec::new();
    let mut follows_require = false;
    let mut follows_dot = false;

    let mut rest = source;
    while !rest.is_empty() {
        let (token, length) = next_token(rest, brackets.last() == Some(&true));
        let (text, after) = rest.split_at(length.min(rest.len()));
        rest = after;

        match token {
            Token::Blank => continue,
            Token::Open { is_embedded } => brackets.push(is_embedded),
            Token::Close => {
                brackets.pop();
            }
            Token::String if follows_require => {
                if let Ok(literal) = std::str::from_utf8(text) {
                    literals.push(literal.trim_matches(DELIMITERS));
                }
            }
            _ => {}
        }

        follows_require = match text {
            b"require" => !follows_dot,
            b"(" | b"," => follows_require,
            _ => false,
        };
        follows_dot = matches!(text, b"." | b":");
    }
    literals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_arguments_of_require_are_found() {
        let source = br#"local a, b = require("./a"), require 'b' -- require("comment")
            local c = `{require --[[ why ]] ([[c]]).name} require("text")`
            pcall(require, "d") other.require("field") print("require('string')") require("#;
        assert_eq!(required_literals(source), ["./a", "b", "c", "d"]);
    }
}
