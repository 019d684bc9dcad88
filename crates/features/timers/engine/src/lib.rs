//! Timers and messages: calls that a procedure stores, and that the shard's leader makes later.
//!
//! This crate has no I/O, so nodes and the tests of libraries both use it. [`cirrus_kv::timers`]
//! has the stored records.
//!
//! ```text
//! set, send ─► waiting ─► Timer::due ─► Timer::remove, and the handler's writes: one transaction, so they take effect once
//!                 ▲                └──► fail ─► retrying ─(20 attempts)─► failed ─┐
//!                 └─────────────────────────── change ◄───────────────────────────┘
//! ```
//!
//! | file | holds |
//! | --- | --- |
//! | `lua`, `setting` | how a procedure sets and cancels timers, and sends messages |
//! | `names` | how libraries keep their timers of the same name apart |
//! | `deletions` | the timer by which a procedure has a user deleted |
//! | `attempts` | failures and retries |
//! | `due_index`, `holds` | what is due, and what a pause or a running drop keeps from running |
//! | [`batch`] | what the receivers' shard fetches to deliver many messages of one sender |
//! | [`controls`] | the catalog's pauses and jobs |
//! | `filter`, `list`, `changes`, `jobs` | operators' requests: conditions, pages, and changes |
//! | `census` | the count of those that have failed |
//! | `import` | timers and messages from an export |
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod attempts;
pub mod batch;
mod census;
mod changes;
pub mod controls;
mod deletions;
mod due_index;
mod filter;
mod holds;
mod import;
mod jobs;
mod list;
mod lua;
mod names;
mod setting;

use cirrus_proto::{Failure, Reason};

pub use self::attempts::fail;
pub use self::census::census;
pub use self::changes::{change, check_change, note_origin_of_written_after, spare_written_after};
pub use self::controls::TimerControls;
pub use self::deletions::{is_deletion_request, request_deletion, requester_of};
pub use self::due_index::{DueScan, advance};
pub use self::holds::Holds;
pub use self::import::{check_import, check_imported, import};
pub use self::jobs::{
    JobStep, NO_DROP, cancelled, drop_token, next_page_request, plan_step, progress_of,
};
pub use self::list::{list, page_size};
pub use self::lua::EXTENSION;
pub use self::names::is_qualified;
pub use self::setting::{HandlerCall, Setter, cancel, send, set};

/// Maximum size of one value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a timer's name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;
/// After this many failures, a timer or a message is set aside.
pub const ATTEMPTS_MAX: u32 = 20;
/// Maximum number of timers in a page of a list, and in a change.
pub const PAGE_SIZE_MAX: usize = 1000;

/// Fails with INVALID_FIELD if a field's value has more than `bytes_max` bytes.
fn check_length(field: &str, value: impl AsRef<[u8]>, bytes_max: usize) -> Result<(), Failure> {
    Failure::check_size(Reason::InvalidField, field, value.as_ref().len(), bytes_max)
}
