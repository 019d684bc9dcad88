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
            return Err("is no file; Tokyo Cabinet's cannot be read from a pipe".to_owned());
        }
        let blocks = Blocks::new(Box::new(file), metadata.len())?;
        let log = transaction_log(path);
        if std::fs::metadata(&log).is_ok_and(|log| log.len() > 0) {
            return Err(format!(
                "has an unfinished transaction in {}; open it with its server once",
                log.display()
            ));
        }
        Ok(blocks)
    }

    /// Reads the header of a file that is `actual_bytes` long.
    pub(super) fn new(contents: Box<dyn Contents>, actual_bytes: u64) -> Result<Self, String> {
        if actual_bytes < HEADER_BYTES as u64 {
            return Err(format!(
                "has {actual_bytes} bytes, fewer than the header of a file of Tokyo Cabinet"
            ));
        }
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, contents);
        let mut header = [0; HEADER_BYTES];
        reader
            .read_exact(&mut header)
            .map_err(|error| error.to_string())?;
        let header = Header::parse(&header, actual_bytes)?;
        let mut blocks = Blocks {
            reader,
            offset: HEADER_BYTES as u64,
            header,
        };
        blocks.pass(blocks.header.first_block - HEADER_BYTES as u64)?;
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
            let damaged = |problem: String| format!("is damaged at byte {start}: {problem}");
            match self.byte().map_err(damaged)? {
                RECORD => return self.record(start).map(Some).map_err(damaged),
                FREE => {
                    let size = u64::from(u32::from_le_bytes(self.number().map_err(damaged)?));
                    let rest = size.checked_sub(FREE_HEAD_BYTES);
                    let rest =
                        rest.ok_or_else(|| damaged(format!("a free block of {size} bytes")))?;
                    self.pass(rest).map_err(damaged)?;
                }
                other => return Err(damaged(format!("no block begins with {other:#04x}"))),
            }
        }
        Ok(None)
    }

    /// Reads the rest of a record, after its first byte.
    fn record(&mut self, offset: u64) -> Result<Block, String> {
        // Skip a byte of the key's hash, and the links to two other records.
        self.pass(1 + 2 * self.header.link_bytes)?;
        let padding = u64::from(u16::from_le_bytes(self.number()?));
        let key_bytes = variable_number(|| self.byte())?;
        let value_bytes = variable_number(|| self.byte())?;
        let contents = key_bytes.saturating_add(value_bytes);
        self.require(contents.saturating_add(padding))?;
        if contents > ENTRY_BYTES_MAX {
            self.pass(contents + padding)?;
            let problem = format!(
                "the record at byte {offset} has {contents} bytes, above the limit of \
                 {ENTRY_BYTES_MAX}"
            );
            return Ok(Block {
                offset,
                key: Vec::new(),
                value: Err(problem),
            });
        }
        let key = self.bytes(key_bytes)?;
        let value = self.bytes(value_bytes)?;
        self.pass(padding)?;
        let named = |problem| format!("key {}: {problem}", crate::output::cell(&key));
        let value = self.header.codec.decode(value).map_err(named);
        Ok(Block { offset, key, value })
    }

    /// Fails if fewer than `bytes` bytes are left in the file.
    fn require(&self, bytes: u64) -> Result<(), String> {
        let offset = self.offset;
        let end = self.header.file_bytes;
        match bytes <= end - offset {
            true => Ok(()),
            false => Err(format!(
                "{bytes} bytes should follow byte {offset}, but the file ends at byte {end}"
            )),
        }
    }

    fn pass(&mut self, bytes: u64) -> Result<(), String> {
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
