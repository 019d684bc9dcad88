//! Names the attempts to restore something.

/// Returns a random number that names one attempt. 0 names none.
pub(crate) fn new_token() -> u64 {
    rand::random::<u64>().max(1)
}
