//! The step of a rollout: the upgrades of a page of databases.

use cirrus_catalog::running_rollouts;
use cirrus_control_plane::jobs::{JobWorker, NextStep, Pace, REQUEST_TIMEOUT};
use cirrus_kv::View;
use cirrus_platform::tasks::Cadence;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{SqlAdvanceRollout, StoredRollout};
use cirrus_proto::v1::{SlotRange, SqlDatabase, SqlDatabaseInfo, SqlListRequest};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_routing::RequestPath;
use futures::future::join_all;
use tokio::time::Instant;

use crate::databases;
use crate::databases::list_databases;
use crate::schemas::requests::list_request;

/// Maximum number of databases that one rollout upgrades at once.
const UPGRADES_AT_ONCE_MAX: u32 = 32;

/// A rollout as the catalog has it.
#[derive(PartialEq)]
pub(crate) struct RunningRollout {
    dbname: String,
    stored: StoredRollout,
}

/// A node's part in the cluster's rollouts.
pub(crate) struct RolloutJobs {
    pub(crate) path: RequestPath,
}

impl JobWorker for RolloutJobs {
    type Job = RunningRollout;

    const NAME: &str = "rolling out schemas";
    const CADENCE: Cadence = Cadence::every_ms(500);

    fn read(catalog: &dyn View) -> Result<Vec<RunningRollout>, Failure> {
        let rollouts = running_rollouts(catalog)?.into_iter();
        Ok(rollouts
            .map(|(dbname, stored)| RunningRollout { dbname, stored })
            .collect())
    }

    /// A shard that does not know the version yet would answer that there is nothing to upgrade.
    fn version(running: &RunningRollout) -> Option<String> {
        let rollout = running.stored.rollout.as_ref()?;
        Some(format!("{} {}", running.dbname, rollout.version))
    }

    /// Upgrades a rollout's next page of databases, which takes about a second, and stores the
    /// progress in the catalog, even if the page was interrupted.
    async fn step(&self, running: &RunningRollout) -> Result<NextStep, Failure> {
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
            self.path
                .router
                .change_and_propagate(advance, deadline)
                .await?;
        } else {
            self.path.router.change_catalog(advance, deadline).await?;
        }
        outcome.map(|()| NextStep::AtOnce)
    }
}

impl RolloutJobs {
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
        let page = list_databases(&self.path, Principal::Cluster, request, deadline).await?;
        progress.examined = page.databases.len() as u64;
        let chosen = choose_outdated(page.databases, rollout.version, percent);

        let mut pace = Pace::<Self>::new(&self.path, running, rate);
        for batch in chosen.chunks(pace.batch_size(UPGRADES_AT_ONCE_MAX)) {
            if !pace.begin_batch().await? {
                return Ok(());
            }
            self.upgrade_batch(batch, progress).await?;
            if rollout.failed + progress.failed > options.failures_max() {
                return Ok(());
            }
            pace.end_batch(batch.len()).await;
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
            upgrades.push(databases::upgrade(&self.path, database.clone(), is_rollout));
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
                        "a schema rollout cannot upgrade a database; see `cirrus sql schema status`"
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
