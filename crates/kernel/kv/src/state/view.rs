//! The interface through which the engine reads a shard's state.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
pub use cirrus_proto::merge::Visit;

/// Reads a shard's state. The engine does no other I/O.
pub trait View {
    /// Returns the value stored under a key exactly as it was written, even if it has expired.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError>;

    /// Visits pairs with `start <= key < end` in byte order, until `visit` returns `Break`. Without
    /// an `end`, visits all later keys. If `end` is not above `start`, the range is empty.
    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.scan_in(Direction::Ascending, table, start, end, visit)
    }

    /// Like [`View::scan`], in either direction.
    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError>;

    /// Like [`View::scan`], but also visits the entries of erased users, which all other reads
    /// hide. The values may be encrypted.
    fn scan_with_erased(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.scan(table, start, end, visit)
    }
}

/// Runs a scan with a visitor that can fail. A failure ends the scan.
#[inline]
pub(crate) fn try_scan(
    scan: impl FnOnce(Visit<'_>) -> Result<(), ViewError>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Failure>,
) -> Result<(), Failure> {
    let mut outcome = Ok(());
    scan(&mut |key, stored| match visit(key, stored) {
        Ok(flow) => flow,
        Err(failure) => {
            outcome = Err(failure);
            ControlFlow::Break(())
        }
    })?;
    outcome
}

/// Returns the answer of a visitor that ends its scan if the condition holds.
#[inline]
pub(crate) fn stop_if(condition: bool) -> ControlFlow<()> {
    if condition {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

/// A view whose scans are those of [`View::scan_with_erased`].
pub(crate) struct WithErased<'v>(pub(crate) &'v dyn View);

impl View for WithErased<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        debug_assert_eq!(direction, Direction::Ascending, "sweeps walk forwards");
        self.0.scan_with_erased(table, start, end, visit)
    }
}

/// The state could not be read. The message is for the node's operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("reading the shard's state: {0}")]
pub struct ViewError(pub String);

impl From<ViewError> for Failure {
    fn from(error: ViewError) -> Failure {
        Failure::internal(error)
    }
}
