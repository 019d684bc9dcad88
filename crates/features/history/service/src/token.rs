//! Names the attempts to restore something.

use cirrus_control_plane::NO_TOKEN;

/// Returns a random number that names one attempt. It is never [`NO_TOKEN`].
pub(crate) fn new_token() -> u64 {
    rand::random::<u64>().max(NO_TOKEN + 1)
}
