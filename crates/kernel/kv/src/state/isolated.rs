//! What a transaction needs from a view that respects locks and reaches other shards.
//! `crate::transactions` implements it.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;

use crate::transactions::RemoteData;
use crate::{View, ViewError, Visit};

/// Whose keys a scan must see. It may see others, too.
#[derive(Clone, Copy, Debug)]
pub enum Reach<'r> {
    /// Those of these users.
    Users(&'r [&'r [u8]]),
    /// Those of all users in this shard.
    Shard,
    /// Everybody's.
    Cluster,
}

/// What a run that has ended shows about its request's use of other shards.
#[derive(Clone, Debug)]
pub enum RemoteUse {
    /// Nothing: the run has met a lock, or its transaction has just begun again.
    Unknown,
    /// It is a first run, and has missed only these entries, of users whom the request names.
    Missed(Vec<(Table, Bytes)>),
    /// It has used what its transaction had fetched, and missed nothing.
    AsFetched,
    /// It has used no other shard, or needs anything else there.
    Other,
}

/// The view of one run of a command.
pub trait IsolatedView: View {
    /// Whether the run has met a lock, or missed data.
    fn is_discarded(&self) -> bool;

    /// Whether the run belongs to a transaction across shards.
    fn is_across_shards(&self) -> bool {
        self.remote_data().is_some()
    }

    /// Returns what that transaction has read in other shards.
    fn remote_data(&self) -> Option<&RemoteData>;

    /// Returns the time that users' code must see instead of the shard's, in Unix milliseconds.
    fn fixed_time_ms(&self) -> Option<u64> {
        self.remote_data()?.fixed_time_ms
    }

    /// Notes that users' code has read the time. That discards the run if its shards' clocks are
    /// too far apart.
    fn note_time_read(&self);

    /// Returns the limit that the transaction has exceeded, if any.
    fn refusal(&self) -> Option<&Failure> {
        self.remote_data()?.refusal.as_ref()
    }

    /// Whether these slots belong to this shard.
    fn has_slots(&self, slots: SlotRange) -> bool;

    /// Discards a first run before it has begun. It then needs all that its request names in other
    /// shards, and what is read there from now on.
    fn skip_run(&self);

    /// Returns how the run has used other shards.
    fn remote_use(&self) -> RemoteUse;

    /// Whether an entry belongs to another shard.
    fn is_remote(&self, table: Table, key: &[u8]) -> bool;

    /// Returns how many bytes the owner of an entry has stored, if that is in another shard.
    fn remote_stored_bytes(&self, table: Table, key: &[u8], owner: &[u8]) -> Option<u64>;

    /// Checks a write, which may not have read its key.
    fn check_write(&self, table: Table, key: &[u8]) -> Result<(), ViewError>;

    /// Like [`View::get`], but another shard's entry that was not read counts as missing.
    fn get_if_known(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError>;

    /// Scans `TABLE_DATA`. A key that a split has given to another shard, and which does not exist
    /// there, is visited with an empty value.
    fn scan_keys(
        &self,
        direction: Direction,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError>;
}

/// A view whose scans of `TABLE_DATA` have a limited reach.
pub(crate) struct Within<'w> {
    pub(crate) view: &'w dyn IsolatedView,
    pub(crate) reach: Reach<'w>,
}

impl View for Within<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.view.get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        match table {
            Table::Data => self
                .view
                .scan_keys(direction, self.reach, start, end, visit),
            _ => self.view.scan_in(direction, table, start, end, visit),
        }
    }
}
