//! Formats counts and sizes for human-readable messages.

use std::fmt::Display;

/// Returns a count with its noun, in the singular or plural: "1 node", "3 nodes".
pub fn counted<N: Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    let plural = if count == N::from(1) { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Formats a size as "1.2 MB" or "3.4 GB".
pub fn size(bytes: u64) -> String {
    match bytes as f64 {
        bytes if bytes < 1e9 => format!("{:.1} MB", bytes / 1e6),
        bytes => format!("{:.1} GB", bytes / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_is_no_plural() {
        assert_eq!(
            [counted(0, "page"), counted(1, "page"), counted(2, "page")],
            ["0 pages", "1 page", "2 pages"]
        );
    }
}
