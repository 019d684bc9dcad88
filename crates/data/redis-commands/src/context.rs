//! What a command sees: the keys of one database, as far as its rights and its limit of work reach.

use std::cell::Cell;
use std::cmp::Ordering;

use bytes::Bytes;
use cirrus_kv::{KeyScope, Transaction, Value, check_key};
use cirrus_proto::v1::{RedisWait, ValueType};
use cirrus_proto::{Failure, Reason};

use crate::{Cursors, Error, Kind, Reply, Result, Spec, TimeLimit, fail, names};

/// Looking up a key counts as reading this many bytes, and handling an element as that many.
pub(crate) const KEY_WORK: usize = 256;
pub(crate) const ELEMENT_WORK: usize = 96;

/// This many elements are sorted without a look at the clock.
const FIRST_RUN_ELEMENTS: usize = 256;

/// What the commands of one unit, script or `redis.call` share.
pub struct Context<'a, 'v> {
    pub(crate) tx: &'a mut Transaction<'v>,
    pub(crate) scope: &'a dyn KeyScope,
    /// What the stored keys begin with: a hash tag, or nothing.
    pub prefix: Bytes,
    /// Without a prefix, the hash tag of the messages and functions.
    pub home: Bytes,
    /// Whether replies have their shapes of RESP3.
    pub resp3: bool,
    /// The processor time that scripts have used.
    pub script_time: std::time::Duration,
    /// `None` in a procedure.
    pub(crate) cursors: Option<&'a mut Cursors>,
    /// Set by a blocking command that has found nothing.
    pub(crate) wait: Option<RedisWait>,
    pub(crate) work: Cell<usize>,
    work_max: usize,
    time_limit: Option<&'a dyn TimeLimit>,
}

impl<'a, 'v> Context<'a, 'v> {
    /// Creates a context for the whole keyspace. Work is counted in bytes that are read, each of
    /// which takes about a nanosecond.
    pub fn new(tx: &'a mut Transaction<'v>, scope: &'a dyn KeyScope, work_max: usize) -> Self {
        let prefix = Bytes::new();
        let home = names::FIRST_DATABASE;
        Context {
            tx,
            scope,
            prefix,
            home,
            resp3: false,
            script_time: Default::default(),
            cursors: None,
            wait: None,
            work: Cell::new(0),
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
        self.tx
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
        if let Some(key) = spec
            .keys_of(words)
            .next()
            .filter(|_| spec.kind > Kind::Read)
        {
            self.scope.check_write(&self.stored_key(key))?;
        }
        self.spend(words.len() * ELEMENT_WORK)?;
        run(self, words)
    }

    /// If other tasks wait for this thread, ends the run, and has the executor repeat it on the
    /// shard's own.
    pub(crate) fn require_own_thread(&self) -> Result<()> {
        let scheduling = self.tx.scheduling();
        if scheduling.is_thread_shared() {
            scheduling.request_own_thread();
            return Err(cirrus_kv::deferred().into());
        }
        Ok(())
    }

    /// Counts work.
    ///
    /// # Errors
    /// RESULT_TOO_LARGE once there has been too much; the failure of the [`TimeLimit`].
    pub fn spend(&self, bytes: usize) -> Result<()> {
        self.work.set(self.work.get().saturating_add(bytes));
        if self.work.get() > self.work_max {
            self.require_own_thread()?;
            return Err(Failure::too_large(
                Reason::ResultTooLarge,
                "what the request handles",
                self.work.get(),
                self.work_max,
            )
            .into());
        }
        self.check_time(bytes)
    }

    /// Fails if the time is up. For a step of work that was counted in advance.
    pub(crate) fn check_time(&self, work: usize) -> Result<()> {
        if let Some(Err(failure)) = self.time_limit.map(|time_limit| time_limit.check(work)) {
            self.require_own_thread()?;
            return Err(failure.into());
        }
        Ok(())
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

    /// Returns the stored key with the messages or the functions that belong here.
    pub fn reserved_key(&self, name: &[u8]) -> Bytes {
        names::stored(
            name,
            if self.prefix.is_empty() {
                &self.home
            } else {
                &self.prefix
            },
        )
    }

    pub(crate) fn stored_key(&self, key: &[u8]) -> Bytes {
        names::stored(&self.prefix, key)
    }

    /// Reads a key as it is stored.
    pub(crate) fn read(&self, stored_key: &[u8]) -> Result<Option<Value>> {
        check_key(stored_key, self.tx.limits())?;
        self.scope.check(stored_key)?;
        let value = self.tx.get_any(stored_key)?;
        self.spend(KEY_WORK + value.as_ref().map_or(0, reading_work))?;
        Ok(value)
    }

    /// Writes or removes a key as it is stored.
    pub(crate) fn write(&mut self, stored_key: Bytes, value: Option<Value>) -> Result<()> {
        self.scope.check_write(&stored_key)?;
        let before = self.tx.read_bytes();
        let written = value.as_ref().map_or(0, |value| value.value.len());
        match value {
            Some(value) => _ = self.tx.put_any(stored_key, value)?,
            None => _ = self.tx.delete(&stored_key)?,
        }
        self.spend(KEY_WORK + (written + self.tx.read_bytes() - before) / 4)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.read(&self.stored_key(key))
    }

    pub(crate) fn string(&self, key: &[u8]) -> Result<Option<Value>> {
        match self.get(key)? {
            Some(value) if value.collection.is_some() => Err(Error::WRONG_TYPE),
            value => Ok(value),
        }
    }

    /// Returns a string's bytes. A missing key has none.
    pub(crate) fn bytes(&self, key: &[u8]) -> Result<Bytes> {
        Ok(self.string(key)?.unwrap_or_default().value)
    }

    /// Stores a value, or removes the key if the value has expired.
    pub(crate) fn put(&mut self, key: &[u8], value: Value) -> Result<()> {
        let is_live = !(1..=self.tx.now_ms()).contains(&value.expires_at_ms);
        self.write(self.stored_key(key), is_live.then_some(value))
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool> {
        let exists = self.get(key)?.is_some();
        self.write(self.stored_key(key), None).map(|()| exists)
    }

    /// Notes what a blocking command waits for, and returns its reply in case it does not wait.
    pub(crate) fn block(
        &mut self,
        keys: &[Bytes],
        value_type: ValueType,
        timeout_ms: u64,
    ) -> Reply {
        let keys = keys.iter().map(|key| self.stored_key(key)).collect();
        self.wait = Some(RedisWait {
            keys,
            value_type: value_type.into(),
            timeout_ms,
            command: Bytes::new(),
        });
        Reply::NullArray
    }

    /// Returns an array of pairs, which RESP2 flattens.
    pub(crate) fn pairs(&self, pairs: Vec<[Reply; 2]>) -> Reply {
        if self.resp3 {
            Reply::array(pairs.into_iter().map(Reply::array))
        } else {
            Reply::Array(pairs.into_flattened())
        }
    }
}

/// A collection's root is read with its key, and counts like any other page.
pub(crate) fn reading_work(value: &Value) -> usize {
    value.value.len()
        + value
            .collection
            .as_ref()
            .map_or(0, |collection| collection.root.len() / 4)
}
