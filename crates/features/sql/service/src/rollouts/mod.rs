//! Takes a schema's version to all its databases in a controlled way. The catalog has the state,
//! and its leader does the work (`runner`).

mod listing;
pub(crate) mod runner;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::{SqlTryUpgrade, StoredSchema, query};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlDatabase, SqlDatabaseInfo, SqlPutSchemaRequest, SqlTrySchemaRequest, SqlTrySchemaResponse,
    SqlUpgradeTrial,
};
use cirrus_proto::{Failure, Principal};
use cirrus_routing::RequestPath;
use cirrus_sql_evaluator::SchemaChange;
use prost::Message as _;
use tokio::time::Instant;

use crate::databases::list_databases;
use crate::schemas::Schemas;
use crate::schemas::requests::list_request;

const SAMPLE_DEFAULT: u32 = 100;
const SAMPLE_MAX: u32 = 1000;

/// Serves the requests about rollouts.
pub struct Rollouts {
    pub(crate) path: RequestPath,
    pub(crate) schemas: Arc<Schemas>,
}

impl Rollouts {
    /// Tests a schema without storing it, by upgrading private copies of a sample of its databases.
    /// Begins no further upgrade in the last quarter of the time until the deadline.
    ///
    /// # Errors
    /// SCHEMA_INVALID, INVALID_FIELD, and those of `Router::query`.
    pub async fn try_schema(
        &self,
        request: SqlTrySchemaRequest,
        deadline: Instant,
    ) -> Result<SqlTrySchemaResponse, Failure> {
        let size = sample_size(request.sample)?;
        let last_start = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
        let Some(mut change) = request.schema else {
            return Err(Failure::invalid_field(
                "schema",
                "must be set to the dbname and the schema definition to try, as in a PutSchema \
                 request",
            ));
        };

        self.schemas
            .find_unused_versions(&mut change, deadline)
            .await?;
        let replaced_versions = change.unused_versions.clone();

        let schema = self.schemas.dry_run(change, deadline, candidate).await??;
        let tried = self
            .try_upgrades(&schema, size, usize::MAX, last_start, deadline)
            .await?;
        Ok(SqlTrySchemaResponse {
            replaced_versions,
            ..tried
        })
    }

    /// Like [`Self::try_schema`], for a version that is planned already. The sample has up to
    /// `size` databases. The search for them ends after `counted_max`, so there may be more than
    /// that.
    /// Only the first upgrade may begin after `last_start`.
    pub async fn try_upgrades(
        &self,
        schema: &StoredSchema,
        size: usize,
        counted_max: usize,
        last_start: Instant,
        deadline: Instant,
    ) -> Result<SqlTrySchemaResponse, Failure> {
        let sample = self.sample(schema, size, counted_max, deadline).await?;
        let encoded_schema = Bytes::from(schema.encode_to_vec());

        let mut trials = Vec::new();
        for info in sample
            .largest
            .into_iter()
            .chain(sample.others.into_values())
        {
            let Some(database) = info.database else {
                continue;
            };
            let trial = self.try_upgrade(database, encoded_schema.clone(), deadline);
            trials.push(trial.await?);
            if Instant::now() >= last_start {
                break;
            }
        }
        Ok(SqlTrySchemaResponse {
            databases: sample.offered as u64,
            trials,
            replaced_versions: Vec::new(),
        })
    }

    /// Asks a database's shard to upgrade a private copy of it to an encoded [`StoredSchema`].
    async fn try_upgrade(
        &self,
        database: SqlDatabase,
        schema: Bytes,
        deadline: Instant,
    ) -> Result<SqlUpgradeTrial, Failure> {
        let shard_id = self.path.router.shard_of_user(&database.user)?;
        let kind = query::Kind::SqlTryUpgrade(SqlTryUpgrade {
            database: Some(database),
            schema,
        });
        self.path
            .router
            .ask_shard(shard_id, kind, deadline)
            .await?
            .try_into()
    }

    /// Samples the databases that the schema would upgrade.
    async fn sample(
        &self,
        schema: &StoredSchema,
        size: usize,
        counted_max: usize,
        deadline: Instant,
    ) -> Result<Sample, Failure> {
        let mut sample = Sample {
            size,
            offered: 0,
            seed: schema.version,
            largest: None,
            others: BTreeMap::new(),
        };
        let mut page_token = Bytes::new();
        loop {
            let request = list_request(&schema.dbname, page_token);
            let page = list_databases(&self.path, Principal::Cluster, request, deadline).await?;
            for info in page.databases {
                if info.schema_version < schema.version && !info.busy {
                    sample.offer(info);
                }
            }

            page_token = page.next_page_token;
            if page_token.is_empty() || sample.offered >= counted_max {
                return Ok(sample);
            }
        }
    }
}

/// Returns the schema that would be current if the request were applied: the next version, or the
/// present one if the request changes nothing.
fn candidate(
    mut change: SchemaChange,
    request: &SqlPutSchemaRequest,
    limits: &SqlLimits,
) -> Result<StoredSchema, Failure> {
    change.put(request, limits)?;
    Ok(change.current().clone())
}

/// Checks the size of the sample that a request asks for. 0 stands for the default.
fn sample_size(requested: u32) -> Result<usize, Failure> {
    if requested > SAMPLE_MAX {
        let problem = format!("{requested} is above the limit of {SAMPLE_MAX}");
        return Err(Failure::invalid_field("sample", problem));
    }
    if requested == 0 {
        return Ok(SAMPLE_DEFAULT as usize);
    }
    Ok(requested as usize)
}

/// Some of the databases that were offered: the largest one, and others that a hash of their names
/// selects. So a dry run and the deploy after it try the same ones.
struct Sample {
    /// Maximum number of databases, including the largest.
    size: usize,
    /// Makes each version of a schema select others.
    seed: u64,
    /// The number of databases that were offered.
    offered: usize,
    largest: Option<SqlDatabaseInfo>,
    /// Those with the lowest hashes, by their hashes.
    others: BTreeMap<u64, SqlDatabaseInfo>,
}

impl Sample {
    fn offer(&mut self, mut info: SqlDatabaseInfo) {
        self.offered += 1;
        let Some(largest) = &mut self.largest else {
            self.largest = Some(info);
            return;
        };
        // A larger database takes that place, and the one that had it is offered instead.
        if largest.size_bytes < info.size_bytes {
            std::mem::swap(largest, &mut info);
        }

        let mut hasher = DefaultHasher::new();
        self.seed.hash(&mut hasher);
        info.database.hash(&mut hasher);
        self.others.insert(hasher.finish(), info);
        if self.others.len() >= self.size {
            self.others.pop_last();
        }
    }
}
