//! Parses column definitions from the CREATE TABLE text that SQLite keeps.
//!
//! `ALTER TABLE ADD COLUMN` needs a column's original definition, including its constraints, and
//! SQLite has no function that returns it. This module therefore splits the text at its commas. The
//! text is valid SQL, since SQLite has already compiled it.

/// Returns a column's type as it is spelled in CREATE TABLE, if the type is the single word
/// `standard`, in upper or lower case. SQLite returns its standard types in capitals, however they
/// were written.
pub(crate) fn type_as_written(create_table: &str, column: &str, standard: &str) -> Option<String> {
    let columns = column_definitions(create_table)?;
    let column = columns
        .iter()
        .find(|defined| defined.name.eq_ignore_ascii_case(column))?;
    let mut words = Tokens(&column.text).filter(|token| !token.trim().is_empty());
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
    Some(
        definitions(sql)?
            .0
            .iter()
            .filter_map(|text| column(text))
            .collect(),
    )
}

/// Whether the statement, as SQLite stores it, creates a table that is not virtual.
pub(crate) fn is_ordinary_table(sql: &str) -> bool {
    sql.starts_with("CREATE TABLE")
}

/// Returns a form in which two CREATE statements are equal unless they differ in more than case,
/// quotes, comments and white space, and in the order of a table's columns and constraints.
pub(crate) fn normalized(sql: &str) -> Vec<String> {
    let words = |text: &str| {
        let word = |token: &str| {
            if token.starts_with('\'') {
                token.to_owned()
            } else {
                unquoted(token).to_ascii_lowercase()
            }
        };
        Tokens(text)
            .filter(|token| !is_space(token))
            .map(word)
            .collect::<Vec<_>>()
            .join(" ")
    };
    let Some((definitions, options)) = definitions(sql).filter(|_| is_ordinary_table(sql)) else {
        return vec![words(sql)];
    };
    let mut parts: Vec<String> = definitions
        .iter()
        .map(|text| words(text))
        .chain([words(options)])
        .collect();
    parts.retain(|part| !part.is_empty());
    parts.sort();
    parts
}

fn is_space(token: &str) -> bool {
    token.starts_with("--") || token.starts_with("/*") || token.trim().is_empty()
}

/// Returns the texts of a table's columns and constraints, and the text after them.
pub(crate) fn definitions(sql: &str) -> Option<(Vec<String>, &str)> {
    let mut definitions = vec![String::new()];
    let mut depth = 0;
    let mut tokens = Tokens(sql);
    while let Some(token) = tokens.next() {
        match token {
            "(" => {
                depth += 1;
                if depth == 1 {
                    continue;
                }
            }
            ")" => {
                depth -= 1;
                if depth == 0 {
                    return Some((definitions, tokens.0));
                }
            }
            "," if depth == 1 => {
                definitions.push(String::new());
                continue;
            }
            _ => {}
        }
        if depth > 0
            && let Some(definition) = definitions.last_mut()
        {
            definition.push_str(if token.starts_with("--") || token.starts_with("/*") {
                " "
            } else {
                token
            });
        }
    }
    None
}

fn column(text: &str) -> Option<ColumnDefinition> {
    let text = text.trim();
    let first = Tokens(text).next()?;
    if TABLE_CONSTRAINTS
        .iter()
        .any(|word| word.eq_ignore_ascii_case(first))
    {
        return None;
    }
    Some(ColumnDefinition {
        name: unquoted(first),
        text: text.to_owned(),
    })
}

/// Removes the quotes around a name.
fn unquoted(name: &str) -> String {
    let inside = |quote: char| {
        let doubled: String = [quote, quote].iter().collect();
        name[1..name.len() - 1].replace(&doubled, &quote.to_string())
    };
    match name.as_bytes() {
        [b'"', .., b'"'] => inside('"'),
        [b'`', .., b'`'] => inside('`'),
        [b'\'', .., b'\''] => inside('\''),
        [b'[', .., b']'] => name[1..name.len() - 1].to_owned(),
        _ => name.to_owned(),
    }
}

/// Quotes the name of a table or column, so that it may contain any characters.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the statement's first word, after comments and white space.
pub(crate) fn first_word(sql: &str) -> &str {
    Tokens(sql)
        .find(|token| !is_space(token))
        .unwrap_or_default()
}

/// Splits text into words, quoted names and strings, comments, white space, and single other
/// characters.
struct Tokens<'a>(&'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let first = self.0.chars().next()?;
        let word =
            |character: char| character.is_alphanumeric() || character == '_' || character == '$';
        let length = match first {
            '\'' | '"' | '`' => quoted_length(self.0, first),
            '[' => self.0.find(']').map_or(self.0.len(), |end| end + 1),
            '-' if self.0.starts_with("--") => {
                self.0.find('\n').map_or(self.0.len(), |end| end + 1)
            }
            '/' if self.0.starts_with("/*") => {
                self.0[2..].find("*/").map_or(self.0.len(), |end| end + 4)
            }
            _ if first.is_whitespace() => self
                .0
                .find(|character: char| !character.is_whitespace())
                .unwrap_or(self.0.len()),
            _ if word(first) => self
                .0
                .find(|character| !word(character))
                .unwrap_or(self.0.len()),
            _ => first.len_utf8(),
        };
        let (token, rest) = self.0.split_at(length);
        self.0 = rest;
        Some(token)
    }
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
