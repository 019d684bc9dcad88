//! The file END, which says how far the log is archived.
//!
//! The catalog's leader writes it, but a deposed leader may still be at work for a while. So each write is a compare-and-swap, and a
//! late one cannot replace what its writer has never seen.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::ArchiveEnd;

use crate::Archive;
use crate::store::{Precondition, Swap};

const END: &str = "END";

/// One version of the file END, for [`Archive::replace_end`].
pub struct VersionedEnd {
    /// Empty if the file is missing or damaged.
    pub end: ArchiveEnd,
    precondition: Precondition,
}

impl Archive {
    /// Returns how far the log is archived; `None` before the first entries are.
    pub async fn end(&self) -> Result<Option<ArchiveEnd>, Failure> {
        self.read_if_present(END).await
    }

    /// Like [`Archive::end`], for an archive that has a backup.
    pub async fn required_end(&self) -> Result<ArchiveEnd, Failure> {
        self.read(END).await
    }

    /// Reads the file END in order to replace it, even if it is damaged.
    pub async fn versioned_end(&self) -> Result<VersionedEnd, Failure> {
        let (end, precondition) = self.read_for_swap(END).await?;
        Ok(VersionedEnd { end: end.unwrap_or_default(), precondition })
    }

    /// Records how far the log is archived, unless the file has changed since `expected` was read.
    pub async fn replace_end(&self, expected: VersionedEnd, end: ArchiveEnd) -> Result<Swap, Failure> {
        self.compare_and_swap(END, expected.precondition, end).await
    }
}
