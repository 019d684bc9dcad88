//! Reads the declarations of functions in a library's comments:
//!
//! ```lua
//! --- Reserves pieces of an item, if enough are left.
//! ---@procedure reserve
//! ---@key item
//! ---@param wanted integer
//! ---@param note string? shown on the invoice
//! ---@return integer the number of pieces left
//! ---@limit cpu_ms 10
//! function reserve(item, wanted, note)
//! ```
//!
//! A block of lines that begin with `---` is a declaration if it contains the tag `@procedure`;
//! other comments are ignored. Code is not parsed, so such lines inside a multi-line string count
//! as well.

use cirrus_proto::v1::{ParameterType, ProcedureDeclaration, ProcedureParameter, Trigger};
use cirrus_proto::{Failure, Reason};

use crate::errors::library_invalid;
use crate::library::is_export_name;

/// Maximum number of parameters, and also of keys, for one function.
const PARAMETERS_MAX: usize = 32;

/// Maximum length of a function's description, in bytes.
const DESCRIPTION_BYTES_MAX: usize = 4096;

/// The parameter name that stands for any number of further arguments.
pub(crate) const VARIADIC: &str = "...";

const TYPES: [(&str, ParameterType); 7] = [
    ("any", ParameterType::Any),
    ("boolean", ParameterType::Boolean),
    ("integer", ParameterType::Integer),
    ("number", ParameterType::Number),
    ("string", ParameterType::String),
    ("list", ParameterType::List),
    ("map", ParameterType::Map),
];

/// An error quotes at most this many characters of an unknown function's name.
const QUOTED_NAME_CHARS_MAX: usize = 64;

/// An error quotes at most this many characters of an unknown type.
const QUOTED_TYPE_CHARS_MAX: usize = 40;

/// A line that begins with `---`.
struct CommentLine<'a> {
    /// Its number in the source, counted from 1.
    number: u32,
    /// What follows the dashes, trimmed.
    text: &'a str,
}

/// A line of the form "@name argument".
struct Tag<'a> {
    name: &'a str,
    argument: &'a str,
}

impl<'a> CommentLine<'a> {
    /// Returns the line's tag; `None` if it is ordinary text.
    fn tag(&self) -> Option<Tag<'a>> {
        let (name, argument) = split_word(self.text.strip_prefix('@')?);
        Some(Tag { name, argument })
    }
}

/// Returns the declarations in a source, sorted by name. `exports` lists the functions that the
/// library exports, sorted.
///
/// Fails with [`Reason::LibraryInvalid`](cirrus_proto::Reason::LibraryInvalid), and names the line
/// of the mistake.
pub(crate) fn declarations(
    library: &str,
    source: &[u8],
    exports: &[String],
) -> Result<Vec<ProcedureDeclaration>, Failure> {
    let source = String::from_utf8_lossy(source);
    let mut declared: Vec<ProcedureDeclaration> = Vec::new();
    for block in comment_blocks(&source) {
        let Some(declaration) = parse_block(library, &block, exports)? else {
            continue;
        };
        if declared.iter().any(|known| known.name == declaration.name) {
            let last_line_of_block = block[block.len() - 1].number;
            let problem = format!(
                "{} is declared twice; remove one of its @procedure comments",
                declaration.name
            );
            return Err(invalid(library, last_line_of_block, &problem));
        }
        declared.push(declaration);
    }

    declared.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(declared)
}

/// Returns each run of lines that begin with `---`. None is empty.
fn comment_blocks(source: &str) -> Vec<Vec<CommentLine<'_>>> {
    let mut blocks = Vec::new();
    let mut block = Vec::new();
    // The added empty line ends a block at the very end of the source.
    for (number, line) in (1..).zip(source.lines().chain([""])) {
        if let Some(comment) = line.trim_start().strip_prefix("---") {
            let text = comment.trim();
            block.push(CommentLine { number, text });
        } else if !block.is_empty() {
            blocks.push(std::mem::take(&mut block));
        }
    }
    blocks
}

/// Returns the number of a source's first line with the tag `@procedure`.
pub(crate) fn first_declaration_line(source: &[u8]) -> Option<u32> {
    let source = String::from_utf8_lossy(source);
    let blocks = comment_blocks(&source);
    blocks.iter().find_map(|block| find_tag(block, "procedure"))
}

/// Fails with [`Reason::FunctionNotFound`] unless `function` is among a library's `procedures`,
/// which are sorted. `declarations` are those of that library.
pub fn check_callable(
    library: &str,
    function: &str,
    procedures: &[String],
    declarations: &[ProcedureDeclaration],
) -> Result<(), Failure> {
    if procedures
        .binary_search_by(|name| name.as_str().cmp(function))
        .is_ok()
    {
        return Ok(());
    }
    Err(function_not_found(library, function, declarations))
}

pub(crate) fn function_not_found(
    library: &str,
    function: &str,
    declarations: &[ProcedureDeclaration],
) -> Failure {
    let name: String = function.chars().take(QUOTED_NAME_CHARS_MAX).collect();
    // No similar name is suggested, since the caller may have no right to know the other functions.
    let mut problem = format!(
        "library {library} has no procedure {name:?}; check the spelling with \
         `cirrus proc show {library}`"
    );
    if !declarations.is_empty() {
        problem += ". If the function exists, declare it with \"---@procedure\"";
    }
    Failure::new(Reason::FunctionNotFound, problem)
        .with("library", library)
        .with("function", name)
}

fn invalid(library: &str, line: u32, problem: &str) -> Failure {
    library_invalid(library, format!("{library}:{line}: {problem}"), Some(line))
}

/// Parses a block of comment lines. Returns `None` if it is an ordinary comment.
fn parse_block(
    library: &str,
    block: &[CommentLine<'_>],
    exports: &[String],
) -> Result<Option<ProcedureDeclaration>, Failure> {
    if find_tag(block, "procedure").is_none() {
        return Ok(None);
    }

    let mut declaration = ProcedureDeclaration::default();
    let mut description: Vec<&str> = Vec::new();
    for line in block {
        match line.tag() {
            Some(tag) => apply_tag(&mut declaration, tag, exports)
                .map_err(|problem| invalid(library, line.number, &problem))?,
            None => description.push(line.text),
        }
    }

    if let Some(number) = find_tag(block, "on")
        && declaration.keys.len() > 1
    {
        return Err(invalid(
            library,
            number,
            "a handler gets only one key; declare at most one @key together with @on",
        ));
    }

    if let Some(number) = find_tag(block, "shared") {
        check_may_be_shared(&declaration).map_err(|problem| invalid(library, number, problem))?;
    }

    declaration.description = description.join("\n").trim().to_owned();
    if declaration.description.len() > DESCRIPTION_BYTES_MAX {
        let problem = format!(
            "the procedure's description has more than {DESCRIPTION_BYTES_MAX} bytes; shorten the \
             comment"
        );
        return Err(invalid(library, block[0].number, &problem));
    }
    Ok(Some(declaration))
}

fn check_may_be_shared(declaration: &ProcedureDeclaration) -> Result<(), &'static str> {
    if declaration.trigger() != Trigger::Unspecified {
        return Err("a handler cannot be @shared, since no client can call it");
    }
    // Each further key would bring another user within the call's reach.
    if declaration.keys.is_empty() {
        return Err(
            "@shared needs @key NAME; declare each key, so that callers cannot pass extra keys to \
             reach other users' data",
        );
    }
    Ok(())
}

/// Fails if a comment without `@procedure` was clearly meant as a declaration.
pub(crate) fn check_ordinary_comments(library: &str, source: &[u8]) -> Result<(), Failure> {
    let source = String::from_utf8_lossy(source);
    for block in comment_blocks(&source) {
        if find_tag(&block, "procedure").is_some() {
            continue;
        }

        // Other tools use tags such as @param too, but only Cirrus has these.
        for name in ["on", "reach", "shared"] {
            if let Some(number) = find_tag(&block, name) {
                let problem = format!("@{name} needs @procedure NAME in the same comment");
                return Err(invalid(library, number, &problem));
            }
        }
    }
    Ok(())
}

/// Returns the number of the first line that has the tag with this name.
fn find_tag(block: &[CommentLine<'_>], name: &str) -> Option<u32> {
    for line in block {
        if line.tag().is_some_and(|tag| tag.name == name) {
            return Some(line.number);
        }
    }
    None
}

/// Adds what a tag says to the declaration. Fails with a description of the mistake.
fn apply_tag(
    declaration: &mut ProcedureDeclaration,
    tag: Tag<'_>,
    exports: &[String],
) -> Result<(), String> {
    match (tag.name, tag.argument) {
        ("procedure", name) => set_name(declaration, name, exports)?,
        ("read_only", "") => declaration.read_only = true,
        ("shared", "") => declaration.shared = true,
        ("reach", "cluster") => declaration.reaches_cluster = true,
        ("reach", "shard") => declaration.reaches_shard = true,
        ("on", "timer") => declaration.set_trigger(Trigger::Timer),
        ("on", "message") => declaration.set_trigger(Trigger::Message),
        ("key", text) => {
            let (name, _description) = split_word(text);
            declaration.keys.push(parse_name(name)?);
        }
        ("param", text) => {
            let parameter = parse_parameter(text)?;
            check_order(declaration.parameters.last(), &parameter)?;
            declaration.parameters.push(parameter);
        }
        ("return", text) => declaration.returns = text.to_owned(),
        ("limit", text) => set_limit(declaration, text)?,
        _ => {
            let problem = "unknown tag; the valid tags are @procedure NAME, @read_only, @shared, \
                           @reach cluster, @reach shard, @on timer, @on message, @key NAME, @param \
                           NAME TYPE, @return TYPE, @limit NAME VALUE";
            return Err(problem.to_owned());
        }
    }

    if declaration.parameters.len() > PARAMETERS_MAX || declaration.keys.len() > PARAMETERS_MAX {
        return Err(format!(
            "the procedure declares more than {PARAMETERS_MAX} parameters or keys, which is the \
             limit"
        ));
    }
    Ok(())
}

/// Applies `@procedure name`. The name must be in `exports`, which is sorted.
fn set_name(
    declaration: &mut ProcedureDeclaration,
    name: &str,
    exports: &[String],
) -> Result<(), String> {
    if !declaration.name.is_empty() {
        return Err(
            "a second @procedure in one comment is not allowed; give each procedure its own comment"
                .to_owned(),
        );
    }

    let found = exports.binary_search_by(|export| export.as_str().cmp(name));
    if found.is_err() {
        let shown: String = name.chars().take(QUOTED_NAME_CHARS_MAX).collect();
        return Err(format!(
            "@procedure {shown:?}, but the library exports no such function; correct the name, or \
             export the function"
        ));
    }

    declaration.name = name.to_owned();
    Ok(())
}

/// Splits text into its first word, and the trimmed remainder.
fn split_word(text: &str) -> (&str, &str) {
    let (word, remainder) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, remainder.trim())
}

fn parse_name(name: &str) -> Result<String, &'static str> {
    if !is_export_name(name) {
        return Err("a name must begin with a letter, and contain only letters, digits and _");
    }
    Ok(name.to_owned())
}

/// Parses "name type description". A "?" after the name or the type marks an optional parameter.
fn parse_parameter(text: &str) -> Result<ProcedureParameter, String> {
    let (name_word, after_name) = split_word(text);
    let (type_word, description) = split_word(after_name);
    let optional = name_word.ends_with('?') || type_word.ends_with('?');

    let parameter_type = parse_type(without_question_mark(type_word))?;
    let name = match without_question_mark(name_word) {
        VARIADIC => VARIADIC.to_owned(),
        name => parse_name(name)?,
    };
    Ok(ProcedureParameter {
        name,
        r#type: parameter_type.into(),
        optional,
        description: description.to_owned(),
    })
}

fn parse_type(word: &str) -> Result<ParameterType, String> {
    for (name, parameter_type) in TYPES {
        if name == word {
            return Ok(parameter_type);
        }
    }

    let names = TYPES.map(|(name, _)| name).join(", ");
    let shown: String = word.chars().take(QUOTED_TYPE_CHARS_MAX).collect();
    Err(format!(
        "@param NAME TYPE: the type must be one of {names}, not {shown:?}"
    ))
}

fn without_question_mark(word: &str) -> &str {
    word.strip_suffix('?').unwrap_or(word)
}

/// Fails unless the parameter `next` may follow `previous`.
fn check_order(
    previous: Option<&ProcedureParameter>,
    next: &ProcedureParameter,
) -> Result<(), &'static str> {
    let Some(previous) = previous else {
        return Ok(());
    };
    if previous.name == VARIADIC {
        return Err("... must be the last parameter");
    }

    let is_required = !next.optional && next.name != VARIADIC;
    if previous.optional && is_required {
        return Err("a required parameter cannot follow an optional parameter");
    }
    Ok(())
}

/// Applies `@limit name value`. `text` is what follows the tag's name.
fn set_limit(declaration: &mut ProcedureDeclaration, text: &str) -> Result<(), &'static str> {
    let (name, digits) = split_word(text);
    let value = match digits.parse::<u64>() {
        Ok(value) if value > 0 => value,
        _ => return Err("@limit NAME VALUE: the value must be a positive integer"),
    };

    match name {
        "cpu_ms" => declaration.cpu_ms = value,
        "memory_bytes" => declaration.memory_bytes = value,
        "result_bytes" => declaration.result_bytes = value,
        _ => {
            return Err("@limit NAME VALUE: the name must be cpu_ms, memory_bytes or result_bytes");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn declared(source: &str) -> Result<Vec<ProcedureDeclaration>, String> {
        let exports = ["read", "reserve"].map(str::to_owned);
        check_ordinary_comments("lib", source.as_bytes()).map_err(|failure| failure.message)?;
        declarations("lib", source.as_bytes(), &exports).map_err(|failure| failure.message)
    }

    #[test]
    fn a_comment_declares_a_function() {
        let source = "
-- not one
--- Nor this.
function read() end

  --- Reserves pieces,
  --- if they are there.
  ---@procedure reserve
  ---@key item
  ---@param wanted integer how many
  ---@param note? string
  ---@param ... any
  ---@return integer what is left
  ---@limit cpu_ms 10
  ---@limit memory_bytes 1048576
  ---@limit result_bytes 10
  function reserve(item, wanted, note, ...) end
---@procedure read
---@read_only";
        let declared = declared(source).unwrap();
        let parameter = |name: &str, parameter_type: ParameterType, optional, description: &str| {
            ProcedureParameter {
                name: name.to_owned(),
                r#type: parameter_type.into(),
                optional,
                description: description.to_owned(),
            }
        };
        let read = ProcedureDeclaration {
            name: "read".to_owned(),
            read_only: true,
            ..Default::default()
        };
        let reserve = ProcedureDeclaration {
            shared: false,
            reaches_shard: false,
            reaches_cluster: false,
            name: "reserve".to_owned(),
            description: "Reserves pieces,\nif they are there.".to_owned(),
            read_only: false,
            keys: vec!["item".to_owned()],
            parameters: vec![
                parameter("wanted", ParameterType::Integer, false, "how many"),
                parameter("note", ParameterType::String, true, ""),
                parameter("...", ParameterType::Any, false, ""),
            ],
            returns: "integer what is left".to_owned(),
            cpu_ms: 10,
            memory_bytes: 1 << 20,
            result_bytes: 10,
            trigger: Trigger::Unspecified.into(),
        };
        assert_eq!(declared, [read, reserve]);
    }

    #[test]
    fn a_mistake_names_its_line() {
        for (source, message) in [
            (
                "\n---@procedure gone",
                "lib:2: @procedure \"gone\", but the library exports no such function; correct the \
                 name, or export the function",
            ),
            (
                "---@procedure read\n---@procedure reserve",
                "lib:2: a second @procedure in one comment",
            ),
            (
                "---@procedure read\n\n---@procedure read",
                "lib:3: read is declared twice",
            ),
            ("\n---@reach shard", "lib:2: @reach needs @procedure"),
            (
                "---@procedure read\n---@shared",
                "lib:2: @shared needs @key",
            ),
            (
                "---@procedure read\n---@shared\n---@on timer",
                "lib:2: a handler cannot be @shared",
            ),
            ("\n---@on message", "lib:2: @on needs @procedure"),
            ("---@procedure read\n---@on mesage", "lib:2: unknown tag"),
            (
                "---@procedure read\n---@on timer\n---@key a\n---@key b",
                "lib:2: a handler gets only one key; declare at most one @key together with @on",
            ),
            ("---@procedure read\n---@readonly", "lib:2: unknown tag"),
            (
                "---@procedure read\n---@param x int",
                "lib:2: @param NAME TYPE: the type must be one of any, boolean,",
            ),
            ("---@procedure read\n---@param", "lib:2: @param NAME TYPE"),
            (
                "---@procedure read\n---@param 1 any",
                "lib:2: a name must begin with a letter",
            ),
            (
                "---@procedure read\n---@key",
                "lib:2: a name must begin with a letter",
            ),
            (
                "---@procedure read\n---@param ... any\n---@param x any",
                "lib:3: ... must be the last",
            ),
            (
                "---@procedure read\n---@param x any?\n---@param y any",
                "lib:3: a required parameter cannot follow",
            ),
            (
                "---@procedure read\n---@limit cpu_ms 0",
                "lib:2: @limit NAME VALUE: the value must be a positive integer",
            ),
            (
                "---@procedure read\n---@limit writes 1",
                "lib:2: @limit NAME VALUE: the name must be",
            ),
        ] {
            let problem = declared(source).unwrap_err();
            assert!(problem.starts_with(message), "{source:?}: {problem}");
        }
        let many = format!(
            "---@procedure read\n{}",
            "---@param x any\n".repeat(PARAMETERS_MAX + 1)
        );
        assert!(
            declared(&many)
                .unwrap_err()
                .contains("more than 32 parameters")
        );
        let long = format!(
            "--- {}\n---@procedure read",
            "x".repeat(DESCRIPTION_BYTES_MAX + 1)
        );
        assert!(
            declared(&long)
                .unwrap_err()
                .contains("description has more than")
        );
    }
}
