//! Administration: nodes and shards, backups, rights, procedure libraries, schemas and whole
//! databases.
//!
//! These requests have many fields, and gain more with each release. Therefore they use the
//! protocol's messages ([`v1`](crate::v1)), which `proto/cirrus/v1` documents.

mod backfills;
mod backups;
mod cluster;
mod databases;
mod debug;
mod jobs;
mod libraries;
mod logs;
mod projects;
mod security;
mod timers;

pub use logs::{LogEvent, Logs};

use crate::raw::RawClient;

/// What [`Client::admin`](crate::Client::admin) returns. It uses that client's connections,
/// credentials and timeout.
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    raw: &'a RawClient,
}

impl<'a> Admin<'a> {
    pub(crate) fn new(raw: &'a RawClient) -> Self {
        Admin { raw }
    }
}
