//! Recognises the statements that leave something on a connection to SQLite, and those that depend on it.

use super::tokens::{Token, tokens};

/// What a statement does to a connection.
#[derive(Debug, PartialEq)]
pub(super) enum Effect {
    Begin,
    Commit,
    Rollback,
    /// The names of savepoints are in lower case.
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    /// `PRAGMA foreign_keys` with a value. `None` if that is neither on nor off.
    ForeignKeys(Option<bool>),
    /// Another pragma with an argument, with its name in lower case.
    Pragma(String),
    Attach,
    CreateTemporary,
    /// A statement that controls transactions, but has a mistake.
    Malformed,
    None,
}

/// No statement that is recognised here needs more tokens.
const TOKENS_MAX: usize = 9;

pub(super) fn effect(sql: &str) -> Effect {
    let mut all = tokens(sql);
    let Some(first) = all.next() else { return Effect::None };
    let rest: Vec<Token<'_>> = all.take(TOKENS_MAX).collect();
    let savepoint = |rest: &[Token<'_>], effect: fn(String) -> Effect| match rest {
        [name] => name.name().map_or(Effect::Malformed, |name| effect(name.to_ascii_lowercase())),
        _ => Effect::Malformed,
    };
    let alone =
        |rest: &[Token<'_>], effect| if behind_transaction(rest).is_empty() { effect } else { Effect::Malformed };
    if first.is("begin") {
        alone(behind(&rest, &["deferred", "immediate", "exclusive"]), Effect::Begin)
    } else if first.is_any(&["commit", "end"]) {
        alone(&rest, Effect::Commit)
    } else if first.is("rollback") {
        match behind_transaction(&rest) {
            [to, rest @ ..] if to.is("to") => savepoint(behind(rest, &["savepoint"]), Effect::RollbackTo),
            _ => alone(&rest, Effect::Rollback),
        }
    } else if first.is("savepoint") {
        savepoint(&rest, Effect::Savepoint)
    } else if first.is("release") {
        savepoint(behind(&rest, &["savepoint"]), Effect::Release)
    } else if first.is("pragma") {
        pragma(&rest)
    } else if first.is("attach") {
        Effect::Attach
    } else if first.is("create") && is_temporary(&rest) {
        Effect::CreateTemporary
    } else {
        Effect::None
    }
}

/// Skips a keyword that may be missing.
fn behind<'t, 'a>(tokens: &'t [Token<'a>], keywords: &[&str]) -> &'t [Token<'a>] {
    match tokens {
        [first, rest @ ..] if first.is_any(keywords) => rest,
        _ => tokens,
    }
}

/// Skips `TRANSACTION`, and the name after it, which means nothing.
fn behind_transaction<'t, 'a>(tokens: &'t [Token<'a>]) -> &'t [Token<'a>] {
    match tokens {
        [word, name, rest @ ..] if word.is("transaction") && name.name().is_some() && !name.is("to") => rest,
        _ => behind(tokens, &["transaction"]),
    }
}

fn pragma(tokens: &[Token<'_>]) -> Effect {
    let ([_, Token::Symbol(b'.'), name, argument @ ..] | [name, argument @ ..]) = tokens else { return Effect::None };
    if argument.is_empty() {
        return Effect::None;
    }
    if !name.names("foreign_keys") {
        return Effect::Pragma(name.name().unwrap_or_default().to_ascii_lowercase());
    }
    let ([Token::Symbol(b'='), value] | [Token::Symbol(b'('), value, Token::Symbol(b')')]) = argument else {
        return Effect::ForeignKeys(None);
    };
    let is = |values: [&str; 4]| values.into_iter().any(|one| value.names(one));
    let on = is(["on", "yes", "true", "1"]);
    Effect::ForeignKeys((on || is(["off", "no", "false", "0"])).then_some(on))
}

/// `tokens` are those after CREATE.
fn is_temporary(tokens: &[Token<'_>]) -> bool {
    let mut head = tokens.windows(2).take_while(|pair| pair[0] != Token::Symbol(b'(') && !pair[0].is("as"));
    tokens.first().is_some_and(|first| first.is_any(&["temp", "temporary"]))
        || head.any(|pair| pair[0].names("temp") && pair[1] == Token::Symbol(b'.'))
}

/// Whether running the statement may call this function, which has no arguments.
pub(super) fn calls(sql: &str, function: &str) -> bool {
    let all: Vec<Token<'_>> = tokens(sql).collect();
    let only_defines = all.first().is_some_and(|first| first.is("create"))
        && all.iter().take(3).any(|token| token.is_any(&["trigger", "view"]));
    !only_defines
        && all.windows(3).any(|call| call[0].names(function) && call[1..] == [Token::Symbol(b'('), Token::Symbol(b')')])
}

/// Whether the statement is an INSERT, UPDATE or DELETE, which sets what `changes()` returns.
pub(super) fn counts_changes(sql: &str) -> bool {
    let mut all = tokens(sql);
    all.next().is_some_and(|first| {
        first.is_any(&["insert", "replace", "update", "delete"])
            || first.is("with") && all.any(|token| token.is_any(&["into", "update", "delete"]))
    })
}
