//! Converts bytes to and from hexadecimal text.

use data_encoding::HEXLOWER_PERMISSIVE;

/// Formats bytes as lower-case hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes)
}

/// Reads pairs of hexadecimal digits. Returns `None` if the text contains anything else.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}
