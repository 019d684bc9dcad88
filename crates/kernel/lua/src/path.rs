//! Formats the path of a nested value for messages: `$.items[3].price`.

use std::fmt;

/// Maximum length of a field's name or an argument in a message, in characters.
const NAME_CHARS: usize = 40;

/// The steps from the whole value, `$`, to the current one.
#[derive(Default)]
pub(crate) struct Path(Vec<Step>);

/// One step into a list or a map.
pub(crate) enum Step {
    Field(Vec<u8>),
    /// The position of an element in a list, counted from 1.
    Element(usize),
}

impl Path {
    pub(crate) fn prepend(&mut self, step: Step) {
        self.0.insert(0, step);
    }
}

impl fmt::Display for Path {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("$")?;
        for step in &self.0 {
            match step {
                Step::Element(place) => write!(formatter, "[{place}]")?,
                Step::Field(name) if is_identifier(name) => {
                    write!(formatter, ".{}", shortened(name))?
                }
                Step::Field(name) => write!(formatter, "[{:?}]", shortened(name))?,
            }
        }
        Ok(())
    }
}

/// Whether a name has only letters, digits and `_`, and does not begin with a digit.
pub fn is_identifier(name: &[u8]) -> bool {
    let Some(first) = name.first() else {
        return false;
    };
    let is_word_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    !first.is_ascii_digit() && name.iter().all(is_word_byte)
}

/// Returns the first [`NAME_CHARS`] characters of a name or an argument, for a message.
pub(crate) fn shortened(name: &[u8]) -> String {
    // Convert no more bytes than necessary: a character takes at most 4.
    let head = &name[..name.len().min(NAME_CHARS * 4)];
    let text = String::from_utf8_lossy(head);
    text.chars().take(NAME_CHARS).collect()
}
