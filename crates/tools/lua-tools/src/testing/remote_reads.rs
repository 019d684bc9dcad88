//! Holds a test's calls to the limit on what a transaction may read from other shards.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::{View, ViewError, Visit, tables};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_proto::routing::shard_of_key;
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};

use super::TestSettings;

/// A view that measures what one call reads outside its shard. A cluster reads ahead, so it may
/// count a little more.
pub(super) struct RemoteReads<'v> {
    state: &'v dyn View,
    home: SlotRange,
    limit_bytes: usize,
    /// A transaction fetches each entry only once.
    seen: RefCell<BTreeSet<(Table, Vec<u8>)>>,
    bytes: Cell<usize>,
}

impl<'v> RemoteReads<'v> {
    /// Creates the view for a call with this first key.
    pub(super) fn new(state: &'v dyn View, key: &[u8], settings: &TestSettings) -> Self {
        let home = SlotRange::at_founding(
            shard_of_key(key, settings.shard_count),
            settings.shard_count,
        );
        let limit_bytes = settings.limits.transaction_read_bytes;
        RemoteReads {
            state,
            home,
            limit_bytes,
            seen: RefCell::default(),
            bytes: Cell::new(0),
        }
    }

    /// Fails with TRANSACTION_TOO_LARGE if the call has read too much.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let actual = self.bytes.get();
        let limit = self.limit_bytes;
        if actual <= limit {
            return Ok(());
        }
        let text = format!(
            "the request reads {actual} bytes from other shards, above the limit of {limit}; read \
             less, or give the keys a common hash tag; nothing was changed"
        );
        let failure = Failure::new(Reason::TransactionTooLarge, text)
            .with("field", "limits.transaction_read_bytes");
        Err(failure.with("actual", actual).with("limit", limit))
    }

    /// Counts an entry that was read, if another shard has it and it was not counted before.
    fn count_read(&self, table: Table, key: &[u8], value: &[u8]) {
        if !self.is_remote(table, key) {
            return;
        }
        let is_first_read = self.seen.borrow_mut().insert((table, key.to_vec()));
        if is_first_read {
            self.bytes.set(self.bytes.get() + key.len() + value.len());
        }
    }

    /// Whether an entry belongs to another shard than the call's.
    fn is_remote(&self, table: Table, key: &[u8]) -> bool {
        if table == Table::Data {
            return !self.home.has_key(key);
        }
        let with_pages = true;
        let owner = tables::owner_of(table, key, with_pages);
        owner.is_some_and(|user| !self.home.covers(SlotRange::of_user(&user)))
    }
}

impl View for RemoteReads<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let value = self.state.get(table, key)?;
        if let Some(value) = &value {
            self.count_read(table, key, value);
        }
        Ok(value)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.state
            .scan_in(direction, table, start, end, &mut |key, value| {
                self.count_read(table, key, value);
                visit(key, value)
            })
    }
}
