//! Shows a request's statements to `cirrus top`, and lets an operator kill the slow ones.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cirrus_diagnosis::{KillableWork, listing, short_name, with_scope};
use cirrus_proto::Failure;
use cirrus_proto::v1::{self, ActivityKind, HotStatement};

use crate::DatabaseId;
use crate::sqlite::quotes::DoubleQuotes;
use crate::text::{normalize, normalized_part};

/// Nobody could kill a quicker statement, so these are spared the cost of being listed.
const LISTED_AFTER: Duration = Duration::from_millis(50);

/// Watches one request's statements, one after the other.
#[derive(Default)]
pub(crate) struct StatementWatch<'a> {
    /// Without a database, nothing is watched.
    database: Option<&'a DatabaseId>,
    may_list: bool,
    /// When the running statement counts as slow, if it may be listed.
    slow_at: Cell<Option<Instant>>,
    /// A copy of that statement, since SQLite's callbacks cannot borrow it.
    sql: RefCell<String>,
    double_quotes: Cell<DoubleQuotes>,
    listed: RefCell<Option<Arc<KillableWork>>>,
    rows_scanned: Cell<u64>,
}

impl<'a> StatementWatch<'a> {
    /// `is_last_run` says that the request would not run again after a kill.
    pub(crate) fn new(database: &'a DatabaseId, is_last_run: bool) -> Self {
        StatementWatch {
            database: Some(database),
            may_list: is_last_run && with_scope(|scope| scope.lists_statements) == Some(true),
            ..StatementWatch::default()
        }
    }

    /// Runs a statement. Once a kill is accepted, it fails, even if it has ended by itself.
    pub(crate) fn run<R>(
        &self,
        sql: &str,
        double_quotes: DoubleQuotes,
        work: impl FnOnce() -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let began = Instant::now();
        self.double_quotes.set(double_quotes);
        self.rows_scanned.set(0);
        if self.may_list {
            normalized_part(sql).clone_into(&mut self.sql.borrow_mut());
            self.slow_at.set(Some(began + LISTED_AFTER));
        }

        let outcome = work();

        self.slow_at.set(None);
        if with_scope(|scope| scope.monitor.is_observed()) == Some(true) {
            self.count(sql, began.elapsed());
        }
        if let Some(activity) = self.listed.take() {
            with_scope(|scope| scope.unlist_statement());
            activity.begin_commit()?;
        }
        outcome
    }

    pub(crate) fn add_rows_scanned(&self, rows: u64) {
        self.rows_scanned.set(self.rows_scanned.get() + rows);
    }

    /// Lists the running statement if it has become slow. Returns whether it was killed.
    #[inline]
    pub(crate) fn poll(&self, now: Instant) -> bool {
        match self.slow_at.get() {
            Some(slow_at) if now >= slow_at => self.poll_slow(slow_at),
            _ => false,
        }
    }

    #[cold]
    fn poll_slow(&self, slow_at: Instant) -> bool {
        if let Some(activity) = &*self.listed.borrow() {
            return activity.check().is_err();
        }
        let listed = self.list(LISTED_AFTER + slow_at.elapsed());
        *self.listed.borrow_mut() = listed;
        false
    }

    fn list(&self, age: Duration) -> Option<Arc<KillableWork>> {
        let database = self.database?;
        let description = normalize(&self.sql.borrow(), self.double_quotes.get());
        with_scope(|scope| {
            scope.list_statement(v1::Activity {
                description,
                dbname: database.dbname.clone(),
                age_us: age.as_micros() as u64,
                ..listing(ActivityKind::SqlStatement, scope.principal, &database.user)
            })
        })
    }

    #[cold]
    fn count(&self, sql: &str, took: Duration) {
        let Some(database) = self.database else {
            return;
        };
        let took_us = took.as_micros() as u64;
        let rows_scanned = self.rows_scanned.get();
        let row = HotStatement {
            sql: normalize(sql, self.double_quotes.get()),
            dbname: database.dbname.clone(),
            runs: 1,
            total_us: took_us,
            longest_us: took_us,
            full_scans: u64::from(rows_scanned > 0),
            rows_scanned,
            slowest_user: short_name(&database.user),
        };
        with_scope(|scope| scope.monitor.record(|tally| tally.add_statement(&row)));
    }
}
