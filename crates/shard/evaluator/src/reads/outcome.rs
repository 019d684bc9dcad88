//! How reads end that have not failed.

use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{QueryResult, RemoteRead, query_result};
use cirrus_sql::{Databases, Staging};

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

/// How one attempt at a SQL query ends.
pub(super) enum SqlAttempt<T> {
    Done(T),
    /// Its database's upgrade must be stored first.
    NeedsUpgrade,
}

impl<T> SqlAttempt<T> {
    /// Takes the result of the last request to these databases.
    pub(super) fn of(
        result: Result<T, Failure>,
        databases: &mut Databases,
    ) -> Result<Self, Failure> {
        match databases.take_needed_staging() {
            Staging::Upgrade => Ok(SqlAttempt::NeedsUpgrade),
            Staging::Nothing | Staging::Request => result.map(SqlAttempt::Done),
        }
    }
}
