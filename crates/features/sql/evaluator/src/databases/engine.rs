//! What the core's own commands do with databases: calls, restores and sweeps.

use cirrus_catalog::Found;
use cirrus_evaluator::DatabaseEngine;
use cirrus_kv::{Savepoint, Transaction, named_database};
use cirrus_lua::{SqlOutcome, SqlRequest};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{RestoreUser, SweepOutcome, SweepPages};
use cirrus_proto::v1::{DatabaseEffect, SqlDatabase};
use cirrus_sql::{DatabaseId, DoubleQuotes, changed_databases};

use super::calls::CallUsage;
use super::{SqlCommands, database_id, database_message};

impl DatabaseEngine for SqlCommands {
    fn begin_call(&mut self) {
        self.call_usage = CallUsage::default();
    }

    fn run_for_call(
        &mut self,
        found: &Found,
        transaction: &mut Transaction<'_>,
        request: SqlRequest<'_>,
    ) -> SqlOutcome {
        let double_quotes = DoubleQuotes::with_strings_if(!found.runnable.strict_quotes);
        self.run_in_call(Some(&found.catalog), double_quotes, transaction, request)
    }

    fn effects(&self, transaction: &Transaction<'_>, start: Savepoint) -> Vec<DatabaseEffect> {
        let changes = changed_databases(transaction, start).into_iter();
        let effects = changes.map(|(id, change)| DatabaseEffect {
            database: Some(database_message(&id)),
            pages: change.pages as u64,
            bytes: change.bytes as u64,
        });
        effects.collect()
    }

    fn record_upgrade_failure(
        &mut self,
        transaction: &mut Transaction<'_>,
        failure: &Failure,
    ) -> Result<(), Failure> {
        let Some(id) = self.failed_upgrade.take() else {
            return Ok(());
        };
        self.databases()?
            .record_upgrade_failure(transaction, &id, failure)
    }

    fn restore(
        &mut self,
        command: &RestoreUser,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        let databases = self.databases()?;
        match &command.step {
            Some(Step::Stage(part)) => {
                let id = database_of_user(part.database.as_ref(), &command.user)?;
                databases.stage(transaction, (&id, command.token), part)?;
            }
            Some(Step::Publish(restored)) => {
                for database in &restored.databases {
                    let id = database_of_user(database.database.as_ref(), &command.user)?;
                    databases.switch(transaction, (&id, command.token), database.entry.as_ref())?;
                }
            }
            Some(Step::StageCollections(_) | Step::GuardCreationsOnly(_)) | None => {}
        }
        Ok(())
    }

    fn sweep(
        &self,
        request: SweepPages,
        transaction: &mut Transaction<'_>,
    ) -> Result<SweepOutcome, Failure> {
        cirrus_sql::sweep_page_sets(request, transaction)
    }
}

/// Returns the database that a step names. Fails unless it belongs to the user who is restored.
fn database_of_user(database: Option<&SqlDatabase>, user: &[u8]) -> Result<DatabaseId, Failure> {
    let database = named_database(database)?;
    if database.user[..] != *user {
        let problem = "must belong to the user that is being restored";
        return Err(Failure::invalid_internal_field("database", problem));
    }
    Ok(database_id(database))
}
