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

use self::blocks::{Block, Blocks};
use self::header::Kind;
use super::keys::Pair;
use super::source::{Entry, Progress, Source};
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
        let blocks = Blocks::new(Box::new(std::io::Cursor::new(contents)), bytes)?;
        Ok(Self::new(String::new(), blocks))
    }

    fn new(path: String, blocks: Blocks) -> Self {
        TokyoCabinet {
            path,
            blocks,
            records: VecDeque::new(),
            number: 0,
        }
    }

    /// Returns the next record, or `None` after the last one. The outer error means that the rest
    /// of the file cannot be read. The inner one concerns only this record.
    fn next_record(&mut self) -> Result<Option<Result<Pair, String>>, String> {
        loop {
            if let Some(record) = self.records.pop_front() {
                return Ok(Some(record));
            }
            let Some(block) = self.blocks.next()? else {
                return Ok(None);
            };
            match self.blocks.header.kind {
                Kind::Hash => return Ok(Some(hash_record(block))),
                Kind::Tree if pages::is_leaf(&block.key) => self.records = leaf_records(block)?,
                // The other pages of a tree contain no records.
                Kind::Tree => {}
            }
        }
    }

    /// Checks, at the end of the file, that it had as many records as its header says.
    fn check_record_count(&self) -> Result<(), String> {
        let expected = self.blocks.header.records;
        if self.number != expected {
            return Err(format!(
                "{}: is damaged: its header counts {expected} records, and there are {}; stop the \
                 server that uses the file, and copy the file again",
                self.path, self.number
            ));
        }
        Ok(())
    }
}

impl Source for TokyoCabinet {
    type Content = Pair;

    const UNIT: &'static str = "record";

    fn next(&mut self) -> Result<Option<Entry<Pair>>, String> {
        let record = self
            .next_record()
            .map_err(|problem| format!("{}: {problem}", self.path))?;
        let Some(content) = record else {
            self.check_record_count()?;
            return Ok(None);
        };

        self.number += 1;
        Ok(Some(Entry {
            number: self.number,
            content,
        }))
    }

    fn progress(&self) -> Progress {
        Progress {
            position: self.blocks.offset(),
            total: Some(self.blocks.header.file_bytes),
        }
    }
}

/// Returns the pair in a block of a hash database.
fn hash_record(block: Block) -> Result<Pair, String> {
    let value = block.value?;
    Ok(Pair {
        key: block.key.into(),
        value: value.into(),
        ..Pair::default()
    })
}

/// Returns the records in a block that is a leaf of a B+ tree.
fn leaf_records(block: Block) -> Result<VecDeque<Result<Pair, String>>, String> {
    let offset = block.offset;
    let with_offset = |problem: String| format!("the page at byte {offset}: {problem}");
    let page = block.value.map_err(with_offset)?;
    pages::records(&page)
        .map_err(|problem| with_offset(format!("{problem}; import an intact copy of the file")))
}

/// Reads a number with seven bits in each byte, the least significant bits first. All bytes except
/// the last are inverted, which sets their highest bit.
fn variable_number(mut next: impl FnMut() -> Result<u8, String>) -> Result<u64, String> {
    let mut number = 0;
    for shift in (0..63).step_by(7) {
        let byte = next()?;
        let is_last = byte < 0x80;
        if is_last {
            return Ok(number | (u64::from(byte) << shift));
        }
        number |= u64::from(!byte) << shift;
    }
    Err("a variable-length number is not terminated".to_owned())
}

#[cfg(test)]
mod tests;
