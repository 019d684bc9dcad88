//! Bounds the names that clients choose, before they are kept or shown.

use bytes::Bytes;

/// Names are cut to this length.
pub const NAME_BYTES_MAX: usize = 256;

/// Copies the beginning of a name. A slice would keep its whole request in memory.
pub fn short_name(name: &[u8]) -> Bytes {
    Bytes::copy_from_slice(beginning_of(name))
}

pub(crate) fn beginning_of(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_BYTES_MAX)]
}

/// Returns the [`short_name`] as text that is safe for a terminal.
pub fn printable(name: &[u8]) -> String {
    let mut text = String::new();
    for chunk in short_name(name).utf8_chunks() {
        text.extend(chunk.valid().escape_debug());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printable_name_is_short_and_has_no_control_characters() {
        assert_eq!(printable("zoë".as_bytes()), "zoë");
        assert_eq!(printable(b"a\n\x1b\xff"), r"a\n\u{1b}\xff");
        assert_eq!(printable(&[b'a'; 1000]).len(), NAME_BYTES_MAX);
    }
}
