//! The outcomes of a command's requests, computed on a snapshot, so that the shard need not run
//! them again.
//!
//! A request depends only on its statements, its schema, and the pages of its database, which the
//! generation identifies. If these are still the same, the outcome is what the request would give
//! now, except for the current time and random numbers.

use std::collections::VecDeque;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredDatabase;

use crate::DatabaseId;
use crate::limits::spent::Spent;
use crate::sqlite::file::Written;
use crate::statement::ResultSet;

/// The outcomes of one command's requests, in order. Only valid for that command.
#[derive(Default)]
pub struct Prepared(pub(crate) VecDeque<Outcome>);

/// Everything that a request's outcome depends on, except for its statements.
#[derive(PartialEq, Eq)]
pub(crate) struct Basis {
    database: DatabaseId,
    /// The generation, the set of pages, the schema version and the last migration; `None` if the
    /// database does not exist.
    stored: Option<(u64, u64, u64, u64)>,
    /// The version to which the database is upgraded.
    schema_version: Option<u64>,
}

impl Basis {
    pub(crate) fn new(
        database: &DatabaseId,
        entry: Option<&StoredDatabase>,
        schema_version: Option<u64>,
    ) -> Basis {
        let stored = entry.map(|entry| {
            (
                entry.generation,
                entry.page_set,
                entry.schema_version,
                entry.migration,
            )
        });
        Basis {
            database: database.clone(),
            stored,
            schema_version,
        }
    }
}

pub(crate) struct Outcome {
    pub(crate) basis: Basis,
    pub(crate) result: Result<(Vec<ResultSet>, Written), Failure>,
    pub(crate) spent: Spent,
    /// The generation that the database gets if the request changes it. The basis of a later
    /// request may have it.
    pub(crate) generation: u64,
}

/// What happens to the outcomes of the next requests.
#[derive(Default)]
pub(crate) enum Preparation {
    #[default]
    None,
    Recording(Prepared),
    Replaying(Prepared),
}
