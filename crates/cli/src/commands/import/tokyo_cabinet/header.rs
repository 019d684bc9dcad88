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

impl Kind {
    /// Reads the header's byte for the kind of database. Fails for kinds that cannot be imported.
    fn parse(byte: u8) -> Result<Kind, String> {
        match byte {
            0 => Ok(Kind::Hash),
            1 => Ok(Kind::Tree),
            2 => Err(
                "is a fixed-length database (.tcf), which is not supported; dump it with `tcfmgr \
                 list -pv`, and use `cirrus import tsv`"
                    .to_owned(),
            ),
            3 => Err(
                "is a table database (.tct), which is not supported; convert the records to \
                 JSON, and use `cirrus import json`"
                    .to_owned(),
            ),
            other => Err(format!(
                "is damaged: byte {KIND_AT} is {other}, which is not a known database type"
            )),
        }
    }

    /// Returns the name of Tokyo Cabinet's tool for files of this kind.
    fn manager(self) -> &'static str {
        match self {
            Kind::Hash => "tchmgr",
            Kind::Tree => "tcbmgr",
        }
    }

    /// Returns the offset of the field that counts the key-value pairs.
    fn records_at(self) -> usize {
        match self {
            Kind::Hash => RECORDS_AT,
            Kind::Tree => TREE_RECORDS_AT,
        }
    }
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
            return Err("is not a Tokyo Cabinet file; pass a .tch or .tcb database".to_owned());
        }
        let kind = Kind::parse(bytes[KIND_AT])?;
        let manager = kind.manager();

        let big_endian = is_big_endian(bytes);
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
                "is truncated: it has {actual_bytes} bytes of {file_bytes}; copy the file again"
            ));
        }
        if first_block < HEADER_BYTES as u64 || first_block > file_bytes {
            return Err(format!(
                "is damaged: the header has an invalid record offset ({first_block}) at byte \
                 {FIRST_BLOCK_AT}; import an intact copy of the file"
            ));
        }
        if bytes[FLAGS_AT] & (OPEN | FATAL) != 0 {
            return Err(format!(
                "was not closed cleanly. Stop its server, or import a copy made by `tcrmgr copy`. \
                 After a crash, repair the file with `{manager} optimize`"
            ));
        }

        let options = bytes[OPTIONS_AT];
        Ok(Header {
            kind,
            big_endian,
            codec: Codec::parse(options, manager)?,
            link_bytes: if options & LARGE == 0 { 4 } else { 8 },
            records: number(kind.records_at()),
            first_block,
            file_bytes,
        })
    }
}

/// Finds the byte order of a file. In the wrong order, the file's size is a huge number, so the
/// order that gives the smaller size is right.
fn is_big_endian(bytes: &[u8; HEADER_BYTES]) -> bool {
    let size = field(bytes, FILE_BYTES_AT);
    u64::from_be_bytes(size) < u64::from_le_bytes(size)
}

/// Returns the eight bytes of the number at an offset.
fn field(bytes: &[u8; HEADER_BYTES], at: usize) -> [u8; 8] {
    std::array::from_fn(|index| bytes[at + index])
}
