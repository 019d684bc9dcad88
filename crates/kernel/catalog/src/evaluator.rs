//! Evaluates the catalog's commands, and answers its queries.
//!
//! Shard 0 checks rights and request ids like any other shard, and has the same upkeep. It passes
//! on only what is the catalog's own.

use std::sync::Arc;

use cirrus_kv::{Transaction, View};
use cirrus_lua::Extensions;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    ScheduleList, SqlGetSchemaResult, command, query, query_result, reply,
};
use cirrus_proto::v1::{
    GetLibraryRequest, GetLibraryResponse, ListUserRestoresResponse, SqlDbfileRange,
    SqlListSchemasResponse,
};
use cirrus_quarantine::{Quarantine, Suspect};
use prost::Message as _;

use crate::releases::single_files;
use crate::{
    CATALOG_SHARD, CatalogHandle, Committed, Reads, SchemaEngine, backfills, backups, cluster,
    layout, libraries, library_changes, library_modules, releases, rollouts, schedules, schemas,
    security, user_restores,
};

/// Evaluates the catalog's commands, and answers its queries.
pub struct CatalogEvaluator {
    schema_engine: Arc<dyn SchemaEngine>,
    extensions: Extensions,
    quarantine: Arc<Quarantine>,
}

impl CatalogEvaluator {
    /// Creates an evaluator that checks schemas with the engine of this node's catalog, and loads
    /// libraries with these extensions.
    pub fn new(
        catalog: &CatalogHandle,
        extensions: Extensions,
        quarantine: &Arc<Quarantine>,
    ) -> Self {
        CatalogEvaluator {
            schema_engine: catalog.schema_engine().clone(),
            extensions,
            quarantine: quarantine.clone(),
        }
    }

    /// Evaluates a command in a transaction of shard 0.
    ///
    /// # Errors
    /// The command's own; QUARANTINED; INTERNAL if it is not the catalog's.
    pub fn evaluate(
        &self,
        command: &command::Kind,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        use command::Kind;

        let engine = &*self.schema_engine;
        match command {
            // The cluster.
            Kind::CreateCluster(request) => cluster::create_cluster(request, transaction),
            Kind::RegisterNode(request) => cluster::register_node(request, transaction),
            Kind::ChangeLayout(request) => layout::change_layout(request, transaction),
            Kind::ChangeBackups(request) => backups::change_backups(request, transaction),
            Kind::ChangeUserRestore(request) => user_restores::change(request, transaction),
            Kind::ReplaceRecord(request) => security::replace_record(request, transaction),

            // Libraries and schedules.
            Kind::UploadLibrary(request) => self.supervised(&request.source, || {
                single_files::upload(request, transaction, self.extensions)
            }),
            Kind::DeleteLibrary(request) => library_changes::delete(request, transaction),
            Kind::EndCanary(request) => releases::canaries::end_failing(request, transaction),
            Kind::SetLibraryLimits(request) => library_changes::set_limits(request, transaction),
            Kind::ScheduleProcedure(request) => schedules::create(request, transaction),
            Kind::DeleteSchedule(request) => schedules::delete(request, transaction),

            // Backfills.
            Kind::StartBackfill(request) => backfills::start(request, transaction),
            Kind::ChangeBackfill(request) => backfills::change(request, transaction),
            Kind::AdvanceBackfill(page) => backfills::advance(page, transaction),

            // Schemas.
            Kind::SqlPutSchema(request) => self.supervised(&request.encode_to_vec(), || {
                engine.put(request, transaction)
            }),
            Kind::SqlWithdrawSchema(request) => self.supervised(&request.encode_to_vec(), || {
                engine.withdraw(request, transaction)
            }),
            Kind::SqlChangeRollout(request) => rollouts::change(request, transaction),
            Kind::SqlAdvanceRollout(page) => rollouts::advance(page, transaction),
            Kind::SqlPutSphivedbSettings(request) => {
                schemas::put_sphivedb_settings(request, transaction)
            }

            // Projects.
            Kind::ChangeRelease(change) => self.supervised(&change.code(), || {
                releases::commit(change, transaction, engine, self.extensions)
            }),
            Kind::StopShadow(request) => releases::shadows::stop(request, transaction),

            _ => Err(Failure::internal(
                "this node does not support this command; check that all nodes run the same Cirrus \
                 version, and otherwise report this as a bug",
            )),
        }
    }

    /// Makes a change that runs the users' code in `definition`, through the quarantine.
    fn supervised(
        &self,
        definition: &[u8],
        change: impl FnOnce() -> Result<reply::Kind, Failure>,
    ) -> Result<reply::Kind, Failure> {
        self.quarantine
            .run(&Suspect::definition(definition), change)?
    }

    /// Answers a query from a view of shard 0.
    ///
    /// # Errors
    /// The query's own; INTERNAL if it is not the catalog's.
    pub fn answer(query: &query::Kind, view: &dyn View) -> Result<query_result::Kind, Failure> {
        use query::Kind;
        use query_result::Kind as Answer;

        let reads = &Committed(view);
        Ok(match query {
            Kind::ListLibraries(_) => Answer::ListLibraries(libraries::libraries(reads)?),
            Kind::GetLibrary(request) => Answer::GetLibrary(Box::new(get_library(request, reads)?)),
            Kind::ListLibraryVersions(request) => {
                Answer::ListLibraryVersions(Box::new(libraries::versions(reads, &request.name)?))
            }
            Kind::ListSchedules(_) => Answer::ListSchedules(ScheduleList {
                schedules: schedules::all(reads)?,
            }),
            Kind::UserRestores(_) => Answer::UserRestores(list_user_restores(reads)?),
            Kind::Backfills(request) => Answer::Backfills(backfills::list(request, reads)?),
            Kind::SqlGetSchema(request) => Answer::SqlGetSchema(Box::new(SqlGetSchemaResult {
                schema: Some(schemas::required(reads, &request.dbname)?),
            })),
            Kind::SqlListSchemas(_) => Answer::SqlListSchemas(list_schemas(reads)?),
            Kind::SqlGetSphivedbSettings(_) => {
                Answer::SqlGetSphivedbSettings(schemas::sphivedb_settings(reads)?)
            }
            _ => {
                let problem = format!(
                    "shard {CATALOG_SHARD} does not support this query; check that all nodes run \
                     the same Cirrus version, and otherwise report this as a bug"
                );
                return Err(Failure::internal(problem));
            }
        })
    }
}

fn get_library(
    request: &GetLibraryRequest,
    reads: &dyn Reads,
) -> Result<GetLibraryResponse, Failure> {
    let found = match request.version {
        // The request names no version.
        0 => libraries::active(reads, &request.name)?.versioned,
        version => libraries::version(reads, &request.name, version)?,
    };
    Ok(GetLibraryResponse {
        modules: library_modules::read(reads, &found.header)?,
        library: Some(found.header),
        source: found.source,
    })
}

fn list_user_restores(reads: &dyn Reads) -> Result<ListUserRestoresResponse, Failure> {
    let jobs = user_restores::list(reads)?;
    Ok(ListUserRestoresResponse { jobs })
}

fn list_schemas(reads: &dyn Reads) -> Result<SqlListSchemasResponse, Failure> {
    let schemas = schemas::all(reads)?;
    let range = schemas::sphivedb_settings(reads)?;
    let sphivedb_dbfiles = range.is_set.then_some(SqlDbfileRange {
        first: range.first_dbfile,
        last: range.last_dbfile,
    });
    Ok(SqlListSchemasResponse {
        schemas,
        sphivedb_dbfiles,
    })
}
