//! The task with which the catalog's leader upgrades the databases of the running rollouts, a page
//! at a time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::running_rollouts;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{SqlAdvanceRollout, StoredRollout};
use cirrus_proto::v1::{SlotRange, SqlDatabase, SqlDatabaseInfo, SqlListRequest};
use cirrus_proto::{CATALOG_SHARD, Failure, Principal, Reason};
use cirrus_replication::Replication;
use cirrus_routing::{Databases, Router};
use futures::future::join_all;
use tokio::time::Instant;

use crate::definitions::schemas::list_request;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// One upgrade after another reaches about this rate. A higher one needs several at once.
const RATE_OF_ONE: u32 = 100;
const AT_ONCE_MAX: u32 = 32;

/// A rollout as the catalog has it.
#[derive(PartialEq)]
struct RunningRollout {
    dbname: String,
    stored: StoredRollout,
}

/// The task that runs rollouts.
pub struct RolloutRunner {
    router: Arc<Router>,
    databases: Arc<Databases>,
    replication: Arc<Replication>,
    /// The catalog's position when it last had no running rollout.
    idle_at: Option<u64>,
    /// The dbnames and versions that all shards are known to require.
    propagated: BTreeSet<(String, u64)>,
}

impl RolloutRunner {
    /// Creates the task. It does nothing until it is started.
    pub fn new(
        router: &Arc<Router>,
        databases: &Arc<Databases>,
        replication: &Arc<Replication>,
    ) -> Self {
        RolloutRunner {
            router: router.clone(),
            databases: databases.clone(),
            replication: replication.clone(),
            idle_at: None,
            propagated: BTreeSet::new(),
        }
    }

    /// Returns the catalog's next index, if this node leads it.
    fn position(&self) -> Option<u64> {
        self.replication
            .shard(CATALOG_SHARD)
            .filter(|catalog| catalog.leads())
            .map(|catalog| catalog.applied_next())
    }

    /// Returns the running rollouts; none unless this node leads the catalog.
    async fn running(&self) -> Result<Vec<RunningRollout>, Failure> {
        let replica = self.replication.shard(CATALOG_SHARD);
        let Some(catalog) = replica.filter(|catalog| catalog.leads()) else {
            return Ok(Vec::new());
        };

        let rollouts = catalog.read_state(running_rollouts).await?;
        Ok(rollouts
            .into_iter()
            .map(|(dbname, stored)| RunningRollout { dbname, stored })
            .collect())
    }

    /// Makes all shards require the versions of these rollouts, unless they already do. A shard
    /// that does not know the version yet would answer that there is nothing to upgrade.
    async fn propagate_versions(
        &mut self,
        rollouts: &[RunningRollout],
        position: u64,
    ) -> Result<(), Failure> {
        let mut versions = BTreeSet::new();
        for running in rollouts {
            if let Some(rollout) = &running.stored.rollout {
                versions.insert((running.dbname.clone(), rollout.version));
            }
        }
        if self.propagated == versions {
            return Ok(());
        }

        // The rollouts were read after `position`, so the present position is preferred.
        let applied_index = self.position().unwrap_or(position).saturating_sub(1);
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.router.propagate(applied_index, deadline).await?;
        self.propagated = versions;
        Ok(())
    }

    /// Upgrades a rollout's next page of databases, which takes about a second, and stores the
    /// progress in the catalog, even if the page was interrupted.
    async fn run_page(&self, running: &RunningRollout) -> Result<(), Failure> {
        let mut progress = SqlAdvanceRollout {
            dbname: running.dbname.clone(),
            revision: running.stored.revision,
            ..Default::default()
        };
        let outcome = self.upgrade_page(running, &mut progress).await;

        let is_last_page = matches!(&progress.next_page_token, Some(token) if token.is_empty());
        let advance = Kind::SqlAdvanceRollout(progress);
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        if is_last_page {
            self.router.change_and_propagate(advance, deadline).await?;
        } else {
            self.router.change_catalog(advance, deadline).await?;
        }
        outcome
    }

    /// Upgrades the databases on a rollout's next page, and counts them in `progress`. Sets the
    /// token of the following page only if it has got to the end of this one.
    async fn upgrade_page(
        &self,
        running: &RunningRollout,
        progress: &mut SqlAdvanceRollout,
    ) -> Result<(), Failure> {
        let rollout = running.stored.rollout.clone().unwrap_or_default();
        let options = rollout.options.unwrap_or_default();
        let rate = options.databases_per_second().max(1);
        let percent = options.percent().max(1);

        // Only `percent` of the listed databases are chosen, and these should fill a second.
        let request = SqlListRequest {
            page_size: rate * 100 / percent,
            ..list_request(&running.dbname, running.stored.page_token.clone())
        };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let page = self
            .databases
            .list_databases(Principal::Cluster, request, deadline)
            .await?;
        progress.examined = page.databases.len() as u64;
        let chosen = choose_outdated(page.databases, rollout.version, percent);

        let batch_size = (rate / RATE_OF_ONE).clamp(1, AT_ONCE_MAX) as usize;
        let mut last_position = None;
        for (index, batch) in chosen.chunks(batch_size).enumerate() {
            let began = Instant::now();

            // Stop as soon as the rollout has been changed, or this node no longer leads.
            let position = self.position();
            let may_have_changed = index == 0 || position != last_position;
            last_position = position;
            if may_have_changed && !self.running().await?.contains(running) {
                return Ok(());
            }

            self.upgrade_batch(batch, progress).await?;
            if rollout.failed + progress.failed > options.failures_max() {
                return Ok(());
            }

            let batch_time = Duration::from_secs(batch.len() as u64) / rate;
            tokio::time::sleep_until(began + batch_time).await;
        }
        progress.next_page_token = Some(page.next_page_token);
        Ok(())
    }

    /// Upgrades some databases at once, and counts the outcomes in `progress`. Fails if an upgrade
    /// has failed for a reason that may pass, and so should be repeated.
    async fn upgrade_batch(
        &self,
        batch: &[SqlDatabase],
        progress: &mut SqlAdvanceRollout,
    ) -> Result<(), Failure> {
        let is_rollout = true;
        let mut upgrades = Vec::new();
        for database in batch {
            upgrades.push(self.databases.upgrade(database.clone(), is_rollout));
        }
        let outcomes = join_all(upgrades).await;

        let mut interruption = Ok(());
        for (database, outcome) in batch.iter().zip(outcomes) {
            let Err(failure) = outcome else {
                progress.upgraded += 1;
                continue;
            };
            match failure.reason {
                // A database in a long transaction is upgraded by its first request after the
                // rollout.
                Reason::DatabaseNotFound | Reason::ChangeRefused => {}
                _ if failure.is_permanent() => {
                    tracing::warn!(
                        dbname = database.dbname,
                        reason = failure.reason.as_str(),
                        "a rollout has not upgraded a database"
                    );
                    progress.failed += 1;
                }
                _ => interruption = Err(failure),
            }
        }
        interruption
    }
}

/// Returns the databases below `version` that belong to the first `percent` of the users.
fn choose_outdated(listed: Vec<SqlDatabaseInfo>, version: u64, percent: u32) -> Vec<SqlDatabase> {
    // The same users are always first, and a larger canary includes a smaller one.
    let is_chosen =
        |database: &SqlDatabase| SlotRange::of_user(&database.user).first % 100 < percent;
    listed
        .into_iter()
        .filter(|info| info.schema_version < version && !info.busy)
        .filter_map(|info| info.database)
        .filter(is_chosen)
        .collect()
}

impl Task for RolloutRunner {
    const NAME: &str = "rolling out schemas";
    const CADENCE: Cadence = Cadence::every_ms(500);

    async fn run(&mut self) -> Result<Next, Failure> {
        let Some(position) = self.position() else {
            return Ok(Next::Period);
        };
        if self.idle_at == Some(position) {
            return Ok(Next::Period);
        }

        let rollouts = self.running().await?;
        if rollouts.is_empty() {
            // If the catalog has changed during the read, the next round must read it again.
            let is_unchanged = self.position() == Some(position);
            self.idle_at = is_unchanged.then_some(position);
            return Ok(Next::Period);
        }

        self.propagate_versions(&rollouts, position).await?;
        let outcomes = join_all(rollouts.iter().map(|running| self.run_page(running))).await;
        for outcome in outcomes {
            outcome?;
        }
        Ok(Next::After(Duration::ZERO))
    }
}
