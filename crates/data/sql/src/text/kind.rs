//! Tells from its first words what a statement needs of a connection.

use super::tokens::leading_tokens;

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
        let mut rest = words.filter(|word| !word.is("transaction"));
        if first.is("begin")
            && rest.next().is_some_and(|word| word.is("readonly"))
            && rest.next().is_none()
        {
            StatementKind::BeginReadOnly
        } else if first.is_any(&["begin", "savepoint"]) {
            StatementKind::Begin
        } else if first.is_any(&["commit", "end"]) {
            StatementKind::Commit
        } else if first.is("release") {
            StatementKind::Release
        } else if first.is("rollback") && !rest.any(|word| word.is("to")) {
            StatementKind::Rollback
        } else if first.is("vacuum")
            && rest.next().is_none_or(|word| word.names("main"))
            && rest.next().is_none()
        {
            StatementKind::Vacuum
        } else if first.is_any(&["insert", "update", "delete", "replace"]) {
            StatementKind::Modification
        } else {
            StatementKind::Other
        }
    }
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
