//! Defers a shard's commands whose databases are in a SQL transaction, or need a private copy
//! themselves.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_kv::transactions::lock_name_of_user;
use cirrus_proto::internal::v1::{Command, Lock, Table};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Deferral, WaitLimit};
use cirrus_sql::{DatabaseId, database_of_entry, decode_entry, entry_key};

use super::large::{LargeChanges, Upgrade};
use crate::databases::schema_of;

/// How long a rollout waits for one database. It then leaves the upgrade to that database's
/// requests, so that nobody can hold it up.
const ROLLOUT_PATIENCE: Duration = Duration::from_secs(1);

/// One shard's checks. If one fails, the command's run is discarded, and [`Gate::take_deferral`]
/// says why.
pub(crate) struct Gate {
    shard_id: u32,
    large_changes: Arc<LargeChanges>,
    /// The first thing that the running command has lacked.
    need: Option<Need>,
}

enum Need {
    Lock {
        database: DatabaseId,
        limit: WaitLimit,
    },
    Upgrade(Upgrade),
    PrivateCopy,
}

impl Gate {
    pub(crate) fn new(shard_id: u32, large_changes: &Arc<LargeChanges>) -> Gate {
        Gate {
            shard_id,
            large_changes: large_changes.clone(),
            need: None,
        }
    }

    /// Returns how long a rollout waits for a lock.
    pub(crate) fn rollout_limit() -> WaitLimit {
        let failure = Failure::new(
            Reason::ChangeRefused,
            "the database is locked by a long-running transaction; retry the schema upgrade when \
             that transaction has ended",
        );
        WaitLimit::Timeout {
            after: ROLLOUT_PATIENCE,
            failure,
        }
    }

    /// Checks that the executor may write to a database. If a SQL transaction has locked it, defers
    /// the command until that ends, or until `limit`.
    pub(crate) fn check_write(
        &mut self,
        id: &DatabaseId,
        limit: WaitLimit,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        let is_locked = transaction.scheduling().is_locked(&entry_key(id));
        // A database of another shard is checked there, by `check_lock`.
        if is_locked && self.is_in_shard(id, transaction)? {
            let database = id.clone();
            return Err(self.defer(Need::Lock { database, limit }, transaction));
        }
        Ok(())
    }

    /// Checks the databases that another shard's transaction is about to lock and read. Defers its
    /// `Lock` if one of them must first be unlocked or upgraded.
    pub(crate) fn check_lock(
        &mut self,
        lock: &Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        for read in &lock.reads {
            // Only the read of its entry shows that the transaction uses a database.
            if read.table() != Table::Objects {
                continue;
            }
            let Some(id) = database_of_entry(&read.key) else {
                continue;
            };

            // A transaction that may store data waits for the database's SQL transaction, like any
            // of this shard's own writes.
            let may_store_data = lock.needs_space;
            if may_store_data {
                self.check_write(&id, wait_limit(lock, &id), transaction)?;
            }

            // The other shard cannot store a large upgrade of this shard's database, so it must be
            // stored here first.
            if self.needs_large_upgrade(&id, &read.key, transaction)? {
                let upgrade = Upgrade {
                    database: id,
                    is_rollout: false,
                };
                return Err(self.defer(Need::Upgrade(upgrade), transaction));
            }
        }
        Ok(())
    }

    /// Makes the command wait for a database's large upgrade. Returns the error that ends its run.
    /// If the database is in another shard, which alone can store the upgrade, the command fails
    /// instead.
    pub(crate) fn require_upgrade(
        &mut self,
        id: DatabaseId,
        is_rollout: bool,
        transaction: &mut Transaction<'_>,
    ) -> Failure {
        match self.is_in_shard(&id, transaction) {
            Ok(true) => {
                let upgrade = Upgrade {
                    database: id,
                    is_rollout,
                };
                self.defer(Need::Upgrade(upgrade), transaction)
            }
            Ok(false) => Failure::new(
                Reason::DatabaseBusy,
                "a database in another shard must be upgraded to the current schema first; run any \
                 statement on that database alone, and then retry",
            ),
            Err(failure) => failure,
        }
    }

    /// Moves the command to a private copy of its database. Returns the error that ends its run.
    pub(crate) fn require_private_copy(&mut self, transaction: &mut Transaction<'_>) -> Failure {
        self.defer(Need::PrivateCopy, transaction)
    }

    /// Returns why the command that has just run is deferred, if a check has failed.
    #[inline]
    pub(crate) fn take_deferral(
        &mut self,
        command: &Arc<Command>,
        transaction: &Transaction<'_>,
    ) -> Option<Deferral> {
        let need = self.need.take()?;
        let shard_id = self.shard_id;
        let large_changes = self.large_changes.clone();

        let deferral = match need {
            Need::Lock { database, limit } => Deferral::LocalLock {
                key: entry_key(&database).into(),
                limit,
            },
            Need::Upgrade(upgrade) => {
                let task = async move { large_changes.upgrade(shard_id, upgrade).await };
                Deferral::Task(Box::pin(task))
            }
            Need::PrivateCopy => {
                let task = large_changes.execute(shard_id, command.clone(), transaction.seed());
                Deferral::Offload(Box::pin(task))
            }
        };
        Some(deferral)
    }

    /// Whether the database whose entry has this key needs an upgrade that is too large for the
    /// executor.
    fn needs_large_upgrade(
        &self,
        id: &DatabaseId,
        key: &[u8],
        transaction: &Transaction<'_>,
    ) -> Result<bool, Failure> {
        let Some(encoded) = transaction.read(Table::Objects, key)? else {
            return Ok(false);
        };
        let entry = decode_entry(&encoded)?;

        // This thread must not wait for the catalog. If that lags, the transaction finds the
        // database outdated, and is retried.
        let catalog = self.large_changes.context.catalog.current()?;
        let Some(schema) = schema_of(&catalog, &id.dbname)? else {
            return Ok(false);
        };
        Ok(schema.needs_large_upgrade(&entry, transaction.now_ms()))
    }

    /// Whether the database belongs to this shard. A transaction across shards also uses those of
    /// others.
    fn is_in_shard(&self, id: &DatabaseId, transaction: &Transaction<'_>) -> Result<bool, Failure> {
        let catalog = &self.large_changes.context.catalog;
        let slots = catalog.slots_of(self.shard_id, transaction.head())?;
        Ok(slots.covers(SlotRange::of_user(&id.user)))
    }

    /// Discards the command's run, and notes what it needs, unless an earlier check has done so.
    /// Returns the error that ends the run.
    fn defer(&mut self, need: Need, transaction: &mut Transaction<'_>) -> Failure {
        if self.need.is_none() {
            self.need = Some(need);
        }
        transaction.defer()
    }
}

/// Returns how long another shard's transaction may wait for a SQL transaction on a database.
fn wait_limit(lock: &Lock, id: &DatabaseId) -> WaitLimit {
    let lock_name = lock_name_of_user(&id.user);
    let asks_for_user = lock.users.iter().any(|user| user[..] == *lock_name);
    if asks_for_user {
        return WaitLimit::Deadline;
    }

    // The transaction has already locked the database's user, with an earlier `Lock`. The SQL
    // transaction cannot commit until that is released, so each would wait for the other.
    WaitLimit::WouldDeadlock
}
