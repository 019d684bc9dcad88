//! A buffer outside Lua's heap, within the call's limits on memory and time.

use std::io;

use cirrus_lua::extension::{Access, CpuBudget, PIECE_BYTES, Raised, call_memory, check_budget};

/// Why `_codec` has no result.
pub(super) enum CodecError {
    /// The data cannot be decoded. The script gets nil.
    Damaged,
    /// The call is out of memory or time.
    Raised(Raised),
}

impl From<Raised> for CodecError {
    fn from(raised: Raised) -> Self {
        CodecError::Raised(raised)
    }
}

impl From<mlua::Error> for CodecError {
    fn from(error: mlua::Error) -> Self {
        CodecError::Raised(error.into())
    }
}

/// An output buffer. If it grows beyond the call's memory, the call fails with `CALL_MEMORY`.
pub(super) struct Output<'a> {
    bytes: Vec<u8>,
    limit: usize,
    /// The length at which the CPU time is checked next.
    check_at: usize,
    budget: &'a CpuBudget,
    library: &'a str,
    function: &'a str,
}

impl<'a> Output<'a> {
    pub(super) fn new(access: &Access<'a, '_>) -> Self {
        Output {
            bytes: Vec::new(),
            limit: access.memory_bytes,
            check_at: PIECE_BYTES,
            budget: access.budget,
            library: access.log.library,
            function: access.log.function,
        }
    }

    /// Appends bytes. Fails if the call's memory or, checked once for each piece, its time is up.
    pub(super) fn extend(&mut self, bytes: &[u8]) -> Result<(), Raised> {
        let length = self.bytes.len() + bytes.len();
        if length > self.limit {
            return Err(call_memory(self.library, self.function, self.limit).into());
        }
        if length >= self.check_at {
            check_budget(self.budget)?;
            self.check_at = length + PIECE_BYTES;
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn push(&mut self, byte: u8) -> Result<(), Raised> {
        self.extend(&[byte])
    }

    /// Appends everything that `source` returns. Fails if the data is damaged or ends too early.
    pub(super) fn read_from(&mut self, mut source: impl io::Read) -> Result<(), CodecError> {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            check_budget(self.budget)?;
            match source.read(&mut piece) {
                Ok(0) => return Ok(()),
                Ok(length) => self.extend(&piece[..length])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return Err(CodecError::Damaged),
            }
        }
    }

    /// Sets these bits in the first byte, which must exist.
    pub(super) fn set_bits_of_first(&mut self, bits: u8) {
        self.bytes[0] |= bits;
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}
