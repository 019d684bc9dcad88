//! Decides who may do what.
//!
//! This crate owns the rules (`rule`), the decisions that follow from the catalog's roles
//! (`policy`), the changes to these (`changes`), what each request needs (`needs`), the credentials
//! other than certificates (`token`, `password`, `jwt`), and the queue of audit events (`audit`).
//! It does no I/O, and the time is a parameter.
//!
//! Invariants:
//! - Deny beats allow, and no rule means no. Only `sql` and `ddl` need no rule, since they narrow
//!   `read` and `write`.
//! - No general rule allows scripts.
//! - A derived token never allows more, or lives longer, than the credentials from which it was
//!   derived.
//! - Once a cluster has an administrator, no change leaves it without one.
//! - No error and no audit event contains a password, a token or a value.

mod audit;
pub mod baton;
pub mod changes;
pub mod jwt;
pub mod needs;
pub mod password;
mod policy;
mod rule;
mod schema_changes;
#[cfg(test)]
mod tests;
pub mod token;

pub use audit::{Audit, AuditLevel, Listening, Queued};
pub use policy::{ADMINISTRATOR, Decision, Policy};
pub use rule::{Action, FUNCTIONS_PREFIX, Resource, Rule, SCRIPT_PROCEDURE};

use cirrus_proto::{Failure, Reason};

/// Returns the failure for missing or invalid credentials.
pub fn unauthenticated(problem: impl Into<String>) -> Failure {
    Failure::new(Reason::Unauthenticated, problem)
}

/// Returns the SHA-256 of some bytes.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    ring::digest::digest(&ring::digest::SHA256, bytes)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}
