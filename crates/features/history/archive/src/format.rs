//! Turns a message into the bytes of a file, and back.
//!
//! ```text
//! "CIRRUS" │ version │ the message's size, 4 bytes │ the message, compressed with LZ4 │ CRC-32C of the file's name and all before, 4 bytes
//! ```
//! Numbers are little-endian. Since the checksum includes the name, a file that was copied to the
//! wrong place is damaged, too. This is version 1; a file of version 2 has [`blocks`]. Version 3
//! is like version 1, and keeps Cirrus 0.4 from restoring data of a higher feature level, which
//! it would misread.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::feature_level::{ClusterLevel, SQL_DELTAS};
use prost::Message;

use crate::blocks;

pub(crate) const MAGIC: &[u8; 6] = b"CIRRUS";
const VERSION: u8 = 1;
const LEVEL_5_VERSION: u8 = 3;
const NEWEST_VERSION: u8 = LEVEL_5_VERSION;
/// Maximum size of a file, and of its message. No log entry is half as large.
pub(crate) const FILE_BYTES_MAX: usize = 128 << 20;

/// What is wrong with a file. Its text follows the file's name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    Damaged(String),
    /// The file is intact, and has the format of a later release.
    Newer {
        version: u8,
    },
}

impl From<String> for Unreadable {
    fn from(problem: String) -> Self {
        Unreadable::Damaged(problem)
    }
}

impl From<Unreadable> for String {
    fn from(unreadable: Unreadable) -> Self {
        match unreadable {
            Unreadable::Damaged(problem) => problem,
            Unreadable::Newer { version } => format!(
                "has format version {version}, but this version of Cirrus only supports formats up \
                 to {NEWEST_VERSION}; install a newer version"
            ),
        }
    }
}

fn checksum(name: &str, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), bytes).to_le_bytes()
}

/// Encodes a file that every version can read.
pub(crate) fn encode(name: &str, message: &impl Message) -> Bytes {
    encode_at_level(name, message, ClusterLevel::Unknown)
}

/// Encodes a file that only the versions which support this feature level can read.
pub(crate) fn encode_at_level(name: &str, message: &impl Message, level: ClusterLevel) -> Bytes {
    let version = if level.has_reached(SQL_DELTAS) {
        LEVEL_5_VERSION
    } else {
        VERSION
    };
    let sized_and_compressed = lz4_flex::block::compress_prepend_size(&message.encode_to_vec());
    let body = [&MAGIC[..], &[version], &sized_and_compressed].concat();
    with_checksum(name, body)
}

/// Fails unless a cluster at this level may store what the file has.
pub(crate) fn check_level(file: &[u8], level: ClusterLevel) -> Result<(), Failure> {
    if file.get(MAGIC.len()) == Some(&LEVEL_5_VERSION) {
        level.require(SQL_DELTAS)?;
    }
    Ok(())
}

pub(crate) fn with_checksum(name: &str, mut body: Vec<u8>) -> Bytes {
    let checksum = checksum(name, &body);
    body.extend(checksum);
    body.into()
}

/// Returns a file without its checksum, if that matches.
pub(crate) fn checked_body<'f>(name: &str, file: &'f [u8]) -> Result<&'f [u8], String> {
    match file.split_last_chunk::<4>() {
        Some((body, stored_checksum)) if checksum(name, body) == *stored_checksum => Ok(body),
        _ => Err(
            "is damaged: its checksum does not match; use another backup, or create a new full \
             backup"
                .to_owned(),
        ),
    }
}

/// Returns the message, or what is wrong with the file.
pub(crate) fn decode<M: Message + Default>(name: &str, file: &[u8]) -> Result<M, Unreadable> {
    let message = if blocks::has_blocks(file) {
        blocks::decompress(name, file)?
    } else {
        decompress(name, file)?
    };
    M::decode(Bytes::from(message)).map_err(|error| {
        format!("is damaged: {error}; use another backup, or create a new full backup").into()
    })
}

/// Returns the encoded message of a file without blocks.
pub(crate) fn decompress(name: &str, file: &[u8]) -> Result<Vec<u8>, Unreadable> {
    let header = checked_body(name, file)?
        .strip_prefix(MAGIC)
        .and_then(<[u8]>::split_first);
    match header {
        Some((&VERSION | &LEVEL_5_VERSION, sized_and_compressed)) => {
            Ok(expand(sized_and_compressed)?)
        }
        Some((&version, _)) if version > NEWEST_VERSION => Err(Unreadable::Newer { version }),
        _ => Err(Unreadable::Damaged(
            "is not a Cirrus backup file; use another backup, or create a new full backup"
                .to_owned(),
        )),
    }
}

fn expand(sized_and_compressed: &[u8]) -> Result<Vec<u8>, String> {
    let (size, compressed) = sized_and_compressed
        .split_first_chunk::<4>()
        .ok_or("is damaged: it is too short; use another backup, or create a new full backup")?;
    let size = u32::from_le_bytes(*size) as usize;
    check_size(size)?;
    lz4_flex::block::decompress(compressed, size).map_err(|error| {
        format!("is damaged: {error}; use another backup, or create a new full backup")
    })
}

pub(crate) fn check_size(size: usize) -> Result<(), String> {
    if size > FILE_BYTES_MAX {
        return Err(format!(
            "is damaged: its size of {size} bytes is above the limit of {FILE_BYTES_MAX}; use \
             another backup, or create a new full backup"
        ));
    }
    Ok(())
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_file(bytes: &[u8]) {
    use cirrus_proto::internal::v1::{
        ArchiveEnd, ArchiveMarker, Base, LogSegment, Manifest, StatePage,
    };

    /// Decodes the bytes as the contents of an intact file. If they are a message, also checks that
    /// its file can be read again.
    fn both_ways<M: Message + Default>(bytes: &[u8]) {
        let body = [&MAGIC[..], &[VERSION], bytes].concat();
        let file = [&body[..], &checksum("name", &body)].concat();
        drop(decode::<M>("name", &file));

        if let Ok(message) = M::decode(bytes) {
            assert!(decode::<M>("name", &encode("name", &message)).is_ok());
        }
    }

    // The length of the input chooses the type of the message.
    let kinds = [
        both_ways::<ArchiveMarker>,
        both_ways::<ArchiveEnd>,
        both_ways::<Base>,
        both_ways::<Manifest>,
        both_ways::<LogSegment>,
        both_ways::<StatePage>,
    ];
    kinds[bytes.len() % kinds.len()](bytes);

    // The input as an intact index of blocks, and as the bytes behind it.
    if let Ok(index) = blocks::Index::decode(bytes) {
        let file = blocks::assemble("name", &index, bytes);
        drop(decode::<StatePage>("name", &file));
    }

    crate::SegmentName::parse(&format!("log/{}", String::from_utf8_lossy(bytes)), 0);
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::ArchiveMarker;

    use super::*;

    #[test]
    fn only_the_files_of_a_finalized_cluster_have_a_version_that_0_4_refuses() {
        let marker = ArchiveMarker::default();
        for (level, version) in [(4, 1), (5, 3)] {
            let file = encode_at_level("a", &marker, ClusterLevel::Known(level));
            assert_eq!(file[MAGIC.len()], version);
            assert_eq!(decode("a", &file), Ok(marker.clone()));
        }
    }

    #[test]
    fn any_flipped_bit_missing_end_or_other_name_is_noticed() {
        let marker = ArchiveMarker {
            archive_id: 7,
            cluster_id: "abc".repeat(20),
            ..Default::default()
        };
        let file = encode("a", &marker);
        assert_eq!(decode("a", &file), Ok(marker));
        assert!(decode::<ArchiveMarker>("b", &file).is_err());
        for bit in 0..file.len() * 8 {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<ArchiveMarker>("a", &flipped).is_err(), "bit {bit}");
            assert!(decode::<ArchiveMarker>("a", &file[..bit / 8]).is_err());
        }
    }
}
