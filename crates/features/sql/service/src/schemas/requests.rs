//! Requests about schemas. A schema defines the tables of all databases with the same dbname. Like
//! the upload of a library (`libraries.rs`), a change is acknowledged once every shard requires a
//! catalog that contains it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cirrus_catalog::offers_dbfile;
use cirrus_catalog::schemas::not_found;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{self as pb, StoredSchema, query};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlDatabase, SqlDatabaseInfo, SqlGetSchemaRequest, SqlGetSchemaResponse, SqlListRequest,
    SqlListSchemasRequest, SqlListSchemasResponse, SqlMigrateDatabasesResponse,
    SqlPutSchemaRequest, SqlRollout, SqlRolloutState, SqlSchemaStatusRequest,
    SqlSchemaStatusResponse, SqlVersionCount,
};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::Suspect;
use cirrus_sql::json_rpc::not_offered;
use cirrus_sql_evaluator::SchemaChange;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::databases;
use crate::databases::list_databases;
use crate::schemas::Schemas;

/// Maximum number of databases in each list of a schema's status.
const LISTED_DATABASES_MAX: usize = 100;

/// Time limit for listing a page of databases.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a migration reports its progress within a page.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl Schemas {
    /// Runs `work` on another thread, with a change to the request's schema that is never stored.
    ///
    /// # Errors
    /// QUARANTINED, and those of [`Self::begin_schema_change`].
    pub(crate) async fn dry_run<T: Send + 'static>(
        &self,
        request: SqlPutSchemaRequest,
        deadline: Instant,
        work: fn(SchemaChange, &SqlPutSchemaRequest, &SqlLimits) -> T,
    ) -> Result<T, Failure> {
        let dbname = request.dbname.clone();
        let change = self.begin_schema_change(dbname, deadline).await?;

        let limits = *self.path.cluster.sql_limits();
        let source = request.encode_to_vec();
        let plan = move || work(change, &request, &limits);
        let quarantine = self.path.evaluators.quarantine().clone();
        threads::spawn_blocking(move || quarantine.run(&Suspect::definition(&source), plan))
            .await
            .map_err(Failure::internal)?
    }

    /// Begins a change to a dbname's schema. Fails with NOT_READY if this node's catalog lacks the
    /// schema's latest change.
    async fn begin_schema_change(
        &self,
        dbname: String,
        deadline: Instant,
    ) -> Result<SchemaChange, Failure> {
        let latest = match self.schema_record(dbname.clone(), deadline).await {
            Ok(latest) => latest,
            Err(failure) if failure.reason == Reason::SchemaNotFound => StoredSchema::default(),
            Err(failure) => return Err(failure),
        };

        // The earlier versions may be large, so they are not fetched from the leader.
        let evaluators = self.path.evaluators.clone();
        let now_ms = self.path.cluster.now_ms();
        let begin = move || {
            let catalog = evaluators.catalog();
            catalog.read(|reads| SchemaChange::begin(reads, &dbname, now_ms))
        };
        let change = threads::spawn_blocking(begin)
            .await
            .map_err(Failure::internal)??;
        if *change.current() != latest {
            let problem = "this node has not received the schema's latest version yet; retry \
                           shortly";
            return Err(Failure::new(Reason::NotReady, problem));
        }
        Ok(change)
    }

    /// Returns the schema of a dbname.
    ///
    /// # Errors
    /// SCHEMA_NOT_FOUND, and those of [`Router::query`](cirrus_routing::Router::query).
    pub async fn get_schema(
        &self,
        request: SqlGetSchemaRequest,
        deadline: Instant,
    ) -> Result<SqlGetSchemaResponse, Failure> {
        let stored = self.stored_schema(request.dbname, deadline).await?;
        Ok(SqlGetSchemaResponse {
            schema: Some(stored.into()),
        })
    }

    /// Like [`Self::get_schema`], but with the plan for upgrades.
    pub(crate) async fn stored_schema(
        &self,
        dbname: String,
        deadline: Instant,
    ) -> Result<StoredSchema, Failure> {
        let record = self.schema_record(dbname, deadline).await?;
        if record.version == 0 {
            return Err(not_found(&record.dbname));
        }
        Ok(record)
    }

    /// Like [`Self::stored_schema`], but returns `None` if the dbname has no schema.
    pub(crate) async fn find_schema(
        &self,
        dbname: &str,
        deadline: Instant,
    ) -> Result<Option<StoredSchema>, Failure> {
        match self.stored_schema(dbname.to_owned(), deadline).await {
            Ok(schema) => Ok(Some(schema)),
            Err(failure) if failure.reason == Reason::SchemaNotFound => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Like [`Self::stored_schema`], but returns version 0 if all versions are withdrawn.
    pub(super) async fn schema_record(
        &self,
        dbname: String,
        deadline: Instant,
    ) -> Result<StoredSchema, Failure> {
        let query = query::Kind::SqlGetSchema(SqlGetSchemaRequest { dbname });
        let answer = self.path.router.ask_catalog(query, deadline).await?;
        let result = pb::SqlGetSchemaResult::try_from(answer)?;

        let missing = || Failure::bug("the cluster's response lacks the requested schema");
        result.schema.ok_or_else(missing)
    }

    /// Returns all schemas without their DDL.
    ///
    /// # Errors
    /// Those of [`Router::query`](cirrus_routing::Router::query).
    pub async fn list_schemas(
        &self,
        request: SqlListSchemasRequest,
        deadline: Instant,
    ) -> Result<SqlListSchemasResponse, Failure> {
        self.path
            .router
            .ask_catalog(request.into(), deadline)
            .await?
            .try_into()
    }

    /// Counts a dbname's databases by schema version. To do so, every shard reads the entries of
    /// all its databases.
    ///
    /// # Errors
    /// SCHEMA_NOT_FOUND, and those of [`Router::query`](cirrus_routing::Router::query).
    pub async fn schema_status(
        &self,
        request: SqlSchemaStatusRequest,
        deadline: Instant,
    ) -> Result<SqlSchemaStatusResponse, Failure> {
        let dbname = request.dbname;
        let schema = self.schema_record(dbname.clone(), deadline).await?;
        let withdrawn_versions = schema.withdrawn_versions();
        let withdrawn: BTreeSet<u64> = withdrawn_versions
            .iter()
            .map(|summary| summary.version)
            .collect();
        let mut status = SqlSchemaStatusResponse {
            current_version: schema.version,
            rollout: self.rollout(&dbname, deadline).await?,
            withdrawn_versions,
            ..Default::default()
        };

        let mut counts_by_version: BTreeMap<u64, u64> = BTreeMap::new();
        let mut page_token = Bytes::new();
        loop {
            let listing = list_request(&dbname, page_token);
            let page = list_databases(&self.path, Principal::Cluster, listing, deadline).await?;
            for info in page.databases {
                *counts_by_version.entry(info.schema_version).or_default() += 1;
                name_in_status(info, &withdrawn, &mut status);
            }

            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }

        for (version, databases) in counts_by_version {
            status.versions.push(SqlVersionCount { version, databases });
        }
        Ok(status)
    }

    /// Returns the latest rollout of a dbname's schema, if there has been one.
    async fn rollout(
        &self,
        dbname: &str,
        deadline: Instant,
    ) -> Result<Option<SqlRollout>, Failure> {
        let schemas = self
            .list_schemas(SqlListSchemasRequest {}, deadline)
            .await?
            .schemas;
        Ok(schemas
            .into_iter()
            .find(|schema| schema.dbname == dbname)
            .and_then(|schema| schema.rollout))
    }

    /// Upgrades the outdated databases of a dbname to its schema's version, at most
    /// `databases_per_second`. Sends the totals to `progress` at least once per page. Unlike a
    /// rollout, it stops when their receiver has gone.
    ///
    /// # Errors
    /// SCHEMA_NOT_FOUND, and those of [`Router::query`](cirrus_routing::Router::query). A database
    /// whose upgrade fails is only counted, and the failure is recorded in the database's entry.
    pub async fn migrate_databases(
        &self,
        dbname: &str,
        databases_per_second: u32,
        progress: &mpsc::Sender<Result<SqlMigrateDatabasesResponse, Failure>>,
    ) -> Result<SqlMigrateDatabasesResponse, Failure> {
        let step_deadline = || Instant::now() + STEP_TIMEOUT;
        let current_version = self
            .stored_schema(dbname.to_owned(), step_deadline())
            .await?
            .version;
        let rollout = self.rollout(dbname, step_deadline()).await?;
        if rollout.is_some_and(|rollout| rollout.state() != SqlRolloutState::Done) {
            return Err(Failure::new(
                Reason::ChangeRefused,
                "the schema has an unfinished rollout; see `cirrus sql schema status`, and finish \
                 the rollout first",
            ));
        }

        let mut ticks = tokio::time::interval(Duration::from_secs(1) / databases_per_second.max(1));
        // After a long upgrade, do not catch up on missed ticks, since the rate is an upper limit.
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut reported_at = Instant::now();
        let mut totals = SqlMigrateDatabasesResponse::default();
        let mut page_token = Bytes::new();
        loop {
            let listing = list_request(dbname, page_token);
            let page =
                list_databases(&self.path, Principal::Cluster, listing, step_deadline()).await?;
            for info in page.databases {
                totals.examined += 1;
                let database = match info.database {
                    Some(database) if info.schema_version < current_version => database,
                    _ => continue,
                };
                ticks.tick().await;
                self.migrate_database(dbname, database, &mut totals).await;

                if reported_at.elapsed() >= PROGRESS_INTERVAL {
                    reported_at = Instant::now();
                    if progress.send(Ok(totals)).await.is_err() {
                        return Ok(totals);
                    }
                }
            }

            page_token = page.next_page_token;
            if page_token.is_empty() || progress.send(Ok(totals)).await.is_err() {
                return Ok(totals);
            }
        }
    }

    /// Upgrades one database, and counts the outcome.
    async fn migrate_database(
        &self,
        dbname: &str,
        database: SqlDatabase,
        totals: &mut SqlMigrateDatabasesResponse,
    ) {
        let is_rollout = false;
        let Err(failure) = databases::upgrade(&self.path, database, is_rollout).await else {
            totals.upgraded += 1;
            return;
        };
        match failure.reason {
            // The database was removed in the meantime, or is being imported. In the latter case,
            // the first request after the import upgrades it.
            Reason::DatabaseNotFound | Reason::DatabaseBusy => {}
            _ => {
                tracing::warn!(
                    dbname,
                    %failure,
                    "cannot upgrade a database's schema; see `cirrus sql schema status`"
                );
                totals.failed += 1;
            }
        }
    }

    /// Whether this node's catalog, which may lag or be missing, lets SPHiveDB's protocol offer
    /// both a dbfile and a dbname.
    pub fn is_offered_locally(&self, dbfile: u32, dbname: &str) -> bool {
        let is_offered = self.path.evaluators.catalog().read(|reads| {
            let settings = cirrus_catalog::schemas::sphivedb_settings(reads)?;
            let has_schema = cirrus_catalog::schemas::current(reads, dbname)?.is_some();
            Ok(has_schema && offers_dbfile(&settings, dbfile))
        });
        is_offered == Ok(true)
    }

    /// Asks the catalog's leader, whose copy may be newer than this node's, whether clients may use
    /// this dbfile and this dbname through SPHiveDB's protocol.
    ///
    /// # Errors
    /// INVALID_FIELD if they may not, and those of
    /// [`Router::query`](cirrus_routing::Router::query).
    pub(crate) async fn check_offered(
        &self,
        dbfile: u32,
        dbname: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if self.is_offered_locally(dbfile, dbname) {
            return Ok(());
        }

        let query = query::Kind::SqlGetSphivedbSettings(pb::Done {});
        let answer = self.path.router.ask_catalog(query, deadline).await?;
        let settings = pb::StoredSphivedbSettings::try_from(answer)?;
        let schema = self.find_schema(dbname, deadline).await?;

        if !offers_dbfile(&settings, dbfile) {
            return Err(not_offered("dbfile"));
        }
        // A dbname is offered if it has a schema.
        if schema.is_none() {
            return Err(not_offered("dbname"));
        }
        Ok(())
    }
}

/// Adds a database to the lists of a status, if it has a withdrawn version or its upgrade has
/// failed.
fn name_in_status(
    info: SqlDatabaseInfo,
    withdrawn: &BTreeSet<u64>,
    status: &mut SqlSchemaStatusResponse,
) {
    if withdrawn.contains(&info.schema_version)
        && status.withdrawn_databases.len() < LISTED_DATABASES_MAX
    {
        status.withdrawn_databases.push(info.clone());
    }

    // An upgrade to a withdrawn version is not wanted any more.
    let failure = info.upgrade_failure.as_ref();
    if failure.is_some_and(|failure| !withdrawn.contains(&failure.schema_version)) {
        status.failed += 1;
        if status.failures.len() < LISTED_DATABASES_MAX {
            status.failures.push(info);
        }
    }
}

/// Returns the request for a page of a dbname's databases. An empty token stands for the first one.
pub(crate) fn list_request(dbname: &str, page_token: Bytes) -> SqlListRequest {
    SqlListRequest {
        dbname: Some(dbname.to_owned()),
        page_token,
        ..Default::default()
    }
}
