//! Checks a deploy, a promotion or a rollback, and then has the catalog apply it.
//!
//! ```text
//! preview ────────► the tests ──────► check_data ─────────► the caller's rights ─► conclude
//! on a snapshot     in a process      on the data shards    in `operations`        one log entry
//! ```
//!
//! | file | checks |
//! | --- | --- |
//! | `preview` | that the catalog accepts the release, and who owns its definitions; rollouts |
//! | `constant_sql` | that the libraries' statements fit the schemas |
//! | `corrections` | that no database has run the versions which a schema replaces |
//! | `references` | that no library or role names a function that goes |
//! | `migrations` | that a schema allows a rollback |
//! | `live_data` | that real databases can be upgraded, and that no timer needs a function that goes |
//!
//! Invariants:
//! - A dry run takes the same steps, except for the last one.
//! - Nothing is stored before the last step, so a request that dies leaves all of its release, or
//!   none.
//! - All attempts with one request id get one verdict.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a request contains those of the gateway.
#![recursion_limit = "256"]

mod canary_rollback;
mod constant_sql;
mod corrections;
mod findings;
mod library_tests;
mod live_data;
mod migrations;
mod operations;
mod preview;
mod references;
mod service;
mod shadow_report;
mod transition;

pub use findings::Findings;
pub use preview::Preview;
pub use service::{ReleaseRequest, Releases};
