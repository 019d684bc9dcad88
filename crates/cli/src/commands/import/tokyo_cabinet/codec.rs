//! Decompresses values.

use std::io::Read;

use bzip2::read::BzDecoder;
use flate2::read::DeflateDecoder;

use crate::commands::import::source::ENTRY_BYTES_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Codec {
    Plain,
    Deflate,
    Bzip2,
}

/// Bits in the header's options, one for each kind of compression. `OTHERS` combines the kinds that
/// `import` cannot read.
const DEFLATE: u8 = 1 << 1;
const BZIP2: u8 = 1 << 2;
const OTHERS: u8 = 1 << 3 | 1 << 4;

impl Codec {
    /// Reads the header's options. `manager` is the tool that can rewrite the file without
    /// compression; errors name it.
    pub(super) fn parse(options: u8, manager: &str) -> Result<Self, String> {
        if options & OTHERS != 0 {
            return Err(format!(
                "is compressed by TCBS or a custom codec, which is not supported; decompress the \
                 file with `{manager} optimize -tl FILE`"
            ));
        }
        if options & DEFLATE != 0 {
            Ok(Codec::Deflate)
        } else if options & BZIP2 != 0 {
            Ok(Codec::Bzip2)
        } else {
            Ok(Codec::Plain)
        }
    }

    pub(super) fn decode(self, value: Vec<u8>) -> Result<Vec<u8>, String> {
        match self {
            Codec::Plain => Ok(value),
            Codec::Deflate => decompress(DeflateDecoder::new(&value[..])),
            Codec::Bzip2 => decompress(BzDecoder::new(&value[..])),
        }
    }
}

/// Decompresses a value up to a maximum size, since a few compressed bytes can become gigabytes.
fn decompress(decoder: impl Read) -> Result<Vec<u8>, String> {
    // One more byte than the maximum shows whether the value is larger.
    let mut value = Vec::new();
    decoder
        .take(ENTRY_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .map_err(|error| format!("the compressed value is damaged: {error}"))?;

    if value.len() as u64 > ENTRY_BYTES_MAX {
        return Err(format!(
            "the compressed value has more than {ENTRY_BYTES_MAX} bytes"
        ));
    }
    Ok(value)
}
