//! Fuzz targets for the formats of imports (crates/tools/fuzz).

use std::io::Cursor;

use super::json_lines::JsonLines;
use super::lines::Lines;
use super::source::Source;
use super::tab_separated::TabSeparated;
use super::tokyo_cabinet::TokyoCabinet;
use crate::arguments::Notation;

fn read_all(mut source: impl Source) {
    while let Ok(Some(_)) = source.next() {}
}

/// Reads bytes as JSON lines, and as tab-separated lines in each notation.
#[doc(hidden)]
pub fn fuzz_lines(bytes: &[u8]) {
    let lines = || Lines::new(Box::new(Cursor::new(bytes.to_vec())), String::new(), None);
    read_all(JsonLines::new(lines()));
    for notation in [Notation::Plain, Notation::Escaped, Notation::Hex] {
        read_all(TabSeparated::new(lines(), notation));
    }
}

/// Reads bytes as a file of Tokyo Cabinet.
#[doc(hidden)]
pub fn fuzz_tokyo_cabinet(bytes: &[u8]) {
    if let Ok(source) = TokyoCabinet::in_memory(bytes.to_vec()) {
        read_all(source);
    }
}
