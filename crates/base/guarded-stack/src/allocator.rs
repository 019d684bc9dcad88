//! Lets stalled work be aborted just before an allocation, instead of in the middle of one.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};

use crate::supervision::safepoint;

/// A global allocator that has a [`safepoint`] before each allocation.
pub struct SafepointAllocator<A>(pub A);

// SAFETY: each method passes its arguments on to the inner allocator, and a safepoint does not
// unwind.
unsafe impl<A: GlobalAlloc> GlobalAlloc for SafepointAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        safepoint();
        // SAFETY: see above.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        safepoint();
        // SAFETY: see above.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, allocated: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        safepoint();
        // SAFETY: see above.
        unsafe { self.0.realloc(allocated, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, allocated: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { self.0.dealloc(allocated, layout) }
    }
}
