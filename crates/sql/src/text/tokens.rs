//! Splits SQL text into tokens.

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
        self.name().is_some_and(|own| own.eq_ignore_ascii_case(name))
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

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let text = behind_comments(self.rest);
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || !byte.is_ascii();
        let (token, length) = match *text.as_bytes().first()? {
            quote @ (b'\'' | b'"' | b'`' | b'[') => match closing_quote(text, quote) {
                Some(end) => (Token::Quoted(&text[1..end]), end + 1),
                None => (Token::Unended, text.len()),
            },
            b'/' if text.starts_with("/*") => (Token::Unended, text.len()),
            letter if is_letter(letter) => {
                let length = text.bytes().position(|byte| !is_letter(byte)).unwrap_or(text.len());
                (Token::Word(&text[..length]), length)
            }
            symbol => (Token::Symbol(symbol), 1),
        };
        self.rest = &text[length..];
        Some(token)
    }
}

fn closing_quote(text: &str, opening: u8) -> Option<usize> {
    if opening == b'[' {
        return text.find(']');
    }
    let mut from = 1;
    loop {
        let end = from + text[from..].find(char::from(opening))?;
        // A doubled quote stands for itself.
        if text.as_bytes().get(end + 1) != Some(&opening) {
            return Some(end);
        }
        from = end + 2;
    }
}

/// Returns the text after leading white space and comments. A `/*` comment without an end is not skipped.
pub fn behind_comments(text: &str) -> &str {
    let mut rest = text;
    loop {
        rest = rest.trim_ascii_start();
        if let Some(comment) = rest.strip_prefix("--") {
            rest = comment.split_once('\n').map_or("", |(_, behind)| behind);
        } else if let Some((_, behind)) = rest.strip_prefix("/*").and_then(|comment| comment.split_once("*/")) {
            rest = behind;
        } else if let Some(behind) = rest.strip_prefix('\u{feff}') {
            // SQLite treats a byte order mark as white space.
            rest = behind;
        } else {
            return rest;
        }
    }
}
