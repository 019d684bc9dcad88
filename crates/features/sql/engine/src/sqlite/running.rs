//! Gives SQLite's callbacks access to the request that is running on this thread.
//!
//! SQLite calls back to read pages, to ask whether to continue and whether an action is allowed,
//! and to get the current time and random numbers. The answers depend on the request, but a
//! connection is used for many requests. The callbacks therefore have no state: they find the
//! request here, for exactly as long as it runs.

use std::cell::{Cell, RefCell};
use std::ptr;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Transaction, View};
use cirrus_platform::chance::{Generator, Source};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredDatabase, Table};
use rand::Rng as _;

use crate::DatabaseId;
use crate::limits::budget::Budget;
use crate::limits::spent::Spent;
use crate::request::NEVER_KILLED;
use crate::sqlite::authorizer::Authorizer;
use crate::sqlite::file::File;
use crate::storage::keys::{page_key, page_prefix};

/// How many pages of a database that is only on a slow disk are prefetched before SQLite runs.
const READ_AHEAD_PAGES: u32 = 32;

/// A source of stored databases.
pub(crate) trait Reads {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure>;

    /// Returns the generator for the next request. Only one that may run again needs a seed.
    fn next_generator(&self) -> Generator {
        Generator::default()
    }

    /// Notes that a statement has read the time, for a request across shards or a live query.
    fn note_time_read(&self) {}

    /// Must be called before SQLite reads a database. Fails if the command is deferred until the
    /// first pages are in memory. Otherwise, the rest of its run waits for the disk.
    fn read_ahead(&self, _: &DatabaseId, _: &StoredDatabase) -> Result<(), Failure> {
        Ok(())
    }

    /// Whether the running command has lacked something, and so will run again.
    fn will_run_again(&self) -> bool {
        false
    }

    /// Whether reads see writes of the running command, which may yet be abandoned.
    fn has_own_writes(&self) -> bool {
        false
    }
}

impl Reads for Transaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.read(Table::Objects, key)
    }

    fn next_generator(&self) -> Generator {
        Transaction::next_generator(self, Source::Sql)
    }

    fn note_time_read(&self) {
        Transaction::note_time_read(self);
    }

    fn read_ahead(&self, id: &DatabaseId, entry: &StoredDatabase) -> Result<(), Failure> {
        let scheduling = self.scheduling();
        if !scheduling.may_prefetch() {
            return Ok(());
        }

        if entry.page_count > 0 {
            let prefix = page_prefix(id, entry.page_set);
            let start = page_key(&prefix, 1);
            let end = page_key(&prefix, 1 + READ_AHEAD_PAGES);
            scheduling.read_ahead(Table::Objects, &start, &end)?;
        }
        // A read that fails within SQLite would cost the connection.
        scheduling.forbid_prefetches();
        Ok(())
    }

    fn will_run_again(&self) -> bool {
        self.is_discarded()
    }

    fn has_own_writes(&self) -> bool {
        self.write_set_bytes() > 0
    }
}

/// A shard's committed data, without a transaction.
pub(crate) struct Committed<'a>(pub(crate) &'a dyn View);

impl Reads for Committed<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        Ok(self.0.get(Table::Objects, key)?)
    }
}

/// Like [`Committed`], and notes whether a statement reads the time.
pub(crate) struct TimeRecorder<'a> {
    pub(crate) committed: Committed<'a>,
    pub(crate) has_read_time: Cell<bool>,
}

impl Reads for TimeRecorder<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.committed.get(key)
    }

    fn note_time_read(&self) {
        self.has_read_time.set(true);
    }
}

/// What SQLite's callbacks need to know about the running request.
pub(crate) struct Running<'a> {
    pub(crate) reads: &'a dyn Reads,
    pub(crate) file: RefCell<File>,
    pub(crate) budget: Budget<'a>,
    pub(crate) authorizer: Authorizer,
    /// The time that `datetime('now')` returns, in Unix milliseconds.
    pub(crate) now_ms: u64,
    /// What `random()`, `randomblob()` and random rowids draw from.
    pub(crate) generator: RefCell<Generator>,
    /// True until a statement reads the time, or draws a random number.
    pub(crate) is_deterministic: Cell<bool>,
    /// Resources used so far. They count even if the request fails.
    pub(crate) spent: Cell<Spent>,
}

impl<'a> Running<'a> {
    /// Describes a request for a file that belongs to no shard, such as an import. Its time begins
    /// now, and it cannot be killed.
    pub(crate) fn without_shard(image: Vec<u8>, cpu_ms: u64) -> Running<'a> {
        Running {
            reads: &Nothing,
            file: File::Image(image).into(),
            budget: Budget::new(Duration::from_millis(cpu_ms), &NEVER_KILLED),
            authorizer: Authorizer::default(),
            now_ms: 0,
            generator: RefCell::default(),
            is_deterministic: Cell::new(true),
            spent: Cell::default(),
        }
    }

    /// Returns the time for a statement that asks for it, in Unix milliseconds.
    pub(crate) fn read_time_ms(&self) -> u64 {
        self.reads.note_time_read();
        self.is_deterministic.set(false);
        self.now_ms
    }

    /// Fills `bytes` for a statement that asks for random ones.
    pub(crate) fn draw(&self, bytes: &mut [u8]) {
        self.is_deterministic.set(false);
        self.generator.borrow_mut().fill_bytes(bytes);
    }
}

/// A source without databases.
struct Nothing;

impl Reads for Nothing {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Failure> {
        Ok(None)
    }
}

thread_local! {
    /// Points to the [`Running`] of the innermost [`run`].
    static RUNNING: Cell<*const ()> = const { Cell::new(ptr::null()) };
}

/// Restores the pointer when a run ends, also by a panic.
struct Outer(*const ());

impl Drop for Outer {
    fn drop(&mut self) {
        RUNNING.set(self.0);
    }
}

/// Runs `work` on the large stack. Until it returns, SQLite's callbacks have access to the request.
pub(crate) fn run<R>(running: &Running<'_>, work: impl FnOnce() -> R) -> R {
    let _outer = Outer(RUNNING.replace(ptr::from_ref(running).cast()));
    cirrus_guarded_stack::run(work)
}

/// Ends the runs of a thread whose work was aborted.
pub(crate) fn reset_after_abort() {
    RUNNING.set(ptr::null());
}

/// Calls `question` with the request that is running on this thread. Returns `None` if there is
/// none, for example while a connection is being closed.
#[allow(unsafe_code)]
pub(crate) fn ask<R>(question: impl FnOnce(&Running<'_>) -> R) -> Option<R> {
    // SAFETY: the pointer is only set while `run` borrows the request, and the type of `question`
    // lets no reference escape.
    let running = unsafe { RUNNING.get().cast::<Running<'_>>().as_ref() };
    running.map(question)
}

/// Whether the request that is running on this thread must end.
pub(crate) fn must_stop() -> bool {
    ask(|running| running.budget.is_exhausted()).unwrap_or(false)
}
