//! Makes a shard's executor wait for the databases whose private copies may be committed.

use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::Transaction;
use cirrus_proto::internal::v1::{Lock, Table};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_replication::{Grant, Wait};
use cirrus_sql::{DatabaseId, Staging, database_of_entry, decode_entry};
use futures::FutureExt as _;

use super::large::LargeChanges;

/// How long a rollout waits for one database. It then leaves the upgrade to that database's requests, so that nobody can hold it up.
const ROLLOUT_PATIENCE: Duration = Duration::from_secs(1);

/// One shard's view of the locks and the large upgrades. If a check fails, the command's run is discarded, and `wait` is set.
pub(crate) struct Gate {
    shard_id: u32,
    large: Arc<LargeChanges>,
    pub(crate) wait: Option<Wait>,
}

impl Gate {
    pub(crate) fn new(shard_id: u32, large: &Arc<LargeChanges>) -> Gate {
        Gate { shard_id, large: large.clone(), wait: None }
    }

    /// Whether the cluster allows large changes yet.
    pub(crate) fn allows_staging(&self) -> bool {
        self.large.context.catalog.feature_level() >= feature_level::TRANSACTIONS
    }

    /// Checks that the executor may write to a database.
    #[inline]
    pub(crate) fn check_write(&mut self, id: &DatabaseId, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        if !self.large.context.locks.is_locked(id) || !self.has(id, transaction)? {
            return Ok(());
        }
        let (locks, id) = (self.large.context.locks.clone(), id.clone());
        Err(self.stop(async move { Ok(Box::new(locks.for_executor(&id).await) as Grant) }.boxed(), transaction))
    }

    /// Lets the wait for a lock end early, with CHANGE_REFUSED.
    pub(crate) fn limit_wait_of_rollout(&mut self) {
        let in_use = |_| Err(Failure::new(Reason::ChangeRefused, "the database is in a long transaction"));
        let limited =
            |wait| async move { tokio::time::timeout(ROLLOUT_PATIENCE, wait).await.unwrap_or_else(in_use) }.boxed();
        self.wait = self.wait.take().map(limited);
    }

    /// Checks the databases that another shard's transaction asks for.
    pub(crate) fn check_lock(&mut self, lock: &Lock, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        for read in lock.reads.iter().filter(|read| read.table() == Table::Sql) {
            let Some(id) = database_of_entry(&read.key) else { continue };
            if lock.needs_space {
                self.check_write(&id, transaction)?;
            }
            let Some(entry) = transaction.read(Table::Sql, &read.key)? else { continue };
            let (entry, context) = (decode_entry(&entry)?, &self.large.context);
            // This thread must not wait for the catalog. If that lags, the transaction finds the database outdated, and is retried.
            let schema = context.catalog.schema(&id.dbname, 0, Duration::ZERO, &context.limits)?;
            if schema.is_some_and(|schema| schema.needs_large_upgrade(&entry, transaction.now_ms())) {
                return Err(self.await_upgrade(&id, false, transaction));
            }
        }
        Ok(())
    }

    /// Takes a request's failure, which may ask for a large upgrade.
    pub(crate) fn after(
        &mut self,
        failure: Failure,
        id: &DatabaseId,
        is_rollout: bool,
        transaction: &mut Transaction<'_>,
    ) -> Failure {
        match (Staging::needed_after(&failure) == Staging::Upgrade).then(|| self.has(id, transaction)) {
            None => failure,
            Some(Ok(true)) => self.await_upgrade(id, is_rollout, transaction),
            Some(Ok(false)) => Failure::new(Reason::DatabaseBusy, "a database in another shard must be upgraded first"),
            Some(Err(failure)) => failure,
        }
    }

    fn await_upgrade(&mut self, id: &DatabaseId, is_rollout: bool, transaction: &mut Transaction<'_>) -> Failure {
        let (large, shard_id, id) = (self.large.clone(), self.shard_id, id.clone());
        self.stop(
            async move { large.upgrade(shard_id, &id, is_rollout).await.map(|()| Box::new(()) as Grant) }.boxed(),
            transaction,
        )
    }

    fn has(&self, id: &DatabaseId, transaction: &Transaction<'_>) -> Result<bool, Failure> {
        Ok(self.large.context.catalog.slots_of(self.shard_id, transaction.head())?.covers(SlotRange::of_user(&id.user)))
    }

    fn stop(&mut self, wait: Wait, transaction: &mut Transaction<'_>) -> Failure {
        self.wait.get_or_insert(wait);
        transaction.discard();
        Failure::new(Reason::DatabaseBusy, "the request waits for its database")
    }
}
