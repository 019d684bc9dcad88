//! Gives procedures access to databases.

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::CatalogSnapshot;
use cirrus_evaluator::DatabaseEngine;
use cirrus_kv::Transaction;
use cirrus_lua::{SqlDatabases, SqlOutcome, SqlRequest, SqlStore};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{CommandChanges, DoubleQuotes, Spent};

use super::SqlCommands;
use super::commands::{RunOptions, Schemas, SchemasByDbname};
use super::metrics::RequestKind;

/// What a call's earlier requests have used.
#[derive(Default)]
pub(super) struct CallUsage {
    /// Only the time for schema upgrades is set: it is not charged to the call, but has its own
    /// limit.
    spent: Spent,
    changes: CommandChanges,
}

impl SqlCommands {
    /// Runs one of a call's requests. Without a `catalog`, the schemas must be fixed.
    pub(super) fn run_in_call(
        &mut self,
        catalog: Option<&CatalogSnapshot>,
        double_quotes: DoubleQuotes,
        transaction: &mut Transaction<'_>,
        request: SqlRequest<'_>,
    ) -> SqlOutcome {
        let mut usage = std::mem::take(&mut self.call_usage);
        let options = RunOptions {
            kind: RequestKind::Call,
            distinct_columns: true,
            double_quotes,
            catalog,
            read_only: request.read_only,
            cpu: Some(request.cpu),
            spent: usage.spent,
            changes: Some(&usage.changes),
            killed: Some(request.killed),
            ..RunOptions::default()
        };
        let results = self.run(
            Some(request.database),
            request.statements,
            options,
            transaction,
        );

        let upgrade = self.spent.upgrade;
        usage.spent.upgrade += upgrade;
        self.call_usage = usage;

        // If the call had less time left than SQL may take, it is the call that has timed out.
        let is_limited_by_call = request.cpu < Duration::from_millis(self.limits.cpu_ms);
        let results = results.map_err(|failure| match failure.reason {
            Reason::SqlTimeout if is_limited_by_call => Failure {
                reason: Reason::CallTimeout,
                ..failure
            },
            _ => failure,
        });
        SqlOutcome { results, upgrade }
    }
}

/// Gives one call of a library's test access to databases.
struct TestCall<'a> {
    sql: &'a mut SqlCommands,
    double_quotes: DoubleQuotes,
}

impl<'a> TestCall<'a> {
    fn begin(sql: &'a mut SqlCommands, double_quotes: DoubleQuotes) -> Self {
        sql.begin_call();
        TestCall { sql, double_quotes }
    }
}

impl SqlDatabases for TestCall<'_> {
    fn run(&mut self, transaction: &mut Transaction<'_>, request: SqlRequest<'_>) -> SqlOutcome {
        self.sql
            .run_in_call(None, self.double_quotes, transaction, request)
    }
}

/// Creates databases for one run of a shadow, with the catalog's schemas except for the `changed`
/// ones. Their caches keep pages that are never committed, so no other run may use them.
pub fn databases_for_shadow(
    limits: SqlLimits,
    catalog: Arc<CatalogSnapshot>,
    changed: SchemasByDbname,
) -> impl DatabaseEngine {
    SqlCommands::for_preparation(limits, Schemas::Shadow { catalog, changed })
}

/// Creates databases with these schemas, for testing procedures on in-memory shards, without a
/// cluster.
pub fn databases_in_memory(schemas: SchemasByDbname) -> Box<dyn SqlStore> {
    struct InMemory(SqlCommands);

    impl SqlStore for InMemory {
        fn begin_call(&mut self) -> Box<dyn SqlDatabases + '_> {
            Box::new(TestCall::begin(&mut self.0, DoubleQuotes::Names))
        }
    }
    Box::new(InMemory(SqlCommands::for_preparation(
        SqlLimits::DEFAULT,
        Schemas::Fixed(schemas),
    )))
}

#[cfg(test)]
mod tests;
