//! Writes to standard output.
#![allow(clippy::print_stdout)]

/// Writes a line.
pub(crate) fn line(text: &str) {
    println!("{text}");
}
