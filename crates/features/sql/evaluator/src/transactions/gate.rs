//! Defers a shard's commands whose databases are in a SQL transaction, or need a private copy
//! themselves.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::lock_name_of_user;
use cirrus_kv::{Deferral, Transaction, WaitLimit};
use cirrus_proto::internal::v1::{Lock, Table};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{DatabaseId, database_of_entry, decode_entry, entry_key};

use super::large::Upgrade;
use crate::context::SqlContext;
use crate::databases::schema_of;
use crate::yielding::Yielding;

/// How long a rollout waits for one database. It then leaves the upgrade to that database's
/// requests, so that nobody can hold it up.
const ROLLOUT_PATIENCE: Duration = Duration::from_secs(1);

/// One shard's checks. If one fails, it defers the command, and returns the error that ends its
/// run.
pub(crate) struct Gate {
    shard_id: u32,
    pub(crate) context: Arc<SqlContext>,
    pub(crate) yielding: Yielding,
}

impl Gate {
    pub(crate) fn new(shard_id: u32, context: &Arc<SqlContext>) -> Gate {
        Gate {
            shard_id,
            context: context.clone(),
            yielding: Yielding::default(),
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
        &self,
        id: &DatabaseId,
        limit: WaitLimit,
        transaction: &Transaction<'_>,
    ) -> Result<(), Failure> {
        let is_locked = transaction.scheduling().is_locked(&entry_key(id));
        // A database of another shard is checked there, by `check_lock`.
        if is_locked && self.is_in_shard(id, transaction)? {
            let key = entry_key(id).into();
            return Err(transaction.defer(Deferral::LocalLock { key, limit }));
        }
        Ok(())
    }

    /// Checks the databases that another shard's transaction is about to lock and read. Defers its
    /// `Lock` if one of them must first be unlocked or upgraded.
    pub(crate) fn check_lock(
        &self,
        lock: &Lock,
        transaction: &Transaction<'_>,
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
                return Err(self.wait_for(upgrade, transaction));
            }
        }
        Ok(())
    }

    /// Makes the command wait for a database's large upgrade. Returns the error that ends its run.
    /// If the database is in another shard, which alone can store the upgrade, the command fails
    /// instead.
    pub(crate) fn require_upgrade(
        &self,
        id: DatabaseId,
        is_rollout: bool,
        transaction: &Transaction<'_>,
    ) -> Failure {
        match self.is_in_shard(&id, transaction) {
            Ok(true) => {
                let upgrade = Upgrade {
                    database: id,
                    is_rollout,
                };
                self.wait_for(upgrade, transaction)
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
    pub(crate) fn require_private_copy(&self, transaction: &Transaction<'_>) -> Failure {
        let shard_id = self.shard_id;
        let context = self.context.clone();
        let seed = transaction.seed();
        transaction.defer(Deferral::Offload(Box::new(move |command| {
            Box::pin(context.execute(shard_id, command, seed))
        })))
    }

    fn wait_for(&self, upgrade: Upgrade, transaction: &Transaction<'_>) -> Failure {
        let shard_id = self.shard_id;
        let context = self.context.clone();
        let task = async move { context.upgrade(shard_id, upgrade).await };
        transaction.defer(Deferral::Task(Box::pin(task)))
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
        let catalog = self.context.node.catalog.current()?;
        let Some(schema) = schema_of(&catalog, &id.dbname)? else {
            return Ok(false);
        };
        Ok(schema.needs_large_upgrade(&entry, transaction.now_ms()))
    }

    /// Whether the database belongs to this shard. A transaction across shards also uses those of
    /// others.
    fn is_in_shard(&self, id: &DatabaseId, transaction: &Transaction<'_>) -> Result<bool, Failure> {
        let catalog = &self.context.node.catalog;
        let slots = catalog.slots_of(self.shard_id, transaction.head())?;
        Ok(slots.covers(SlotRange::of_user(&id.user)))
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
