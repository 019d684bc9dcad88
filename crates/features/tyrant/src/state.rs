//! What Tokyo Tyrant's functions keep in the memory of a runtime.

use bytes::Bytes;
use cirrus_lua::extension::ExtensionState;

use crate::pages::{Pages, Space};
use crate::regex::Pattern;

/// The data of the running call.
#[derive(Default)]
pub(crate) struct State {
    /// `_iternext` continues at this key or, if it does not exist, at the first key after it.
    /// `None` if the iteration has not begun, or has reached the end.
    pub(crate) iterator: Option<Bytes>,
    /// The pattern that `_regex` compiled last.
    pub(crate) pattern: Option<Pattern>,
    /// The pages of pairs that the call's loops have read in advance. Each write to a key or to the
    /// stash is recorded here, so that a loop notices if its page is stale.
    pub(crate) pages: Pages,
}

impl ExtensionState for State {
    fn note_write(&mut self, key: &[u8]) {
        self.pages.note_write(Space::Keys, key);
    }

    fn end_call(&mut self) {
        *self = State::default();
    }
}
