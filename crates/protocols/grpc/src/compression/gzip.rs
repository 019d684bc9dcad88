//! Compresses and decompresses one message, within limits on memory and time.

use std::fmt::Display;
use std::io::{self, BufReader, Read, Write as _};
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::threads::CpuTimer;
use cirrus_proto::{Failure, Reason};
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;

/// The first bytes of all gzip data.
const MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Maximum processor time for decompressing a message. The limit on its size is not enough, since
/// millions of empty blocks take time without producing anything.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);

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
            _ => return Err(malformed("it has no gzip header")),
        };
        Failure::check_size(Reason::ValueTooLarge, "request", declared_bytes, bytes_max)?;
        Ok(Compressed {
            data,
            declared_bytes,
        })
    }

    pub(super) fn compressed_bytes(&self) -> usize {
        self.data.len()
    }

    pub(super) fn declared_bytes(&self) -> usize {
        self.declared_bytes
    }

    /// Returns the message, if it has exactly the declared size.
    pub(super) fn decompress(self) -> Result<Bytes, Failure> {
        let input = TimedInput {
            rest: &self.data,
            timer: CpuTimer::start(),
        };
        // Asking for one more byte either exposes a false size, or reaches the checksum.
        let room = self.declared_bytes + 1;
        let mut message = Vec::with_capacity(room);
        // Unlike `GzDecoder`, this does not ignore what follows the first member.
        MultiGzDecoder::new(BufReader::new(input))
            .take(room as u64)
            .read_to_end(&mut message)
            .map_err(malformed)?;

        if message.len() != self.declared_bytes {
            return Err(malformed(format!(
                "it does not have the {} bytes that its gzip trailer declares",
                self.declared_bytes
            )));
        }
        Ok(message.into())
    }
}

/// A decoder's input, which fails once the decoder has used up its time.
struct TimedInput<'a> {
    rest: &'a [u8],
    timer: CpuTimer,
}

impl Read for TimedInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.timer.used() > CPU_TIME_MAX {
            return Err(io::Error::other(format!(
                "it takes more than {CPU_TIME_MAX:?} of processor time, the limit"
            )));
        }
        self.rest.read(buffer)
    }
}

fn malformed(problem: impl Display) -> Failure {
    Failure::invalid_field("request", format!("cannot be decompressed: {problem}"))
}

pub(super) fn compress(message: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(message)?;
    encoder.finish()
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
