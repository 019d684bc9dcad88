//! The database schemas that are deployed together with a directory's libraries.

use cirrus_proto::internal::v1::StoredSchema;
use cirrus_client::v1::{SqlPutSchemaRequest, SqlSchema};
use cirrus_client::{Client, ClientError, Reason};
use serde_json::{Value, json};

/// A schema from the directory, compared with the cluster's.
pub(super) struct PlannedSchema {
    request: SqlPutSchemaRequest,
    /// The version of the dbname's active schema; 0 if it has none.
    was: u64,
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
            was: current.version,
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

impl PlannedSchema {
    /// Returns a line that describes the result; `None` if the schema has not changed.
    pub(super) fn line(&self, dry_run: bool) -> Option<String> {
        let verb = if dry_run { "would store" } else { "stored" };
        self.is_changed.then(|| {
            format!(
                "{verb} schema {} version {}",
                self.request.dbname,
                self.was + 1
            )
        })
    }

    pub(super) fn object(&self) -> Value {
        json!({ "dbname": self.request.dbname, "was_version": self.was, "changed": self.is_changed })
    }
}
