//! Fetches a database's file together with what the file does not say: how far its schema is.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_client::v1::{
    SqlDatabase, SqlDatabaseInfo, SqlExportRequest, SqlListRequest, SqlSchema, SqlWithdrawnVersion,
};
use cirrus_client::{Client, ClientError, Reason};

use crate::output;

/// A database as it was at one moment.
pub(crate) struct ExportedDatabase {
    pub(crate) database: SqlDatabase,
    pub(crate) file: Bytes,
    /// 0 if it has never had a schema.
    pub(crate) schema_version: u64,
    /// The number of the last migration that it has had.
    pub(crate) migration: u64,
}

impl ExportedDatabase {
    pub(crate) async fn fetch(
        client: &Client,
        database: &SqlDatabase,
    ) -> Result<ExportedDatabase, ClientError> {
        let before = read_info(client, database).await?;
        ExportedDatabase::fetch_since(client, database, before).await
    }

    /// Like [`ExportedDatabase::fetch`], for a caller that has read the database's info `before`.
    /// That saves a request.
    pub(crate) async fn fetch_since(
        client: &Client,
        database: &SqlDatabase,
        mut before: SqlDatabaseInfo,
    ) -> Result<ExportedDatabase, ClientError> {
        loop {
            let request = SqlExportRequest {
                database: Some(database.clone()),
                ..Default::default()
            };
            let file = client.admin().export_database(request).await?;

            // If the database was upgraded meanwhile, the numbers may not belong to the file, and
            // an import would repeat a migration.
            let after = read_info(client, database).await?;
            if after.schema_version == before.schema_version && after.migration == before.migration
            {
                return Ok(ExportedDatabase {
                    database: database.clone(),
                    file,
                    schema_version: after.schema_version,
                    migration: after.migration,
                });
            }
            before = after;
        }
    }

    /// Warns if the database has a withdrawn version of its schema, and returns that version. The
    /// file is still worth having if this cannot be found out, so that is no failure.
    pub(crate) async fn warn_if_withdrawn(&self, client: &Client) -> Option<u64> {
        let version = self.schema_version;
        match WithdrawnVersions::default()
            .has_version_of(self, client)
            .await
        {
            Ok(true) => {}
            Ok(false) => return None,
            // Users may export their own databases without the right to see any schema.
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => return None,
            Err(error) => {
                output::explain(format!(
                    "cannot check whether the database's schema version {version} is withdrawn: \
                     {error}"
                ));
                return None;
            }
        }

        output::explain(format!(
            "{} has the withdrawn version {version} of its schema. Its migrations up to number {} \
             may differ from the current version's migrations, and an import cannot detect that.",
            output::database_name(&self.database),
            self.migration
        ));
        Some(version)
    }
}

/// The withdrawn versions of the schemas. Those of each dbname are fetched once.
#[derive(Default)]
pub(crate) struct WithdrawnVersions {
    by_dbname: BTreeMap<String, Vec<SqlWithdrawnVersion>>,
}

impl WithdrawnVersions {
    /// Notes those of a schema that the caller has fetched anyway.
    pub(crate) fn note(&mut self, schema: &SqlSchema) {
        let versions = schema.withdrawn_versions.clone();
        self.by_dbname.insert(schema.dbname.clone(), versions);
    }

    /// Whether a database has a withdrawn version of its schema.
    pub(crate) async fn has_version_of(
        &mut self,
        exported: &ExportedDatabase,
        client: &Client,
    ) -> Result<bool, ClientError> {
        if exported.schema_version == 0 {
            return Ok(false);
        }

        let dbname = &exported.database.dbname;
        if !self.by_dbname.contains_key(dbname) {
            let versions = fetch_withdrawn_versions(client, dbname).await?;
            self.by_dbname.insert(dbname.clone(), versions);
        }
        let mut versions = self.by_dbname[dbname].iter();
        Ok(versions.any(|withdrawn| withdrawn.version == exported.schema_version))
    }
}

/// Returns the withdrawn versions of a dbname's schema; none if it has never had one.
async fn fetch_withdrawn_versions(
    client: &Client,
    dbname: &str,
) -> Result<Vec<SqlWithdrawnVersion>, ClientError> {
    match client.admin().get_schema(dbname).await {
        Ok(schema) => return Ok(schema.withdrawn_versions),
        Err(error) if error.reason() == Some(Reason::SchemaNotFound) => {}
        Err(error) => return Err(error),
    }

    // If all versions are withdrawn, only the status has them. It takes longer, since it counts
    // the databases.
    match client.admin().schema_status(dbname).await {
        Ok(status) => Ok(status.withdrawn_versions),
        Err(error) if error.reason() == Some(Reason::SchemaNotFound) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

async fn read_info(
    client: &Client,
    database: &SqlDatabase,
) -> Result<SqlDatabaseInfo, ClientError> {
    let refusal = match client.admin().describe_database(database.clone()).await {
        Ok(description) => return Ok(description.info.unwrap_or_default()),
        Err(error) if error.reason() == Some(Reason::Quarantined) => error,
        Err(error) => return Err(error),
    };

    // A list opens no database, so it also works in quarantine.
    let SqlDatabase {
        dbfile,
        user,
        dbname,
    } = database.clone();
    let request = SqlListRequest {
        dbfile: Some(dbfile),
        user,
        dbname: Some(dbname),
        ..Default::default()
    };
    let listed = client.admin().list_databases(request).await?.databases;
    let info = listed
        .into_iter()
        .find(|info| info.database.as_ref() == Some(database));
    info.ok_or(refusal)
}
