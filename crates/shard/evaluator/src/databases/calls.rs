//! Gives procedures access to databases.

use std::time::Duration;

use cirrus_catalog::{CatalogSnapshot, Found};
use cirrus_kv::Transaction;
use cirrus_lua::{SqlDatabases, SqlOutcome, SqlRequest, SqlStore};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{CommandChanges, DoubleQuotes, Spent};

use super::SqlCommands;
use super::commands::{RunOptions, Schemas, SchemasByDbname};
use super::metrics::{Owner, RequestKind};

/// Gives one call access to its shard's databases.
pub(crate) struct CallDatabases<'a> {
    sql: &'a mut SqlCommands,
    double_quotes: DoubleQuotes,
    catalog: Option<&'a CatalogSnapshot>,
    /// Resources that the call's earlier requests used. Only the time for schema upgrades is set:
    /// it is not charged to the call, but has its own limit.
    spent: Spent,
    changes: CommandChanges,
    was_used: bool,
}

impl<'a> CallDatabases<'a> {
    pub(crate) fn new(sql: &'a mut SqlCommands, found: &'a Found) -> Self {
        let double_quotes = DoubleQuotes::with_strings_if(!found.runnable.strict_quotes);
        let mut databases = CallDatabases::without_catalog(sql, double_quotes);
        databases.catalog = Some(&*found.catalog);
        databases
    }

    /// Like [`Self::new`], for a call whose schemas are fixed.
    #[inline]
    fn without_catalog(sql: &'a mut SqlCommands, double_quotes: DoubleQuotes) -> Self {
        CallDatabases {
            sql,
            double_quotes,
            catalog: None,
            spent: Spent::default(),
            changes: CommandChanges::default(),
            was_used: false,
        }
    }

    /// Whether the call used any database.
    pub(crate) fn was_used(&self) -> bool {
        self.was_used
    }
}

impl SqlDatabases for CallDatabases<'_> {
    fn run(&mut self, transaction: &mut Transaction<'_>, request: SqlRequest<'_>) -> SqlOutcome {
        self.was_used = true;
        let options = RunOptions {
            kind: RequestKind::Call,
            distinct_columns: true,
            double_quotes: self.double_quotes,
            catalog: self.catalog,
            read_only: request.read_only,
            cpu: Some(request.cpu),
            spent: self.spent,
            changes: Some(&self.changes),
            killed: Some(request.killed),
            ..RunOptions::default()
        };
        let results = self.sql.run(
            Some(request.database),
            request.statements,
            options,
            transaction,
        );

        let upgrade = self.sql.spent().upgrade;
        self.spent.upgrade += upgrade;

        // If the call had less time left than SQL may take, it is the call that has timed out.
        let is_limited_by_call = request.cpu < Duration::from_millis(self.sql.limits().cpu_ms);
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

/// Creates databases with these schemas, for testing procedures on in-memory shards, without a
/// cluster.
pub fn databases_in_memory(schemas: SchemasByDbname) -> Box<dyn SqlStore> {
    struct InMemory(SqlCommands);

    impl SqlStore for InMemory {
        fn begin_call(&mut self) -> Box<dyn SqlDatabases + '_> {
            Box::new(CallDatabases::without_catalog(
                &mut self.0,
                DoubleQuotes::Names,
            ))
        }
    }
    Box::new(InMemory(SqlCommands::new(
        Owner::Queries,
        SqlLimits::DEFAULT,
        Schemas::Fixed(schemas),
    )))
}

#[cfg(test)]
mod tests;
