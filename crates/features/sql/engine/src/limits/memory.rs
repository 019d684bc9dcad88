//! Limits SQLite's memory.
//!
//! SQLite's own memory limits apply to the whole process. If one request reached them, requests to
//! other shards would fail, too. Therefore this module counts each thread's allocations and frees.
//! If a running request exceeds its allowance, the allocation fails, and SQLite cancels the
//! statement, as it does when the machine is out of memory.
//!
//! The same mechanism ends a request whose time is up: it loses its allowance.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use rusqlite::ffi;

use crate::limits::depth;
use crate::sqlite::running::must_stop;

/// An allocation of this size, and every so many smaller ones, asks whether the request must end.
/// This stops work that SQLite does without running instructions: compiling, and the insides of
/// functions and virtual tables. These may read megabytes between two small allocations.
const CHECKED_BYTES: c_int = 16 * 1024;
const ALLOCATIONS_BETWEEN_CHECKS: u32 = 32;

/// Size of one slot in a connection's buffer for small, short-lived objects. With SQLite's default
/// of 48 KB, the buffer would take half the memory of a tiny open database. A quarter of that is
/// just as fast for typical requests.
const LOOKASIDE_BYTES: c_int = 1200;
const LOOKASIDE_SLOTS: c_int = 10;

thread_local! {
    /// Bytes allocated minus bytes freed on this thread.
    static NET: Cell<i64> = const { Cell::new(0) };
    /// The limit on `NET`.
    static LIMIT: Cell<i64> = const { Cell::new(i64::MAX) };
    static ALLOCATIONS: Cell<u32> = const { Cell::new(0) };
}

/// A part of the total of SQLite's allocations, in a cache line of its own.
#[repr(align(64))]
struct Stripe(AtomicI64);

const STRIPES: usize = 64;
/// The allocator gives each thread pages of at least this size. So threads seldom share a stripe,
/// if an allocation's page chooses it.
const ALLOCATOR_PAGE_BYTES: usize = 64 * 1024;

static TOTAL: [Stripe; STRIPES] = [const { Stripe(AtomicI64::new(0)) }; STRIPES];

/// Returns the memory that SQLite holds in this process.
pub fn allocated_bytes() -> u64 {
    let total: i64 = TOTAL.iter().map(|stripe| stripe.0.load(Relaxed)).sum();
    total.max(0).cast_unsigned()
}

/// Counts the change of an allocation's size, for this thread and for the process.
#[inline]
fn count_change(allocation: *mut c_void, bytes: c_int) {
    let bytes = i64::from(bytes);
    NET.set(NET.get() + bytes);
    let Stripe(part) = &TOTAL[(allocation.addr() / ALLOCATOR_PAGE_BYTES) % STRIPES];
    part.fetch_add(bytes, Relaxed);
}

/// Limits how much SQLite may allocate on this thread. Dropping it ends the limit.
pub(crate) struct Allowance {
    began: i64,
    outer_limit: i64,
}

impl Allowance {
    /// Allows this many more bytes. With `usize::MAX`, no allocation fails, even if the request's
    /// time is up.
    pub(crate) fn begin(bytes: usize) -> Allowance {
        // Resetting the counter makes a request check its budget at the same allocations in each
        // run, which deterministic simulations need.
        ALLOCATIONS.set(0);

        let began = NET.get();
        let limit = i64::try_from(bytes).map_or(i64::MAX, |bytes| began.saturating_add(bytes));
        Allowance {
            began,
            outer_limit: LIMIT.replace(limit),
        }
    }

    /// Returns the bytes allocated minus the bytes freed since `begin`.
    pub(crate) fn held(&self) -> i64 {
        NET.get() - self.began
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        LIMIT.set(self.outer_limit);
    }
}

/// Ends the allowances of a thread whose work was aborted.
pub(crate) fn reset_after_abort() {
    LIMIT.set(i64::MAX);
}

/// Memory outside SQLite that counts towards this thread's allowance, until this value is dropped.
#[derive(Default)]
pub(crate) struct Reserved {
    bytes: i64,
}

impl Reserved {
    /// Returns false if the allowance does not have that many bytes left.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let fits = NET.get().saturating_add(bytes) <= LIMIT.get();
        if fits {
            NET.set(NET.get() + bytes);
            self.bytes += bytes;
        }
        fits
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        NET.set(NET.get() - self.bytes);
    }
}

/// SQLite's own allocator, which still does the actual work.
struct Inner {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static INNER: OnceLock<Inner> = OnceLock::new();

/// Wraps SQLite's allocator to count allocations. Must be called once, before the process first
/// uses SQLite.
#[allow(unsafe_code)]
pub(crate) fn install() -> Result<(), c_int> {
    let mut methods = ffi::sqlite3_mem_methods {
        xMalloc: None,
        xFree: None,
        xRealloc: None,
        xSize: None,
        xRoundup: None,
        xInit: None,
        xShutdown: None,
        pAppData: std::ptr::null_mut(),
    };
    // SAFETY: the option takes a pointer to a structure that it fills.
    succeeded(unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut methods) })?;
    let (Some(malloc), Some(free), Some(realloc), Some(size)) = (
        methods.xMalloc,
        methods.xFree,
        methods.xRealloc,
        methods.xSize,
    ) else {
        return Err(ffi::SQLITE_INTERNAL);
    };
    let inner = Inner {
        malloc,
        free,
        realloc,
        size,
    };
    INNER.set(inner).map_err(|_| ffi::SQLITE_MISUSE)?;

    methods.xMalloc = Some(counted_malloc);
    methods.xFree = Some(counted_free);
    methods.xRealloc = Some(counted_realloc);
    // SAFETY: the option takes a pointer to a structure that it copies; its functions are static,
    // and behave like SQLite's own, which they call.
    succeeded(unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw mut methods) })?;

    // Switch off SQLite's own statistics, since each allocation would otherwise take a lock that
    // all threads share.
    // SAFETY: the option takes an integer.
    succeeded(unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0 as c_int) })?;
    // SAFETY: the option takes two integers.
    succeeded(unsafe {
        ffi::sqlite3_config(
            ffi::SQLITE_CONFIG_LOOKASIDE,
            LOOKASIDE_BYTES,
            LOOKASIDE_SLOTS,
        )
    })
}

fn succeeded(code: c_int) -> Result<(), c_int> {
    if code == ffi::SQLITE_OK {
        Ok(())
    } else {
        Err(code)
    }
}

fn inner() -> &'static Inner {
    INNER
        .get()
        .expect("the counting functions are known to SQLite only once this is set")
}

/// Whether SQLite may allocate this many more bytes. Once an allocation has failed because the
/// request must end, all later ones fail, too, since SQLite goes on after some failures.
fn allows(bytes: c_int) -> bool {
    cirrus_guarded_stack::safepoint();
    let count = ALLOCATIONS.get().wrapping_add(1);
    ALLOCATIONS.set(count);

    let limit = LIMIT.get();
    if NET.get().saturating_add(i64::from(bytes)) > limit {
        return false;
    }
    let is_unlimited = limit == i64::MAX;
    if is_unlimited {
        return true;
    }

    let is_large = bytes >= CHECKED_BYTES;
    let is_routine_check = count.is_multiple_of(ALLOCATIONS_BETWEEN_CHECKS);
    let is_checked = is_large || is_routine_check || depth::is_exceeded();
    if is_checked && must_stop() {
        LIMIT.set(i64::MIN);
        return false;
    }
    true
}

/// SAFETY: SQLite calls these three functions under the same conditions as those of its own
/// allocator.
#[allow(unsafe_code)]
unsafe extern "C" fn counted_malloc(bytes: c_int) -> *mut c_void {
    if !allows(bytes) {
        return std::ptr::null_mut();
    }
    // SAFETY: see above.
    let allocated = unsafe { (inner().malloc)(bytes) };
    if !allocated.is_null() {
        // SAFETY: the memory was just allocated.
        count_change(allocated, unsafe { (inner().size)(allocated) });
    }
    allocated
}

#[allow(unsafe_code)]
unsafe extern "C" fn counted_free(allocated: *mut c_void) {
    if allocated.is_null() {
        return;
    }
    // SAFETY: see above. The size is read before the memory is freed.
    unsafe {
        count_change(allocated, -(inner().size)(allocated));
        (inner().free)(allocated);
    }
}

#[allow(unsafe_code)]
unsafe extern "C" fn counted_realloc(allocated: *mut c_void, bytes: c_int) -> *mut c_void {
    // SAFETY: see above.
    let before = unsafe { (inner().size)(allocated) };
    if bytes > before && !allows(bytes - before) {
        return std::ptr::null_mut();
    }
    // SAFETY: see above.
    let moved = unsafe { (inner().realloc)(allocated, bytes) };
    if !moved.is_null() {
        // SAFETY: the memory was just allocated.
        count_change(moved, unsafe { (inner().size)(moved) } - before);
    }
    moved
}
