//! The database schemas that are deployed together with a directory's libraries.

use cirrus_client::v1::{SqlPutSchemaRequest, SqlRolloutState, SqlSchema, SqlTrySchemaRequest};
use cirrus_client::{Client, ClientError, Reason};
use cirrus_proto::internal::v1::StoredSchema;
use serde_json::{Value, json};

use crate::failure::CommandError;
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

/// Returns the requests that store the changed schemas.
pub(super) fn changed_requests(planned: &[PlannedSchema]) -> Vec<SqlPutSchemaRequest> {
    let changed = planned.iter().filter(|schema| schema.is_changed);
    changed.map(|schema| schema.request.clone()).collect()
}

/// Fails if one of the schemas has an unfinished rollout. Until that is done, databases stay at an
/// older version, even if the deployment stores a new one, and may lack what the libraries need.
pub(super) async fn check_rollouts_are_done(
    client: &Client,
    planned: &[PlannedSchema],
) -> Result<(), CommandError> {
    // Whoever deploys only libraries needs no right to schemas.
    if planned.is_empty() {
        return Ok(());
    }

    for stored in client.admin().list_schemas().await? {
        let dbname = &stored.dbname;
        let is_deployed = planned
            .iter()
            .any(|schema| schema.request.dbname == *dbname);
        let rollout = stored.rollout.as_ref();
        let is_unfinished = rollout.is_some_and(|one| one.state() != SqlRolloutState::Done);
        if is_deployed && is_unfinished {
            let problem = format!(
                "the rollout of schema {dbname} is not done, so databases may lack what the \
                 libraries need: see `cirrus sql schema status {dbname}`. Use --mixed-versions if \
                 they also work with the old version\n  nothing was changed"
            );
            let step = format!("checking schema {dbname}");
            return Err(CommandError::local(problem).with("step", step));
        }
    }
    Ok(())
}

/// Fails if the cluster would refuse one of the schemas after it has stored an earlier one, which
/// may have migrated databases by then.
pub(super) async fn check_later_ones(
    client: &Client,
    requests: &[SqlPutSchemaRequest],
) -> Result<(), CommandError> {
    for request in requests.iter().skip(1) {
        let trial = SqlTrySchemaRequest {
            schema: Some(request.clone()),
            sample: 1,
        };
        let Err(error) = client.raw().send(trial).await else {
            continue;
        };

        // Other errors say nothing about the schema. Version 0.2 has no trials, for example.
        // Storing the schema then decides.
        let is_refused = matches!(
            error.reason(),
            Some(Reason::SchemaInvalid | Reason::InvalidField)
        );
        if is_refused {
            let step = format!("checking schema {}", request.dbname);
            return Err(CommandError::from(error)
                .map_message(|message| format!("{step}: {message}\n  nothing was changed"))
                .with("step", step));
        }
    }
    Ok(())
}

/// Prints a line for each schema that a deployment would store.
pub(super) fn print_planned(planned: &[PlannedSchema]) -> std::io::Result<()> {
    for schema in planned.iter().filter(|schema| schema.is_changed) {
        let dbname = &schema.request.dbname;
        output::line(format!("would store a new version of schema {dbname}"))?;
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
