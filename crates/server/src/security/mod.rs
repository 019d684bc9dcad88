//! Lets in who belongs.
//!
//! ```text
//! connection ─► transport: TLS ─► gate: who is it, and may it use this method (methods)? ─► service: may it use this key?
//! ```
//!
//! `setup` prepares the node's certificate and settings, `passwords` and `provider` help the gate, `access` and `authority` implement the
//! services `Access` and `Security`, and `audit` keeps and streams the decisions.

mod access;
mod audit;
mod audit_files;
mod authority;
mod gate;
mod methods;
mod passwords;
mod provider;
pub(crate) mod setup;
pub(crate) mod transport;

pub(crate) use self::access::AccessService;
pub(crate) use self::audit::AuditLog;
pub use self::audit_files::fuzz_audit_file;
pub(crate) use self::authority::SecurityService;
pub(crate) use self::gate::{Gate, Passage, caller_of, certified_node};
