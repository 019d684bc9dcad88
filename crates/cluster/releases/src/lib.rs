//! Checks a deploy, a promotion or a rollback, and then has the catalog apply it
//! ([decision 123](../../../../docs/decisions/0123-a-release-is-one-catalog-entry.md)).
//!
//! ```text
//! preview ────────► the tests ──────► check_data ─────────► the caller's rights ─► conclude
//! on a snapshot     in the gateway    on the data shards    in the gateway         one log entry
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

mod constant_sql;
pub mod corrections;
mod findings;
mod live_data;
mod migrations;
mod preview;
mod references;
mod service;
mod transition;

pub use findings::Findings;
pub use preview::Preview;
pub use service::{ReleaseRequest, Releases};
