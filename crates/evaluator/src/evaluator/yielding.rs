//! Lets slow SQL yield to other commands. Its statements then run on a snapshot, and the command is evaluated again with their outcomes
//! ([decision 65](../../../../docs/decisions/0065-slow-commands-yield.md)).

use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::{Transaction, has_sql};
use cirrus_machine::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, SqlUpgrade};
use cirrus_replication::{Evaluated, Preparation, Stopped, ThreadKind};
use cirrus_sql::{DatabaseId, Prepared};

use super::ShardEvaluator;
use crate::databases::{CallUpgrades, Schemas, SqlCommands, database_message};
use crate::shares::Claim;

/// How long a command's statements may hold up its shard.
const SLICE: Duration = Duration::from_millis(20);

/// In a simulation, work takes no time. There, one of this many commands yields at once, and no other one does.
const SIMULATED_YIELD_INTERVAL: u64 = 4;

/// What is known about the command that is evaluated next.
#[derive(Default)]
pub(super) struct Attempt {
    prepared: Option<Prepared>,
    /// For a call: the database whose upgrade was prepared.
    upgraded: Option<DatabaseId>,
    is_last: bool,
    /// Whether it has been prepared, and so has been charged already.
    pub(super) is_paid: bool,
}

impl Attempt {
    pub(super) fn after(prepared: cirrus_replication::Prepared, may_yield: bool) -> Attempt {
        let (prepared, upgraded) = prepared.downcast::<(Prepared, Option<DatabaseId>)>().ok().map(|both| *both).unzip();
        Attempt { is_paid: prepared.is_some(), prepared, upgraded: upgraded.flatten(), is_last: !may_yield }
    }
}

/// Whether all of a command's slow work is SQL.
pub(super) fn may_yield(command: &Command) -> bool {
    match &command.kind {
        Some(Kind::Batch(batch)) => has_sql(batch),
        kind => matches!(kind, Some(Kind::SqlExecute(_) | Kind::SqlUpgrade(_))),
    }
}

impl ShardEvaluator {
    /// Evaluates a command for which [`may_yield`] holds.
    pub(super) fn run_in_slice(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Evaluated, Stopped> {
        self.sql_commands += 1;
        let slice = match threads::are_simulated() {
            true => self.sql_commands.is_multiple_of(SIMULATED_YIELD_INTERVAL).then_some(Duration::ZERO),
            false => Some(SLICE),
        };
        let (slice, prepared) = (slice.filter(|_| !self.attempt.is_last), self.attempt.prepared.take());
        self.sql.databases()?.begin_command(slice, prepared);
        let evaluated = self.run_guarded(command, transaction, thread);
        let databases = self.sql.databases()?;
        let has_yielded = databases.has_yielded();
        databases.begin_command(None, None);
        if has_yielded { Err(Stopped::Yielded) } else { evaluated }
    }

    /// Evaluates a call, which yields only to let a slow upgrade of a database run.
    pub(super) fn run_call(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Evaluated, Stopped> {
        let slice = (!self.attempt.is_last && !threads::are_simulated()).then_some(SLICE);
        let prepared = self.attempt.upgraded.take().zip(self.attempt.prepared.take());
        self.sql.call_upgrades = Some(CallUpgrades { slice, prepared, slow: None });
        let evaluated = self.run_guarded(command, transaction, thread);
        self.slow_upgrade = self.sql.call_upgrades.take().and_then(|upgrades| upgrades.slow);
        if self.slow_upgrade.is_some() { Err(Stopped::Yielded) } else { evaluated }
    }

    /// Returns the work that runs a command's statements, and charges their time.
    pub(super) fn prepare(&mut self, command: Arc<Command>) -> Preparation {
        let slow_upgrade = self.slow_upgrade.take();
        let (limits, catalog, shares) = (*self.sql.limits(), self.catalog.clone(), self.shares.clone());
        Box::new(move |transaction| {
            let mut sql = SqlCommands::for_preparation(limits, Schemas::Catalog(catalog));
            let prepare = || {
                sql.databases()?.begin_preparing();
                // A statement's failure is among the outcomes. Any other one occurs again when the command is evaluated.
                let _ = match &command.kind {
                    Some(Kind::Batch(batch)) => Some(sql.batch(batch, transaction)),
                    Some(Kind::SqlExecute(execute)) => Some(sql.execute(execute, transaction)),
                    Some(Kind::SqlUpgrade(upgrade)) => Some(sql.upgrade(upgrade, transaction)),
                    _ => slow_upgrade.as_ref().map(|id| {
                        sql.upgrade(
                            &SqlUpgrade { database: Some(database_message(id)), is_rollout: false },
                            transaction,
                        )
                    }),
                };
                sql.databases().map(cirrus_sql::Databases::take_prepared)
            };
            let prepared = shares.measure(Claim::of_command(&command), prepare).unwrap_or_default();
            Box::new((prepared, slow_upgrade))
        })
    }
}
