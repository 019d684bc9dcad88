//! What a command sees: the keys of one database, as far as its rights and its limit of work reach.
//!
//! A *key* is what a client names, such as `k`. Its *stored key* begins with the database's prefix,
//! as in `{db0}k`. Only the methods and parameters that say "stored" take the latter.

use std::cell::Cell;
use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{KeyScope, Transaction, Value, check_key};
use cirrus_platform::chance::{Generator, Source};
use cirrus_proto::internal::v1::RedisAudience;
use cirrus_proto::v1::{RedisWait, ValueType};
use cirrus_proto::{Failure, Reason};

use crate::blocked::Tracker;
use crate::large::StreamedRange;
use crate::unit_scripts::UnitScripts;
use crate::{Cursors, Error, Kind, Reply, Result, Spec, TimeLimit, fail, names};

/// Looking up a key counts as reading this many bytes.
pub(crate) const KEY_WORK: usize = 256;
/// Handling an element counts as reading this many bytes.
pub(crate) const ELEMENT_WORK: usize = 96;

/// This many elements are sorted without a look at the clock.
const FIRST_RUN_ELEMENTS: usize = 256;

/// What the commands of one unit, script or `redis.call` share.
pub struct Context<'a, 'v> {
    pub(crate) transaction: &'a mut Transaction<'v>,
    pub(crate) scope: &'a dyn KeyScope,
    /// What the stored keys begin with: a hash tag, or nothing.
    pub prefix: Bytes,
    /// Without a prefix, the hash tag of the messages and functions.
    pub home: Bytes,
    /// Whether replies have their shapes of RESP3.
    pub resp3: bool,
    /// The processor time that scripts have used.
    pub script_time: Duration,
    /// `None` in a procedure.
    pub(crate) cursors: Option<&'a mut Cursors>,
    /// `None` unless the commands come from the port for Redis's clients, and may publish.
    pub(crate) audience: Option<&'a RedisAudience>,
    /// How many of its unit's commands have begun, not counting those within scripts.
    pub(crate) begun_commands: u32,
    /// `None` until the unit compiles or flushes scripts.
    pub(crate) unit_scripts: Option<Box<UnitScripts>>,
    /// The caller's `stream-node-max-entries`, or 0 for the default.
    pub(crate) stream_block_entries: u32,
    /// Set by a blocking command that has found nothing.
    pub(crate) wait: Option<RedisWait>,
    /// Whether this is a [large unit](crate::large). Its work then only counts while it holds
    /// memory, and it overwrites no stored page.
    pub(crate) is_large: bool,
    /// Whether the command's reply goes to the client as it is, and may be streamed.
    pub(crate) may_stream: bool,
    /// Set by a command that streams its reply.
    pub(crate) streamed: Option<Box<StreamedRange>>,
    /// `None` in a procedure, and while no client is blocked.
    pub(crate) tracker: Option<Tracker<'a>>,
    work_spent: Cell<usize>,
    work_max: usize,
    time_limit: Option<&'a dyn TimeLimit>,
}

impl<'a, 'v> Context<'a, 'v> {
    /// Creates a context for the whole keyspace. Work is counted in bytes that are read, each of
    /// which takes about a nanosecond.
    pub fn new(
        transaction: &'a mut Transaction<'v>,
        scope: &'a dyn KeyScope,
        work_max: usize,
    ) -> Self {
        Context {
            transaction,
            scope,
            prefix: Bytes::new(),
            home: names::FIRST_DATABASE,
            resp3: false,
            script_time: Duration::ZERO,
            cursors: None,
            audience: None,
            begun_commands: 0,
            unit_scripts: None,
            stream_block_entries: 0,
            wait: None,
            is_large: false,
            may_stream: false,
            streamed: None,
            tracker: None,
            work_spent: Cell::new(0),
            work_max,
            time_limit: None,
        }
    }

    /// Makes commands stop when their time is up.
    #[must_use]
    pub fn with_time_limit(self, time_limit: &'a dyn TimeLimit) -> Self {
        Context {
            time_limit: Some(time_limit),
            ..self
        }
    }

    /// Returns the transaction.
    pub fn transaction(&self) -> &Transaction<'v> {
        self.transaction
    }

    /// Returns the shard's time, by which values expire, in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.transaction.now_ms()
    }

    /// Returns the time for streams, in Unix milliseconds. A script may make keys from it, so it
    /// can be that of an earlier run.
    pub(crate) fn request_time_ms(&self) -> u64 {
        self.transaction.note_time_read();
        self.transaction.request_time_ms()
    }

    /// Returns the generator for one command's random choices.
    pub(crate) fn next_generator(&self) -> Generator {
        self.transaction.next_generator(Source::Redis)
    }

    /// Runs a command, whose row [`find`](crate::table::find) has returned. A blocking one answers
    /// at once.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn call(&mut self, spec: &Spec, words: &[Bytes]) -> Result<Reply> {
        let Some(run) = spec.run else {
            return fail("This Redis command is not allowed from script");
        };

        // A command that may write needs that right for its first key, even if it changes nothing.
        let may_write = matches!(spec.kind, Kind::Free | Kind::Write);
        if may_write && let Some(first_key) = spec.keys_of(words).next() {
            self.scope.check_write(&self.stored_key(first_key))?;
        }

        let work_before = self.work_spent();
        self.spend(words.len() * ELEMENT_WORK)?;
        if let Some(tracker) = &mut self.tracker {
            tracker.begin_command(spec, words, &self.prefix);
        }
        let outcome = run(self, words);
        self.release_work(work_before);
        outcome
    }

    /// Notes what a blocking command waits for, and returns its reply in case it does not wait.
    pub(crate) fn block(
        &mut self,
        keys: &[Bytes],
        value_type: ValueType,
        timeout_ms: u64,
    ) -> Reply {
        let stored_keys = keys.iter().map(|key| self.stored_key(key)).collect();
        self.wait = Some(RedisWait {
            keys: stored_keys,
            value_type: value_type.into(),
            timeout_ms,
            command: Bytes::new(),
            ticket: 0,
        });
        Reply::NullArray
    }

    /// Returns an array of pairs, which RESP2 flattens.
    pub(crate) fn pairs_reply(&self, pairs: Vec<[Reply; 2]>) -> Reply {
        if self.resp3 {
            Reply::array(pairs.into_iter().map(Reply::array))
        } else {
            Reply::Array(pairs.into_flattened())
        }
    }
}

/// The limits on work, time and size.
impl Context<'_, '_> {
    /// Counts work.
    ///
    /// # Errors
    /// RESULT_TOO_LARGE once there has been too much; the failure of the [`TimeLimit`].
    pub fn spend(&self, bytes: usize) -> Result<()> {
        let work_spent = self.work_spent.get().saturating_add(bytes);
        self.work_spent.set(work_spent);

        if self.is_large {
            self.check_memory()?;
        } else if work_spent > self.work_max {
            // A shared thread has lower limits, so the request may still succeed on its own thread.
            self.transaction.require_own_thread()?;
            let failure = Failure::too_large(
                Reason::ResultTooLarge,
                "the data that the request processes",
                work_spent,
                self.work_max,
            );
            return Err(failure.into());
        }
        self.check_time(bytes)
    }

    /// Like [`Self::spend`], with the same errors, for work that leaves nothing in memory.
    #[inline]
    pub fn spend_time(&self, bytes: usize) -> Result<()> {
        if !self.is_large {
            return self.spend(bytes);
        }
        self.check_memory()?;
        self.check_time(bytes)
    }

    /// Like [`Self::spend_time`], but only a later step can fail for it.
    pub fn note_time_spent(&self, bytes: usize) {
        if !self.is_large {
            self.work_spent.set(self.work_spent().saturating_add(bytes));
        }
    }

    /// Notes that the memory of all work is free again that came after this much was spent.
    #[inline]
    pub(crate) fn release_work(&self, work_spent: usize) {
        if self.is_large {
            self.work_spent.set(work_spent);
        }
    }

    #[cold]
    fn check_memory(&self) -> Result<()> {
        let written_bytes = self.transaction.write_set_memory_bytes();
        let bytes = self.work_spent().saturating_add(written_bytes);
        let field = "the command's memory (limits.redis_memory_bytes)";
        Ok(Failure::check_size(
            Reason::ResultTooLarge,
            field,
            bytes,
            self.work_max,
        )?)
    }

    pub(crate) fn work_spent(&self) -> usize {
        self.work_spent.get()
    }

    /// Reads the clock, which takes a system call. For work that nobody has counted.
    ///
    /// # Errors
    /// If the time is up.
    pub fn check_time_now(&self) -> Result<()> {
        self.check_time(usize::MAX)
    }

    /// Fails if the time is up. For a step of work that was counted in advance.
    pub(crate) fn check_time(&self, work: usize) -> Result<()> {
        if let Some(time_limit) = self.time_limit
            && let Err(failure) = time_limit.check(work)
        {
            self.transaction.require_own_thread()?;
            return Err(failure.into());
        }
        Ok(())
    }

    /// Fails if a value or an element is too large to store. The failure calls it `field`.
    pub(crate) fn check_size(&self, field: &str, bytes: usize) -> Result<()> {
        let limit = self.transaction.limits().value_bytes;
        Ok(Failure::check_size(
            Reason::ValueTooLarge,
            field,
            bytes,
            limit,
        )?)
    }

    /// A stable sort that can be stopped. It sorts ever longer runs, in which the standard library
    /// finds and merges the shorter ones.
    pub(crate) fn sort_by<T>(
        &self,
        elements: &mut [T],
        compare: impl Fn(&T, &T) -> Ordering,
    ) -> Result<()> {
        let mut run_length = FIRST_RUN_ELEMENTS;
        loop {
            for run in elements.chunks_mut(run_length) {
                self.check_time(run.len() * ELEMENT_WORK)?;
                run.sort_by(&compare);
            }
            if run_length >= elements.len() {
                return Ok(());
            }
            run_length *= 2;
        }
    }
}

/// The keys. Each access checks the caller's rights, and counts as work.
impl Context<'_, '_> {
    /// Returns a key as it is stored.
    pub(crate) fn stored_key(&self, key: &[u8]) -> Bytes {
        names::stored(&self.prefix, key)
    }

    /// Returns the stored key with the messages or the functions that belong here.
    pub fn reserved_key(&self, name: &[u8]) -> Bytes {
        let hash_tag = if self.prefix.is_empty() {
            &self.home
        } else {
            &self.prefix
        };
        names::stored(name, hash_tag)
    }

    /// Returns a key's value, of whatever type.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.read_stored(&self.stored_key(key))
    }

    /// Returns a key's value, and fails if that is a collection.
    pub(crate) fn get_string(&self, key: &[u8]) -> Result<Option<Value>> {
        match self.get(key)? {
            Some(value) if value.collection.is_some() => Err(Error::WRONG_TYPE),
            string => Ok(string),
        }
    }

    /// Returns a string's bytes. A missing key has none.
    pub(crate) fn get_bytes(&self, key: &[u8]) -> Result<Bytes> {
        let string = self.get_string(key)?.unwrap_or_default();
        Ok(string.value)
    }

    /// Stores a value, or removes the key if the value has expired.
    pub(crate) fn put(&mut self, key: &[u8], value: Value) -> Result<()> {
        let stored_key = self.stored_key(key);
        let has_expired = value.expires_at_ms != 0 && value.expires_at_ms <= self.now_ms();
        if has_expired {
            self.write_stored(stored_key, None)
        } else {
            self.write_stored(stored_key, Some(value))
        }
    }

    /// Removes a key, and returns whether it existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool> {
        let existed = self.get(key)?.is_some();
        self.write_stored(self.stored_key(key), None)?;
        Ok(existed)
    }

    /// Reads a key as it is stored.
    pub(crate) fn read_stored(&self, stored_key: &[u8]) -> Result<Option<Value>> {
        check_key(stored_key, self.transaction.limits())?;
        self.scope.check(stored_key)?;

        let value = self.transaction.get_any(stored_key)?;
        self.spend(KEY_WORK + value.as_ref().map_or(0, reading_work))?;
        Ok(value)
    }

    /// Writes a key as it is stored. `None` removes it.
    pub(crate) fn write_stored(&mut self, stored_key: Bytes, value: Option<Value>) -> Result<()> {
        self.scope.check_write(&stored_key)?;
        if let Some(tracker) = &mut self.tracker {
            tracker.note_write(self.transaction, &stored_key, value.as_ref())?;
        }

        let read_bytes_before = self.transaction.read_bytes();
        let written_bytes = value.as_ref().map_or(0, |value| value.value.len());
        if let Some(value) = value {
            // What Redis's commands have changed or renamed must outlive memcached's `flush_all`.
            let value = Value {
                is_cache_item: false,
                ..value
            };
            self.transaction.put_any(stored_key, value)?;
        } else {
            self.transaction.delete(&stored_key)?;
        }

        // A write may have to read the value that it replaces.
        let handled_bytes = written_bytes + self.transaction.read_bytes() - read_bytes_before;
        self.spend(KEY_WORK + handled_bytes / 4)
    }
}

/// Returns the work of reading a value. A collection's root is read with its key, and counts like
/// any other page.
pub(crate) fn reading_work(value: &Value) -> usize {
    let root_bytes = match &value.collection {
        Some(collection) => collection.root.len(),
        None => 0,
    };
    value.value.len() + root_bytes / 4
}
