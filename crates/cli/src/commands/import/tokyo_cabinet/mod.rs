//! Reads Tokyo Cabinet's files without its library. The specification describes their format ("File
//! Format" in `spex-en.html`).
//!
//! A hash database consists of a header, an index, and blocks. A block is a record or free space.
//! The blocks fill the file to its end, so they are read one after the other, without the index. A
//! B+ tree is a hash database whose records are the tree's pages.
//!
//! In a damaged file, the size of a block or record can be any number. Therefore each size is
//! compared with the file's end before anything is allocated or read, and the position only moves
//! forward.

mod blocks;
mod codec;
mod header;
mod pages;

use std::collections::VecDeque;
use std::path::Path;

use self::blocks::Blocks;
use self::header::Kind;
use super::keys::Pair;
use super::source::{Entry, Source};
use crate::output::at;

/// The records of a file.
pub(super) struct TokyoCabinet {
    /// The file's path, for messages.
    path: String,
    blocks: Blocks,
    /// The records of the tree's current page that have not been returned yet.
    records: VecDeque<Result<Pair, String>>,
    number: u64,
}

impl TokyoCabinet {
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        let blocks = Blocks::open(path).map_err(|problem| at(path, problem))?;
        Ok(Self::new(path.display().to_string(), blocks))
    }

    pub(super) fn in_memory(contents: Vec<u8>) -> Result<Self, String> {
        let bytes = contents.len() as u64;
        Ok(Self::new(
            String::new(),
            Blocks::new(Box::new(std::io::Cursor::new(contents)), bytes)?,
        ))
    }

    fn new(path: String, blocks: Blocks) -> Self {
        TokyoCabinet {
            path,
            blocks,
            records: VecDeque::new(),
            number: 0,
        }
    }

    fn record(&mut self) -> Result<Option<Result<Pair, String>>, String> {
        loop {
            if let Some(record) = self.records.pop_front() {
                return Ok(Some(record));
            }
            let Some(block) = self.blocks.next()? else {
                return Ok(None);
            };
            match self.blocks.header.kind {
                Kind::Hash => {
                    let pair = |value: Vec<u8>| Pair {
                        key: block.key.into(),
                        value: value.into(),
                        ..Pair::default()
                    };
                    return Ok(Some(block.value.map(pair)));
                }
                Kind::Tree if pages::is_leaf(&block.key) => {
                    let place = |problem| format!("the page at byte {}: {problem}", block.offset);
                    let page = block.value.map_err(place)?;
                    self.records = pages::records(&page).map_err(place)?;
                }
                Kind::Tree => {}
            }
        }
    }
}

impl Source for TokyoCabinet {
    type Content = Pair;

    fn unit(&self) -> &'static str {
        "record"
    }

    fn next(&mut self) -> Result<Option<Entry<Pair>>, String> {
        match self
            .record()
            .map_err(|problem| format!("{}: {problem}", self.path))?
        {
            Some(content) => {
                self.number += 1;
                Ok(Some(Entry {
                    number: self.number,
                    content,
                }))
            }
            None if self.number != self.blocks.header.records => Err(format!(
                "{}: is damaged: its header counts {} records, and there are {}",
                self.path, self.blocks.header.records, self.number
            )),
            None => Ok(None),
        }
    }

    fn progress(&self) -> (u64, Option<u64>) {
        (self.blocks.offset(), Some(self.blocks.header.file_bytes))
    }
}

/// Reads a number with seven bits in each byte, the least significant bits first. All bytes except
/// the last are inverted, which sets their highest bit.
fn variable_number(mut next: impl FnMut() -> Result<u8, String>) -> Result<u64, String> {
    let mut number = 0;
    for shift in (0..63).step_by(7) {
        let byte = next()?;
        if byte < 0x80 {
            return Ok(number | u64::from(byte) << shift);
        }
        number |= u64::from(!byte) << shift;
    }
    Err("a number there has no end".to_owned())
}

#[cfg(test)]
mod tests;
