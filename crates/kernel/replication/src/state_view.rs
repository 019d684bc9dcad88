//! Gives the engine access to the shard's state. Sealed values are opened here, and those of erased
//! users are missing.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::{Scheduling, View, ViewError, Visit};
use cirrus_proto::cipher::{Cipher, is_sealed, no_cipher};
use cirrus_proto::internal::v1::{LogId, Table};
use cirrus_proto::merge::Direction;
use cirrus_storage::{
    Coverage, InMemory, PinnedState, ScanBudget, ShardState, StateSnapshot, StorageError,
};

use crate::cold_reads::MissedKeys;

/// What the scans of one [`BriefView`] may visit. Beyond that, the hop to another thread is a
/// small part of their cost.
const BRIEF_SCAN_PAIRS: usize = 256;
const BRIEF_SCAN_BYTES: usize = 128 << 10;

/// The newest state. Each single read or scan is consistent, but successive ones may see different
/// states. This makes no difference to the executor, whose overlay already contains the effects
/// that are applied between two reads.
pub struct StateView<'a>(pub &'a ShardState);

pub(crate) fn view_error(error: StorageError) -> ViewError {
    ViewError(error.to_string())
}

/// Decrypts a sealed value. Returns `None` if its user was erased.
fn open(
    cipher: Option<&dyn Cipher>,
    table: Table,
    key: &[u8],
    sealed: &[u8],
) -> Result<Option<Bytes>, ViewError> {
    let opened = cipher
        .ok_or_else(no_cipher)
        .and_then(|cipher| cipher.open(table, key, sealed));
    opened.map_err(|failure| ViewError(failure.message))
}

/// Passes a plain or missing value on as it is, and opens a sealed one.
pub(crate) fn open_if_sealed(
    cipher: Option<&dyn Cipher>,
    table: Table,
    key: &[u8],
    stored: Option<Bytes>,
) -> Result<Option<Bytes>, ViewError> {
    match stored {
        Some(sealed) if is_sealed(&sealed) => open(cipher, table, key, &sealed),
        plain => Ok(plain),
    }
}

/// Runs a scan, and passes its values on after opening them.
pub(crate) fn scan_opened(
    cipher: Option<&dyn Cipher>,
    table: Table,
    visit: Visit<'_>,
    scan: impl FnOnce(Visit<'_>) -> Result<(), StorageError>,
) -> Result<(), ViewError> {
    // A visitor cannot return an error, so it stores the error here and stops the scan.
    let mut open_error = None;
    let scanned = scan(&mut |key, stored| {
        if !is_sealed(stored) {
            return visit(key, stored);
        }
        match open(cipher, table, key, stored) {
            Ok(Some(plain)) => visit(key, &plain),
            // The value's user was erased.
            Ok(None) => ControlFlow::Continue(()),
            Err(error) => {
                open_error = Some(error);
                ControlFlow::Break(())
            }
        }
    });

    match open_error {
        Some(error) => Err(error),
        None => scanned.map_err(view_error),
    }
}

impl View for StateView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let cipher = self.0.cipher();
        let stored = self.0.get(table, key).map_err(view_error)?;
        open_if_sealed(cipher, table, key, stored)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        scan_opened(self.0.cipher(), table, visit, |visit| {
            self.0.scan(direction, table, start, end, visit)
        })
    }

    fn scan_with_erased(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.0
            .scan(Direction::Ascending, table, start, end, visit)
            .map_err(view_error)
    }
}

/// The part of the newest state that is in memory. A disk that does not respond cannot delay its
/// reads. If one of them would need the disk, it fails.
pub struct MemoryView<'a> {
    state: &'a ShardState,
    needs_disk: Cell<bool>,
}

impl<'a> MemoryView<'a> {
    /// Creates a view of the newest state.
    pub fn new(state: &'a ShardState) -> Self {
        MemoryView {
            state,
            needs_disk: Cell::new(false),
        }
    }

    /// Whether a read has failed because it would need the disk.
    pub fn needs_disk(&self) -> bool {
        self.needs_disk.get()
    }

    fn fail_for_disk<T>(&self) -> Result<T, ViewError> {
        self.needs_disk.set(true);
        Err(ViewError("not in memory".to_owned()))
    }
}

impl View for MemoryView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match self.state.get_in_memory(table, key).map_err(view_error)? {
            InMemory::Found(value) => open_if_sealed(self.state.cipher(), table, key, value),
            InMemory::Unknown => self.fail_for_disk(),
        }
    }

    fn scan_in(
        &self,
        _: Direction,
        _: Table,
        _: &[u8],
        _: Option<&[u8]>,
        _: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.fail_for_disk()
    }
}

/// The newest state, for a read that tries to stay on a thread of the async runtime. All its reads
/// see the same state, without the cost of a snapshot.
///
/// It gives up if a read would need the disk, if its scans become long, or once another entry has
/// been applied. That read fails. The reader must then drop whatever it has found, and begin again:
/// on a [`SnapshotView`] and another thread, or after it has prefetched what it has
/// [missed](Self::missed). Reads go on after a missed key, so that one run can find many of those.
/// Reads of single keys are not counted, so a reader that makes many must limit its own time.
pub struct BriefView<'a> {
    state: &'a ShardState,
    /// The state's last entry when the view was made.
    applied: Option<LogId>,
    /// `None` if it gives up at any scan.
    budget: Option<ScanBudget>,
    /// Whether all further reads fail.
    has_stopped: Cell<bool>,
    missed: MissedKeys,
}

impl<'a> BriefView<'a> {
    /// Creates a view of the newest state.
    pub fn new(state: &'a ShardState) -> Self {
        BriefView {
            budget: Some(ScanBudget::new(BRIEF_SCAN_PAIRS, BRIEF_SCAN_BYTES)),
            ..BriefView::without_scans(state)
        }
    }

    /// Creates a view that gives up at any scan.
    pub fn without_scans(state: &'a ShardState) -> Self {
        BriefView {
            state,
            applied: state.applied_log_id(),
            budget: None,
            has_stopped: Cell::new(false),
            missed: MissedKeys::default(),
        }
    }

    /// Whether a read has failed that a snapshot could answer.
    pub fn has_given_up(&self) -> bool {
        self.has_stopped.get() || !self.missed.is_empty()
    }

    /// Returns the single keys that were not in memory.
    pub fn missed(&self) -> &MissedKeys {
        &self.missed
    }

    fn give_up<T>(&self) -> Result<T, ViewError> {
        self.has_stopped.set(true);
        Err(ViewError("the read is not brief".to_owned()))
    }

    /// Called after each read, to find out whether its result may be used.
    fn check_unchanged(&self) -> Result<(), ViewError> {
        if self.has_stopped.get() || self.state.applied_log_id() != self.applied {
            return self.give_up();
        }
        Ok(())
    }
}

impl Scheduling for BriefView<'_> {
    fn is_thread_shared(&self) -> bool {
        true
    }

    fn needs_own_thread(&self) -> bool {
        self.has_given_up()
    }
}

impl View for BriefView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let found = self.state.get_in_memory(table, key).map_err(view_error)?;
        let InMemory::Found(stored) = found else {
            return Err(self.missed.add(table, key));
        };
        self.check_unchanged()?;
        open_if_sealed(self.state.cipher(), table, key, stored)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let Some(budget) = &self.budget else {
            return self.give_up();
        };

        let mut coverage = Coverage::Complete;
        scan_opened(self.state.cipher(), table, visit, |visit| {
            coverage = self
                .state
                .scan_briefly(direction, table, start, end, budget, visit)?;
            Ok(())
        })?;

        match coverage {
            Coverage::Complete => self.check_unchanged(),
            Coverage::GaveUp => self.give_up(),
        }
    }
}

/// A consistent snapshot. All reads see the same state.
pub struct SnapshotView<'a> {
    state: &'a ShardState,
    snapshot: StateSnapshot<'a>,
}

impl<'a> SnapshotView<'a> {
    /// Takes a snapshot of `pinned`, which [`ShardState::pin`] has returned for `state`.
    pub fn new(state: &'a ShardState, pinned: &'a PinnedState) -> Self {
        SnapshotView {
            state,
            snapshot: pinned.snapshot(),
        }
    }

    /// Returns the snapshot, whose values are still sealed.
    pub fn snapshot(&self) -> &StateSnapshot<'a> {
        &self.snapshot
    }

    pub(crate) fn is_disk_slow(&self) -> bool {
        self.state.is_disk_slow()
    }

    /// Returns a key's value. If the key is not in memory, first calls `allow_wait`, whose error
    /// ends the read.
    #[inline]
    pub(crate) fn get_checked(
        &self,
        table: Table,
        key: &[u8],
        allow_wait: impl FnOnce() -> Result<(), ViewError>,
    ) -> Result<Option<Bytes>, ViewError> {
        let SnapshotView { state, snapshot } = self;
        let stored = match snapshot.get_in_memory(table, key).map_err(view_error)? {
            InMemory::Found(stored) => stored,
            InMemory::Unknown => {
                allow_wait()?;
                let read = state.time_disk_read(|| snapshot.get(table, key));
                read.map_err(view_error)?
            }
        };
        open_if_sealed(state.cipher(), table, key, stored)
    }
}

impl View for SnapshotView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.get_checked(table, key, || Ok(()))
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        scan_opened(self.state.cipher(), table, visit, |visit| {
            self.snapshot.scan(direction, table, start, end, visit)
        })
    }
}

/// A snapshot whose values stay sealed. It includes the entries of erased users.
pub struct SealedView<'a>(pub &'a StateSnapshot<'a>);

impl View for SealedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.get(table, key).map_err(view_error)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.0
            .scan(direction, table, start, end, visit)
            .map_err(view_error)
    }
}

self_cell::self_cell!(
    struct SnapshotCell {
        owner: (PinnedState, Arc<ShardState>),
        #[covariant]
        dependent: SnapshotView,
    }
);

/// A [`SnapshotView`] that borrows nothing, and so can be kept between requests. It keeps the
/// state's old values from being deleted.
pub struct OwnedSnapshot(SnapshotCell);

impl OwnedSnapshot {
    /// Takes a snapshot of the newest state.
    pub fn of(state: &Arc<ShardState>) -> Self {
        let owner = (state.pin(), state.clone());
        OwnedSnapshot(SnapshotCell::new(owner, |(pinned, state)| {
            SnapshotView::new(state, pinned)
        }))
    }

    /// Returns the last log entry whose effects it contains.
    pub fn applied_log_id(&self) -> Result<Option<LogId>, ViewError> {
        let snapshot = self.0.borrow_dependent().snapshot();
        Ok(snapshot.applied().map_err(view_error)?.log_id)
    }
}

impl View for OwnedSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.borrow_dependent().get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.0
            .borrow_dependent()
            .scan_in(direction, table, start, end, visit)
    }
}
