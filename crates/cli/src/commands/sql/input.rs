//! Guesses what typed text is.

use cirrus_sql::text::behind_comments;

/// Whether a statement probably only reads, judging by its first word. A statement that begins with
/// WITH may still write.
pub(super) fn may_only_read(sql: &str) -> bool {
    let word = behind_comments(sql)
        .split(|letter: char| !letter.is_ascii_alphabetic())
        .next()
        .unwrap_or_default();
    ["SELECT", "VALUES", "WITH", "EXPLAIN"]
        .iter()
        .any(|reading| reading.eq_ignore_ascii_case(word))
}

/// Returns whether the text is DDL, not the name of a file. DDL begins with the word CREATE and
/// white space.
pub(super) fn creates(text: &str) -> bool {
    let (word, rest) = behind_comments(text)
        .split_at_checked("CREATE".len())
        .unwrap_or_default();
    word.eq_ignore_ascii_case("CREATE") && rest.starts_with(char::is_whitespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_only_read_begins_so() {
        for (sql, reads) in [
            ("select 1", true),
            (
                " -- a comment\n/* and */ WITH c AS (SELECT 1) DELETE FROM t",
                true,
            ),
            ("VALUES(1)", true),
            ("explain query plan select 1", true),
            ("selected", false),
            ("INSERT INTO t SELECT 1", false),
            ("PRAGMA user_version", false),
            ("/* open SELECT", false),
            ("", false),
        ] {
            assert_eq!(may_only_read(sql), reads, "{sql}");
        }
    }

    #[test]
    fn ddl_is_told_from_a_files_name() {
        for ddl in [
            "CREATE TABLE t (x)",
            " -- people\ncreate\ttable t (x)",
            "/* a */ Create View v AS SELECT 1",
        ] {
            assert!(creates(ddl), "{ddl}");
        }
        for other in [
            "create.sql",
            "people.sql",
            "CREATE",
            "created at.sql",
            "./create tables.sql",
            "DROP TABLE t",
            "äöü",
            "",
        ] {
            assert!(!creates(other), "{other}");
        }
    }
}
