//! The outcomes of a command's requests, computed on a snapshot, so that the shard need not run
//! them again.
//!
//! A request depends only on its statements, its schema, its command's counts of changed rows, and
//! the pages of its database, which the generation identifies. If these are still the same, the
//! outcome is what the request would give now, except for the current time.

use std::collections::VecDeque;

use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::{Failure, Reason};

use crate::DatabaseId;
use crate::change_counts::ChangeCounts;
use crate::limits::spent::Spent;
use crate::sqlite::file::Written;
use crate::statement::ResultSet;

/// The outcomes of one command's requests, in order. Only valid for that command.
#[derive(Default)]
pub struct Prepared {
    pub(crate) outcomes: VecDeque<Outcome>,
}

impl Prepared {
    /// Checks that no request was killed. Unlike other outcomes, that holds whatever has changed.
    ///
    /// # Errors
    /// SQL_KILLED.
    pub fn check_not_killed(&self) -> Result<(), Failure> {
        for outcome in &self.outcomes {
            if let Err(failure) = &outcome.result
                && failure.reason == Reason::SqlKilled
            {
                return Err(failure.clone());
            }
        }
        Ok(())
    }
}

/// Everything that a request's outcome depends on, except for its statements.
#[derive(PartialEq, Eq)]
pub(crate) struct Basis {
    database: DatabaseId,
    /// `None` if the database does not exist.
    stored: Option<StoredState>,
    /// The version to which the database is upgraded.
    schema_version: Option<u64>,
    change_counts: ChangeCounts,
}

/// The fields of an entry that identify the database's contents.
#[derive(PartialEq, Eq)]
struct StoredState {
    generation: u64,
    page_set: u64,
    schema_version: u64,
    migration: u64,
}

impl Basis {
    pub(crate) fn new(
        database: &DatabaseId,
        entry: Option<&StoredDatabase>,
        schema_version: Option<u64>,
        change_counts: ChangeCounts,
    ) -> Basis {
        let stored = entry.map(|entry| StoredState {
            generation: entry.generation,
            page_set: entry.page_set,
            schema_version: entry.schema_version,
            migration: entry.migration,
        });
        Basis {
            database: database.clone(),
            stored,
            schema_version,
            change_counts,
        }
    }
}

/// What a successful request has produced.
#[derive(Clone)]
pub(crate) struct Output {
    pub(crate) results: Vec<ResultSet>,
    pub(crate) written: Written,
    /// Whether the written pages may have SQL with double-quoted strings.
    pub(crate) may_store_strings: bool,
    /// Whether more than rows may have changed.
    pub(crate) changes_schema: bool,
}

pub(crate) struct Outcome {
    pub(crate) basis: Basis,
    pub(crate) result: Result<Output, Failure>,
    pub(crate) spent: Spent,
    /// The command's counts after the request.
    pub(crate) change_counts: ChangeCounts,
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

impl Preparation {
    /// Uses up the next outcome to replay, and returns it if it has the same basis as the request.
    /// Otherwise the request must run.
    pub(crate) fn replay_next(&mut self, basis: &dyn Fn() -> Basis) -> Option<Outcome> {
        let Preparation::Replaying(prepared) = self else {
            return None;
        };
        let outcome = prepared.outcomes.pop_front()?;
        (outcome.basis == basis()).then_some(outcome)
    }
}
