//! Tells from its first words what a statement needs of a connection.

use super::tokens::{Token, behind_empty_statements, leading_tokens, tokens};

/// The words with which a statement that modifies rows begins, apart from a WITH clause.
const MODIFYING_WORDS: &[&str] = &["insert", "update", "delete", "replace"];

/// The same for a query.
const QUERYING_WORDS: &[&str] = &["select", "values"];

/// What a statement does, if it is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatementKind {
    /// BEGIN, or SAVEPOINT, which also begins a transaction if none is open.
    Begin,
    /// libSQL's `BEGIN TRANSACTION READONLY`.
    BeginReadOnly,
    /// COMMIT or END.
    Commit,
    /// RELEASE, which commits if its savepoint has begun the transaction.
    Release,
    /// ROLLBACK of the whole transaction.
    Rollback,
    /// VACUUM, without INTO.
    Vacuum,
    /// INSERT, UPDATE, DELETE or REPLACE.
    Modification,
    /// Anything else. Only SQLite knows whether it writes.
    Other,
}

impl StatementKind {
    /// Returns the kind of one statement.
    pub fn of(sql: &str) -> StatementKind {
        let mut words = leading_tokens(sql);
        let Some(first) = words.next() else {
            return StatementKind::Other;
        };
        // The word TRANSACTION is optional wherever it is allowed.
        let mut later_words = words.filter(|word| !word.is("transaction"));

        if first.is("begin") {
            StatementKind::of_begin(&mut later_words)
        } else if first.is("savepoint") {
            StatementKind::Begin
        } else if first.is_any(&["commit", "end"]) {
            StatementKind::Commit
        } else if first.is("release") {
            StatementKind::Release
        } else if first.is("rollback") && !later_words.any(|word| word.is("to")) {
            StatementKind::Rollback
        } else if first.is("vacuum") {
            StatementKind::of_vacuum(&mut later_words)
        } else if first.is_any(MODIFYING_WORDS) {
            StatementKind::Modification
        } else {
            StatementKind::Other
        }
    }

    /// Returns the kind of a BEGIN, from the words after it.
    fn of_begin(words: &mut dyn Iterator<Item = Token<'_>>) -> StatementKind {
        let is_read_only = words.next().is_some_and(|word| word.is("readonly"));
        if is_read_only && words.next().is_none() {
            StatementKind::BeginReadOnly
        } else {
            StatementKind::Begin
        }
    }

    /// Returns the kind of a VACUUM, from the words after it. They may only name the main database.
    fn of_vacuum(words: &mut dyn Iterator<Item = Token<'_>>) -> StatementKind {
        let is_of_main = words.next().is_none_or(|word| word.names("main"));
        if is_of_main && words.next().is_none() {
            StatementKind::Vacuum
        } else {
            StatementKind::Other
        }
    }
}

/// Whether a statement only reads or changes rows, if it is valid. Such a statement means the same
/// on every connection with the same pragmas, and leaves nothing there but counts. Only the first
/// word is read.
pub fn only_uses_rows(sql: &str) -> bool {
    leading_tokens(sql).next().is_some_and(|word| {
        word.is_any(QUERYING_WORDS) || word.is_any(MODIFYING_WORDS) || word.is("with")
    })
}

/// Whether a statement's first word shows that it changes nothing. That of a WITH clause does not.
pub fn is_query(sql: &str) -> bool {
    leading_tokens(sql)
        .next()
        .is_some_and(|word| word.is_any(QUERYING_WORDS))
}

/// Whether a valid statement is an INSERT, UPDATE, DELETE or REPLACE. Unlike [`StatementKind::of`],
/// this reads through a WITH clause, however long that is.
pub(crate) fn modifies_rows(sql: &str) -> bool {
    main_word(sql).is_some_and(|word| word.is_any(MODIFYING_WORDS))
}

/// Returns a valid statement's first word after its WITH clause, if it has one.
fn main_word(sql: &str) -> Option<Token<'_>> {
    let mut words = tokens(behind_empty_statements(sql));
    let first = words.next()?;
    if !first.is("with") {
        return Some(first);
    }

    // In `WITH a(x) AS (…), b AS (…) DELETE`, only AS and a comma continue the clause after a
    // closing parenthesis.
    let mut depth = 0_usize;
    let mut follows_parentheses = false;
    for word in words {
        match word {
            Token::Symbol(b'(') => depth += 1,
            Token::Symbol(b')') => depth = depth.checked_sub(1)?,
            Token::Word(_) if follows_parentheses && !word.is("as") => return Some(word),
            _ => {}
        }
        follows_parentheses = depth == 0 && word == Token::Symbol(b')');
    }
    None
}

#[cfg(test)]
mod tests {
    use super::StatementKind::{self, *};

    #[test]
    fn statements_that_begin_alike_are_told_apart() {
        for (sql, kind) in [
            ("begin transaction readonly;", BeginReadOnly),
            ("BEGIN READONLY; DELETE FROM t", Begin),
            ("; /* c */ ROLLBACK TRANSACTION", Rollback),
            ("ROLLBACK TRANSACTION t TO s", Other),
            (";;;;;;;;;; -- c\n ROLLBACK /* ; */ TO s;;;;;;;;;;", Other),
            (";;;;;;;;;; -- c\n VACUUM;;;;;;;;;;", Vacuum),
            ("VACUUM \"main\";", Vacuum),
            ("VACUUM main INTO 'file'", Other),
            ("\u{feff}end", Commit),
        ] {
            assert_eq!(StatementKind::of(sql), kind, "{sql}");
        }
    }
}
