//! Lets slow SQL yield to other commands. Its statements then run on a snapshot, and the command is
//! evaluated again with their outcomes.

use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::Claim;
use cirrus_kv::{Deferral, Preparation, Transaction, has_sql};
use cirrus_platform::chance::Seed;
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, SqlUpgrade};
use cirrus_replication::Attempt;
use cirrus_sql::{DatabaseId, Prepared};
use parking_lot::Mutex;

use crate::context::SqlContext;
use crate::databases::{CallUpgrades, Schemas, SqlCommands, database_message};
use crate::shard::suspect_in;

/// How long a command's statements may hold up its shard.
const SLICE: Duration = Duration::from_millis(20);

/// In a simulation, work takes no time. There, one of this many slices ends at once, and the others
/// never do.
const SIMULATED_YIELD_INTERVAL: u64 = 4;

/// What an evaluator needs to let commands yield.
#[derive(Default)]
pub(crate) struct Yielding {
    /// Where a preparation puts its result, just before its command is evaluated again.
    delivered: Arc<Mutex<PreparedSql>>,
    /// Number of slices so far.
    slice_count: u64,
}

/// The result of a preparation.
#[derive(Default)]
struct PreparedSql {
    /// `None` if the statements have not run.
    outcomes: Option<Prepared>,
    /// For a call: the database whose upgrade is slow.
    upgraded: Option<DatabaseId>,
}

/// Runs a command's statements, and charges their time.
struct SqlPreparation {
    /// The command's seed. `None` for a call, of which only an upgrade is prepared.
    seed: Option<Seed>,
    context: Arc<SqlContext>,
    result: PreparedSql,
    deliver_to: Arc<Mutex<PreparedSql>>,
}

/// Whether all of a command's slow work is SQL.
fn may_yield(command: &Command) -> bool {
    match &command.kind {
        Some(Kind::Batch(batch)) => has_sql(batch),
        Some(Kind::SqlExecute(_) | Kind::SqlUpgrade(_)) => true,
        // A one-shot transaction has a slice, too. At its end, it is declined instead of prepared.
        Some(Kind::SqlOneShotStatement(_) | Kind::SqlOneShotBatch(_)) => true,
        _ => false,
    }
}

impl Yielding {
    /// Returns how long the next command's SQL may run before it yields. `None` means that it runs
    /// to its end without yielding.
    fn next_slice(&mut self, attempt: Attempt) -> Option<Duration> {
        if !attempt.may_yield {
            return None;
        }

        self.slice_count += 1;
        if !threads::are_simulated() {
            Some(SLICE)
        } else if self.slice_count.is_multiple_of(SIMULATED_YIELD_INTERVAL) {
            Some(Duration::ZERO)
        } else {
            None
        }
    }

    /// Returns what the command's preparation has delivered, or nothing if it has had none.
    fn take_prepared(&self, attempt: Attempt) -> PreparedSql {
        if attempt.is_prepared {
            std::mem::take(&mut self.delivered.lock())
        } else {
            PreparedSql::default()
        }
    }

    /// Defers a command whose SQL has exceeded its slice, until that has run on another thread. For
    /// a call, this is only the upgrade of the database `upgraded`.
    pub(crate) fn require_preparation(
        &self,
        context: &Arc<SqlContext>,
        upgraded: Option<DatabaseId>,
        transaction: &Transaction<'_>,
    ) -> Failure {
        transaction.defer(Deferral::Preparation(Box::new(SqlPreparation {
            seed: transaction.seed().filter(|_| upgraded.is_none()),
            context: context.clone(),
            result: PreparedSql {
                outcomes: None,
                upgraded,
            },
            deliver_to: self.delivered.clone(),
        })))
    }
}

impl SqlCommands {
    /// Ends the last command's time slice. Gives this command's SQL one, and the outcomes that were
    /// prepared for it. A call yields only to let a slow upgrade of a database run.
    pub(crate) fn begin_slice(
        &mut self,
        command: &Command,
        attempt: Attempt,
    ) -> Result<(), Failure> {
        if self.has_slice {
            self.end_slice();
        }

        let is_call = matches!(command.kind, Some(Kind::Call(_)));
        let Some(gate) = self.gate.as_mut().filter(|_| is_call || may_yield(command)) else {
            return Ok(());
        };

        self.has_slice = true;
        let slice = gate.yielding.next_slice(attempt);
        let PreparedSql { outcomes, upgraded } = gate.yielding.take_prepared(attempt);
        if is_call {
            self.call_upgrades = Some(CallUpgrades {
                slice,
                prepared: upgraded.zip(outcomes),
            });
        } else {
            self.databases()?.begin_command(slice, outcomes);
        }
        Ok(())
    }
}

impl SqlPreparation {
    /// Runs the command's statements ahead of its evaluation, and returns their outcomes for the
    /// executor to reuse.
    fn record_outcomes(
        &self,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Result<Prepared, Failure> {
        let schemas = Schemas::Catalog(self.context.node.catalog.clone());
        let mut sql = SqlCommands::for_preparation(self.context.limits, schemas);
        sql.databases()?.begin_preparing();

        // A statement's failure is among the outcomes. Any other one occurs again when the command
        // is evaluated.
        let _ = match &command.kind {
            Some(Kind::Batch(batch)) => sql.batch(batch, transaction),
            Some(Kind::SqlExecute(execute)) => sql.execute(execute, transaction),
            Some(Kind::SqlUpgrade(upgrade)) => sql.upgrade(upgrade, transaction),
            // This is a call, of which only the slow upgrade is prepared.
            _ => {
                let upgrade = SqlUpgrade {
                    database: self.result.upgraded.as_ref().map(database_message),
                    is_rollout: false,
                };
                sql.upgrade(&upgrade, transaction)
            }
        };

        Ok(sql.databases()?.take_prepared())
    }
}

impl Preparation for SqlPreparation {
    fn run(&mut self, command: &Command, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        transaction.set_seed(self.seed);

        let claim = Claim::of_command(command);
        let suspect = suspect_in(command).expect("only commands with users' code yield");
        let record = || {
            self.context
                .node
                .quarantine
                .run(&suspect, || self.record_outcomes(command, transaction))?
        };

        // If SQLite cannot be used at all, or the command is quarantined, its evaluation reports
        // that.
        self.result.outcomes = self.context.node.shares.measure(claim, record).ok();
        if let Some(outcomes) = &self.result.outcomes {
            outcomes.check_not_killed()?;
        }
        Ok(())
    }

    fn deliver(self: Box<Self>) {
        *self.deliver_to.lock() = self.result;
    }
}
