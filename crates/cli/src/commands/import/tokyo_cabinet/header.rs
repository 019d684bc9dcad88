//! Reads a file's header, which is its first 256 bytes.

use super::codec::Codec;

pub(super) const HEADER_BYTES: usize = 256;
const MAGIC: &[u8] = b"ToKyO CaBiNeT\n";

/// The offsets of the fields.
const KIND_AT: usize = 32;
const FLAGS_AT: usize = 33;
const OPTIONS_AT: usize = 36;
const RECORDS_AT: usize = 48;
const FILE_BYTES_AT: usize = 56;
const FIRST_BLOCK_AT: usize = 64;
/// The offset of a B+ tree's record count, in the part of the header that only trees use.
const TREE_RECORDS_AT: usize = 128 + 56;

/// Flags. `OPEN` means that a program has the file open for writing, and `FATAL` that an operation
/// failed.
const OPEN: u8 = 1;
const FATAL: u8 = 2;
/// The option for files of more than 2 GiB.
const LARGE: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Hash,
    Tree,
}

#[derive(Debug)]
pub(super) struct Header {
    pub(super) kind: Kind,
    /// Whether numbers are big-endian. The specification says little-endian, but Debian's builds
    /// write big-endian on all machines.
    pub(super) big_endian: bool,
    pub(super) codec: Codec,
    /// Size of a link from one record to another, in bytes.
    pub(super) link_bytes: u64,
    /// The number of records. For a tree, this is the number of its key-value pairs, not of the
    /// pages that contain them.
    pub(super) records: u64,
    pub(super) first_block: u64,
    /// The end of the last block. The file may be longer.
    pub(super) file_bytes: u64,
}

impl Header {
    /// Reads the header of a file that is `actual_bytes` long.
    pub(super) fn parse(bytes: &[u8; HEADER_BYTES], actual_bytes: u64) -> Result<Self, String> {
        if !bytes.starts_with(MAGIC) {
            return Err("is no file of Tokyo Cabinet".to_owned());
        }
        let (kind, manager) = match bytes[KIND_AT] {
            0 => (Kind::Hash, "tchmgr"),
            1 => (Kind::Tree, "tcbmgr"),
            2 => {
                return Err(
                    "is a fixed-length database (.tcf); `tcfmgr list -pv` prints it for `import \
                     tsv`"
                        .to_owned(),
                );
            }
            3 => {
                return Err(
                    "is a table database (.tct), whose records are no plain values".to_owned(),
                );
            }
            other => {
                return Err(format!(
                    "is damaged: byte {KIND_AT} is {other}, which is no kind of database"
                ));
            }
        };
        let little = u64::from_le_bytes(field(bytes, FILE_BYTES_AT));
        let big = u64::from_be_bytes(field(bytes, FILE_BYTES_AT));
        // In the wrong byte order, the file's size is a huge number, so the smaller number is
        // right.
        let big_endian = big < little;
        let number = |at| {
            let bytes = field(bytes, at);
            if big_endian {
                u64::from_be_bytes(bytes)
            } else {
                u64::from_le_bytes(bytes)
            }
        };
        let file_bytes = number(FILE_BYTES_AT);
        let first_block = number(FIRST_BLOCK_AT);
        if file_bytes > actual_bytes {
            return Err(format!(
                "is cut off: it has {actual_bytes} bytes of {file_bytes}"
            ));
        }
        if first_block < HEADER_BYTES as u64 || first_block > file_bytes {
            return Err(format!(
                "is damaged: byte {FIRST_BLOCK_AT} says that records begin at byte {first_block}"
            ));
        }
        if bytes[FLAGS_AT] & (OPEN | FATAL) != 0 {
            return Err(format!(
                "was not closed. Stop its server, or take a copy made by `tcrmgr copy`. After a \
                 crash, `{manager} optimize` repairs it"
            ));
        }
        let options = bytes[OPTIONS_AT];
        Ok(Header {
            kind,
            big_endian,
            codec: Codec::parse(options, manager)?,
            link_bytes: if options & LARGE == 0 { 4 } else { 8 },
            records: number(if kind == Kind::Tree {
                TREE_RECORDS_AT
            } else {
                RECORDS_AT
            }),
            first_block,
            file_bytes,
        })
    }
}

fn field(bytes: &[u8; HEADER_BYTES], at: usize) -> [u8; 8] {
    std::array::from_fn(|index| bytes[at + index])
}
