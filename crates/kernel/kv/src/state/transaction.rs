//! A transaction: the reads and writes of one command.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_platform::chance::{Generator, Seed, Source};
use cirrus_proto::internal::v1::{Effect, Table, TagIndexState};
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_proto::{Failure, Reason, routing};

use super::value::Value;
use crate::sessions::{Admitted, OpenSessions, Remembered};
use crate::state::bounds::{check_key, check_value};
use crate::state::encoding::{decode_header, decode_value, encode_value, expiry_key};
use crate::state::isolated::{IsolatedView, Reach, Within};
use crate::state::scheduling::{Scheduling, Unscheduled};
use crate::state::view::WithErased;
use crate::state::write_set::{TooLarge, WriteSet};
use crate::tables::collection_keys::PageSet;
use crate::tables::tag_keys;
use crate::tables::timer_keys::{NOT_DUE, due_time};
use crate::timers::Fullness;
use crate::transactions::RemoteData;
use crate::{ExpiryCheck, ShardHead, View, ViewError, Visit, effect, page_sets};

/// A batch or a transaction may read this many times as much as it may write.
const READ_PER_WRITTEN_BYTE: usize = 16;
/// A command moves from a shared thread to its shard's own once it has read more bytes than this.
const SHARED_READ_BYTES_MAX: usize = 1 << 20;
/// A time in microseconds follows the node's clock this far into its command's millisecond. The
/// rest is room for the later times of the same batch.
const MEASURED_US_MAX: u64 = 900;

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
    is_deferred: bool,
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
    admitted: Option<Admitted>,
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
            is_deferred: false,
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
        self.is_deferred
            || self.isolation.is_some_and(IsolatedView::is_discarded)
            || self.scheduling.repeats_run()
    }

    /// Discards this run, since the command must wait, and returns the error that unwinds it. The
    /// evaluator must tell the executor what to wait for.
    pub fn defer(&mut self) -> Failure {
        self.is_deferred = true;
        Failure::deferred()
    }

    /// If other tasks wait for this thread, discards the run, and has it repeated on the shard's
    /// own. Fails with [`Failure::deferred`] in that case.
    pub fn require_own_thread(&self) -> Result<(), Failure> {
        if self.scheduling.is_thread_shared() {
            self.scheduling.request_own_thread();
            return Err(Failure::deferred());
        }
        Ok(())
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

    /// Sets the latest time that all shards of a read have stored, in Unix milliseconds. A command
    /// needs no such limit, since it stores its own time.
    pub fn set_durable_clock(&mut self, clock_ms: u64) {
        self.durable_clock_ms = clock_ms;
    }

    /// Whether a value has counted as expired after the durable clock. A later leader could bring
    /// it back, so the read must run again once its time is stored.
    #[inline]
    pub fn relies_on_clock(&self) -> bool {
        self.expiry.latest_ms() > self.durable_clock_ms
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

    /// Sets the seed of the request's random numbers. All its runs must get the same one, before
    /// they draw any.
    #[inline]
    pub fn set_seed(&mut self, seed: Option<Seed>) {
        self.seed = seed;
    }

    /// Returns the request's seed. Without one, each run draws other numbers.
    #[inline]
    pub fn seed(&self) -> Option<Seed> {
        self.seed
    }

    /// Returns a generator whose numbers this run has not drawn yet. Each run of the request gets
    /// the same generators, in the same order.
    #[inline]
    pub fn next_generator(&self, source: Source) -> Generator {
        let count = &self.generator_counts[source as usize];
        let index = count.get();
        count.set(index + 1);
        Generator::new(self.seed, source, index)
    }

    /// Returns the time of an earlier run, in Unix milliseconds, if users' code must see that one
    /// again: see [`Settling`](crate::transactions::Settling).
    #[inline]
    pub fn fixed_time_ms(&self) -> Option<u64> {
        self.fixed_time_ms
            .or_else(|| self.isolation?.fixed_time_ms())
    }

    /// Makes all clocks that users' code can read stand still at this time, in Unix milliseconds.
    pub fn fix_time(&mut self, time_ms: u64) {
        self.fixed_time_ms = Some(time_ms);
    }

    /// Returns the time that users' code sees, in Unix milliseconds. Expiry never uses it, since it
    /// may be earlier than [`now_ms`](Self::now_ms). Whoever shows it to such code must call
    /// [`note_time_read`](Self::note_time_read).
    #[inline]
    pub fn request_time_ms(&self) -> u64 {
        self.fixed_time_ms().unwrap_or(self.head.clock_ms)
    }

    /// Returns the [request's time](Self::request_time_ms) in Unix microseconds, and notes that it
    /// was read. Unless the time is fixed, the result is above all earlier ones that the head has
    /// recorded.
    pub fn next_time_us(&mut self) -> u64 {
        self.note_time_read();
        let start_us = self.request_time_ms().saturating_mul(1000);

        let time_us = if self.fixed_time_ms().is_some() {
            // Each run must see the same times, whatever other commands have seen in between.
            let earlier_reads = self.fixed_time_reads;
            self.fixed_time_reads = earlier_reads.saturating_add(1);
            start_us.saturating_add(earlier_reads.into())
        } else {
            let measured_us = start_us.saturating_add(self.microseconds_since(start_us));
            measured_us.max(self.head.shown_time_us.saturating_add(1))
        };

        self.head.shown_time_us = self.head.shown_time_us.max(time_us);
        time_us
    }

    /// Returns how far the node's clock is into the millisecond that begins at `start_us`.
    fn microseconds_since(&self, start_us: u64) -> u64 {
        match self.scheduling.node_time_us() {
            // A run across shards may have to be repeated with its time, which is only remembered
            // in milliseconds.
            Some(node_us) if !self.is_across_shards() => {
                node_us.saturating_sub(start_us).min(MEASURED_US_MAX)
            }
            _ => 0,
        }
    }

    /// Notes that users' code has read the time. That discards a run across shards whose clocks are
    /// too far apart.
    #[inline]
    pub fn note_time_read(&self) {
        self.note_time_dependence();
        if let Some(isolation) = self.isolation {
            isolation.note_time_read();
        }
    }

    /// Notes that users' code has got something that changes as time passes, such as a TTL.
    #[inline]
    pub fn note_time_dependence(&self) {
        self.depends_on_time.set(true);
    }

    /// Whether users' code may give another result later, even if no data changes.
    pub fn depends_on_time(&self) -> bool {
        self.depends_on_time.get()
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
        if read_bytes > limit_bytes {
            return Err(Failure::too_large(
                Reason::ResultTooLarge,
                "the data that the request reads",
                read_bytes,
                limit_bytes,
            ));
        }
        Ok(())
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

    /// Returns the key's value, or `None` if it is missing or expired. Fails with `WRONG_TYPE` if
    /// it is a collection.
    pub fn get(&self, key: &[u8]) -> Result<Option<Value>, Failure> {
        match self.get_any(key)? {
            Some(value) => Ok(Some(value.into_string()?)),
            None => Ok(None),
        }
    }

    /// Like [`get`](Self::get), but also returns a collection.
    pub fn get_any(&self, key: &[u8]) -> Result<Option<Value>, Failure> {
        Ok(self.stored(key)?.filter(|value| self.is_live(value)))
    }

    /// Stores a value and returns its version. If `expires_at_ms` is 0, the value never expires.
    /// Fails with `KEY_EMPTY`, `KEY_TOO_LARGE`, `VALUE_TOO_LARGE` or `WRITE_SET_TOO_LARGE`.
    pub fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        expires_at_ms: u64,
        flags: u32,
    ) -> Result<u64, Failure> {
        let value = Value {
            value,
            expires_at_ms,
            flags,
            ..Value::default()
        };
        self.put_any(key, value)
    }

    /// Like [`put`](Self::put), but also stores a collection. Ignores the value's own version.
    pub fn put_any(&mut self, key: Bytes, value: Value) -> Result<u64, Failure> {
        let replaced = if self.must_read_before_put(&key) {
            self.stored(&key)?
        } else {
            None
        };
        self.put_over(replaced.as_ref(), key, value)
    }

    /// Whether a put must read the value that it replaces, to clean up after it.
    #[inline]
    fn must_read_before_put(&self, key: &[u8]) -> bool {
        if !self.head.has_dependent_entries() {
            return false;
        }

        // The shard that owns a remote key cleans up after its stored value by itself. It cannot do
        // so for a value that this transaction has written earlier, and now replaces.
        !self.is_remote(Table::Data, key) || self.writes.get(Table::Data, key).is_some()
    }

    /// Removes a key. Returns its value, or `None` if it was missing or expired.
    pub fn delete(&mut self, key: &[u8]) -> Result<Option<Value>, Failure> {
        let previous = self.get_any(key)?;
        if let Some(previous) = &previous {
            self.remove_value(Bytes::copy_from_slice(key), previous)?;
        }
        Ok(previous)
    }

    /// Visits the keys with `start <= key < end` in byte order, until `visit` returns `Break`.
    /// Without an `end`, visits all later keys.
    ///
    /// A key that has expired, or that a split has given to another shard, is visited without a
    /// value. There may be millions of those in a row, so the caller must be able to stop among
    /// them.
    pub fn scan(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut impl FnMut(&[u8], Option<Value>) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        self.scan_within(Direction::Ascending, Reach::Cluster, start, end, visit)
    }

    /// Like [`scan`](Self::scan), but only asks other shards, and waits for locks, as far as
    /// `reach` requires.
    pub fn scan_within(
        &self,
        direction: Direction,
        reach: Reach<'_>,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut impl FnMut(&[u8], Option<Value>) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let within = self.isolation.map(|view| Within { view, reach });
        let view: &dyn View = match &within {
            Some(within) => within,
            None => self.view,
        };

        // An isolated view deals with the keys that a split has given away: if it has no value for
        // one, it visits the key with an empty one. Otherwise, each key's slot must be checked.
        let slots_to_check = match self.head.own_slots {
            Some(own_slots) if within.is_none() => Some(own_slots),
            _ => None,
        };

        let mut outcome = Ok(());
        let mut visit_stored = |key: &[u8], stored: &[u8]| {
            let is_leftover = stored.is_empty()
                || slots_to_check.is_some_and(|slots| !slots.range().has_key(key));
            if is_leftover {
                return visit(key, None);
            }
            match self.decode_if_live(stored) {
                Ok(value) => visit(key, value),
                Err(failure) => {
                    outcome = Err(failure);
                    ControlFlow::Break(())
                }
            }
        };
        self.writes
            .scan_over(view, direction, Table::Data, start, end, &mut visit_stored)?;
        outcome
    }

    /// Decodes a stored value. If it has expired, decodes only its header, and returns `None`.
    fn decode_if_live(&self, stored: &[u8]) -> Result<Option<Value>, Failure> {
        let header = decode_header(stored)?;
        if self.expiry.has_passed(header.expires_at_ms) {
            return Ok(None);
        }
        Ok(Some(decode_value(stored)?))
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
            let value = match stored {
                Some(stored) => Some(decode_value(stored.clone())?),
                None => None,
            };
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

    /// Returns the expiry of a value that is written now with this time to live; 0 if it never
    /// expires. If the sum overflows, returns the largest possible time, so that the value
    /// practically never expires.
    pub(crate) fn expiry_after(&self, ttl_ms: u64) -> u64 {
        if ttl_ms == 0 {
            0
        } else {
            self.head.clock_ms.saturating_add(ttl_ms)
        }
    }

    /// Visits a table's pairs from `start` on, like [`View::scan_with_erased`].
    pub(crate) fn scan_with_erased(
        &self,
        table: Table,
        start: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), Failure> {
        let view = WithErased(self.view);
        Ok(self
            .writes
            .scan_over(&view, Direction::Ascending, table, start, None, visit)?)
    }

    /// Returns the key's value even if it has expired.
    pub(crate) fn stored(&self, key: &[u8]) -> Result<Option<Value>, Failure> {
        let Some(stored) = self.read(Table::Data, key)? else {
            return Ok(None);
        };
        self.read_bytes.set(self.read_bytes.get() + stored.len());
        Ok(Some(decode_value(stored)?))
    }

    /// Whether a value has not expired. If it has, the [expiry check](Self::expiry) notes that.
    pub(crate) fn is_live(&self, value: &Value) -> bool {
        !self.expiry.has_passed(value.expires_at_ms)
    }

    /// Stores a value in place of `replaced`. The caller must pass the stored value even if it has
    /// expired, since its expiry index entry must be removed.
    pub(crate) fn put_over(
        &mut self,
        replaced: Option<&Value>,
        key: Bytes,
        value: Value,
    ) -> Result<u64, Failure> {
        check_key(&key, &self.limits)?;
        check_value(&value.value, &self.limits)?;
        self.note_change(&key)?;

        let version = self.head.revision + 1;
        let expires_at_ms = value.expires_at_ms;
        let page_set = value.page_set();
        let encoded = encode_value(Value { version, ..value });
        self.write(Table::Data, key.clone(), encoded)?;

        // Nothing can fail from here on, so a refused write uses up no revision.
        self.head.revision = version;
        self.move_dependent_entries(&key, replaced, expires_at_ms, page_set);
        if replaced.is_none() {
            self.write_tag_entry(Table::Data, &key, Some(Bytes::new()));
        }
        Ok(version)
    }

    /// Removes a value that the caller has read.
    pub(crate) fn remove_value(&mut self, key: Bytes, stored: &Value) -> Result<(), Failure> {
        self.note_change(&key)?;
        self.remove(Table::Data, key.clone())?;
        self.move_dependent_entries(&key, Some(stored), 0, 0);
        self.write_tag_entry(Table::Data, &key, None);
        Ok(())
    }

    /// Removes a value in a sweep. Does not check the write-set limit, since a sweep stops before
    /// its write set grows too large.
    pub(crate) fn sweep_value(&mut self, key: Bytes, expired: &Value) {
        self.write_unlimited(Table::Data, key.clone(), None);
        self.move_dependent_entries(&key, Some(expired), 0, 0);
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

    /// Stores or removes a key's entry in the tag index, if the key needs one. Another shard keeps
    /// its own index.
    #[inline]
    pub(crate) fn write_tag_entry(&mut self, table: Table, key: &[u8], entry: Option<Bytes>) {
        if let Some(index_key) = self.tag_index_key(table, key) {
            self.write_unlimited(Table::Objects, index_key, entry);
        }
    }

    #[inline]
    fn tag_index_key(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        if self.head.tag_index == TagIndexState::Unspecified {
            return None;
        }
        tag_keys::index_key_in(table, key).filter(|_| !self.is_remote(table, key))
    }

    /// Lowers the head's time of the next timer for a new entry of the due index, or notes a new
    /// entry of the index of failures.
    fn note_due_time(&mut self, due_at_ms: u64) {
        if due_at_ms == NOT_DUE {
            self.head.has_timer_failures = true;
            return;
        }

        let is_none_due = self.head.next_timer_ms == 0;
        if is_none_due || due_at_ms < self.head.next_timer_ms {
            self.head.next_timer_ms = due_at_ms;
        }
    }

    /// Drops the [`Guard`](crate::Guard) if it covers a key that is about to change.
    pub(crate) fn note_change(&mut self, key: &[u8]) -> Result<(), Failure> {
        let Some(guard) = self.head.guard else {
            return Ok(());
        };
        if guard.slot != routing::slot(key) {
            return Ok(());
        }

        let may_change = guard.creations_only && self.read(Table::Data, key)?.is_some();
        if !may_change {
            self.head.guard = None;
        }
        Ok(())
    }

    /// Drops the [`Guard`](crate::Guard) if it covers the slot of a new database.
    pub fn note_new_database(&mut self, slot: u16) {
        if self.head.guard.is_some_and(|guard| guard.slot == slot) {
            self.head.guard = None;
        }
    }

    /// Allows values and write sets of this size.
    pub(crate) fn raise_limits(&mut self, bytes: usize) {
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

    pub(crate) fn set_admitted(&mut self, admitted: Admitted) {
        self.admitted = Some(admitted);
    }

    pub(crate) fn take_admitted(&mut self) -> Option<Admitted> {
        self.admitted.take()
    }

    /// Updates the entries that depend on a key's value, after `old` was replaced or removed: moves
    /// the key's entry in the expiry index, and retires the old value's pages, so that a sweep
    /// deletes them. `expires_at_ms` and `page_set` are those of the new value; 0 means none.
    #[inline]
    pub(crate) fn move_dependent_entries(
        &mut self,
        key: &Bytes,
        old: Option<&Value>,
        expires_at_ms: u64,
        page_set: u64,
    ) {
        let old_expires_at_ms = old.map_or(0, |old| old.expires_at_ms);
        self.move_expiry(key, old_expires_at_ms, expires_at_ms);

        if page_set != 0 {
            self.head.has_page_sets = true;
        }
        let old_page_set = old.map_or(0, Value::page_set);
        if old_page_set != 0 && old_page_set != page_set {
            let unused = PageSet::new(routing::routing_key(key), old_page_set);
            let record = Bytes::from_static(page_sets::RETIRED);
            self.write_unlimited(Table::Objects, unused.record_key(), Some(record));
        }
    }

    /// Moves a key's entry in the expiry index after its value was written. The time 0 stands for
    /// no entry. Does not check the write-set limit, so that it cannot fail after that write.
    fn move_expiry(&mut self, key: &Bytes, from_ms: u64, to_ms: u64) {
        // Another shard keeps its own index.
        if from_ms == to_ms || self.is_remote(Table::Data, key) {
            return;
        }

        if from_ms != 0 {
            self.write_unlimited(Table::Expiry, expiry_key(from_ms, key), None);
            self.head.expiring_values = self.head.expiring_values.saturating_sub(1);
        }
        if to_ms != 0 {
            self.write_unlimited(Table::Expiry, expiry_key(to_ms, key), Some(Bytes::new()));
            self.head.expiring_values += 1;
        }
    }

    /// Removes a key's entry from the expiry index, and leaves its value alone.
    pub(crate) fn remove_expiry(&mut self, key: &Bytes, expires_at_ms: u64) {
        self.move_expiry(key, expires_at_ms, 0);
    }

    fn write_within_limit(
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
        if let Some(isolation) = self.isolation {
            isolation.check_write(table, &key)?;
        }

        // Values are indexed by the callers, which know whether a key is new.
        let index_key = match table {
            Table::Objects => self.tag_index_key(table, &key),
            _ => None,
        };
        let is_stored = value.is_some();

        let limit_bytes = self.limits.write_set_bytes;
        let written = self.writes.write(table, key, value, limit_bytes);
        written.map_err(|TooLarge { bytes }| {
            Failure::too_large(Reason::WriteSetTooLarge, "write set", bytes, limit_bytes)
        })?;

        if let Some(index_key) = index_key {
            self.write_unlimited(Table::Objects, index_key, is_stored.then(Bytes::new));
        }
        Ok(())
    }
}
