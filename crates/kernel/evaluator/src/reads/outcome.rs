//! How reads end that have not failed.

use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{QueryResult, RemoteRead, query_result};

/// How a query ends on a replica.
pub enum ReadOutcome {
    /// It has its result.
    Done(QueryResult),
    /// It is a read-only call that has met a lock, or needs other shards. Its shard's leader must
    /// run it again.
    Deferred {
        /// The seed of all its runs.
        seed: Seed,
        /// What it has missed in other shards.
        missed: Vec<RemoteRead>,
    },
}

impl From<query_result::Kind> for ReadOutcome {
    fn from(kind: query_result::Kind) -> Self {
        ReadOutcome::Done(QueryResult { kind: Some(kind) })
    }
}
