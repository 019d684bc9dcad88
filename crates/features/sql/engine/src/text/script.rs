//! Finds where each statement of a script ends, like SQLite's own shell.

use cirrus_proto::sql_tokens::{Token, behind_comments, behind_empty_statements, tokens};

/// Splits text into its complete statements, without their semicolons, and the text after the last
/// one.
pub fn split(text: &str) -> (Vec<&str>, &str) {
    let mut statements = Vec::new();
    let mut start = 0;
    let mut words = Words::default();
    let mut tokens = tokens(text);
    while let Some(token) = tokens.next() {
        match token {
            Token::Symbol(b';') => {
                let ends_statement = words.semicolon();
                if !ends_statement {
                    continue;
                }

                let semicolon_at = text.len() - tokens.rest.len() - 1;
                let statement = text[start..semicolon_at].trim();
                if !is_blank(statement) {
                    statements.push(statement);
                }
                start = semicolon_at + 1;
                words = Words::default();
            }
            Token::Word(word) => words.word(word),
            _ => words.other(),
        }
    }
    (statements, &text[start..])
}

/// Whether the text contains only white space and comments.
pub fn is_blank(text: &str) -> bool {
    behind_comments(text).is_empty()
}

/// Whether SQLite would find no statement in a text that is complete. Unlike a [blank](is_blank)
/// one, it may have semicolons, and end within a comment.
pub(crate) fn has_no_statement(text: &str) -> bool {
    let rest = behind_empty_statements(text);
    rest.is_empty() || rest.starts_with("/*")
}

/// Returns the statements of a whole script. The last one needs no semicolon.
pub fn statements(script: &str) -> Vec<&str> {
    let (mut statements, unterminated) = split(script);
    if !is_blank(unterminated) {
        statements.push(unterminated);
    }
    statements
}

/// Finds the semicolon that ends a statement. CREATE TRIGGER contains statements with their own
/// semicolons, and ends only at "; END ;".
#[derive(Default)]
struct Words {
    opening: Opening,
    last: Last,
}

/// What the first words of a statement have shown.
#[derive(Clone, Copy, Default, PartialEq)]
enum Opening {
    /// Nothing yet, or only EXPLAIN.
    #[default]
    Undecided,
    /// CREATE, or CREATE TEMP.
    Create,
    CreateTrigger,
    Other,
}

#[derive(Default, PartialEq)]
enum Last {
    #[default]
    Other,
    Semicolon,
    EndBehindSemicolon,
}

impl Words {
    /// Processes a word: notes whether the statement creates a trigger, and whether "; END" was
    /// read.
    fn word(&mut self, word: &str) {
        let is = |expected: &str| word.eq_ignore_ascii_case(expected);
        let is_any = |expected: &[&str]| Token::Word(word).is_any(expected);

        // Anywhere else, `trigger` is a name, as in `CREATE TABLE trigger`.
        self.opening = match self.opening {
            Opening::Undecided if is_any(&["explain", "query", "plan"]) => Opening::Undecided,
            Opening::Undecided if is("create") => Opening::Create,
            Opening::Create if is_any(&["temp", "temporary"]) => Opening::Create,
            Opening::Create if is("trigger") => Opening::CreateTrigger,
            Opening::CreateTrigger => Opening::CreateTrigger,
            _ => Opening::Other,
        };
        self.last = match self.last {
            Last::Semicolon if is("end") => Last::EndBehindSemicolon,
            _ => Last::Other,
        };
    }

    /// Processes a token that is neither a word nor a semicolon.
    fn other(&mut self) {
        self.last = Last::Other;
    }

    /// Processes a semicolon. Returns whether it ends the statement.
    fn semicolon(&mut self) -> bool {
        if self.opening != Opening::CreateTrigger || self.last == Last::EndBehindSemicolon {
            return true;
        }
        self.last = Last::Semicolon;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_end_where_sqlite_ends_them() {
        let cases: &[(&str, &[&str], &str)] = &[
            ("SELECT 1", &[], "SELECT 1"),
            ("SELECT 1; SELECT 2;", &["SELECT 1", "SELECT 2"], ""),
            (";;", &[], ""),
            (
                "SELECT ';', \"a;b\", [c;d], `e;f`; x",
                &["SELECT ';', \"a;b\", [c;d], `e;f`"],
                " x",
            ),
            (
                "SELECT 'it''s;'; SELECT 'open;",
                &["SELECT 'it''s;'"],
                " SELECT 'open;",
            ),
            ("SELECT 1 -- a; b\n;", &["SELECT 1 -- a; b"], ""),
            (
                "SELECT /* ; */ 2; /* open ;",
                &["SELECT /* ; */ 2"],
                " /* open ;",
            ),
            ("-- only a comment\n;", &[], ""),
            (
                "CREATE TABLE trigger_log (end INT);",
                &["CREATE TABLE trigger_log (end INT)"],
                "",
            ),
            (
                "CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT CASE WHEN 1 THEN 2 END; DELETE \
                 FROM b; END; SELECT 3;",
                &[
                    "CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT CASE WHEN 1 THEN 2 END; \
                     DELETE FROM b; END",
                    "SELECT 3",
                ],
                "",
            ),
            (
                "CREATE TABLE trigger (a); DROP TABLE b;",
                &["CREATE TABLE trigger (a)", "DROP TABLE b"],
                "",
            ),
            (
                "EXPLAIN CREATE TRIGGER t DELETE ON a BEGIN SELECT 1; END;",
                &["EXPLAIN CREATE TRIGGER t DELETE ON a BEGIN SELECT 1; END"],
                "",
            ),
            (
                "create temp trigger t after delete on a begin delete from b;",
                &[],
                "create temp trigger t after delete on a begin delete from b;",
            ),
        ];
        for (text, statements, rest) in cases {
            assert_eq!(split(text), (statements.to_vec(), *rest), "{text}");
        }
    }
}
