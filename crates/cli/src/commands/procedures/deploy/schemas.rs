//! The database schemas that are deployed together with a directory's libraries.

use cirrus_client::v1::{SqlPutSchemaRequest, SqlSchema};
use cirrus_client::{Client, ClientError, Reason};
use cirrus_proto::internal::v1::StoredSchema;
use serde_json::{Value, json};

use crate::output;

/// A schema from the directory, compared with the cluster's.
pub(super) struct PlannedSchema {
    request: SqlPutSchemaRequest,
    /// The version of the dbname's active schema; 0 if it has none.
    active_version: u64,
    pub(super) is_changed: bool,
}

/// Compares the directory's schemas with the cluster's.
pub(super) async fn plan(
    client: &Client,
    schemas: Vec<SqlPutSchemaRequest>,
) -> Result<Vec<PlannedSchema>, ClientError> {
    let mut planned = Vec::with_capacity(schemas.len());
    for request in schemas {
        let current = match client.admin().get_schema(&request.dbname).await {
            Ok(current) => current,
            Err(error) if error.reason() == Some(Reason::SchemaNotFound) => SqlSchema::default(),
            Err(error) => return Err(error),
        };
        let current = StoredSchema::from(current);
        let is_changed = !cirrus_catalog::is_unchanged(&current, &request);
        planned.push(PlannedSchema {
            request,
            active_version: current.version,
            is_changed,
        });
    }
    Ok(planned)
}

/// Stores the changed schemas. This must happen before any library is activated, since new versions
/// of libraries may need new columns, while old versions can ignore them.
pub(super) async fn store(client: &Client, planned: &[PlannedSchema]) -> Result<(), ClientError> {
    for schema in planned.iter().filter(|schema| schema.is_changed) {
        client.admin().put_schema(schema.request.clone()).await?;
    }
    Ok(())
}

/// Prints a line for each changed schema, which begins with a verb such as "stored".
pub(super) fn print_changed(planned: &[PlannedSchema], verb: &str) -> std::io::Result<()> {
    for schema in planned.iter().filter(|schema| schema.is_changed) {
        let dbname = &schema.request.dbname;
        let new_version = schema.active_version + 1;
        output::line(format!("{verb} schema {dbname} version {new_version}"))?;
    }
    Ok(())
}

impl PlannedSchema {
    pub(super) fn object(&self) -> Value {
        json!({
            "dbname": self.request.dbname,
            "was_version": self.active_version,
            "changed": self.is_changed,
        })
    }
}
