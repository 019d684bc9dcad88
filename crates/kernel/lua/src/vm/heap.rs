//! Measures how much memory a call uses on the Lua heap, and decides when to collect garbage.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use mlua::{Lua, ffi};

/// The garbage collector is off until a call has allocated this many bytes, or a quarter of its
/// limit if that is less. Most calls allocate only a few kilobytes, which are not worth a
/// collection, since it scans every object on the heap.
const GC_SLEEP_BYTES: usize = 1024 * 1024;

/// The heap is measured again whenever its objects have grown or shrunk by this many bytes.
const WATCH_STEP_BYTES: usize = 4096;

/// A size that the heap never exceeds.
const NEVER: usize = usize::MAX;

/// The sum of all heaps' `reported_bytes`.
static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns the size of the heaps of all virtual machines in this process, including garbage.
pub fn lua_heap_bytes() -> usize {
    TOTAL_BYTES.load(Relaxed)
}

/// Measurements of a virtual machine's heap during a call.
pub(crate) struct Heap {
    /// The heap's size at which the garbage collector starts, in bytes. [`NEVER`] if it need not be
    /// started.
    collect_at: AtomicUsize,
    /// The heap's largest size since the call began, in bytes.
    peak: AtomicUsize,
    /// The heap's size when the call began, in bytes.
    initial_bytes: AtomicUsize,
    /// The size of all objects when the call began, in bytes.
    initial_object_bytes: AtomicUsize,
    /// The size of all objects when the heap was last measured, in bytes.
    watched_object_bytes: AtomicUsize,
    /// This heap's part of [`TOTAL_BYTES`].
    reported_bytes: AtomicUsize,
}

impl Heap {
    pub(crate) fn new() -> Self {
        let zero = || AtomicUsize::new(0);
        Heap {
            collect_at: AtomicUsize::new(NEVER),
            peak: zero(),
            initial_bytes: zero(),
            initial_object_bytes: zero(),
            watched_object_bytes: zero(),
            reported_bytes: zero(),
        }
    }

    /// Begins to measure a call. Returns the heap's size, in bytes.
    pub(crate) fn begin(&self, lua: &Lua, call_memory_bytes: usize) -> usize {
        let used = lua.used_memory();
        self.report(used);
        let collect_at = used + uncollected_bytes_max(call_memory_bytes);

        self.collect_at.store(collect_at, Relaxed);
        self.peak.store(used, Relaxed);
        self.initial_bytes.store(used, Relaxed);

        let object_bytes = object_bytes(lua);
        self.initial_object_bytes.store(object_bytes, Relaxed);
        self.watched_object_bytes.store(object_bytes, Relaxed);
        used
    }

    /// Counts the heap with this size in [`lua_heap_bytes`].
    pub(crate) fn report(&self, bytes: usize) {
        // The heap grows by pages, so most calls need not touch the total, which all threads share.
        let before = self.reported_bytes.load(Relaxed);
        if bytes != before {
            self.reported_bytes.store(bytes, Relaxed);
            // The addition wraps around too, so it subtracts if the heap has shrunk.
            TOTAL_BYTES.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }

    /// Counts bytes that were on the heap already as if the call had just allocated them.
    pub(crate) fn charge(&self, bytes: usize) {
        for size in [
            &self.collect_at,
            &self.initial_bytes,
            &self.initial_object_bytes,
        ] {
            size.store(size.load(Relaxed).saturating_sub(bytes), Relaxed);
        }
    }

    /// Whether [`Self::watch`] is due, now that all objects have this size, in bytes. No clock has
    /// a say in this, so that the collector starts at the same point in each run of a call.
    #[inline]
    pub(crate) fn needs_watching(&self, object_bytes: usize) -> bool {
        object_bytes.abs_diff(self.watched_object_bytes.load(Relaxed)) >= WATCH_STEP_BYTES
    }

    /// Records the heap's size during the call, and starts the garbage collector if the heap has
    /// grown enough.
    pub(crate) fn watch(&self, lua: &Lua) {
        self.watched_object_bytes.store(object_bytes(lua), Relaxed);

        let used = lua.used_memory();
        self.report(used);
        if used > self.peak.load(Relaxed) {
            self.peak.store(used, Relaxed);
        }
        if used > self.collect_at.load(Relaxed) {
            self.collect_at.store(NEVER, Relaxed);
            lua.gc_restart();
        }
    }

    /// Returns how much the call has allocated so far, including garbage, in bytes.
    pub(crate) fn taken(&self, lua: &Lua) -> usize {
        let initial_object_bytes = self.initial_object_bytes.load(Relaxed);
        let object_growth = object_bytes(lua).saturating_sub(initial_object_bytes);
        if !lua.gc_is_running() {
            return object_growth;
        }

        // The size of the objects no longer includes collected garbage, so use the heap's peak as
        // well.
        let initial_bytes = self.initial_bytes.load(Relaxed);
        let heap_growth = self.peak.load(Relaxed).saturating_sub(initial_bytes);
        object_growth.max(heap_growth)
    }
}

impl Drop for Heap {
    fn drop(&mut self) {
        self.report(0);
    }
}

/// Returns how many bytes a call with this limit allocates before the garbage collector starts.
pub(crate) fn uncollected_bytes_max(call_memory_bytes: usize) -> usize {
    GC_SLEEP_BYTES.min(call_memory_bytes / 4)
}

/// Returns the total size of all objects. Unlike the heap's own size, it grows with every object:
/// the heap does not grow while its pages have free space for small objects.
fn object_bytes(lua: &Lua) -> usize {
    lua.exec_raw_lua(|raw| {
        // SAFETY: `lua` is borrowed, so the state is alive, and this only reads a counter. A
        // negative category means all categories.
        #[allow(unsafe_code)]
        unsafe {
            ffi::lua_totalbytes(raw.state(), -1)
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn small_objects_count_even_where_no_page_is_added() {
        let lua = Lua::new();
        lua.gc_stop();
        let heap = Heap::new();
        let make = lua
            .load("local t = {} for i = 1, 10 do t[i] = {i} end")
            .into_function()
            .unwrap();
        for _ in 0..20 {
            heap.begin(&lua, 1 << 20);
            make.call::<()>(()).unwrap();
            let taken = heap.taken(&lua);
            assert!((200..4000).contains(&taken), "{taken} bytes");
        }
    }
}
