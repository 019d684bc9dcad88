//! `_regex`: POSIX extended regular expressions, on bytes, in linear time.
//!
//! The patterns are translated for the crate `regex`. If several alternatives match at one
//! position, `regex` uses the first, while POSIX uses the longest. Back references are refused.
//! Since a search cannot be interrupted, the size of a pattern is limited so that a search takes at
//! most about a second.

use bytes::Bytes;
use cirrus_lua::extension::{
    Access, Answer, Operation, Raised, check_budget, expect_text, one, string,
};
use mlua::{Lua, Value};
use regex::bytes::{Captures, Regex, RegexBuilder};

use super::output::Output;
use crate::state::State;

pub(super) const OPERATIONS: &[Operation] = &[Operation::global("_regex", 2..=3, regex)];

/// Maximum length of a pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 4096;

/// The maximum size of a compiled pattern for texts up to some length.
#[derive(Clone, Copy)]
struct SizeClass {
    text_bytes_max: usize,
    compiled_bytes_max: usize,
}

/// Longer texts require smaller patterns. Texts that exceed all of these lengths are refused.
const SIZE_CLASSES: [SizeClass; 3] = [
    SizeClass {
        text_bytes_max: 4 * 1024,
        compiled_bytes_max: 256 * 1024,
    },
    SizeClass {
        text_bytes_max: 64 * 1024,
        compiled_bytes_max: 64 * 1024,
    },
    SizeClass {
        text_bytes_max: 1024 * 1024,
        compiled_bytes_max: 16 * 1024,
    },
];

/// The characters that have the same special meaning in POSIX and in the crate `regex`.
const OPERATORS: &[u8] = br".*+?{}()|^$\,";

/// After a backslash, these characters have the same meaning in GNU's library and in the crate
/// `regex`.
const ESCAPES: &[u8] = b"wWsSbB<>";

/// A compiled pattern.
pub(crate) struct Pattern {
    source: Bytes,
    /// Maximum length of a text that this pattern may search, in bytes.
    text_bytes_max: usize,
    regex: Regex,
}

/// `_regex(text, pattern)`: returns whether the pattern matches anywhere.
/// `_regex(text, pattern, replacement)`: returns the text with each match replaced. In the
/// replacement, `&` stands for the match, and `\1` to `\9` for its groups. A pattern that begins
/// with `*` ignores case. An invalid pattern raises an error, while in Tokyo Tyrant it never
/// matches.
fn regex(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let text = expect_text(lua, "text", &arguments[0])?;
    let source = expect_text(lua, "pattern", &arguments[1])?;
    let regex = compiled(access, &source, text.len())?;
    let Some(replacement) = arguments.get(2).filter(|value| !value.is_nil()) else {
        return one(Value::Boolean(regex.is_match(&text)));
    };
    let replacement = expect_text(lua, "replacement", replacement)?;

    let mut output = Output::new(access);
    let is_empty_pattern = matches!(&*source, b"" | b"*");
    if is_empty_pattern {
        output.extend(&text)?;
    } else {
        replace_all(access, &regex, &text, &replacement, &mut output)?;
    }
    one(string(lua, output.bytes())?)
}

/// Appends `text` to the output, with each match replaced.
fn replace_all(
    access: &Access<'_, '_>,
    regex: &Regex,
    text: &[u8],
    replacement: &[u8],
    output: &mut Output<'_>,
) -> Result<(), Raised> {
    let mut copied_until = 0;
    while copied_until < text.len() {
        check_budget(access.budget)?;
        let Some(captures) = regex.captures_at(text, copied_until) else {
            break;
        };

        let found = captures.get_match();
        output.extend(&text[copied_until..found.start()])?;
        expand(&captures, replacement, output)?;

        // As in Tokyo Cabinet, an empty match at this position ends the search.
        if found.end() == copied_until {
            break;
        }
        copied_until = found.end();
    }
    output.extend(&text[copied_until..])
}

/// Appends the replacement for one match. `&` stands for the match, and a backslash with a digit
/// for a group. Any other byte after a backslash stands for itself.
fn expand(
    captures: &Captures<'_>,
    replacement: &[u8],
    output: &mut Output<'_>,
) -> Result<(), Raised> {
    let mut bytes = replacement.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'&' => output.extend(captures.get_match().as_bytes())?,
            b'\\' => match bytes.next() {
                Some(digit @ b'0'..=b'9') => {
                    if let Some(group) = captures.get(usize::from(digit - b'0')) {
                        output.extend(group.as_bytes())?;
                    }
                }
                Some(escaped) => output.push(escaped)?,
                None => break,
            },
            _ => output.push(byte)?,
        }
    }
    Ok(())
}

/// Returns the pattern, compiled for a text of `text_bytes` bytes. The latest pattern is cached,
/// since scripts often search many texts for the same pattern.
pub(super) fn compiled(
    access: &mut Access<'_, '_>,
    source: &Bytes,
    text_bytes: usize,
) -> Result<Regex, Raised> {
    let state = access.state::<State>()?;
    if let Some(cached) = &state.pattern
        && cached.source == source
        && text_bytes <= cached.text_bytes_max
    {
        return Ok(cached.regex.clone());
    }

    let pattern = compile(source, text_bytes)?;
    let regex = pattern.regex.clone();
    state.pattern = Some(pattern);
    Ok(regex)
}

/// Compiles a pattern. Fails if it is invalid, or too large to search `text_bytes` bytes quickly.
fn compile(source: &Bytes, text_bytes: usize) -> Result<Pattern, Raised> {
    let fits_text = |class: &SizeClass| text_bytes <= class.text_bytes_max;
    let Some(class) = SIZE_CLASSES.into_iter().find(fits_text) else {
        let problem = format!(
            "a text of {text_bytes} bytes is too long to be searched; search at most 1 MiB at a \
             time"
        );
        return Err(Raised::Misuse(problem));
    };
    if source.len() > PATTERN_BYTES_MAX {
        let length = source.len();
        let problem = format!("a pattern of {length} bytes is longer than {PATTERN_BYTES_MAX}");
        return Err(Raised::Misuse(problem));
    }

    let ignores_case = source.starts_with(b"*");
    let posix = source.strip_prefix(b"*").unwrap_or(source);
    let regex = RegexBuilder::new(&translated(posix)?)
        .unicode(false)
        .dot_matches_new_line(true)
        .case_insensitive(ignores_case)
        .size_limit(class.compiled_bytes_max)
        .dfa_size_limit(class.compiled_bytes_max)
        .build()
        .map_err(|error| compile_error(&error, text_bytes))?;

    Ok(Pattern {
        source: source.clone(),
        text_bytes_max: class.text_bytes_max,
        regex,
    })
}

/// Rewords an error of the crate `regex` for the script.
fn compile_error(error: &regex::Error, text_bytes: usize) -> Raised {
    if let regex::Error::CompiledTooBig(_) = error {
        let problem = format!(
            "the pattern is too large for a text of {text_bytes} bytes; simplify the pattern, or \
             search a shorter text"
        );
        return Raised::Misuse(problem);
    }

    // The last line of the message describes the problem. The lines above it only show the
    // translated pattern.
    let message = error.to_string();
    let last_line = message.lines().last().unwrap_or_default();
    invalid_pattern(last_line.trim_start_matches("error: "))
}

fn invalid_pattern(problem: &str) -> Raised {
    Raised::Misuse(format!("the pattern is invalid: {problem}"))
}

/// Translates a POSIX extended expression into the syntax of the crate `regex`.
fn translated(mut posix: &[u8]) -> Result<String, Raised> {
    let mut output = String::new();
    loop {
        // Each arm translates one token, and returns what follows it.
        posix = match posix {
            [] => return Ok(output),
            [b'\\', b'1'..=b'9', ..] => {
                let problem = "backreferences are not supported in patterns";
                return Err(Raised::Misuse(problem.to_owned()));
            }
            [b'\\', byte, tail @ ..] if ESCAPES.contains(byte) => {
                output.push('\\');
                output.push(char::from(*byte));
                tail
            }
            // A backslash before any other character makes it an ordinary one.
            [b'\\', byte, tail @ ..] => {
                push_literal(&mut output, *byte);
                tail
            }
            // The crate `regex` would take this for flags, which POSIX does not have.
            [b'(', b'?', ..] => return Err(invalid_pattern("\"(?\" is not POSIX syntax")),
            [b'[', tail @ ..] => translate_set(&mut output, tail)?,
            [byte, tail @ ..] if OPERATORS.contains(byte) => {
                output.push(char::from(*byte));
                tail
            }
            [byte, tail @ ..] => {
                push_literal(&mut output, *byte);
                tail
            }
        };
    }
}

/// Translates a set whose `[` was already read. Returns the rest of the pattern. Inside a set, a
/// backslash is an ordinary character.
fn translate_set<'a>(output: &mut String, mut posix: &'a [u8]) -> Result<&'a [u8], Raised> {
    output.push('[');
    if let Some(tail) = posix.strip_prefix(b"^") {
        output.push('^');
        posix = tail;
    }

    // As the first member, `]` and `-` are ordinary characters. So is `-` as the last.
    let mut is_first = true;
    loop {
        posix = match posix {
            [] => return Err(invalid_pattern("a \"[\" has no closing \"]\"")),
            [b']', tail @ ..] if !is_first => {
                output.push(']');
                return Ok(tail);
            }
            [b'-', tail @ ..] if !is_first && !tail.starts_with(b"]") => {
                output.push('-');
                tail
            }
            [b'[', b':', tail @ ..] => translate_class(output, tail)?,
            // `[.x.]` and `[=x=]` stand for the byte `x`.
            [b'[', open @ (b'.' | b'='), byte, close, b']', tail @ ..] if open == close => {
                push_literal(output, *byte);
                tail
            }
            [byte, tail @ ..] => {
                push_literal(output, *byte);
                tail
            }
        };
        is_first = false;
    }
}

/// Translates a class such as `[:alpha:]` whose `[:` was already read. Returns the rest of the
/// pattern.
fn translate_class<'a>(output: &mut String, posix: &'a [u8]) -> Result<&'a [u8], Raised> {
    let name_length = posix
        .iter()
        .take_while(|byte| byte.is_ascii_lowercase())
        .count();
    let (name, after_name) = posix.split_at(name_length);
    let Some(tail) = after_name.strip_prefix(b":]") else {
        return Err(invalid_pattern("a character class has no closing \":]\""));
    };

    output.push_str(&format!("[:{}:]", String::from_utf8_lossy(name)));
    Ok(tail)
}

/// Appends a byte in a form that has no special meaning.
fn push_literal(output: &mut String, byte: u8) {
    if byte.is_ascii_alphanumeric() {
        output.push(char::from(byte));
    } else {
        output.push_str(&format!("\\x{byte:02x}"));
    }
}
