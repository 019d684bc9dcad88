//! Decides when a node may stop, and takes operators' requests to stop or restart it.
//!
//! ```text
//! SIGTERM (systemd, Kubernetes) ─┐
//! `cirrus upgrade run` ──────────┼─► StopLeases ─► NodeReports: does every shard keep a majority?
//! a stall of users' code ────────┘
//! ```

pub(crate) mod lease;
pub(crate) mod orders;
