//! Puts a node together from the parts in `cirrus-control-plane`, `cirrus-history` and
//! `cirrus-security-admin`, and starts and stops them.
//!
//! ```text
//!                 cirrus-node
//!        ┌────────────┼─────────────┐
//! cirrus-history      │      cirrus-security-admin
//!        └────────────┼─────────────┘
//!                cirrus-control-plane
//! ```
//!
//! [`ClusterNode::start`] is the one place that shows which part uses which, and lists all
//! background tasks. The node has no logic of its own: a caller takes the part that it needs, as in
//! `node.router().command(…)`
//! ([decision 63](../../../../docs/decisions/0063-a-node-is-made-of-parts.md)).
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod config;
mod features;
mod node;
mod open;
mod restored_security;

pub use config::NodeConfig;
pub use node::ClusterNode;
