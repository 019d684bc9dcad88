//! Certificates and TLS for nodes and clients.
//!
//! This crate owns what a certificate says about its holder (`certificate`), the cluster's own
//! authority (`authority`) and its invitations (`invitation`), the directory in which a process
//! keeps its certificate (`files`), and the TLS on both ends of a connection (`tls`, `verifier`).
//! Browsers may get a certificate that has nothing to do with the cluster (`web`).
//! A node remembers its clients' certificates (`clients`), but knows nothing about roles.
//!
//! Invariants:
//! - A certificate names its holder by one URI: `cirrus://CLUSTER/node/ID` or
//!   `cirrus://CLUSTER/account/NAME`.
//! - Only a node's certificate is accepted from a server.
//! - Files that do not fit together never replace those in use, so they may be changed one at a
//!   time.

mod authority;
mod certificate;
mod clients;
mod files;
pub mod invitation;
#[cfg(test)]
mod tests;
mod tls;
mod verifier;
mod web;

pub use authority::{Authority, NewKey, Order};
pub use certificate::{Certificate, Holder};
pub use clients::ClientCertificate;
pub use files::Files;
pub use tls::{Certified, Listener, Tls};
pub use web::WebCertificate;

/// Makes `ring` the crypto provider for libraries that use the process's default.
pub fn install_provider() {
    // This fails if the provider was installed before, which is just as good.
    let _ = verifier::provider().install_default();
}

/// Converts a problem with a certificate, a key or a file to an error.
fn invalid(problem: impl std::fmt::Display) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, problem.to_string())
}
