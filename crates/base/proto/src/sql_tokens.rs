//! Splits the SQL text of a request into tokens. `cirrus-auth` and `cirrus-sql` must agree on them.
//!
//! Rights are decided from a statement's first tokens, on a thread that others wait for. A client
//! can put megabytes of comments or semicolons before them, so these are skipped by plain loops
//! over bytes, which cost little more than receiving them did.

/// More than any valid statement has before its kind is certain. The longest is
/// `ROLLBACK TRANSACTION name TO`.
const LEADING_TOKENS_MAX: usize = 8;

/// A token. White space and complete comments are none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Token<'a> {
    /// A keyword, a name or a number.
    Word(&'a str),
    /// A string or a name, without the quotes around it.
    Quoted(&'a str),
    /// Any other character.
    Symbol(u8),
    /// The rest of the text, which is a string, a name or a comment without its end.
    Unended,
}

/// Quotes the name of a table or column, so that it is one token, whatever its characters.
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

impl<'a> Token<'a> {
    /// Whether this is the keyword, in upper or lower case.
    pub fn is(self, keyword: &str) -> bool {
        matches!(self, Token::Word(word) if word.eq_ignore_ascii_case(keyword))
    }

    /// Whether this is one of the keywords.
    pub fn is_any(self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.is(keyword))
    }

    /// Returns the text of a word, or that between quotes.
    pub fn name(self) -> Option<&'a str> {
        match self {
            Token::Word(name) | Token::Quoted(name) => Some(name),
            Token::Symbol(_) | Token::Unended => None,
        }
    }

    /// Whether this is the name, with or without quotes.
    pub fn names(self, name: &str) -> bool {
        self.name()
            .is_some_and(|actual| actual.eq_ignore_ascii_case(name))
    }
}

/// The tokens of a text.
pub struct Tokens<'a> {
    /// The text after the last token.
    pub rest: &'a str,
}

/// Returns a text's tokens.
pub fn tokens(text: &str) -> Tokens<'_> {
    Tokens { rest: text }
}

/// Returns the first few tokens of a text that are no semicolons.
pub fn leading_tokens(text: &str) -> impl Iterator<Item = Token<'_>> {
    let mut tokens = tokens(text);
    let next = move || {
        tokens.rest = behind_empty_statements(tokens.rest);
        tokens.next()
    };
    std::iter::from_fn(next).take(LEADING_TOKENS_MAX)
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let text = behind_comments(self.rest);
        let (token, length) = match *text.as_bytes().first()? {
            quote @ (b'\'' | b'"' | b'`' | b'[') => match closing_quote(text, quote) {
                Some(end) => (Token::Quoted(&text[1..end]), end + 1),
                None => (Token::Unended, text.len()),
            },
            b'/' if text.starts_with("/*") => (Token::Unended, text.len()),
            letter if is_letter(letter) => {
                let length = word_length(text);
                (Token::Word(&text[..length]), length)
            }
            symbol => (Token::Symbol(symbol), 1),
        };
        self.rest = &text[length..];
        Some(token)
    }
}

/// Whether a byte can be part of a word. As in SQLite, all bytes beyond ASCII can.
fn is_letter(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'$' | 0x80..)
}

fn word_length(text: &str) -> usize {
    let mut rest = text.as_bytes();
    while let [first, behind @ ..] = rest
        && is_letter(*first)
    {
        rest = behind;
    }
    text.len() - rest.len()
}

/// Returns the position of the quote that closes the one with which the text begins.
fn closing_quote(text: &str, opening: u8) -> Option<usize> {
    if opening == b'[' {
        return text.find(']');
    }
    let mut rest = &text.as_bytes()[1..];
    loop {
        rest = match rest {
            [] => return None,
            // A doubled quote stands for itself.
            [first, second, behind @ ..] if *first == opening && *second == opening => behind,
            [first, ..] if *first == opening => return Some(text.len() - rest.len()),
            [_, behind @ ..] => behind,
        };
    }
}

/// Returns the text after leading white space and comments. A `/*` comment without an end is not
/// skipped.
pub fn behind_comments(text: &str) -> &str {
    let rest = skip_comments(text.as_bytes());
    &text[text.len() - rest.len()..]
}

/// Like [`behind_comments`], but also skips semicolons.
pub fn behind_empty_statements(text: &str) -> &str {
    let mut rest = skip_comments(text.as_bytes());
    while let [b';', behind @ ..] = rest {
        rest = skip_comments(behind);
    }
    &text[text.len() - rest.len()..]
}

fn skip_comments(mut text: &[u8]) -> &[u8] {
    loop {
        text = match text {
            [b' ' | b'\t' | b'\n' | b'\x0c' | b'\r', behind @ ..] => behind,
            // SQLite treats a byte order mark as white space.
            [0xef, 0xbb, 0xbf, behind @ ..] => behind,
            [b'-', b'-', comment @ ..] => skip_line(comment),
            [b'/', b'*', comment @ ..] if let Some(behind) = skip_block_comment(comment) => behind,
            _ => return text,
        };
    }
}

fn skip_line(mut text: &[u8]) -> &[u8] {
    loop {
        text = match text {
            [] => return text,
            [b'\n', behind @ ..] => return behind,
            [_, behind @ ..] => behind,
        };
    }
}

/// Returns what follows the first `*/`.
fn skip_block_comment(mut text: &[u8]) -> Option<&[u8]> {
    loop {
        text = match text {
            [] => return None,
            [b'*', b'/', behind @ ..] => return Some(behind),
            [_, behind @ ..] => behind,
        };
    }
}
