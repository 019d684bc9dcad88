//! A cluster's security: roles and accounts, certificates, the key ring, erasure and usage.
//!
//! The catalog has three records: rights, secrets and encryption. This crate changes them, puts
//! each change into force on all nodes and shards, and keeps the node's own certificate and key
//! ring current. The rules themselves are in `cirrus-auth`, `cirrus-tls` and `cirrus-encryption`,
//! and the shards decide by them in `cirrus-evaluator`.
//!
//! ```text
//! Certificates ─► AccessControl ─┐                    ┌─► SecurityState   this node's certificate and key ring
//! Erasure ─► KeyRings ───────────┼─► SecurityPeers ───┼─► KeyRegistry ─► Records, in cirrus-gateway
//! KeyRingKeeper ─────────────────┘   asks all nodes   └─► UsageMeter
//! ```
//!
//! [`Security`] builds these parts. `cluster_keys` and `ring_file` hold the key ring's file and the
//! keys that wrap it, and `ring_backup` stores a copy with the backups. [`AuditLog`] keeps and
//! streams the node's decisions. `expiry` reports the certificates that need an operator.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod abandoned_keys;
mod access;
mod audit;
mod certificates;
mod cluster_keys;
mod config;
mod erasure;
mod expiry;
mod key_ring;
mod operations;
mod peers;
mod ring_backup;
mod ring_file;
mod rotation;
mod security;
mod state;
mod usage;
mod usage_meter;

pub use access::AccessControl;
pub use audit::AuditLog;
pub use audit::files::fuzz_audit_file;
pub use certificates::Certificates;
pub use cluster_keys::{ClusterKeys, KeyService};
pub use config::SecurityConfig;
pub use erasure::Erasure;
pub use operations::access::check_keeps_roles_of_jwts;
pub use peers::SecurityPeers;
pub use rotation::KeyRings;
pub use security::Security;
pub use state::SecurityState;
