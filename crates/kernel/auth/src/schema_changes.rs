//! Tells whether SQL needs the right `ddl`, before SQLite sees it.
//!
//! In SQLite's grammar, the first word decides what kind of statement follows, and neither WITH nor
//! a trigger can contain DDL. Only words that are known to be harmless pass, so text that this
//! module does not understand counts as a change.
//!
//! SQLite's authorizer cannot decide this. It is only asked while a statement is compiled, and
//! compiled statements are cached for all callers of a database.

use cirrus_proto::sql_tokens::{Token, behind_empty_statements, tokens};

const SEMICOLON: Token<'static> = Token::Symbol(b';');

/// The first words of the statements that leave the schema alone. EXPLAIN does not run its
/// statement.
const HARMLESS_WORDS: &[&str] = &[
    "select",
    "insert",
    "update",
    "delete",
    "replace",
    "with",
    "values",
    "explain",
    "begin",
    "commit",
    "end",
    "rollback",
    "savepoint",
    "release",
];

/// Tools for migrations keep their state in these. The authorizer refuses `writable_schema` and
/// `schema_version` for everybody.
const SCHEMA_PRAGMAS: &[&str] = &["user_version", "application_id"];

/// More than a valid pragma has after its first word. The longest is `schema.name(-1.5e+3)`.
const PRAGMA_TOKENS_MAX: usize = 16;

/// Whether a single statement may change the schema. If the text has further statements, none of
/// them will run.
pub(crate) fn may_change_schema(statement: &str) -> bool {
    let mut words = tokens(behind_empty_statements(statement));
    let Some(first) = words.next() else {
        return false;
    };
    is_change(first, words)
}

/// Whether any statement of a script may change the schema.
pub(crate) fn script_may_change_schema(script: &str) -> bool {
    // SQLite's text ends at a NUL, and that of `tokens` does not, so the two could disagree.
    if script.contains('\0') {
        return true;
    }

    let mut words = tokens(script);
    let mut begins_statement = true;
    while let Some(token) = words.next() {
        if may_begin_parameter(token) {
            return true;
        }
        let is_first_word = begins_statement && token != SEMICOLON;
        if is_first_word && is_change(token, tokens(words.rest)) {
            return true;
        }
        begins_statement = token == SEMICOLON;
    }
    false
}

/// SQLite reads `$a(')` as one parameter, where [`tokens`] sees the beginning of a string, which
/// could hide the next statement. A script has no use for parameters.
fn may_begin_parameter(token: Token<'_>) -> bool {
    match token {
        Token::Word(word) => word.contains('$'),
        Token::Symbol(symbol) => b"@:#".contains(&symbol),
        Token::Quoted(_) | Token::Unended => false,
    }
}

/// Whether the statement that begins with these tokens may change the schema.
fn is_change<'a>(first: Token<'a>, following: impl Iterator<Item = Token<'a>>) -> bool {
    if !first.is("pragma") {
        return !first.is_any(HARMLESS_WORDS);
    }

    let pragma: Vec<Token<'a>> = following
        .take_while(|token| *token != SEMICOLON)
        .take(PRAGMA_TOKENS_MAX + 1)
        .collect();
    if pragma.len() > PRAGMA_TOKENS_MAX {
        return true;
    }

    // It runs ANALYZE, which creates tables.
    if pragma.iter().any(|token| token.names("optimize")) {
        return true;
    }

    // A pragma is set with `name = value` or `name(value)`. Without either, it only reads.
    let is_schema_pragma = |token: &Token<'_>| SCHEMA_PRAGMAS.iter().any(|name| token.names(name));
    let Some(name_index) = pragma.iter().position(is_schema_pragma) else {
        return false;
    };
    pragma[name_index..]
        .iter()
        .any(|token| matches!(token, Token::Symbol(b'=' | b'(')))
}
