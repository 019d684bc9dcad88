//! Implements the service `Sql`.

mod export;
mod import;
mod migrate;
mod outflow;
mod query_stream;

use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{Action, Resource};
use cirrus_cluster::Routed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SqlExecute, command, query, query_result, reply};
use cirrus_proto::v1::sql_server::Sql;
use cirrus_proto::v1::{
    SqlDatabase, SqlDescribeRequest, SqlDescribeResponse, SqlExecuteRequest, SqlExecuteResponse, SqlExportRequest,
    SqlExportResponse, SqlGetSchemaRequest, SqlGetSchemaResponse, SqlImportRequest, SqlImportResponse, SqlListRequest,
    SqlListResponse, SqlListSchemasRequest, SqlListSchemasResponse, SqlMigrateDatabasesRequest,
    SqlMigrateDatabasesResponse, SqlPutSchemaRequest, SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest,
    SqlPutSphivedbSettingsResponse, SqlQueryRequest, SqlQueryResponse, SqlQueryStreamRequest, SqlQueryStreamResponse,
    SqlRemoveRequest, SqlRemoveResponse, SqlSchemaStatusRequest, SqlSchemaStatusResponse,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use self::outflow::{Outflows, Stream};
use crate::admission::Admission;
use crate::config::SqlSection;
use crate::edge::{Arrival, Edge, check_consistency, code_of, fitting, read_span, respond};
use crate::handlers::handlers;
use crate::observation::Rpc;

/// Maximum number of concurrent MigrateDatabases requests on the node.
const MIGRATIONS_MAX: usize = 8;

/// Serves SQLite databases.
pub(crate) struct SqlService {
    edge: Arc<Edge>,
    exports: Outflows,
    query_streams: Outflows,
    imports: Admission,
    migrations: Admission,
    /// The metrics of two streaming requests. `Rpcs` only contains those of the unary requests.
    import: Rpc,
    migrate_databases: Arc<Rpc>,
    rpcs: Rpcs,
}

handlers! {
    Sql for SqlService {
        type ExportStream = Stream<SqlExportResponse>;
        type QueryStreamStream = Stream<SqlQueryStreamResponse>;
        type MigrateDatabasesStream = ReceiverStream<Result<SqlMigrateDatabasesResponse, Status>>;

        async fn query_stream(
            &self,
            request: Request<SqlQueryStreamRequest>,
        ) -> Result<Response<Self::QueryStreamStream>, Status> {
            Ok(Response::new(self.query_streams.start(request).await?))
        }

        async fn export(&self, request: Request<SqlExportRequest>) -> Result<Response<Self::ExportStream>, Status> {
            Ok(Response::new(self.exports.start(request).await?))
        }

        async fn import(
            &self,
            request: Request<Streaming<SqlImportRequest>>,
        ) -> Result<Response<SqlImportResponse>, Status> {
            let observation = self.import.begin();
            let outcome = import::run(&self.edge, &self.imports, request, observation.started()).await;
            observation.answer(code_of(&outcome));
            respond(Routed::anywhere(outcome?))
        }

        async fn migrate_databases(
            &self,
            request: Request<SqlMigrateDatabasesRequest>,
        ) -> Result<Response<Self::MigrateDatabasesStream>, Status> {
            let rpc = Arc::clone(&self.migrate_databases);
            Ok(Response::new(migrate::start(&self.edge, &self.migrations, rpc, request)?))
        }
    }

    execute Execute(SqlExecuteRequest) -> SqlExecuteResponse: run;
    query Query(SqlQueryRequest) -> SqlQueryResponse: read;
    remove Remove(SqlRemoveRequest) -> SqlRemoveResponse: remove_database;
    describe Describe(SqlDescribeRequest) -> SqlDescribeResponse: describe_database;
    list List(SqlListRequest) -> SqlListResponse: list_databases;
    put_schema PutSchema(SqlPutSchemaRequest) -> SqlPutSchemaResponse: node.definitions;
    get_schema GetSchema(SqlGetSchemaRequest) -> SqlGetSchemaResponse: node.definitions;
    list_schemas ListSchemas(SqlListSchemasRequest) -> SqlListSchemasResponse: node.definitions;
    schema_status SchemaStatus(SqlSchemaStatusRequest) -> SqlSchemaStatusResponse: node.definitions;
    put_sphivedb_settings PutSphivedbSettings(SqlPutSphivedbSettingsRequest) -> SqlPutSphivedbSettingsResponse: node.definitions;
}

impl SqlService {
    pub(crate) fn new(edge: Arc<Edge>, config: &SqlSection) -> Self {
        let idle = Duration::from_millis(config.stream_idle_ms);
        let windows =
            cirrus_replication::Windows::for_slow_streams(config.exports.saturating_add(config.query_streams));
        let channels = edge.node.replication().channels(windows);
        let outflows = |names, most| Outflows::new(Arc::clone(&edge), channels.clone(), names, most, idle);
        SqlService {
            exports: outflows(("Sql/Export", "exports"), config.exports),
            query_streams: outflows(("Sql/QueryStream", "query streams"), config.query_streams),
            imports: Admission::new("imports", config.imports),
            migrations: Admission::new("migrations", MIGRATIONS_MAX),
            edge,
            import: Rpc::new("Sql/Import"),
            migrate_databases: Arc::new(Rpc::new("Sql/MigrateDatabases")),
            rpcs: Rpcs::new(),
        }
    }

    /// Returns the [`Admission`]s that count the running exports, query streams and imports.
    pub(crate) fn admissions(&self) -> [Admission; 3] {
        [self.exports.admission().clone(), self.query_streams.admission().clone(), self.imports.clone()]
    }

    /// Runs a query on the shard that contains the database.
    async fn ask(
        &self,
        rpc: &Rpc,
        database: Option<&SqlDatabase>,
        kind: query::Kind,
        consistency: i32,
        arrival: Arrival,
    ) -> Result<Routed<query_result::Kind>, Failure> {
        check_consistency(consistency)?;
        let user = &cirrus_engine::named_database(database)?.user;
        let shard_id = self.edge.node.router().shard_of_user(user)?;
        let span = read_span(rpc.name(), shard_id);
        self.edge.query(shard_id, kind, consistency, &arrival).instrument(span).await
    }

    async fn run(&self, arrival: Arrival, request: SqlExecuteRequest) -> Result<Routed<SqlExecuteResponse>, Failure> {
        let execute = SqlExecute { request: Some(request), scripts: false, types_as_written: false };
        let routed = self.edge.execute(&self.rpcs.execute, &arrival, command::Kind::SqlExecute(execute)).await?;
        fitting(routed, |answer| if let reply::Kind::SqlExecute(value) = answer { Some(value) } else { None })
    }

    async fn read(&self, arrival: Arrival, request: SqlQueryRequest) -> Result<Routed<SqlQueryResponse>, Failure> {
        cirrus_engine::statements(&request.statements, &self.edge.node.cluster().limits())?;
        let (kind, consistency) = (query::Kind::SqlQuery(request.clone()), request.consistency);
        let routed = self.ask(&self.rpcs.query, request.database.as_ref(), kind, consistency, arrival).await?;
        fitting(routed, |answer| if let query_result::Kind::SqlQuery(value) = answer { Some(value) } else { None })
    }

    async fn describe_database(
        &self,
        arrival: Arrival,
        request: SqlDescribeRequest,
    ) -> Result<Routed<SqlDescribeResponse>, Failure> {
        let (kind, consistency) = (query::Kind::SqlDescribe(request.clone()), request.consistency);
        let routed = self.ask(&self.rpcs.describe, request.database.as_ref(), kind, consistency, arrival).await?;
        fitting(routed, |answer| if let query_result::Kind::SqlDescribe(value) = answer { Some(value) } else { None })
    }

    async fn remove_database(
        &self,
        arrival: Arrival,
        request: SqlRemoveRequest,
    ) -> Result<Routed<SqlRemoveResponse>, Failure> {
        if let Some(id) = &request.request_id {
            cirrus_engine::sessions::check_request_id(id)?;
        }
        let removed = self.edge.remove_database(&arrival.caller, request, arrival.deadline, !arrival.forwarded).await?;
        Ok(Routed { value: SqlRemoveResponse {}, leader_address: removed.leader_address })
    }

    async fn list_databases(
        &self,
        arrival: Arrival,
        request: SqlListRequest,
    ) -> Result<Routed<SqlListResponse>, Failure> {
        check_consistency(request.consistency)?;
        let databases = Resource::Databases(request.dbname.as_deref());
        self.edge.gate.rights().check(&arrival.caller, |check| check(Action::Read, databases))?;
        self.edge
            .node
            .databases()
            .list_databases(Some(&arrival.caller), request, arrival.deadline)
            .await
            .map(Routed::anywhere)
    }
}
