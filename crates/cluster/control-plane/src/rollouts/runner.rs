//! The task with which the catalog's leader upgrades the databases of the running rollouts, a page
//! at a time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::running_rollouts;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{SqlAdvanceRollout, StoredRollout};
use cirrus_proto::v1::{SlotRange, SqlDatabase, SqlListRequest};
use cirrus_proto::{CATALOG_SHARD, Failure, Principal, Reason};
use cirrus_replication::Replication;
use cirrus_routing::{Databases, Router};
use futures::future::join_all;
use tokio::time::Instant;

use crate::definitions::schemas::of_dbname;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// One upgrade after another reaches about this rate. A higher one needs several at once.
const RATE_OF_ONE: u32 = 100;
const AT_ONCE_MAX: u32 = 32;

/// The task that runs rollouts.
pub struct RolloutRunner {
    router: Arc<Router>,
    databases: Arc<Databases>,
    replication: Arc<Replication>,
    /// The catalog's position when it last had no running rollout.
    idle_at: Option<u64>,
    /// The dbnames and versions that all shards are known to require.
    fenced: BTreeSet<(String, u64)>,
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
            fenced: BTreeSet::new(),
        }
    }

    /// Returns the catalog's next index, if this node leads it.
    fn position(&self) -> Option<u64> {
        self.replication
            .shard(CATALOG_SHARD)
            .filter(|catalog| catalog.leads())
            .map(|catalog| catalog.applied_next())
    }

    async fn running(&self) -> Result<Vec<(String, StoredRollout)>, Failure> {
        let Some(catalog) = self
            .replication
            .shard(CATALOG_SHARD)
            .filter(|catalog| catalog.leads())
        else {
            return Ok(Vec::new());
        };
        threads::spawn_blocking(move || running_rollouts(&catalog.view()))
            .await
            .map_err(Failure::internal)?
    }

    /// Upgrades about a second's worth of databases, and records that.
    async fn run_page(&self, rollout: &(String, StoredRollout)) -> Result<(), Failure> {
        let mut page = SqlAdvanceRollout {
            dbname: rollout.0.clone(),
            revision: rollout.1.revision,
            ..Default::default()
        };
        let outcome = self.upgrade_page(rollout, &mut page).await;
        let is_last = page
            .next_page_token
            .as_ref()
            .is_some_and(|token| token.is_empty());
        let advance = Kind::SqlAdvanceRollout(page);
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        match is_last {
            true => self
                .router
                .change_and_fence(advance, deadline)
                .await
                .and(outcome),
            false => self
                .router
                .change_catalog(advance, deadline)
                .await
                .and(outcome),
        }
    }

    async fn upgrade_page(
        &self,
        running: &(String, StoredRollout),
        page: &mut SqlAdvanceRollout,
    ) -> Result<(), Failure> {
        let rollout = running.1.rollout.clone().unwrap_or_default();
        let mut checked_at = None;
        let options = rollout.options.unwrap_or_default();
        let rate = options.databases_per_second().max(1);
        let percent = options.percent().max(1);
        let request = SqlListRequest {
            page_size: rate * 100 / percent,
            ..of_dbname(&running.0, running.1.page_token.clone())
        };
        let listed = self
            .databases
            .list_databases(
                Principal::Cluster,
                request,
                Instant::now() + REQUEST_TIMEOUT,
            )
            .await?;
        page.examined = listed.databases.len() as u64;
        let outdated = listed
            .databases
            .into_iter()
            .filter(|info| info.schema_version < rollout.version && !info.busy);
        // The same users are always first, and a larger canary includes a smaller one.
        let is_chosen =
            |database: &SqlDatabase| SlotRange::of_user(&database.user).first % 100 < percent;
        let due: Vec<SqlDatabase> = outdated
            .filter_map(|info| info.database)
            .filter(is_chosen)
            .collect();
        for some in due.chunks((rate / RATE_OF_ONE).clamp(1, AT_ONCE_MAX) as usize) {
            let began = Instant::now();
            let position = Some(self.position());
            if std::mem::replace(&mut checked_at, position) != position
                && !self.running().await?.contains(running)
            {
                return Ok(());
            }
            let mut interruption = Ok(());
            for (database, outcome) in some.iter().zip(
                join_all(
                    some.iter()
                        .map(|one| self.databases.upgrade(one.clone(), true)),
                )
                .await,
            ) {
                match outcome {
                    Ok(()) => page.upgraded += 1,
                    // A database in a long transaction is upgraded by its first request after the
                    // rollout.
                    Err(failure)
                        if matches!(
                            failure.reason,
                            Reason::DatabaseNotFound | Reason::ChangeRefused
                        ) => {}
                    Err(failure) if failure.is_permanent() => {
                        tracing::warn!(
                            dbname = database.dbname,
                            reason = failure.reason.as_str(),
                            "a rollout has not upgraded a database"
                        );
                        page.failed += 1;
                    }
                    Err(failure) => interruption = Err(failure),
                }
            }
            if interruption.is_err() || rollout.failed + page.failed > options.failures_max() {
                return interruption;
            }
            tokio::time::sleep_until(began + Duration::from_secs(some.len() as u64) / rate).await;
        }
        page.next_page_token = Some(listed.next_page_token);
        Ok(())
    }
}

impl Task for RolloutRunner {
    const NAME: &str = "rolling out schemas";
    const CADENCE: Cadence = Cadence::every_ms(500);

    async fn run(&mut self) -> Result<Next, Failure> {
        let Some(position) = self
            .position()
            .filter(|position| self.idle_at != Some(*position))
        else {
            return Ok(Next::Period);
        };
        let running = self.running().await?;
        if running.is_empty() {
            self.idle_at = self.position().filter(|now| *now == position);
            return Ok(Next::Period);
        }
        // A shard that does not know the version yet would answer that there is nothing to upgrade.
        let versions = running
            .iter()
            .filter_map(|(dbname, stored)| Some((dbname.clone(), stored.rollout.as_ref()?.version)))
            .collect();
        if self.fenced != versions {
            self.router
                .fence(
                    self.position().unwrap_or(position).saturating_sub(1),
                    Instant::now() + REQUEST_TIMEOUT,
                )
                .await?;
            self.fenced = versions;
        }
        join_all(running.iter().map(|rollout| self.run_page(rollout)))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        Ok(Next::After(Duration::ZERO))
    }
}
