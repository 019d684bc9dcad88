//! Schemas, and whole databases: listing, exporting and importing them.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cirrus_proto::feature_level::SAFE_DEFAULTS;
use cirrus_proto::v1::{
    SqlDatabase, SqlDescribeRequest, SqlDescribeResponse, SqlExportRequest, SqlGetSchemaRequest,
    SqlImportRequest, SqlImportResponse, SqlListRequest, SqlListResponse, SqlListSchemasRequest,
    SqlListSchemasResponse, SqlMigrateDatabasesRequest, SqlMigrateDatabasesResponse,
    SqlPutSchemaRequest, SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest, SqlQueryAllRequest,
    SqlQueryAllResponse, SqlSchema, SqlSchemaStatusRequest, SqlSchemaStatusResponse,
    SqlWithdrawSchemaRequest, SqlWithdrawSchemaResponse,
};
use cirrus_proto::{Reason, Rpc as _};
use futures::stream::{BoxStream, StreamExt as _};
use http::uri::PathAndQuery;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use super::Admin;
use crate::ClientError;
use crate::raw::streams::next_in_time;
use crate::transport::attempt::{grpc, open_stream, within};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::{Route, user};

/// Maximum size of the part of a file that one message carries, in bytes.
const CHUNK_BYTES: usize = 256 * 1024;

impl Admin<'_> {
    /// Returns a database's tables, indexes, views and triggers.
    pub async fn describe_database(
        self,
        database: SqlDatabase,
    ) -> Result<SqlDescribeResponse, ClientError> {
        self.raw
            .send(SqlDescribeRequest {
                database: Some(database),
                ..Default::default()
            })
            .await
    }

    /// Returns a page of the databases that match the request.
    pub async fn list_databases(
        self,
        request: SqlListRequest,
    ) -> Result<SqlListResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Stores the next version of a dbname's schema.
    pub async fn put_schema(
        self,
        request: SqlPutSchemaRequest,
    ) -> Result<SqlPutSchemaResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Takes back a version of a dbname's schema, and all later ones. Once this has returned, no
    /// further database runs them. A repetition changes nothing.
    pub async fn withdraw_schema(
        self,
        request: SqlWithdrawSchemaRequest,
    ) -> Result<SqlWithdrawSchemaResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns the schema of a dbname.
    pub async fn get_schema(self, dbname: impl Into<String>) -> Result<SqlSchema, ClientError> {
        let answer = self
            .raw
            .send(SqlGetSchemaRequest {
                dbname: dbname.into(),
            })
            .await?;
        answer.schema.ok_or_else(|| {
            ClientError::new(
                Code::Internal,
                "the response has no schema; this is a bug in Cirrus, please report it",
            )
        })
    }

    /// Returns the schemas of all dbnames, without their DDL.
    pub async fn list_schemas(self) -> Result<Vec<SqlSchema>, ClientError> {
        Ok(self.list_schemas_with_dbfiles().await?.schemas)
    }

    /// Like [`Admin::list_schemas`], with the dbfiles that clients may use through POST /sphivedb.
    pub async fn list_schemas_with_dbfiles(self) -> Result<SqlListSchemasResponse, ClientError> {
        self.raw.send(SqlListSchemasRequest {}).await
    }

    /// Counts the databases of a dbname by schema version.
    pub async fn schema_status(
        self,
        dbname: impl Into<String>,
    ) -> Result<SqlSchemaStatusResponse, ClientError> {
        self.raw
            .send(SqlSchemaStatusRequest {
                dbname: dbname.into(),
            })
            .await
    }

    /// Sets the range of dbfiles that clients may use through POST /sphivedb.
    pub async fn put_sphivedb_settings(
        self,
        first_dbfile: u32,
        last_dbfile: u32,
    ) -> Result<(), ClientError> {
        let request = SqlPutSphivedbSettingsRequest {
            first_dbfile,
            last_dbfile,
            request_id: None,
        };
        self.raw.send(request).await.map(drop)
    }

    /// Upgrades the databases of a dbname to its schema's version, and reports progress. If called
    /// again, it continues with the databases that are still outdated. The client's timeout only
    /// limits the time for connecting.
    pub async fn migrate_databases(
        self,
        request: SqlMigrateDatabasesRequest,
        mut progress: impl FnMut(&SqlMigrateDatabasesResponse),
    ) -> Result<SqlMigrateDatabasesResponse, ClientError> {
        let node = self.raw.router().choose(Route::Any, None);
        let broken = |cause: AttemptError| cause.into_error(node.address(), false);
        let opened = open_stream(&node, self.raw.timeout(), Request::new(request)).await;
        let mut messages = opened.map_err(broken)?;

        while let Some(message) = messages
            .message()
            .await
            .map_err(|status| broken(status.into()))?
        {
            progress(&message);
            if message.done {
                return Ok(message);
            }
        }
        Err(ClientError::new(
            Code::Unavailable,
            "the migration's progress stream ended before the migration was complete; run the \
             migration again to upgrade the remaining databases",
        ))
    }

    /// Runs a statement on the databases of all users. The results are complete if the stream ends
    /// without an error. The client's timeout applies to the time between two messages.
    pub async fn query_all(
        self,
        request: SqlQueryAllRequest,
    ) -> Result<BoxStream<'static, Result<SqlQueryAllResponse, ClientError>>, ClientError> {
        let mut retry = self.raw.retry_for_read();
        let opened = self.raw.open_anywhere(&mut retry, &request).await?;

        let limit = self.raw.timeout();
        let messages =
            futures::stream::try_unfold(opened, move |(node, mut messages)| async move {
                match next_in_time(&mut messages, limit).await {
                    Ok(Some(message)) => Ok(Some((message, (node, messages)))),
                    Ok(None) => Ok(None),
                    Err(cause) => Err(cause.into_error(node.address(), false)),
                }
            });
        Ok(messages.boxed())
    }

    /// Exports a database as a file for SQLite's own tools. If the node is lost during the export,
    /// the export starts again on another node.
    pub async fn export_database(self, request: SqlExportRequest) -> Result<Bytes, ClientError> {
        let mut retry = self.raw.retry_for_read();
        let route = user(request.database.as_ref());
        let attempt = |node, limit| within(limit, export(node, &request, limit));
        let (_node, file) = self.raw.on_some_node(&mut retry, route, attempt).await?;
        Ok(file)
    }

    /// Stores a SQLite file as a new database. Makes only one attempt; if its outcome is unknown,
    /// check with [`Admin::describe_database`]. If the schema has migrations, the file must say
    /// which it has had, as an export does.
    pub async fn import_database(
        self,
        database: SqlDatabase,
        file: Bytes,
    ) -> Result<SqlImportResponse, ClientError> {
        // A node of version 0.4 would ignore what the file says, and run all migrations again.
        let level = self.raw.router().check_has_level(SAFE_DEFAULTS).await;
        level.map_err(|mut error| {
            if error.reason() == Some(Reason::ChangeRefused) {
                error.message += ", or name the last migration that the file has had (on the \
                                  command line: --last-migration N, or 0 for none)";
            }
            error
        })?;
        self.import_file(database, file, None).await
    }

    /// Like [`Admin::import_database`], for a file that has had its schema's migrations up to this
    /// number.
    pub async fn import_migrated_database(
        self,
        database: SqlDatabase,
        file: Bytes,
        migration: u64,
    ) -> Result<SqlImportResponse, ClientError> {
        self.import_file(database, file, Some(migration)).await
    }

    async fn import_file(
        self,
        database: SqlDatabase,
        file: Bytes,
        migration: Option<u64>,
    ) -> Result<SqlImportResponse, ClientError> {
        let limit = self.raw.timeout();
        let node = self.raw.router().choose(user(Some(&database)), None);
        let imported = within(limit, import(&node, database, file, migration, limit)).await;
        imported.map_err(|cause| {
            let unknown = cause.outcome_unknown();
            cause.into_error(node.address(), unknown)
        })
    }
}

/// Makes one attempt to read a database's file from a node.
async fn export(
    node: Arc<Node>,
    request: &SqlExportRequest,
    limit: Duration,
) -> Result<Bytes, AttemptError> {
    let mut message = Request::new(request.clone());
    message.set_timeout(limit);
    let mut chunks = open_stream(&node, limit, message).await?;
    let mut file = BytesMut::new();
    while let Some(next) = chunks.message().await? {
        file.extend_from_slice(&next.chunk);
    }
    Ok(file.freeze())
}

/// Makes one attempt to send a database's file to a node.
async fn import(
    node: &Arc<Node>,
    database: SqlDatabase,
    file: Bytes,
    migration: Option<u64>,
    limit: Duration,
) -> Result<SqlImportResponse, AttemptError> {
    let connection = node.connection(limit).await?;

    let messages = import_messages(database, &file, migration);
    let mut request = Request::new(futures::stream::iter(messages));
    request.set_timeout(limit);

    let method = PathAndQuery::from_static(SqlImportRequest::PATH);
    let answer = grpc(connection)
        .client_streaming(request, method, ProstCodec::default())
        .await?;
    Ok(answer.into_inner())
}

/// Returns the messages of an import. The first names the database, and the others carry the file.
fn import_messages(
    database: SqlDatabase,
    file: &Bytes,
    migration: Option<u64>,
) -> Vec<SqlImportRequest> {
    let mut messages = vec![SqlImportRequest {
        database: Some(database),
        chunk: Bytes::new(),
        migration: migration.unwrap_or(0),
        has_had_no_migration: migration == Some(0),
    }];
    for start in (0..file.len()).step_by(CHUNK_BYTES) {
        let end = file.len().min(start + CHUNK_BYTES);
        messages.push(SqlImportRequest {
            chunk: file.slice(start..end),
            ..Default::default()
        });
    }
    messages
}
