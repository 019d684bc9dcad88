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

/// Measures a source. Fails at the first token that makes an expression too deep.
pub(super) fn measure(source: &[u8]) -> Result<Shape, TooDeep> {
    let mut shape = Shape::default();
    let mut enclosing_groups: Vec<Group> = Vec::new();
    let mut group = Group::default();
    let mut position = 0;

    while position < source.len() {
        let (token, length) = next_token(&source[position..], group.is_embedded);
        match token {
            Token::Open { is_embedded } => {
                enclosing_groups.push(group);
                group = Group {
                    is_embedded,
                    ..Group::default()
                };
            }
            Token::Close => {
                let inner_depth = group.depth();
                // Luau refuses a bracket that closes nothing.
                group = enclosing_groups.pop().unwrap_or_default();
                group.expression.inner_depth = group.expression.inner_depth.max(inner_depth);
            }
            Token::Word => shape.words += 1,
            Token::String => shape.longest_string_bytes = shape.longest_string_bytes.max(length),
            _ => {}
        }
        group.add(token);

        // Each open bracket will add a link when it is closed.
        if enclosing_groups.len() + group.depth() > DEPTH_MAX {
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
    /// Returns the depth of the group's deepest expression so far.
    fn depth(&self) -> usize {
        let current_depth = self.expression.inner_depth + self.expression.links;
        self.earlier_depth.max(current_depth)
    }

    /// Adds a token to the current expression, or begins the next expression with it.
    fn add(&mut self, token: Token) {
        match token {
            Token::Blank | Token::Open { .. } => return,
            // Two operands in a row belong to different expressions.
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

        if token.is_link() {
            self.expression.links += 1;
        }
        self.expression.has_cast |= token == Token::Cast;
        self.expression.ends_with_operand = token.ends_operand();
    }

    fn begin_expression(&mut self) {
        self.earlier_depth = self.depth();
        self.expression = Expression::default();
    }

    /// Begins an expression that may have any earlier expression of the group as an operand.
    fn begin_expression_around_earlier_ones(&mut self) {
        self.begin_expression();
        self.expression.inner_depth = self.earlier_depth;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Token {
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

impl Token {
    /// Whether it may lengthen a chain. Strings and brackets may, as in the calls `f"a"` and `f()`.
    fn is_link(self) -> bool {
        !matches!(
            self,
            Token::Word | Token::End | Token::Comma | Token::Separator
        )
    }

    fn ends_operand(self) -> bool {
        matches!(
            self,
            Token::Word | Token::End | Token::String | Token::Close
        )
    }
}

/// Returns the text's first token, and its length. `is_embedded` says whether the text is directly
/// inside the braces of a string in backticks, where `}` continues that string.
pub(super) fn next_token(text: &[u8], is_embedded: bool) -> (Token, usize) {
    match text {
        [b'-', b'-', comment @ ..] => (Token::Blank, 2 + comment_length(comment)),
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

/// Returns the length of the comment with which `text` begins, after its two dashes.
fn comment_length(text: &[u8]) -> usize {
    if let Some(length) = long_string_length(text) {
        return length;
    }
    memchr2(b'\n', b'\r', text).unwrap_or(text.len())
}

/// Reads a name, a keyword or digits. Any other byte counts as an operator.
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

/// Reads a string in backticks up to its next embedded expression, or to its end. Returns the
/// token given for that case, and the length.
fn section(text: &[u8], before_expression: Token, at_end: Token) -> (Token, usize) {
    let length = string_length(text, b"`{");
    if text[length - 1] == b'{' {
        (before_expression, length)
    } else {
        (at_end, length)
    }
}

/// Returns the length of a string that one of `delimiters` ends, including its first byte, which
/// opens it, and that delimiter.
fn string_length(text: &[u8], delimiters: &[u8]) -> usize {
    let mut position = 1;
    loop {
        match &text[position..] {
            [] => return position,
            // The brace in an escape such as `\u{e9}` begins no embedded expression.
            [b'\\', b'u', b'{', ..] => position += 3,
            [b'\\', _, ..] => position += 2,
            [byte, ..] if delimiters.contains(byte) => return position + 1,
            _ => position += 1,
        }
    }
}

/// Returns the length of a string such as `[==[ … ]==]`, if the text begins with one.
fn long_string_length(text: &[u8]) -> Option<usize> {
    let after_bracket = text.strip_prefix(b"[")?;
    let level = after_bracket
        .iter()
        .take_while(|&&byte| byte == b'=')
        .count();
    let contents = after_bracket[level..].strip_prefix(b"[")?;

    let closing = [b"]", &after_bracket[..level], b"]"].concat();
    match memmem::find(contents, &closing) {
        // The opening is as long as the closing.
        Some(contents_length) => Some(contents_length + 2 * closing.len()),
        None => Some(text.len()),
    }
}
