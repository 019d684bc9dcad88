//! Removes the values from SQL, so that operators may see it, and similar statements look alike.

use cirrus_proto::sql_tokens::{Token, behind_comments, tokens};

use crate::sqlite::quotes::DoubleQuotes;

/// Only this much of a text is read, since a client may send megabytes.
const INPUT_BYTES_MAX: usize = 16 * 1024;
const OUTPUT_BYTES_MAX: usize = 1024;

/// Returns the text on one line, without comments, and with `?` for each literal and for each list
/// of them. A long text is cut, and ends with `…`. The text need not be valid.
///
/// Where double quotes may stand for strings, all that they enclose counts as a literal.
pub fn normalize(sql: &str, double_quotes: DoubleQuotes) -> String {
    let mut rest = &sql[..sql.floor_char_boundary(INPUT_BYTES_MAX)];
    let mut output = String::new();
    while output.len() <= OUTPUT_BYTES_MAX {
        let text = behind_comments(rest);
        let mut following = tokens(text);
        let Some(token) = following.next() else {
            break;
        };
        if text.len() < rest.len() && !output.is_empty() {
            output.push(' ');
        }
        rest = following.rest;

        if begins_with_number(text) {
            rest = behind_number(text);
            output.push('?');
        } else if token.is("x") && rest.starts_with('\'') {
            // The next token is the rest of this blob.
        } else if is_literal(token, text, double_quotes) {
            output.push('?');
        } else {
            output.push_str(&text[..text.len() - rest.len()]);
        }
        fold_list(&mut output);
    }

    if output.len() > OUTPUT_BYTES_MAX || sql.len() > INPUT_BYTES_MAX {
        output.truncate(output.floor_char_boundary(OUTPUT_BYTES_MAX));
        output.push('…');
    }
    // A quoted name may contain line breaks, or a terminal's commands.
    output.replace(char::is_control, " ")
}

/// Returns as much of a text as one must keep to [`normalize`] it later.
pub fn normalized_part(sql: &str) -> &str {
    // One more character shows that the text goes on.
    &sql[..sql.floor_char_boundary(INPUT_BYTES_MAX + size_of::<char>())]
}

/// Whether the token, with which `text` begins, is a literal other than a number.
fn is_literal(token: Token<'_>, text: &str, double_quotes: DoubleQuotes) -> bool {
    match token {
        Token::Quoted(_) if text.starts_with('"') => double_quotes == DoubleQuotes::NamesOrStrings,
        Token::Quoted(_) => text.starts_with('\''),
        Token::Word(_) => token.is_any(&["true", "false"]),
        Token::Unended => true,
        Token::Symbol(_) => false,
    }
}

/// Whether the text begins with a number, or with a numbered parameter such as `?1`.
fn begins_with_number(text: &str) -> bool {
    matches!(
        text.as_bytes(),
        [b'0'..=b'9', ..] | [b'.' | b'?', b'0'..=b'9', ..]
    )
}

fn behind_number(text: &str) -> &str {
    let mut rest = &text.as_bytes()[1..];
    loop {
        rest = match rest {
            [b'e' | b'E', b'+' | b'-', b'0'..=b'9', behind @ ..] => behind,
            [b'.' | b'_', behind @ ..] => behind,
            [first, behind @ ..] if first.is_ascii_alphanumeric() => behind,
            _ => return &text[text.len() - rest.len()..],
        };
    }
}

/// Drops the last value or row if it only continues a list of them.
fn fold_list(output: &mut String) {
    for element in ["?", "(?)"] {
        if let Some(before) = output.strip_suffix(element)
            && let Some(list) = before.trim_end().strip_suffix(',')
            && list.trim_end().ends_with(element)
        {
            let length = list.trim_end().len();
            output.truncate(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_and_no_comment_is_left() {
        for (sql, expected) in [
            (" SELECT a1\n FROM t -- ada", "SELECT a1 FROM t"),
            ("a='it''s' /* ada */ OR b=x'ff'", "a=? OR b=?"),
            ("1.5e+3 + .5 + 0xff + ?12 + TRUE", "? + ? + ? + ? + ?"),
            ("a IN (1, 'b',3) AND c = :c", "a IN (?) AND c = :c"),
            ("VALUES (1, 2), (3, 4), (?, ?)", "VALUES (?)"),
            ("\"t\".[a\nb] = 'unended", "\"t\".[a b] = ?"),
        ] {
            assert_eq!(normalize(sql, DoubleQuotes::Names), expected);
        }
        let with_strings = normalize("a = \"ada\"", DoubleQuotes::NamesOrStrings);
        assert_eq!(with_strings, "a = ?");
    }

    #[test]
    fn a_long_text_is_cut_without_showing_a_value() {
        let long = "€".repeat(INPUT_BYTES_MAX);
        let sql = format!("SELECT '{long}'");
        assert_eq!(normalize(&sql, DoubleQuotes::Names), "SELECT ?…");
        assert!(normalize(&long, DoubleQuotes::Names).len() <= OUTPUT_BYTES_MAX + '…'.len_utf8());
    }
}
