//! A transaction: the reads and writes of one command.

mod indexes;
mod time;
mod values;

use std::cell::{Cell, OnceCell};

use bytes::Bytes;
use cirrus_platform::chance::{Seed, Source};
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_proto::{Failure, Reason};

use super::value::Value;
use crate::sessions::{Admitted, OpenSessions, Remembered};
use crate::state::encoding::decode_value;
use crate::state::isolated::IsolatedView;
use crate::state::scheduling::{Scheduling, Unscheduled};
use crate::state::write_set::WriteSet;
use crate::tables::timer_keys::due_time;
use crate::timers::Fullness;
use crate::transactions::RemoteData;
use crate::{Deferral, ExpiryCheck, ShardHead, View, ViewError, Visit, effect};

/// A batch or a transaction may read this many times as much as it may write.
const READ_PER_WRITTEN_BYTE: usize = 16;
/// A command moves from a shared thread to its shard's own once it has read more bytes than this.
const SHARED_READ_BYTES_MAX: usize = 1 << 20;

/// A view of the applied state, with the effects in flight and the command's own writes on top.
///
/// Its methods work on two levels: raw tables ([`read`](Self::read), [`write`](Self::write),
/// [`remove`](Self::remove), [`scan_table`](Self::scan_table)), and values ([`get`](Self::get),
/// [`put`](Self::put), [`delete`](Self::delete), [`scan`](Self::scan)). The second level hides
/// expired values, assigns versions and maintains the indexes, so always use it to write
/// `TABLE_DATA` and `TABLE_EXPIRY`.
///
/// A write that would exceed a limit fails and changes nothing, so the transaction can continue.
///
/// The shard changes only when the effects from [`finish`](Self::finish) are proposed, so dropping
/// a transaction undoes it.
pub struct Transaction<'v> {
    view: &'v dyn View,
    /// The same as `view`, if the command is [isolated](Self::isolated).
    isolation: Option<&'v dyn IsolatedView>,
    head: ShardHead,
    expiry: ExpiryCheck,
    limits: Limits,
    writes: WriteSet,
    read_only: bool,
    /// The first need that was passed to [`Self::defer`].
    deferral: OnceCell<Box<Deferral>>,
    is_repeated: bool,
    /// An expiry after this time may not count yet: see [`Self::set_durable_clock`].
    durable_clock_ms: u64,
    seed: Option<Seed>,
    /// See [`Self::fix_time`].
    fixed_time_ms: Option<u64>,
    /// How often [`Self::next_time_us`] has read a fixed time.
    fixed_time_reads: u32,
    /// See [`Self::depends_on_time`].
    depends_on_time: Cell<bool>,
    /// How many generators each source of chance has taken. A rollback does not lower them.
    generator_counts: [Cell<u32>; Source::COUNT],
    /// The total size of the values that were looked up.
    read_bytes: Cell<usize>,
    scheduling: &'v dyn Scheduling,
    /// The request that [`crate::sessions::admit`] found to be new, for
    /// [`crate::sessions::remember`].
    pub(crate) admitted: Option<Admitted>,
    /// Those of the command's batch, if that writes the sessions at its end.
    open_sessions: Option<&'v OpenSessions>,
    /// What [`crate::sessions::remember`] has left for them.
    remembered: Option<Remembered>,
    /// If the command runs the handler of a timer or a message, how full the place was from which
    /// it has taken that one.
    pub(crate) timer_source: Option<Fullness>,
}

/// A point to return to. Rolling back to it invalidates later savepoints.
#[derive(Clone, Copy, Debug)]
pub struct Savepoint {
    writes: usize,
    head: ShardHead,
    has_remembered: bool,
}

impl<'v> Transaction<'v> {
    /// Creates a transaction without writes. Its current time is `head.clock_ms`, so call
    /// [`ShardHead::advance_to`] first.
    pub fn new(view: &'v dyn View, head: ShardHead, limits: &Limits) -> Self {
        Transaction {
            view,
            isolation: None,
            head,
            expiry: ExpiryCheck::at(head.clock_ms),
            limits: *limits,
            writes: WriteSet::default(),
            read_only: false,
            deferral: OnceCell::new(),
            is_repeated: false,
            durable_clock_ms: u64::MAX,
            seed: None,
            fixed_time_ms: None,
            fixed_time_reads: 0,
            depends_on_time: Cell::new(false),
            generator_counts: Default::default(),
            read_bytes: Cell::new(0),
            scheduling: &Unscheduled,
            admitted: None,
            open_sessions: None,
            remembered: None,
            timer_source: None,
        }
    }

    /// Like [`new`](Self::new), for a command that must respect locks, and may use other shards.
    pub fn isolated(isolation: &'v dyn IsolatedView, head: ShardHead, limits: &Limits) -> Self {
        Transaction {
            isolation: Some(isolation),
            ..Transaction::new(isolation, head, limits)
        }
    }

    /// Whether this run will be thrown away, since its command is deferred. It must leave no
    /// traces.
    #[inline]
    pub fn is_discarded(&self) -> bool {
        self.deferral.get().is_some()
            || self.isolation.is_some_and(IsolatedView::is_discarded)
            || self.scheduling.has_stopped_read()
    }

    /// Discards this run, since the command needs something first, and returns the error that
    /// unwinds it. Only a run's first need counts.
    #[cold]
    pub fn defer(&self, deferral: Deferral) -> Failure {
        self.deferral.get_or_init(|| Box::new(deferral));
        Failure::deferred()
    }

    /// Removes that need, for the executor.
    #[inline]
    pub fn take_deferral(&mut self) -> Option<Box<Deferral>> {
        self.deferral.take()
    }

    /// Whether other tasks wait for the calling thread, so that the command must be brief.
    #[inline]
    pub fn is_thread_shared(&self) -> bool {
        self.scheduling.is_thread_shared()
    }

    /// If other tasks wait for this thread, [defers](Self::defer) the command to its shard's own.
    pub fn require_own_thread(&self) -> Result<(), Failure> {
        if self.is_thread_shared() {
            return Err(self.defer(Deferral::OwnThread));
        }
        Ok(())
    }

    /// Whether the command must move there, because it has asked to, or because of a read.
    #[inline]
    pub fn needs_own_thread(&self) -> bool {
        let has_asked = matches!(
            self.deferral.get().map(Box::as_ref),
            Some(Deferral::OwnThread)
        );
        has_asked || self.scheduling.needs_own_thread()
    }

    /// Notes that the request has run before, and that this run only continues it.
    pub fn mark_repeated(&mut self) {
        self.is_repeated = true;
    }

    /// Whether the request has run before, and so may overdraw its library's budget.
    #[inline]
    pub fn is_repeated(&self) -> bool {
        self.is_repeated
    }

    /// Whether this run belongs to a transaction across shards. A request's first run never does.
    #[inline]
    pub fn is_across_shards(&self) -> bool {
        self.isolation.is_some_and(IsolatedView::is_across_shards)
    }

    /// Returns what such a transaction has read in other shards.
    pub fn remote_data(&self) -> Option<&'v RemoteData> {
        self.isolation?.remote_data()
    }

    /// Returns the failure with which a procedure must end instead of running, since its
    /// transaction has exceeded a limit.
    #[inline]
    pub fn refusal(&self) -> Option<&'v Failure> {
        self.isolation?.refusal()
    }

    /// Returns how many bytes the owner of an entry has stored, if that is in another shard.
    pub fn remote_stored_bytes(&self, table: Table, key: &[u8], owner: &[u8]) -> Option<u64> {
        self.isolation?.remote_stored_bytes(table, key, owner)
    }

    /// Returns the state without the transaction's own writes. Its reads still respect locks.
    pub(crate) fn base_view(&self) -> &'v dyn View {
        self.view
    }

    /// Returns the view through which an [isolated](Self::isolated) command sees the cluster.
    #[inline]
    pub(crate) fn isolation(&self) -> Option<&'v dyn IsolatedView> {
        self.isolation
    }

    /// Discards the run, and fails, if a write to this key would do so.
    #[inline]
    pub fn expect_write(&self, table: Table, key: &[u8]) -> Result<(), ViewError> {
        match self.isolation {
            Some(isolation) => isolation.check_write(table, key),
            None => Ok(()),
        }
    }

    fn is_remote(&self, table: Table, key: &[u8]) -> bool {
        self.isolation
            .is_some_and(|isolation| isolation.is_remote(table, key))
    }

    /// Makes all further writes fail with `READ_ONLY`, or allows writes again.
    pub fn set_read_only(&mut self, read_only: bool) {
        self.read_only = read_only;
    }

    /// Whether all writes fail.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns the time at which the command is evaluated, in Unix milliseconds. It stays the same
    /// during the whole transaction.
    pub fn now_ms(&self) -> u64 {
        self.head.clock_ms
    }

    /// Returns the transaction's expiry check, which remembers the latest expiry that has passed.
    pub fn expiry(&self) -> &ExpiryCheck {
        &self.expiry
    }

    /// Returns the limits that apply to the command.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the head after the writes so far.
    pub fn head(&self) -> &ShardHead {
        &self.head
    }

    /// Returns the total size of the keys and values in the write set, in bytes.
    pub fn write_set_bytes(&self) -> usize {
        self.writes.bytes()
    }

    /// Returns about how much memory the write set takes, in bytes.
    pub fn write_set_memory_bytes(&self) -> usize {
        self.writes.memory_bytes()
    }

    /// Whether the transaction has stored or removed this key.
    pub fn has_written(&self, table: Table, key: &[u8]) -> bool {
        self.writes.get(table, key).is_some()
    }

    /// Returns the total size of the values that were looked up so far, for whatever purpose, in
    /// bytes. A rollback does not lower it.
    #[inline]
    pub fn read_bytes(&self) -> usize {
        self.read_bytes.get()
    }

    /// Connects the transaction to the scheduler of the executor that evaluates it.
    pub fn set_scheduling(&mut self, scheduling: &'v dyn Scheduling) {
        self.scheduling = scheduling;
    }

    /// Returns what the command can learn from its shard's scheduler, and ask of it.
    pub fn scheduling(&self) -> &'v dyn Scheduling {
        self.scheduling
    }

    /// Makes the command use the sessions of its batch. Call
    /// [`take_remembered`](Self::take_remembered) before [`finish`](Self::finish).
    #[inline]
    pub fn set_open_sessions(&mut self, open_sessions: &'v OpenSessions) {
        self.open_sessions = Some(open_sessions);
    }

    /// Returns what the command adds to its session. That must be [added](OpenSessions::add) to the
    /// open sessions if, and only if, the command's effects join the batch.
    #[inline]
    pub fn take_remembered(&mut self) -> Option<Remembered> {
        self.remembered.take()
    }

    /// Limits how much a command reads, since a request of a few bytes can name one large value
    /// thousands of times. Above a small limit, a command on a shared thread is deferred, to run
    /// again on its shard's own thread. Above a large one, it fails with `RESULT_TOO_LARGE`.
    pub(crate) fn check_reads(&self) -> Result<(), Failure> {
        let read_bytes = self.read_bytes();
        if read_bytes > SHARED_READ_BYTES_MAX {
            self.require_own_thread()?;
        }

        let write_set_bytes = self.limits.write_set_bytes;
        let limit_bytes = write_set_bytes.saturating_mul(READ_PER_WRITTEN_BYTE);
        Failure::check_size(
            Reason::ResultTooLarge,
            "the data that the request reads",
            read_bytes,
            limit_bytes,
        )
    }

    /// Makes later calls in this shard wait until their node's replica of the catalog has applied
    /// its log up to this index.
    pub fn require_catalog(&mut self, catalog_index: u64) {
        self.head.catalog_index = self.head.catalog_index.max(catalog_index);
    }

    /// Like [`Self::require_catalog`], but for all later requests.
    pub fn require_security(&mut self, catalog_index: u64) {
        self.head.security_index = self.head.security_index.max(catalog_index);
    }

    /// Resets the catalog indexes that requests to this shard must wait for, since the catalog has
    /// lost these log entries.
    pub fn require_nothing(&mut self) {
        self.head.catalog_index = 0;
        self.head.security_index = 0;
    }

    /// Like [`Self::read`], but ignores the transaction's own writes. Another shard's entry that
    /// was never read counts as missing.
    pub fn read_before(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        match self.isolation {
            Some(isolation) => Ok(isolation.get_if_known(table, key)?),
            None => Ok(self.view.get(table, key)?),
        }
    }

    /// Returns the value stored under a key in a table, exactly as it was written.
    pub fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        Ok(self.read_over(self.view, table, key)?)
    }

    /// Like [`Self::read`], for the view of a nested transaction.
    pub(crate) fn read_over(
        &self,
        view: &dyn View,
        table: Table,
        key: &[u8],
    ) -> Result<Option<Bytes>, ViewError> {
        match self.writes.get(table, key) {
            Some(own_write) => Ok(own_write.value.clone()),
            None => view.get(table, key),
        }
    }

    /// Like [`Self::scan_table_in`], for the view of a nested transaction.
    pub(crate) fn scan_over(
        &self,
        view: &dyn View,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.writes
            .scan_over(view, direction, table, start, end, visit)
    }

    /// Stores bytes in a table. Fails with `WRITE_SET_TOO_LARGE`.
    pub fn write(&mut self, table: Table, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.write_within_limit(table, key, Some(value))
    }

    /// Removes a key from a table. Fails with `WRITE_SET_TOO_LARGE`.
    pub fn remove(&mut self, table: Table, key: Bytes) -> Result<(), Failure> {
        self.write_within_limit(table, key, None)
    }

    /// Visits a table's pairs with `start <= key < end` in byte order, until `visit` returns
    /// `Break`. Without an `end`, visits all later keys.
    pub fn scan_table(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), Failure> {
        self.scan_table_in(Direction::Ascending, table, start, end, visit)
    }

    /// Like [`scan_table`](Self::scan_table), in either direction.
    pub fn scan_table_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), Failure> {
        Ok(self.scan_over(self.view, direction, table, start, end, visit)?)
    }

    /// Returns a point to which the transaction can be rolled back.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            writes: self.writes.savepoint(),
            head: self.head,
            has_remembered: self.remembered.is_some(),
        }
    }

    /// Returns the keys that were written after the savepoint, with their current values; `None`
    /// for removed ones.
    pub fn values_written_after(
        &self,
        savepoint: Savepoint,
    ) -> Result<Vec<(Bytes, Option<Value>)>, Failure> {
        let mut values = Vec::new();
        for (key, stored) in self.written_after(savepoint, Table::Data) {
            let value = stored.cloned().map(decode_value).transpose()?;
            values.push((key.clone(), value));
        }
        Ok(values)
    }

    /// Returns a table's keys that were written after the savepoint, with their current values as
    /// stored; `None` for removed ones.
    pub fn written_after(
        &self,
        savepoint: Savepoint,
        table: Table,
    ) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        self.writes
            .after(savepoint.writes)
            .filter(move |write| write.table == table)
            .map(|write| (&write.key, write.value.as_ref()))
    }

    /// Undoes all writes after the savepoint.
    pub fn rollback_to(&mut self, savepoint: Savepoint) {
        self.writes.truncate(savepoint.writes);
        self.head = savepoint.head;
        if !savepoint.has_remembered {
            self.remembered = None;
        }
    }

    /// Returns the effects, one for each written key, and the new head. The effects do not store
    /// the head: see [`ShardHead::effect`].
    pub fn finish(self) -> (Vec<Effect>, ShardHead) {
        debug_assert!(
            self.remembered.is_none(),
            "a request id is never left behind its effects"
        );
        (self.writes.into_effects(), self.head)
    }

    /// Takes over what a nested transaction has [finished](Self::finish) with. That must have begun
    /// with this transaction's present head and writes. It has obeyed the limits by itself, and has
    /// kept the indexes in step.
    pub fn commit_nested(&mut self, effects: Vec<Effect>, head: ShardHead) {
        for write in effects {
            let table = write.table();
            let value = effect::value_after(&write).cloned();
            let written = self.writes.write(table, write.key, value, usize::MAX);
            debug_assert!(
                written.is_ok(),
                "no write set holds more than usize::MAX bytes"
            );
        }
        self.head = head;
    }

    /// Writes data that the command did not ask for, such as session records. Its size counts
    /// towards the write set, but the write never fails.
    pub(crate) fn write_unlimited(&mut self, table: Table, key: Bytes, value: Option<Bytes>) {
        // Every new entry of the timers' due index is written here, whether by a call, a restore,
        // or another shard's transaction. So this is where the head learns of its due time.
        if table == Table::Objects
            && value.is_some()
            && let Some(due_at_ms) = due_time(&key)
        {
            self.note_due_time(due_at_ms);
        }

        self.write_tag_entry(table, &key, value.is_some().then(Bytes::new));

        let written = self.writes.write(table, key, value, usize::MAX);
        debug_assert!(
            written.is_ok(),
            "no write set holds more than usize::MAX bytes"
        );
    }

    /// Drops the [`Guard`](crate::Guard) if it covers the slot of a new database.
    pub fn note_new_database(&mut self, slot: u16) {
        if self.head.guard.is_some_and(|guard| guard.slot == slot) {
            self.head.guard = None;
        }
    }

    /// Allows values and write sets of this size.
    pub fn raise_limits(&mut self, bytes: usize) {
        self.limits.value_bytes = bytes;
        self.limits.write_set_bytes = bytes;
    }

    pub(crate) fn head_mut(&mut self) -> &mut ShardHead {
        &mut self.head
    }

    pub(crate) fn open_sessions(&self) -> Option<&'v OpenSessions> {
        self.open_sessions
    }

    pub(crate) fn set_remembered(&mut self, remembered: Remembered) {
        debug_assert!(self.remembered.is_none(), "a command has one request id");
        self.remembered = Some(remembered);
    }

    /// Stores bytes like [`Self::write`], or removes the key if there are none.
    pub(crate) fn write_within_limit(
        &mut self,
        table: Table,
        key: Bytes,
        value: Option<Bytes>,
    ) -> Result<(), Failure> {
        if self.read_only {
            return Err(Failure::new(
                Reason::ReadOnly,
                "a read-only procedure cannot write; remove the write, or the procedure's \
                 @read_only declaration",
            ));
        }
        self.expect_write(table, &key)?;

        // Values are indexed by the callers, which know whether a key is new.
        let index_key = match table {
            Table::Objects => self.tag_index_key(table, &key),
            _ => None,
        };
        let is_stored = value.is_some();

        self.writes
            .write(table, key, value, self.limits.write_set_bytes)?;

        if let Some(index_key) = index_key {
            self.write_unlimited(Table::Objects, index_key, is_stored.then(Bytes::new));
        }
        Ok(())
    }
}
