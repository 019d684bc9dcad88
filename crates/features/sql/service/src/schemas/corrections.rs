//! Lets a schema replace the latest versions if no database has run them.
//!
//! The catalog cannot see databases, so this node counts them, before the change and again once
//! every shard requires it. A database that runs a replaced version in between keeps its rows, but
//! takes no writes until an undo or a restore, and the reply warns of it. Holding upgrades back
//! during the count would close that race, but live code would meet the old tables meanwhile.
//!
//! The catalog does not record which versions are in use, since the first write after each deploy
//! would then depend on its leader. If a database runs a replaced version before the fence, the
//! correction stays, since other databases may have run it by then.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::v1::{SqlDatabaseInfo, SqlPutSchemaRequest, SqlPutSchemaResponse};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_sql_evaluator::SchemaChange;
use tokio::time::Instant;

use crate::databases::list_databases;
use crate::schemas::Schemas;
use crate::schemas::requests::list_request;

/// Time limit for one count of a dbname's databases.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// A count ends once it has found this many databases, so that a refusal need not list millions.
const COUNTED_DATABASES_MAX: usize = 1000;

impl Schemas {
    /// Stores the next version of a schema, and returns once every shard requires it. If the schema
    /// does not fit the latest versions, and no database has run these, it replaces them.
    ///
    /// # Errors
    /// Those of [`Self::find_unused_versions`] and of
    /// [`Router::change_and_propagate`](cirrus_routing::Router::change_and_propagate).
    pub async fn put_schema(
        &self,
        mut request: SqlPutSchemaRequest,
        deadline: Instant,
    ) -> Result<SqlPutSchemaResponse, Failure> {
        request.unused_versions.clear();
        let refusal = match self.send_schema(&request, deadline).await {
            Err(failure) if is_about_contents(&failure) => failure,
            outcome => return outcome,
        };

        self.find_unused_versions(&mut request, deadline).await?;
        if request.unused_versions.is_empty() {
            return Err(refusal);
        }
        // The catalog stores no refusal of a schema, so the request's id is still unused.
        self.send_schema(&request, deadline).await
    }

    async fn send_schema(
        &self,
        request: &SqlPutSchemaRequest,
        deadline: Instant,
    ) -> Result<SqlPutSchemaResponse, Failure> {
        let reply = self
            .path
            .router
            .change_and_propagate(request.clone().into(), deadline)
            .await?;
        let mut response = SqlPutSchemaResponse::try_from(reply)?;

        if !response.replaced_versions.is_empty() {
            let warning = self.stranded_warning(&request.dbname, deadline).await;
            response.warning = warning.unwrap_or_default();
        }
        Ok(response)
    }

    /// Sets a request's `unused_versions` to those that it must replace. There are none if the
    /// catalog would accept it as it is, or would refuse it even then.
    ///
    /// # Errors
    /// The catalog's refusal, with advice, if these versions must not be replaced; NOT_READY;
    /// QUARANTINED; those of [`Router::query`](cirrus_routing::Router::query).
    pub async fn find_unused_versions(
        &self,
        request: &mut SqlPutSchemaRequest,
        deadline: Instant,
    ) -> Result<(), Failure> {
        request.unused_versions.clear();
        let search = self.dry_run(request.clone(), deadline, SchemaChange::find_correction);
        let Some(correction) = search.await? else {
            return Ok(());
        };

        let objection = self
            .objection_to_replacing(&request.dbname, correction.versions[0], deadline)
            .await?;
        if let Some(objection) = objection {
            let mut refusal = correction.refusal;
            if !is_about_new_column(&refusal) {
                refusal.message = format!("{}; {objection}", refusal.message);
            }
            return Err(refusal);
        }

        request.unused_versions = correction.versions;
        Ok(())
    }

    /// Says why the versions from `first` on must not be replaced, and what to do instead. Returns
    /// `None` if no database needs them. Never advises withdrawing a version that databases may
    /// use, since the live code may depend on it.
    ///
    /// # Errors
    /// SCHEMA_NOT_FOUND, and those of [`Router::query`](cirrus_routing::Router::query).
    pub async fn objection_to_replacing(
        &self,
        dbname: &str,
        first: u64,
        deadline: Instant,
    ) -> Result<Option<String>, Failure> {
        let schema = self.schema_record(dbname.to_owned(), deadline).await?;
        let is_counted = |info: &SqlDatabaseInfo| needs_versions_from(first, info, &schema);
        let subject = match self.count_databases(dbname, &is_counted, deadline).await {
            Ok(Some(subject)) => subject,
            Ok(None) => return Ok(None),
            Err(failure) => {
                return Ok(Some(format!(
                    "the databases that have run version {first} could not be counted \
                     ({failure}); retry the command"
                )));
            }
        };
        Ok(Some(format!(
            "{subject} run version {first}, so that version cannot be replaced. Undo the \
             edit, and make the change in a new migration. If the databases only hold test data, \
             delete them instead: see `cirrus sql list --dbname {dbname}` and `cirrus sql delete`"
        )))
    }

    /// Returns a warning unless it is certain that no database is left at a withdrawn version. Call
    /// this once every shard requires a correction, since a database may have run a replaced
    /// version just before that.
    pub async fn stranded_warning(&self, dbname: &str, deadline: Instant) -> Option<String> {
        let count = match self.schema_record(dbname.to_owned(), deadline).await {
            Ok(schema) => {
                let is_counted = |info: &SqlDatabaseInfo| is_stranded(info, &schema);
                self.count_databases(dbname, &is_counted, deadline).await
            }
            Err(failure) => Err(failure),
        };

        let status = format!("`cirrus sql schema status {dbname}`");
        let subject = match count {
            Ok(subject) => subject?,
            Err(failure) => {
                return Some(format!(
                    "a database may have run a version of schema {dbname} just before the version \
                     was withdrawn, and checking the databases failed ({failure}): see {status}"
                ));
            }
        };
        Some(format!(
            "{subject} run a withdrawn version of schema {dbname}. Such a database keeps its \
             data, but cannot be upgraded, so its writes can fail. {status} lists the databases, \
             and the commands that repair them"
        ))
    }

    /// Counts some of a dbname's databases. Returns the beginning of a sentence about them, such as
    /// "3 databases have", or `None` if there are none. Only fails before it has found any.
    /// Leaves half of the time until `deadline` to the caller.
    async fn count_databases(
        &self,
        dbname: &str,
        is_counted: &(dyn Fn(&SqlDatabaseInfo) -> bool + Sync),
        deadline: Instant,
    ) -> Result<Option<String>, Failure> {
        let now = Instant::now();
        let until = now + COUNT_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);

        let mut count = 0;
        let mut page_token = Bytes::new();
        while count < COUNTED_DATABASES_MAX {
            let listing = list_request(dbname, page_token);
            let listed = list_databases(&self.path, Principal::Cluster, listing, until).await;
            let page = match listed {
                Ok(page) => page,
                Err(failure) if count == 0 => return Err(failure),
                Err(_) => break,
            };
            count += page.databases.into_iter().filter(is_counted).count();

            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok((count > 0).then(|| databases_have(count)));
            }
        }
        Ok(Some(format!("at least {}", databases_have(count))))
    }
}

/// Whether a schema may have been refused for not fitting the current version.
fn is_about_contents(failure: &Failure) -> bool {
    matches!(failure.reason, Reason::SchemaInvalid | Reason::InvalidField)
}

/// Whether a schema was refused for a column that SQLite cannot add. That is no edit of a stored
/// version, so the remedy is to change the column.
fn is_about_new_column(refusal: &Failure) -> bool {
    let step = refusal.metadata.get("step");
    step.is_some_and(|step| step.starts_with("column "))
}

/// Whether a database depends on the version `first`, which is not withdrawn, or on a later one.
fn needs_versions_from(first: u64, info: &SqlDatabaseInfo, schema: &StoredSchema) -> bool {
    // This includes the withdrawn versions with higher numbers, which were built on `first`.
    if info.schema_version >= first {
        return true;
    }

    // Withdrawing a version also takes away the ways back that came with it.
    if let Some(withdrawn) = schema.find_withdrawn(info.schema_version) {
        return withdrawn.rejoins_at_version >= first;
    }

    // An imported database may have had later migrations than its version says.
    let last_had = info
        .migration
        .min(schema.last_migration_up_to(schema.version));
    last_had > schema.last_migration_up_to(first.saturating_sub(1))
}

/// Whether a database has a withdrawn version from which no upgrade leads on.
fn is_stranded(info: &SqlDatabaseInfo, schema: &StoredSchema) -> bool {
    let withdrawn = schema.find_withdrawn(info.schema_version);
    withdrawn.is_some_and(|withdrawn| withdrawn.rejoins_at_version == 0)
}

fn databases_have(count: usize) -> String {
    match count {
        1 => "1 database has".to_owned(),
        count => format!("{count} databases have"),
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::{SqlUpgradePlan, SqlUpgradeStep, WithdrawnVersion};
    use cirrus_proto::v1::SqlWithdrawnVersion;

    use super::*;

    /// Versions 1 and 4 have one migration each. Versions 2 and 3 are withdrawn, and only 3 has a
    /// way back.
    fn schema() -> StoredSchema {
        let step = |version, last_migration| SqlUpgradeStep {
            version,
            last_migration,
            ..Default::default()
        };
        let withdrawn = |version, rejoins_at_version| WithdrawnVersion {
            summary: Some(SqlWithdrawnVersion {
                version,
                rejoins_at_version,
                ..Default::default()
            }),
            way_back: None,
        };
        StoredSchema {
            version: 4,
            plan: Some(SqlUpgradePlan {
                steps: vec![step(1, 1), step(4, 2)],
                withdrawn: vec![withdrawn(2, 0), withdrawn(3, 4)],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_version_is_needed_by_imports_and_ways_back_too() {
        let needs_version_4 = |schema_version, migration| {
            let info = SqlDatabaseInfo {
                schema_version,
                migration,
                ..Default::default()
            };
            needs_versions_from(4, &info, &schema())
        };
        assert!(needs_version_4(4, 2));
        assert!(!needs_version_4(1, 1));
        assert!(needs_version_4(0, 2), "imported with its migration");
        assert!(!needs_version_4(0, 1), "imported without its migration");
        assert!(needs_version_4(3, 2), "it has the way back");
        assert!(!needs_version_4(2, 2), "that was another migration 2");
    }
}
