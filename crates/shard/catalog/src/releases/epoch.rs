//! Keeps a call within one release.
//!
//! A call takes its library, its roles, its schemas and its handlers from different caches, at
//! different moments, while this node may apply a release. So each of these comes with the epoch in
//! which it was read, and a call that meets two epochs begins again.

use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::{Failure, Reason};

use crate::reads::{Reads, read_number};

const EPOCH_KEY: &[u8] = b"project-epoch";
/// The metadata by which a call recognizes that it must begin again.
const MARK: &str = "release_epoch";
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The number of deploys and rollbacks that a catalog has applied, of all projects together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleaseEpoch(pub u64);

/// Something from the catalog, with the epoch in which it was read.
#[derive(Clone, Debug, Default)]
pub struct Stamped<T> {
    /// What was read.
    pub value: T,
    /// No release was applied between the reads of this and of `value`.
    pub epoch: ReleaseEpoch,
}

impl<T> Stamped<T> {
    /// Calls `read` until no release has been applied in the meantime. Fails like `read`.
    pub fn read(
        reads: &dyn Reads,
        mut read: impl FnMut() -> Result<T, Failure>,
    ) -> Result<Self, Failure> {
        loop {
            let epoch = ReleaseEpoch::read(reads)?;
            let value = read()?;
            if ReleaseEpoch::read(reads)? == epoch {
                return Ok(Stamped { value, epoch });
            }
        }
    }
}

impl ReleaseEpoch {
    /// That of a cluster which has never had a release.
    pub const FIRST: ReleaseEpoch = ReleaseEpoch(0);

    /// Returns that of a catalog. Fails with INTERNAL if it is unreadable.
    pub fn read(reads: &dyn Reads) -> Result<Self, Failure> {
        read_number(reads, EPOCH_KEY, "release epoch").map(ReleaseEpoch)
    }

    pub(super) fn advance(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        let ReleaseEpoch(current) = ReleaseEpoch::read(transaction)?;
        let next = Bytes::copy_from_slice(&(current + 1).to_be_bytes());
        transaction.write(Table::Catalog, Bytes::from_static(EPOCH_KEY), next)
    }

    /// Fails with NOT_READY, which no procedure can catch, unless both epochs are the same.
    #[inline]
    pub fn check_same(self, other: ReleaseEpoch) -> Result<(), Failure> {
        if self == other {
            return Ok(());
        }
        Err(other.interruption())
    }

    #[cold]
    fn interruption(self) -> Failure {
        Failure::new(
            Reason::NotReady,
            "a release has come into force during the request",
        )
        .with(MARK, self.0)
        .retry_after(RETRY_DELAY)
    }

    /// Whether a failure comes from [`Self::check_same`].
    #[inline]
    pub fn has_interrupted(failure: &Failure) -> bool {
        failure.reason == Reason::NotReady && failure.metadata.contains_key(MARK)
    }
}
