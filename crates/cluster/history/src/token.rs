//! Names the attempts to restore something.

/// Stands in place of a token while no restore is running.
pub(crate) const NO_TOKEN: u64 = 0;

/// Returns a random number that names one attempt. It is never [`NO_TOKEN`].
pub(crate) fn new_token() -> u64 {
    rand::random::<u64>().max(1)
}
