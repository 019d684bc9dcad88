//! Runs procedure calls. Keeps track of running calls, of their log lines, and of the procedures
//! that are quick.

mod callee;
mod canaries;
mod controls;
mod databases;
mod error_groups;
mod handler_seeds;
mod handlers;
mod library_scope;
mod log_book;
mod quick_procedures;
pub(crate) mod read_recorder;
mod response_size;
mod runner;
pub(crate) mod test_roles;
mod version_counts;

pub use self::callee::{Callee, Origin, not_read_only};
pub(crate) use self::canaries::Canaries;
pub use self::controls::CallId;
pub(crate) use self::controls::{CallControls, RuntimeId};
pub use self::error_groups::ErrorGroups;
pub use self::log_book::last_of;
pub(crate) use self::log_book::{LogBook, describe, kept_messages};
pub use self::runner::CallRunner;
pub(crate) use self::version_counts::VersionCounts;
