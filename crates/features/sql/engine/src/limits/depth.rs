//! Limits how deeply SQLite recurses.
//!
//! SQLite limits the depth of each expression and each statement. But views, table expressions,
//! generated columns and triggers put these inside each other. So we measure the stack instead,
//! whenever SQLite allocates or asks whether to continue.

/// A request that uses more stack is stopped.
pub(crate) const STACK_BYTES_MAX: usize = 8 << 20;

// Some recursions never call back. They walk or free what was built within the limit, but their
// frames may be larger.
const _: () = assert!(cirrus_guarded_stack::STACK_BYTES >= 32 * STACK_BYTES_MAX);

pub(crate) fn is_exceeded() -> bool {
    cirrus_guarded_stack::used_bytes() > STACK_BYTES_MAX
}
