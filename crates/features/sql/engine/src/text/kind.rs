//! Tells from its first words what a statement needs of a connection.

use cirrus_proto::sql_tokens::{Token, leading_tokens, tokens};

use super::ddl::begins_with;

/// The words with which a statement that modifies rows begins, apart from a WITH clause.
const MODIFYING_WORDS: &[&str] = &["insert", "update", "delete", "replace"];

/// The same for a query.
const QUERYING_WORDS: &[&str] = &["select", "values"];

/// The first words of the statements that leave existing tables and rows as they are.
const HARMLESS_WORDS: &[&str] = &[
    "analyze",
    "begin",
    "commit",
    "create",
    "end",
    "pragma",
    "reindex",
    "release",
    "savepoint",
    "select",
    "vacuum",
];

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

/// Whether a statement begins with CREATE.
pub fn is_creation(sql: &str) -> bool {
    begins_with(sql, "create")
}

/// Whether a statement of the kind [`StatementKind::Other`] is meant to write: DDL, or a WITH
/// clause before a modification. This holds even if the statement does not compile.
pub fn intends_write(sql: &str) -> bool {
    let Some(first) = leading_tokens(sql).next() else {
        return false;
    };
    if first.is("with") {
        // REPLACE is also a function, but these words are reserved.
        return tokens(sql).any(|word| word.is_any(&["into", "update", "delete"]));
    }
    first.is_any(&["create", "alter", "drop"])
}

/// Whether a statement is known to keep all tables, columns and rows.
pub fn only_adds(sql: &str) -> bool {
    let words: Vec<Token<'_>> = tokens(sql).collect();
    let has_pair = |first, second| {
        words
            .windows(2)
            .any(|pair| pair[0].is(first) && pair[1].is(second))
    };

    match words[..] {
        [] => true,
        [first, ..] if first.is("insert") => {
            !has_pair("or", "replace") && !has_pair("do", "update")
        }
        // ADD is a reserved word, so no name looks like it.
        [first, ..] if first.is("alter") => words.iter().any(|word| word.is("add")),
        [first, kind, ..] if first.is("drop") => kind.is("index"),
        [first, ..] => first.is_any(HARMLESS_WORDS),
    }
}

#[cfg(test)]
mod tests {
    use super::StatementKind::{self, *};
    use super::only_adds;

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

    #[test]
    fn only_what_keeps_all_tables_columns_and_rows_counts_as_adding() {
        for sql in [
            "-- a comment\nCREATE TABLE t (a)",
            "ALTER TABLE main.\"my table\" ADD COLUMN b",
            "INSERT INTO t SELECT replace(a, 'x', 'y') FROM u",
            "DROP INDEX i",
        ] {
            assert!(only_adds(sql), "{sql}");
        }
        for sql in [
            "ALTER TABLE t RENAME COLUMN a TO b",
            "ALTER TABLE t DROP COLUMN a",
            "DROP TABLE t",
            "UPDATE t SET cents = cents * 100",
            "INSERT OR REPLACE INTO t VALUES (1)",
            "INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = 2",
            "WITH old AS (SELECT 1) DELETE FROM t",
        ] {
            assert!(!only_adds(sql), "{sql}");
        }
    }
}
