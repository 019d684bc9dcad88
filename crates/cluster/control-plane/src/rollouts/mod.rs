//! Takes a schema's version to all its databases in a controlled way. The catalog has the state,
//! and its leader does the work (`runner`).

pub(crate) mod runner;

use std::sync::Arc;

use bytes::Bytes;
use cirrus_catalog::is_unchanged;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Query, SqlTryUpgrade, StoredSchema, query, query_result, reply};
use cirrus_proto::v1::{
    ReadConsistency, SqlChangeRolloutRequest, SqlChangeRolloutResponse, SqlDatabaseInfo,
    SqlPutSchemaRequest, SqlTrySchemaRequest, SqlTrySchemaResponse,
};
use cirrus_proto::{Failure, Principal, Reason, feature_level};
use cirrus_quarantine::Suspect;
use cirrus_routing::{ClusterView, Databases, Router, unexpected};
use prost::Message as _;
use tokio::time::Instant;

use crate::definitions::Definitions;
use crate::definitions::schemas::of_dbname;

const SAMPLE_DEFAULT: u32 = 100;
const SAMPLE_MAX: u32 = 1000;

/// Serves the requests about rollouts.
pub struct Rollouts {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    databases: Arc<Databases>,
    definitions: Arc<Definitions>,
}

impl Rollouts {
    /// Creates the service. [`RolloutRunner`](crate::RolloutRunner) does the upgrades.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        databases: &Arc<Databases>,
        definitions: &Arc<Definitions>,
    ) -> Arc<Self> {
        Arc::new(Rollouts {
            cluster: cluster.clone(),
            router: router.clone(),
            databases: databases.clone(),
            definitions: definitions.clone(),
        })
    }

    /// Pauses, resumes or finishes a rollout.
    ///
    /// # Errors
    /// CHANGE_REFUSED, INVALID_FIELD, and those of [`Router::command`].
    pub async fn change(
        &self,
        request: SqlChangeRolloutRequest,
        deadline: Instant,
    ) -> Result<SqlChangeRolloutResponse, Failure> {
        self.cluster
            .check_feature_level(feature_level::TRANSACTIONS)?;
        match self
            .router
            .change_and_fence(Kind::SqlChangeRollout(request), deadline)
            .await?
        {
            Some(reply::Kind::SqlRollout(rollout)) => Ok(SqlChangeRolloutResponse {
                rollout: Some(rollout),
            }),
            other => Err(unexpected(other)),
        }
    }

    /// Upgrades private copies of some databases to a schema that is not stored. Begins none in the
    /// last quarter of its time.
    ///
    /// # Errors
    /// Those of [`Definitions::put_schema`] and [`Router::query`].
    pub async fn try_schema(
        &self,
        request: SqlTrySchemaRequest,
        deadline: Instant,
    ) -> Result<SqlTrySchemaResponse, Failure> {
        self.cluster
            .check_feature_level(feature_level::TRANSACTIONS)?;
        let size = match request.sample {
            0 => SAMPLE_DEFAULT,
            size @ ..=SAMPLE_MAX => size,
            size => {
                return Err(Failure::invalid_field(
                    "sample",
                    format!("{size} is above the limit of {SAMPLE_MAX}"),
                ));
            }
        };
        let until = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
        let schema = self
            .candidate(
                request
                    .schema
                    .ok_or_else(|| Failure::invalid_field("schema", "must be set"))?,
                deadline,
            )
            .await?;
        let (databases, sample) = self.sample(&schema, size as usize, deadline).await?;
        let schema = Bytes::from(schema.encode_to_vec());
        let mut trials = Vec::new();
        for database in sample.into_iter().filter_map(|info| info.database) {
            let shard_id = self.router.shard_of_user(&database.user)?;
            let trial = query::Kind::SqlTryUpgrade(SqlTryUpgrade {
                database: Some(database),
                schema: schema.clone(),
            });
            match self
                .router
                .query(
                    shard_id,
                    &Query::own(trial, ReadConsistency::Linearizable),
                    deadline,
                    true,
                )
                .await?
                .value
                .kind
            {
                Some(query_result::Kind::SqlTryUpgrade(trial)) => trials.push(*trial),
                other => return Err(unexpected(other)),
            }
            if Instant::now() >= until {
                break;
            }
        }
        Ok(SqlTrySchemaResponse { databases, trials })
    }

    /// Returns the version that the request would leave as the current one.
    async fn candidate(
        &self,
        request: SqlPutSchemaRequest,
        deadline: Instant,
    ) -> Result<StoredSchema, Failure> {
        let dbname = request.dbname.clone();
        let current = match self.definitions.stored_schema(dbname, deadline).await {
            Ok(current) => Some(current),
            Err(failure) if failure.reason == Reason::SchemaNotFound => None,
            Err(failure) => return Err(failure),
        };
        let limits = *self.cluster.sql_limits();
        let floor = self.cluster.layout().number_floor();
        let version = current
            .as_ref()
            .map_or(0, |current| current.version)
            .max(floor)
            + 1;
        let source = request.encode_to_vec();
        let plan = move || match current {
            Some(current) if is_unchanged(&current, &request) => Ok(current),
            current => cirrus_sql::next_version(current.as_ref(), &request, version, &limits),
        };

        let quarantine = self.definitions.quarantine();
        threads::spawn_blocking(move || quarantine.run(&Suspect::definition(&source), plan)?)
            .await
            .map_err(Failure::internal)?
    }

    /// Counts the outdated databases. Returns the largest one, and random others.
    async fn sample(
        &self,
        schema: &StoredSchema,
        size: usize,
        deadline: Instant,
    ) -> Result<(u64, Vec<SqlDatabaseInfo>), Failure> {
        let mut count = 0;
        let mut sample = Vec::<SqlDatabaseInfo>::new();
        let mut token = Bytes::new();
        loop {
            let page = self
                .databases
                .list_databases(
                    Principal::Cluster,
                    of_dbname(&schema.dbname, token),
                    deadline,
                )
                .await?;
            for mut info in page
                .databases
                .into_iter()
                .filter(|info| info.schema_version < schema.version && !info.busy)
            {
                if let Some(largest) = sample
                    .first_mut()
                    .filter(|largest| largest.size_bytes < info.size_bytes)
                {
                    std::mem::swap(largest, &mut info);
                }
                // Reservoir sampling, in the places after the first one.
                if count < size {
                    sample.push(info);
                } else if let Some(place) = sample.get_mut(rand::random_range(1..=count)) {
                    *place = info;
                }
                count += 1;
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok((count as u64, sample));
            }
        }
    }
}
