//! Defers a shard's commands whose databases are in a SQL transaction, or need a private copy
//! themselves.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::lock_name_of_user;
use cirrus_kv::{Transaction, deferred};
use cirrus_proto::internal::v1::{Command, Lock, Table};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_replication::{Deferral, WaitLimit};
use cirrus_sql::{DatabaseId, database_of_entry, decode_entry, entry_key};

use super::large::LargeChanges;

/// How long a rollout waits for one database. It then leaves the upgrade to that database's
/// requests, so that nobody can hold it up.
const ROLLOUT_PATIENCE: Duration = Duration::from_secs(1);

/// One shard's checks. If one fails, the command's run is discarded, and [`Gate::take_deferral`]
/// says why.
pub(crate) struct Gate {
    shard_id: u32,
    large: Arc<LargeChanges>,
    /// The first thing that the running command has lacked.
    need: Option<Need>,
}

enum Need {
    Lock {
        database: DatabaseId,
        limit: WaitLimit,
    },
    Upgrade {
        database: DatabaseId,
        is_rollout: bool,
    },
    PrivateCopy,
}

impl Gate {
    pub(crate) fn new(shard_id: u32, large: &Arc<LargeChanges>) -> Gate {
        Gate {
            shard_id,
            large: large.clone(),
            need: None,
        }
    }

    /// Whether the cluster allows large changes yet.
    pub(crate) fn allows_staging(&self) -> bool {
        self.large.context.catalog.feature_level() >= feature_level::TRANSACTIONS
    }

    /// Returns how long a rollout waits for a lock.
    pub(crate) fn rollout_limit() -> WaitLimit {
        let failure = Failure::new(
            Reason::ChangeRefused,
            "the database is in a long transaction",
        );
        WaitLimit::Timeout {
            after: ROLLOUT_PATIENCE,
            failure,
        }
    }

    /// Checks that the executor may write to a database.
    pub(crate) fn check_write(
        &mut self,
        id: &DatabaseId,
        limit: WaitLimit,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        if transaction.scheduling().is_locked(&entry_key(id))
            && self.is_in_shard(id, transaction)?
        {
            return Err(self.defer(
                Need::Lock {
                    database: id.clone(),
                    limit,
                },
                transaction,
            ));
        }
        Ok(())
    }

    /// Checks the databases that another shard's transaction asks for.
    pub(crate) fn check_lock(
        &mut self,
        lock: &Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        for read in lock
            .reads
            .iter()
            .filter(|read| read.table() == Table::Objects)
        {
            let Some(id) = database_of_entry(&read.key) else {
                continue;
            };
            if lock.needs_space {
                // If this Lock does not ask for the user, an earlier one has, and a SQL transaction
                // cannot commit before its release.
                let owner = lock_name_of_user(&id.user);
                let asks_for_user = lock.users.iter().any(|user| user[..] == *owner);
                let limit = if asks_for_user {
                    WaitLimit::Deadline
                } else {
                    WaitLimit::WouldDeadlock
                };
                self.check_write(&id, limit, transaction)?;
            }

            let Some(entry) = transaction.read(Table::Objects, &read.key)? else {
                continue;
            };
            let entry = decode_entry(&entry)?;
            let context = &self.large.context;
            // This thread must not wait for the catalog. If that lags, the transaction finds the
            // database outdated, and is retried.
            let schema = context
                .catalog
                .schema(&id.dbname, 0, Duration::ZERO, &context.limits)?;
            if schema.is_some_and(|schema| schema.needs_large_upgrade(&entry, transaction.now_ms()))
            {
                return Err(self.defer(
                    Need::Upgrade {
                        database: id,
                        is_rollout: false,
                    },
                    transaction,
                ));
            }
        }
        Ok(())
    }

    /// Makes the command wait for a database's large upgrade. Returns the error that ends its run.
    pub(crate) fn require_upgrade(
        &mut self,
        id: DatabaseId,
        is_rollout: bool,
        transaction: &mut Transaction<'_>,
    ) -> Failure {
        match self.is_in_shard(&id, transaction) {
            Ok(true) => self.defer(
                Need::Upgrade {
                    database: id,
                    is_rollout,
                },
                transaction,
            ),
            Ok(false) => Failure::new(
                Reason::DatabaseBusy,
                "a database in another shard must be upgraded first",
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
    pub(crate) fn take_deferral(&mut self, command: &Arc<Command>) -> Option<Deferral> {
        let need = self.need.take()?;
        let shard_id = self.shard_id;
        let large = self.large.clone();
        Some(match need {
            Need::Lock { database, limit } => Deferral::LocalLock {
                key: entry_key(&database).into(),
                limit,
            },
            Need::Upgrade {
                database,
                is_rollout,
            } => Deferral::Task(Box::pin(async move {
                large.upgrade(shard_id, &database, is_rollout).await
            })),
            Need::PrivateCopy => {
                Deferral::Offload(Box::pin(large.execute(shard_id, command.clone())))
            }
        })
    }

    fn is_in_shard(&self, id: &DatabaseId, transaction: &Transaction<'_>) -> Result<bool, Failure> {
        Ok(self
            .large
            .context
            .catalog
            .slots_of(self.shard_id, transaction.head())?
            .covers(SlotRange::of_user(&id.user)))
    }

    fn defer(&mut self, need: Need, transaction: &mut Transaction<'_>) -> Failure {
        self.need.get_or_insert(need);
        transaction.discard();
        deferred()
    }
}
