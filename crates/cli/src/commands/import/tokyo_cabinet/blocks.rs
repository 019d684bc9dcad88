//! Reads the blocks of a hash database from the start of the file to its end.

use std::fs::File;
use std::io::{BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use super::header::{HEADER_BYTES, Header};
use super::variable_number;
use crate::commands::import::source::ENTRY_BYTES_MAX;

const BUFFER_BYTES: usize = 256 * 1024;

/// The first byte of a block, which identifies its kind.
const RECORD: u8 = 0xC8;
const FREE: u8 = 0xB0;
/// Size of a free block's first two fields: its kind and its size.
const FREE_HEAD_BYTES: u64 = 5;

/// A file, or in tests its contents in memory.
pub(super) trait Contents: Read + Seek + Send {}

impl<T: Read + Seek + Send> Contents for T {}

pub(super) struct Blocks {
    reader: BufReader<Box<dyn Contents>>,
    offset: u64,
    pub(super) header: Header,
}

/// A record.
pub(super) struct Block {
    pub(super) offset: u64,
    pub(super) key: Vec<u8>,
    /// The value, or the reason why it cannot be read. The records after it can still be read.
    pub(super) value: Result<Vec<u8>, String>,
}

impl Blocks {
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        let file = File::open(path).map_err(|error| error.to_string())?;
        let metadata = file.metadata().map_err(|error| error.to_string())?;
        if !metadata.is_file() {
            return Err(
                "is not a regular file; Tokyo Cabinet databases cannot be read from a pipe, so \
                 save the data to a file first"
                    .to_owned(),
            );
        }
        let blocks = Blocks::new(Box::new(file), metadata.len())?;

        let log = transaction_log(path);
        if std::fs::metadata(&log).is_ok_and(|metadata| metadata.len() > 0) {
            return Err(format!(
                "has an unfinished transaction in {}; open the database with its server once to \
                 recover it",
                log.display()
            ));
        }
        Ok(blocks)
    }

    /// Reads the header of a file that is `actual_bytes` long.
    pub(super) fn new(contents: Box<dyn Contents>, actual_bytes: u64) -> Result<Self, String> {
        if actual_bytes < HEADER_BYTES as u64 {
            return Err(format!(
                "has only {actual_bytes} bytes, less than a Tokyo Cabinet header; check that the \
                 file is a complete .tch or .tcb database"
            ));
        }

        let mut reader = BufReader::with_capacity(BUFFER_BYTES, contents);
        let mut header_bytes = [0; HEADER_BYTES];
        reader
            .read_exact(&mut header_bytes)
            .map_err(|error| error.to_string())?;
        let header = Header::parse(&header_bytes, actual_bytes)?;

        // The index lies between the header and the first block, and is not needed.
        let index_bytes = header.first_block - HEADER_BYTES as u64;
        let mut blocks = Blocks {
            reader,
            offset: HEADER_BYTES as u64,
            header,
        };
        blocks.skip(index_bytes)?;
        Ok(blocks)
    }

    /// The number of bytes that have been read.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the next record, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Block>, String> {
        while self.offset < self.header.file_bytes {
            let start = self.offset;
            let damaged = |problem: String| {
                format!("is damaged at byte {start}: {problem}; import an intact copy of the file")
            };
            match self.byte().map_err(damaged)? {
                RECORD => return self.record(start).map(Some).map_err(damaged),
                FREE => self.skip_free_block().map_err(damaged)?,
                other => return Err(damaged(format!("unknown block type {other:#04x}"))),
            }
        }
        Ok(None)
    }

    /// Skips the rest of a free block, after its first byte.
    fn skip_free_block(&mut self) -> Result<(), String> {
        let block_bytes = u64::from(u32::from_le_bytes(self.number()?));
        if block_bytes < FREE_HEAD_BYTES {
            return Err(format!("a free block of {block_bytes} bytes is too short"));
        }
        self.skip(block_bytes - FREE_HEAD_BYTES)
    }

    /// Reads the rest of the record that begins at `offset`, after its first byte.
    fn record(&mut self, offset: u64) -> Result<Block, String> {
        // Skip a byte of the key's hash, and the links to two other records.
        self.skip(1 + 2 * self.header.link_bytes)?;
        let padding_bytes = u64::from(u16::from_le_bytes(self.number()?));
        let key_bytes = variable_number(|| self.byte())?;
        let value_bytes = variable_number(|| self.byte())?;

        // In a damaged file, the sizes can be any numbers.
        let pair_bytes = key_bytes.saturating_add(value_bytes);
        self.require(pair_bytes.saturating_add(padding_bytes))?;
        if pair_bytes > ENTRY_BYTES_MAX {
            self.skip(pair_bytes + padding_bytes)?;
            let problem = format!(
                "the record at byte {offset} has {pair_bytes} bytes, above the limit of \
                 {ENTRY_BYTES_MAX}"
            );
            return Ok(Block {
                offset,
                key: Vec::new(),
                value: Err(problem),
            });
        }

        let key = self.bytes(key_bytes)?;
        let stored_value = self.bytes(value_bytes)?;
        self.skip(padding_bytes)?;

        let with_key = |problem| format!("key {}: {problem}", crate::output::cell(&key));
        let value = self.header.codec.decode(stored_value).map_err(with_key);
        Ok(Block { offset, key, value })
    }

    /// Fails if fewer than `bytes` bytes are left in the file.
    fn require(&self, bytes: u64) -> Result<(), String> {
        let offset = self.offset;
        let end = self.header.file_bytes;
        if bytes > end - offset {
            return Err(format!(
                "{bytes} bytes should follow byte {offset}, but the file ends at byte {end}"
            ));
        }
        Ok(())
    }

    fn skip(&mut self, bytes: u64) -> Result<(), String> {
        self.require(bytes)?;
        let forward = i64::try_from(bytes).map_err(|error| error.to_string())?;
        self.reader
            .seek_relative(forward)
            .map_err(|error| error.to_string())?;
        self.offset += bytes;
        Ok(())
    }

    fn bytes(&mut self, count: u64) -> Result<Vec<u8>, String> {
        self.require(count)?;
        let mut bytes = vec![0; count as usize];
        self.read(&mut bytes)?;
        Ok(bytes)
    }

    fn byte(&mut self) -> Result<u8, String> {
        self.number().map(|[byte]: [u8; 1]| byte)
    }

    /// Reads the bytes of a number, and returns the least significant byte first.
    fn number<const BYTES: usize>(&mut self) -> Result<[u8; BYTES], String> {
        self.require(BYTES as u64)?;
        let mut bytes = [0; BYTES];
        self.read(&mut bytes)?;
        if self.header.big_endian {
            bytes.reverse();
        }
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> Result<(), String> {
        self.reader
            .read_exact(bytes)
            .map_err(|error| error.to_string())?;
        self.offset += bytes.len() as u64;
        Ok(())
    }
}

fn transaction_log(path: &Path) -> PathBuf {
    let mut log = path.as_os_str().to_owned();
    log.push(".wal");
    log.into()
}
