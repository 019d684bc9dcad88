//! SQL's part in a shard's executor.

use std::sync::Arc;

use cirrus_evaluator::{
    AttachedDatabases, Claim, DatabaseEngine, NodeContext, Rights, ShardFeature,
};
use cirrus_kv::transactions::forecasts;
use cirrus_kv::{Savepoint, Transaction, WaitLimit, describe, has_sql};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Command, Lock, Reply, Table, reply};
use cirrus_quarantine::{Code, Suspect};
use cirrus_replication::Attempt;
use cirrus_sql::{DatabaseId, database_of_entry};
use tokio::sync::Notify;

use crate::databases::{SqlCommands, one_shot};

/// One shard's databases.
pub(crate) struct ShardSql {
    pub(crate) node: NodeContext,
    pub(crate) sql: SqlCommands,
    /// Has the node's open databases closed, which would hold up an executor for too long.
    pub(crate) erasure_ended: Arc<Notify>,
}

impl ShardFeature for ShardSql {
    fn begin_run(
        &mut self,
        command: &Command,
        _: &Transaction<'_>,
        attempt: Attempt,
    ) -> Result<(), Failure> {
        self.sql.begin_slice(command, attempt)
    }

    fn evaluate(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Option<Result<reply::Kind, Failure>> {
        let NodeContext {
            rights, quarantine, ..
        } = &self.node;
        let mut work = |sql: &mut SqlCommands| run(sql, rights, command, transaction);
        let Some(suspect) = suspect_in(command) else {
            return work(&mut self.sql);
        };
        match quarantine.run_with(&suspect, &mut self.sql, work) {
            Ok(outcome) => outcome,
            Err(refusal) => Some(Err(refusal)),
        }
    }

    fn leaves_id_unused(&self, command: &Command, reply: &Reply, _: &Transaction<'_>) -> bool {
        match &command.kind {
            // The first step of a commit changes nothing.
            Some(Kind::SqlCommit(commit)) => matches!(commit.step, Some(Step::Begin(_))),
            Some(Kind::SqlOneShotStatement(_)) => !one_shot::is_outcome(reply),
            Some(Kind::SqlOneShotBatch(batch)) => !one_shot::may_write(batch),
            _ => false,
        }
    }

    /// Makes a user's deletion wait for the SQL transactions on its databases. Statements have
    /// passed the gate before they ran, so that no work is done on a locked database.
    fn check_writes(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure> {
        // A deletion that a procedure has requested runs as a timer.
        if !matches!(command.kind, Some(Kind::DeleteUser(_) | Kind::RunTimer(_))) {
            return Ok(());
        }

        let deleted: Vec<DatabaseId> = transaction
            .written_after(start, Table::Objects)
            .filter(|(_, value)| value.is_none())
            .filter_map(|(key, _)| database_of_entry(key))
            .collect();
        for id in &deleted {
            self.sql.check_write(id, WaitLimit::Deadline, transaction)?;
        }
        Ok(())
    }

    fn check_lock(
        &mut self,
        lock: &Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        if let Some(gate) = &self.sql.gate {
            gate.check_lock(lock, transaction)?;
        }
        Ok(())
    }

    fn forget_erased(&mut self) {
        // This forgets which databases the last call has used.
        self.sql.begin_call();
        self.erasure_ended.notify_one();
    }

    fn databases(&mut self) -> AttachedDatabases<'_> {
        Some(&mut self.sql)
    }
}

/// Passes a command to the code for its kind. Returns `None` if it is not SQL's.
fn run(
    sql: &mut SqlCommands,
    rights: &Rights,
    command: &Command,
    transaction: &mut Transaction<'_>,
) -> Option<Result<reply::Kind, Failure>> {
    Some(match command.kind.as_ref()? {
        Kind::Batch(request) => {
            // A run that would only miss another shard's data is not worth its statements.
            forecasts::skip_if_remote(describe(command).scope(), transaction);
            if transaction.is_discarded() {
                return Some(Err(Failure::deferred()));
            }
            sql.batch(request, transaction)
        }
        Kind::SqlExecute(execute) => sql.execute(execute, transaction),
        Kind::SqlRemove(remove) => sql.remove(remove, transaction),
        Kind::SqlImport(import) => sql.import(import, transaction),
        Kind::SqlUpgrade(upgrade) => sql.upgrade(upgrade, transaction),
        Kind::SqlCommit(commit) => match rights.erasures_of(describe(command).scope().user()) {
            Ok(erasure_count) => sql.commit(commit, erasure_count, transaction),
            Err(failure) => Err(failure),
        },
        Kind::SqlOneShotStatement(statement) => sql.one_shot_statement(statement, transaction),
        Kind::SqlOneShotBatch(batch) => sql.one_shot_batch(batch, transaction),
        _ => return None,
    })
}

/// Describes the users' code that a command with SQL runs, for the quarantine.
pub(crate) fn suspect_in(command: &Command) -> Option<Suspect<'_>> {
    let code = match command.kind.as_ref()? {
        Kind::Call(request) => Code::Call(request),
        Kind::SqlExecute(execute) => Code::Sql(&execute.request.as_ref()?.statements),
        Kind::SqlOneShotStatement(statement) => Code::Sql(one_shot::statements_of(statement)),
        Kind::SqlOneShotBatch(batch) => Code::Sql(&batch.statements),
        Kind::Batch(batch) if has_sql(batch) => Code::Sql(&[]),
        Kind::SqlUpgrade(upgrade) => Code::Upgrade(&upgrade.database.as_ref()?.dbname),
        _ => return None,
    };
    Some(Claim::of_command(command).suspect(code))
}
