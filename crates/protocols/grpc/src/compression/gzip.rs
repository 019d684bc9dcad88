//! Compresses and decompresses one message, within limits on memory and time.
//!
//! Decompression uses zlib-rs, whose tables for deflate's fixed codes are constants. flate2's
//! default back end builds them for each block, which takes microseconds for ten bits of input.

use std::fmt::Display;
use std::io::{self, Write as _};
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::threads::CpuTimer;
use cirrus_proto::{Failure, Reason};
use flate2::write::GzEncoder;
use zlib_rs::{Inflate, InflateFlush, Status};

/// The first bytes of all gzip data.
const MAGIC: [u8; 2] = [0x1f, 0x8b];
/// zlib's notation for a gzip header (16) and a window of up to 2^15 bytes.
const GZIP_WINDOW_BITS: u8 = 16 + 15;
/// Maximum processor time for decompressing a message. Only megabytes of tiny blocks, each with
/// codes of its own, come near it.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);
/// The time is checked after each piece of input of this size.
const PIECE_BYTES: usize = 64 * 1024;

/// A compressed message that claims to be within its method's limit.
pub(super) struct Compressed {
    data: Bytes,
    /// The size after decompression, with which gzip data ends (RFC 1952). It lets the node refuse
    /// a message, or reserve memory for it, before doing any work.
    declared_bytes: usize,
}

impl Compressed {
    pub(super) fn new(data: Bytes, bytes_max: usize) -> Result<Compressed, Failure> {
        let declared_bytes = match data.last_chunk::<4>() {
            Some(size) if data.starts_with(&MAGIC) => u32::from_le_bytes(*size) as usize,
            _ => return Err(malformed("the gzip header is missing")),
        };
        Failure::check_size(Reason::ValueTooLarge, "request", declared_bytes, bytes_max)?;
        Ok(Compressed {
            data,
            declared_bytes,
        })
    }

    /// Returns the larger of the message's two sizes. Only during decompression are both in memory.
    pub(super) fn memory_bytes(&self) -> usize {
        self.data.len().max(self.declared_bytes)
    }

    /// Returns the message, if it has exactly the declared size.
    pub(super) fn decompress(self) -> Result<Bytes, Failure> {
        // Room for one more byte either exposes a false size, or lets it reach the checksum.
        let mut message = vec![0_u8; self.declared_bytes + 1];
        if inflate(&self.data, &mut message)? != self.declared_bytes {
            return Err(malformed(format!(
                "the data does not have the {} bytes that its gzip trailer declares",
                self.declared_bytes
            )));
        }
        message.truncate(self.declared_bytes);
        Ok(message.into())
    }
}

/// Decompresses one gzip member until it ends or `output` is full. Returns the bytes written.
fn inflate(data: &[u8], output: &mut [u8]) -> Result<usize, Failure> {
    let timer = CpuTimer::start();
    let expects_header = true;
    let mut decoder = Inflate::new(expects_header, GZIP_WINDOW_BITS);
    let mut unread = data;
    let mut written = 0_usize;

    while written < output.len() {
        if timer.used() > CPU_TIME_MAX {
            return Err(malformed(format!(
                "decompression exceeded the limit of {CPU_TIME_MAX:?} of CPU time"
            )));
        }

        let piece = &unread[..unread.len().min(PIECE_BYTES)];
        let status = decoder
            .decompress(piece, &mut output[written..], InflateFlush::NoFlush)
            .map_err(|error| malformed(decoder.error_message().unwrap_or(error.as_str())))?;
        unread = &data[decoder.total_in() as usize..];
        written = decoder.total_out() as usize;

        match status {
            Status::Ok => {}
            Status::StreamEnd if unread.is_empty() => break,
            Status::StreamEnd => return Err(malformed("extra data follows the first gzip member")),
            Status::BufError => return Err(malformed("the gzip data is incomplete")),
        }
    }
    Ok(written)
}

fn malformed(problem: impl Display) -> Failure {
    Failure::invalid_field("request", format!("cannot be decompressed: {problem}"))
}

pub(super) fn compress(message: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(message)?;
    encoder.finish()
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_gzip(bytes: &[u8]) {
    const BYTES_MAX: usize = 1 << 20;
    let Ok(compressed) = Compressed::new(Bytes::copy_from_slice(bytes), BYTES_MAX) else {
        return;
    };

    let declared_bytes = compressed.declared_bytes;
    if let Ok(message) = compressed.decompress() {
        assert_eq!(message.len(), declared_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 1000;

    fn decompress(data: &[u8]) -> Result<Bytes, Failure> {
        Compressed::new(Bytes::copy_from_slice(data), LIMIT)?.decompress()
    }

    #[test]
    fn a_message_up_to_the_limit_is_restored() {
        for length in [0, 1, LIMIT] {
            let message = vec![7_u8; length];
            assert_eq!(decompress(&compress(&message).unwrap()).unwrap(), message);
        }
    }

    #[test]
    fn an_encoder_may_use_any_level_name_its_file_and_flush_at_any_time() {
        let message: Vec<u8> = (0..50_000_u32).flat_map(u32::to_le_bytes).collect();
        for level in [0, 1, 6] {
            for flushed_bytes in [50, message.len()] {
                let mut encoder = flate2::GzBuilder::new()
                    .filename("name")
                    .write(Vec::<u8>::new(), flate2::Compression::new(level));
                for part in message.chunks(flushed_bytes) {
                    encoder.write_all(part).unwrap();
                    encoder.flush().unwrap();
                }

                let data = Bytes::from(encoder.finish().unwrap());
                let compressed = Compressed::new(data, message.len()).unwrap();
                assert_eq!(compressed.decompress().unwrap(), message);
            }
        }
    }

    #[test]
    fn two_million_empty_blocks_stay_within_the_limit_on_processor_time() {
        let empty = compress(b"").unwrap();
        let (header, end) = empty.split_at(10);
        let four_empty_blocks = [0x02_u8, 0x08, 0x20, 0x80, 0x00];
        let blocks = four_empty_blocks.repeat(500_000);

        let data = [header, blocks.as_slice(), end].concat();
        assert!(decompress(&data).unwrap().is_empty());
    }

    #[test]
    fn a_bomb_is_refused_whatever_size_it_declares() {
        let mut bomb = compress(&[0; 10 * LIMIT]).unwrap();
        assert_eq!(decompress(&bomb).unwrap_err().reason, Reason::ValueTooLarge);

        bomb.truncate(bomb.len() - 4);
        bomb.extend(10_u32.to_le_bytes());
        assert!(decompress(&bomb).unwrap_err().message.contains("10 bytes"));
    }

    #[test]
    fn damaged_data_is_refused() {
        let mut data = compress(b"some message").unwrap();
        for length in 0..data.len() {
            assert!(decompress(&data[..length]).is_err(), "{length} bytes");
        }
        assert!(decompress(&data.repeat(2)).is_err());

        let checksum = data.len() - 8;
        data[checksum] ^= 1;
        assert!(decompress(&data).is_err());
    }
}
