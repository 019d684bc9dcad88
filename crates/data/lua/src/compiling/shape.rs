//! Measures a source, and limits the depth of its expressions, before Luau's compiler recurses
//! through them.
//!
//! Luau allows 1,000 nested constructs, and 1,000 links in a chain such as `a.b.c` or `a + b + c`.
//! But a chain can begin with another chain in parentheses, so the two limits multiply. This module
//! adds the links up. It only knows tokens, and counts too many when in doubt.
//!
//! | source | depth |
//! | --- | --- |
//! | `a.b.c` | 2 |
//! | `(a.b.c).d` | 2 within the parentheses, and 2 more for them and for `.d` |
//! | `a.b.c, a.b.c` | 2 |

use memchr::{memchr2, memmem};

/// Maximum depth of an expression. It leaves room for Luau's longest chain, with several links in
/// each operand.
pub(super) const DEPTH_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Shape {
    /// The number of names, keywords and numbers.
    pub(super) words: usize,
    pub(super) longest_string_bytes: usize,
}

/// The source exceeds [`DEPTH_MAX`].
pub(super) struct TooDeep {
    pub(super) position: usize,
}

pub(super) fn measure(source: &[u8]) -> Result<Shape, TooDeep> {
    let mut shape = Shape::default();
    let mut outer: Vec<Group> = Vec::new();
    let mut group = Group::default();
    let mut position = 0;

    while position < source.len() {
        let (token, length) = next_token(&source[position..], group.is_embedded);
        match token {
            Token::Open { is_embedded } => {
                outer.push(group);
                group = Group {
                    is_embedded,
                    ..Group::default()
                };
            }
            Token::Close => {
                let inner_depth = group.depth();
                // Luau refuses a bracket that closes nothing.
                group = outer.pop().unwrap_or_default();
                group.expression.inner_depth = group.expression.inner_depth.max(inner_depth);
            }
            Token::Word => shape.words += 1,
            Token::String => shape.longest_string_bytes = shape.longest_string_bytes.max(length),
            _ => {}
        }
        group.add(token);

        if outer.len() + group.depth() > DEPTH_MAX {
            return Err(TooDeep { position });
        }
        position += length;
    }
    Ok(shape)
}

/// What is between two brackets, or the whole source.
#[derive(Default)]
struct Group {
    /// Whether it is embedded in a string, which goes on after it.
    is_embedded: bool,
    /// The depth of its deepest expression before the current one.
    earlier_depth: usize,
    expression: Expression,
}

#[derive(Default)]
struct Expression {
    links: usize,
    /// The depth of its deepest operand.
    inner_depth: usize,
    ends_with_operand: bool,
    has_cast: bool,
    /// The commas in `f<<A, B>>` do not end the expression.
    open_angles: usize,
}

impl Group {
    fn depth(&self) -> usize {
        self.earlier_depth
            .max(self.expression.inner_depth + self.expression.links)
    }

    fn add(&mut self, token: Token) {
        match token {
            Token::Blank | Token::Open { .. } => return,
            Token::Word if self.expression.ends_with_operand => self.begin_expression(),
            Token::Comma if self.expression.open_angles == 0 => self.begin_expression(),
            Token::Word | Token::Comma => {}
            Token::Separator => self.begin_expression(),
            // `function() … end` and `if … else a :: T :: T` are operands without brackets.
            // Anything earlier may be a part of them.
            Token::End => self.begin_expression_around_earlier_ones(),
            Token::Cast if self.expression.has_cast => self.begin_expression_around_earlier_ones(),
            Token::Less => self.expression.open_angles += 1,
            Token::Greater => {
                self.expression.open_angles = self.expression.open_angles.saturating_sub(1)
            }
            Token::Cast | Token::Operator | Token::String | Token::Close => {}
        }

        if !matches!(
            token,
            Token::Word | Token::End | Token::Comma | Token::Separator
        ) {
            self.expression.links += 1;
        }
        self.expression.has_cast |= token == Token::Cast;
        self.expression.ends_with_operand = matches!(
            token,
            Token::Word | Token::End | Token::String | Token::Close
        );
    }

    fn begin_expression(&mut self) {
        self.earlier_depth = self.depth();
        self.expression = Expression::default();
    }

    fn begin_expression_around_earlier_ones(&mut self) {
        self.begin_expression();
        self.expression.inner_depth = self.earlier_depth;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    /// Space or a comment.
    Blank,
    /// A name, digits, `...`, or a keyword that is no operator.
    Word,
    End,
    String,
    Open {
        is_embedded: bool,
    },
    Close,
    Comma,
    /// A semicolon, or the text between two embedded expressions.
    Separator,
    Cast,
    Less,
    Greater,
    Operator,
}

/// Returns the text's first token, and its length.
fn next_token(text: &[u8], is_embedded: bool) -> (Token, usize) {
    match text {
        [b'-', b'-', rest @ ..] => {
            let length = long_string_length(rest).or_else(|| memchr2(b'\n', b'\r', rest));
            (Token::Blank, 2 + length.unwrap_or(rest.len()))
        }
        [b'[', ..] if let Some(length) = long_string_length(text) => (Token::String, length),
        [b'"' | b'\'', ..] => (Token::String, string_length(text, &text[..1])),
        [b'`', ..] => section(text, Token::Open { is_embedded: true }, Token::String),
        [b'}', ..] if is_embedded => section(text, Token::Separator, Token::Close),
        [b'(' | b'[' | b'{', ..] => (Token::Open { is_embedded: false }, 1),
        [b')' | b']' | b'}', ..] => (Token::Close, 1),
        [b'.', b'.', b'.', ..] => (Token::Word, 3),
        [b'.', b'.', ..] | [b'-', b'>', ..] | [b'<' | b'>' | b'=' | b'~', b'=', ..] => {
            (Token::Operator, 2)
        }
        [b':', b':', ..] => (Token::Cast, 2),
        [b'<', ..] => (Token::Less, 1),
        [b'>', ..] => (Token::Greater, 1),
        [b',', ..] => (Token::Comma, 1),
        [b';', ..] => (Token::Separator, 1),
        [..=b' ', ..] => (Token::Blank, 1),
        _ => word(text),
    }
}

fn word(text: &[u8]) -> (Token, usize) {
    let length = text
        .iter()
        .take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_')
        .count();
    match &text[..length] {
        b"" => (Token::Operator, 1),
        b"and" | b"or" | b"not" => (Token::Operator, length),
        b"end" => (Token::End, length),
        _ => (Token::Word, length),
    }
}

/// Reads a string in backticks up to its next embedded expression, or to its end.
fn section(text: &[u8], before_expression: Token, at_end: Token) -> (Token, usize) {
    let length = string_length(text, b"`{");
    (
        if text[length - 1] == b'{' {
            before_expression
        } else {
            at_end
        },
        length,
    )
}

/// Returns the length of a string that one of `delimiters` ends.
fn string_length(text: &[u8], delimiters: &[u8]) -> usize {
    let mut position = 1;
    loop {
        position += match &text[position..] {
            [] => return position,
            [b'\\', b'u', b'{', ..] => 3,
            [b'\\', _, ..] => 2,
            [byte, ..] if delimiters.contains(byte) => return position + 1,
            _ => 1,
        };
    }
}

/// Returns the length of a string such as `[==[ … ]==]`, if the text begins with one.
fn long_string_length(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(b"[")?;
    let level = rest.iter().take_while(|byte| **byte == b'=').count();
    let contents = rest[level..].strip_prefix(b"[")?;

    let closing = [b"]", &rest[..level], b"]"].concat();
    Some(memmem::find(contents, &closing).map_or(text.len(), |length| length + 2 * closing.len()))
}
