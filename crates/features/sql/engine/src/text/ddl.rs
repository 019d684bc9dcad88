//! Parses column definitions from the CREATE TABLE text that SQLite keeps.
//!
//! `ALTER TABLE ADD COLUMN` needs a column's original definition, including its constraints, and
//! SQLite has no function that returns it. This module therefore splits the text at its commas. The
//! text is valid SQL, since SQLite has already compiled it.

use cirrus_proto::sql_tokens::{Token, leading_tokens};

/// Returns a column's type as it is spelled in CREATE TABLE, if the type is the single word
/// `standard`, in upper or lower case. SQLite returns its standard types in capitals, however they
/// were written.
pub(crate) fn type_as_written(create_table: &str, column: &str, standard: &str) -> Option<String> {
    let definitions = column_definitions(create_table)?;
    let definition = definitions
        .iter()
        .find(|definition| definition.name.eq_ignore_ascii_case(column))?;

    // The type follows the column's name.
    let mut words = Tokens::new(&definition.text).filter(|token| !token.trim().is_empty());
    let written = words.nth(1)?;
    written
        .eq_ignore_ascii_case(standard)
        .then(|| written.to_owned())
}

/// The definition of a column in its CREATE TABLE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ColumnDefinition {
    pub(crate) name: String,
    /// The name, the type and the constraints.
    pub(crate) text: String,
}

/// Words with which a table constraint begins. A column's definition begins with its name instead.
const TABLE_CONSTRAINTS: &[&str] = &["constraint", "primary", "unique", "check", "foreign"];

/// Returns the columns of `CREATE TABLE name(…)`; `None` if the text has no list of columns.
pub(crate) fn column_definitions(sql: &str) -> Option<Vec<ColumnDefinition>> {
    let body = table_body(sql)?;
    let columns = body
        .definitions
        .iter()
        .filter_map(|text| parse_column(text));
    Some(columns.collect())
}

/// Whether the statement, as SQLite stores it, creates a table that is not virtual.
pub(crate) fn is_ordinary_table(sql: &str) -> bool {
    sql.starts_with("CREATE TABLE")
}

/// Returns a form in which two CREATE statements are equal unless they differ in more than case,
/// quotes, comments and white space, and in the order of a table's columns and constraints.
pub(crate) fn normalized(sql: &str) -> Vec<String> {
    if !is_ordinary_table(sql) {
        return vec![normalized_words(sql)];
    }
    let Some(body) = table_body(sql) else {
        return vec![normalized_words(sql)];
    };

    let mut parts = Vec::new();
    for definition in &body.definitions {
        parts.push(normalized_words(definition));
    }
    parts.push(normalized_words(body.options));
    parts.retain(|part| !part.is_empty());
    parts.sort();
    parts
}

/// Joins a text's tokens with single spaces, in lower case and without quotes. Strings stay as they
/// are.
fn normalized_words(text: &str) -> String {
    let mut words = Vec::new();
    for token in Tokens::new(text).filter(|token| !is_space(token)) {
        let is_string = token.starts_with('\'');
        if is_string {
            words.push(token.to_owned());
        } else {
            words.push(unquoted(token).to_ascii_lowercase());
        }
    }
    words.join(" ")
}

fn is_comment(token: &str) -> bool {
    token.starts_with("--") || token.starts_with("/*")
}

fn is_space(token: &str) -> bool {
    is_comment(token) || token.trim().is_empty()
}

/// What follows the name in CREATE TABLE.
pub(crate) struct TableBody<'a> {
    /// The texts of the columns and constraints, with a space for each comment.
    pub(crate) definitions: Vec<String>,
    /// The text after the closing parenthesis, such as `WITHOUT ROWID`.
    pub(crate) options: &'a str,
}

/// Splits the text in the outermost parentheses at its commas. `None` if they are missing, or are
/// not closed.
pub(crate) fn table_body(sql: &str) -> Option<TableBody<'_>> {
    let mut definitions = Vec::new();
    let mut current = String::new();
    let mut depth = 0;
    let mut tokens = Tokens::new(sql);
    while let Some(token) = tokens.next() {
        let depth_before = depth;
        match token {
            "(" => depth += 1,
            ")" => depth -= 1,
            _ => {}
        }
        if depth_before <= 0 {
            continue;
        }

        if depth == 0 {
            definitions.push(current);
            return Some(TableBody {
                definitions,
                options: tokens.rest,
            });
        } else if token == "," && depth == 1 {
            definitions.push(std::mem::take(&mut current));
        } else if is_comment(token) {
            current.push(' ');
        } else {
            current.push_str(token);
        }
    }
    None
}

/// Parses one of a table's definitions. `None` if it is a table constraint, or empty.
fn parse_column(text: &str) -> Option<ColumnDefinition> {
    let text = text.trim();
    let first = Tokens::new(text).next()?;
    let is_constraint = TABLE_CONSTRAINTS
        .iter()
        .any(|word| word.eq_ignore_ascii_case(first));
    if is_constraint {
        return None;
    }
    Some(ColumnDefinition {
        name: unquoted(first),
        text: text.to_owned(),
    })
}

/// Removes the quotes around a name.
pub(crate) fn unquoted(name: &str) -> String {
    let inside = || &name[1..name.len() - 1];
    // Between quotes, a doubled quote stands for one.
    match name.as_bytes() {
        [b'"', .., b'"'] => inside().replace("\"\"", "\""),
        [b'`', .., b'`'] => inside().replace("``", "`"),
        [b'\'', .., b'\''] => inside().replace("''", "'"),
        [b'[', .., b']'] => inside().to_owned(),
        _ => name.to_owned(),
    }
}

/// Returns the statement's first word, after all that SQLite skips: comments, white space, a byte
/// order mark and semicolons. Empty if the statement does not begin with a word.
pub(crate) fn first_word(sql: &str) -> &str {
    match leading_tokens(sql).next() {
        Some(Token::Word(word)) => word,
        _ => "",
    }
}

/// Whether the statement's [first word](first_word) is this keyword, in upper or lower case.
pub(crate) fn begins_with(sql: &str, keyword: &str) -> bool {
    first_word(sql).eq_ignore_ascii_case(keyword)
}

/// Splits text into words, quoted names and strings, comments, white space, and single other
/// characters.
struct Tokens<'a> {
    /// The text after the last token.
    rest: &'a str,
}

impl<'a> Tokens<'a> {
    fn new(text: &'a str) -> Self {
        Tokens { rest: text }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let text = self.rest;
        let first = text.chars().next()?;

        // A token whose end is missing takes the whole text.
        let length = match first {
            '\'' | '"' | '`' => Some(quoted_length(text, first)),
            '[' => text.find(']').map(|end| end + 1),
            '-' if text.starts_with("--") => text.find('\n').map(|end| end + 1),
            '/' if text.starts_with("/*") => {
                text[2..].find("*/").map(|inside| inside + "/**/".len())
            }
            _ if first.is_whitespace() => text.find(|next: char| !next.is_whitespace()),
            _ if is_word_character(first) => text.find(|next: char| !is_word_character(next)),
            _ => Some(first.len_utf8()),
        };

        let (token, rest) = text.split_at(length.unwrap_or(text.len()));
        self.rest = rest;
        Some(token)
    }
}

/// SQLite allows every character beyond ASCII in a name without quotes.
fn is_word_character(character: char) -> bool {
    !character.is_ascii() || character.is_alphanumeric() || character == '_' || character == '$'
}

/// Returns the length up to the closing quote. A doubled quote does not close the string.
fn quoted_length(text: &str, quote: char) -> usize {
    let mut length = 1;
    while let Some(end) = text[length..].find(quote) {
        length += end + 1;
        if !text[length..].starts_with(quote) {
            return length;
        }
        length += 1;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_cut_where_their_commas_are() {
        let sql = r#"CREATE TABLE "a ( table" ( -- the key, first
            id INTEGER PRIMARY KEY AUTOINCREMENT, /* a ) comment ( */
            "quo""ted, name" varchar(64, 2) NOT NULL DEFAULT 'it''s, (here' ,
            [in brackets] text COLLATE NOCASE CHECK (length([in brackets]) < 10 AND x IN (1,2)),
            `tick` DEFAULT (1 + (2 * 3)), 'string',plain,
            "check" int,
            größe REFERENCES other(id) ON DELETE CASCADE,
            g AS (id * 2) STORED, -- last
            CONSTRAINT u UNIQUE (plain, tick), PRIMARY KEY(id), unique(tick), CHECK (id > 0),
            FOREIGN KEY (plain) REFERENCES other(a, b)
        ) WITHOUT ROWID, STRICT"#;
        let columns = column_definitions(sql).unwrap();
        let names: Vec<&str> = columns.iter().map(|column| &column.name[..]).collect();
        assert_eq!(
            names,
            [
                "id",
                "quo\"ted, name",
                "in brackets",
                "tick",
                "string",
                "plain",
                "check",
                "größe",
                "g"
            ]
        );
        assert_eq!(
            columns[1].text,
            r#""quo""ted, name" varchar(64, 2) NOT NULL DEFAULT 'it''s, (here'"#
        );
        assert_eq!(columns[3].text, "`tick` DEFAULT (1 + (2 * 3))");
        assert_eq!(columns[8].text, "g AS (id * 2) STORED");
    }

    #[test]
    fn a_name_without_quotes_may_have_symbols_beyond_ascii() {
        let columns = column_definitions("CREATE TABLE t(price_€ INT, °c REAL)").unwrap();
        let names: Vec<&str> = columns.iter().map(|column| &column.name[..]).collect();
        assert_eq!(names, ["price_€", "°c"]);
    }

    #[test]
    fn standard_types_are_told_as_written() {
        let sql = "CREATE TABLE t(id int, \"Name\" Text NOT NULL, v, w varchar(3) , x INTEGER)";
        let written = |column: &str, standard: &str| type_as_written(sql, column, standard);
        assert_eq!(written("id", "INT").as_deref(), Some("int"));
        assert_eq!(written("name", "TEXT").as_deref(), Some("Text"));
        assert_eq!(written("x", "INTEGER").as_deref(), Some("INTEGER"));
        assert_eq!(written("w", "TEXT"), None);
        assert_eq!(written("v", "TEXT"), None);
        assert_eq!(written("missing", "TEXT"), None);
    }

    #[test]
    fn broken_texts_end() {
        for sql in [
            "",
            "CREATE TABLE t",
            "CREATE TABLE t(a, 'b",
            "t(a, [b",
            "t(a /* b",
            "(((",
            "t(a, \"b\"\"",
        ] {
            assert_eq!(column_definitions(sql), None, "{sql}");
        }
        assert_eq!(column_definitions("t()"), Some(vec![]));
    }
}
