//! Keeps the permits for a buffer that grows.

use cirrus_proto::Failure;

use crate::backend::{Backend, Permit};

/// A buffer up to this size needs no permit.
pub(crate) const FREE_BYTES: usize = 8 << 10;

#[derive(Default)]
pub(crate) struct Allowance {
    /// Each with the size that it and the earlier ones cover.
    permits: Vec<(usize, Permit)>,
}

impl Allowance {
    /// Takes or returns permits, so that they cover this size.
    pub(crate) fn resize(&mut self, backend: &dyn Backend, bytes: usize) -> Result<(), Failure> {
        self.permits.truncate(if bytes <= FREE_BYTES {
            0
        } else {
            1 + self.permits.partition_point(|(covered, _)| *covered < bytes)
        });
        let covered = self.permits.last().map_or(FREE_BYTES, |(covered, _)| *covered);
        if bytes > covered {
            let more = (bytes - covered).max(covered / 4);
            self.permits.push((covered + more, backend.reserve(more)?));
        }
        Ok(())
    }
}
