//! Divides a chunk into blocks, so that a reader of a few keys need not fetch the whole file.
//!
//! ```text
//! "CIRRUS" │ 2 │ the index's size, 4 bytes │ the index │ the blocks │ CRC-32C, as in every file
//! ```
//! The index and each block are [encoded](crate::format) like files, so each has its own checksum,
//! which covers the chunk's name and the block's number. Protobuf merges concatenated messages, so
//! the blocks' messages together are the chunk's message.

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Chunk, Effect, StatePage, Table};
use prost::Message;

use crate::backups::describe_pairs;
use crate::format::{self, MAGIC};

pub(crate) const VERSION: u8 = 2;
const BLOCKS_MAX: usize = 16;
/// The index ends within this many bytes of the file, since it has only the beginnings of keys.
pub(crate) const HEADER_BYTES_MAX: u64 = 4096;

/// Describes each block as a manifest describes a chunk. The ids count from 0.
#[derive(Message)]
pub(crate) struct Index {
    #[prost(message, repeated, tag = "1")]
    blocks: Vec<Chunk>,
}

/// A block, and its place in the file.
pub(crate) struct Block {
    pub(crate) description: Chunk,
    pub(crate) range: Range<u64>,
}

impl Block {
    /// Returns the pairs in the bytes that were read from the block's range.
    pub(crate) fn decode(&self, name: &str, bytes: &[u8]) -> Result<Vec<Effect>, String> {
        let page: StatePage = format::decode(&block_name(name, self.description.id), bytes)?;
        Ok(page.pairs)
    }
}

fn index_name(name: &str) -> String {
    format!("{name}/index")
}

fn block_name(name: &str, id: u64) -> String {
    format!("{name}/{id}")
}

/// Whether a file that begins with these bytes has blocks.
pub(crate) fn has_blocks(header: &[u8]) -> bool {
    after_version(header).is_some()
}

fn after_version(header: &[u8]) -> Option<&[u8]> {
    header.strip_prefix(MAGIC)?.strip_prefix(&[VERSION])
}

/// Divides a page into at most `BLOCKS_MAX` pages of similar sizes.
fn divide(mut page: StatePage) -> Vec<StatePage> {
    let target_bytes = page.encoded_len().div_ceil(BLOCKS_MAX);
    let pairs = std::mem::take(&mut page.pairs);

    // The first block keeps the page's other fields.
    let mut block = page;
    let mut block_bytes = 0;
    let mut blocks = Vec::new();
    for pair in pairs {
        if block_bytes >= target_bytes {
            blocks.push(block);
            block = StatePage::default();
            block_bytes = 0;
        }
        block_bytes += pair.encoded_len();
        block.pairs.push(pair);
    }
    blocks.push(block);
    blocks
}

pub(crate) fn encode(name: &str, table: Table, page: StatePage) -> Bytes {
    let mut index = Index::default();
    let mut encoded_blocks = Vec::new();
    for (id, block) in (0..).zip(divide(page)) {
        let encoded = format::encode(&block_name(name, id), &block);
        index.blocks.push(Chunk {
            bytes: encoded.len() as u64,
            ..describe_pairs(id, table, &block.pairs)
        });
        encoded_blocks.extend_from_slice(&encoded);
    }

    let file = assemble(name, &index, &encoded_blocks);
    debug_assert!((file.len() - encoded_blocks.len()) as u64 <= HEADER_BYTES_MAX);
    file
}

pub(crate) fn assemble(name: &str, index: &Index, encoded_blocks: &[u8]) -> Bytes {
    let index = format::encode(&index_name(name), index);
    let index_size = (index.len() as u32).to_le_bytes();
    let body = [&MAGIC[..], &[VERSION], &index_size, &index, encoded_blocks].concat();
    format::with_checksum(name, body)
}

/// Returns the blocks of a file with this beginning and size. Their ranges lie within the file.
pub(crate) fn decode_index(
    name: &str,
    header: &[u8],
    file_bytes: u64,
) -> Result<Vec<Block>, String> {
    let (index, after_index) = after_version(header)
        .and_then(<[u8]>::split_first_chunk::<4>)
        .and_then(|(size, rest)| rest.split_at_checked(u32::from_le_bytes(*size) as usize))
        .ok_or(
            "is damaged: its index is incomplete; use another backup, or create a new full backup",
        )?;
    let index =
        Index::decode(&format::decompress(&index_name(name), index)?[..]).map_err(|error| {
            format!("is damaged: {error}; use another backup, or create a new full backup")
        })?;

    let mut start = (header.len() - after_index.len()) as u64;
    let mut blocks = Vec::new();
    for description in index.blocks {
        let end = start.saturating_add(description.bytes);
        if end > file_bytes {
            return Err(
                "is damaged: it is too short; use another backup, or create a new full backup"
                    .to_owned(),
            );
        }
        let range = start..end;
        blocks.push(Block { description, range });
        start = end;
    }
    Ok(blocks)
}

/// Returns the encoded message of a whole file with blocks.
pub(crate) fn decompress(name: &str, file: &[u8]) -> Result<Vec<u8>, String> {
    let body = format::checked_body(name, file)?;

    let mut message = Vec::new();
    for Block { description, range } in decode_index(name, body, body.len() as u64)? {
        let block = &body[range.start as usize..range.end as usize];
        message.extend(format::decompress(
            &block_name(name, description.id),
            block,
        )?);
        format::check_size(message.len())?;
    }
    Ok(message)
}
