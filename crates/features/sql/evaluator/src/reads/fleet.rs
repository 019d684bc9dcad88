//! A shard's part of the requests that concern all databases of a dbname.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_evaluator::NodeContext;
use cirrus_kv::{ShardHead, View, named_database};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    SqlListRange, SqlShardQuery, SqlShardQueryResult, SqlTryUpgrade, SqlUserResult, StoredSchema,
};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlQueryAllRequest, SqlUpgradeTrial};
use cirrus_replication::{OwnedSnapshot, Shard};
use cirrus_sql::{DatabaseId, Databases, ListFilter, PrivateCopy, Request, Schema};
use cirrus_storage::ShardState;
use prost::Message as _;
use tokio::time::Instant;

use crate::databases::messages::{database_id, database_message, results, statements};
use crate::databases::schema_of;

/// A page ends at the first of these bounds, so that other reads get its thread, and its caller's
/// share is checked again.
const PAGE_DATABASES: usize = 256;
const PAGE_TIME: Duration = Duration::from_millis(20);
const PAGE_BYTES: usize = 256 << 10;

/// Runs a statement on the next databases of a dbname, until the page is full. A database's failure
/// is part of the answer. None is left out: one that is being imported or removed fails, too.
pub(super) fn query_page(
    page: &SqlShardQuery,
    view: &dyn View,
    head: &ShardHead,
    node: &NodeContext,
    limits: SqlLimits,
    killed: &AtomicBool,
) -> Result<SqlShardQueryResult, Failure> {
    let (Some(request), Some(range)) = (&page.request, &page.range) else {
        return Err(Failure::invalid_internal_field("request", "must be set"));
    };
    let catalog = node.required_catalog(head)?;
    let schema = schema_of(&catalog, &request.dbname)?;
    let schema = schema.as_deref();
    query_range(request, range, view, head.clock_ms, schema, limits, killed)
}

/// Does the work of [`query_page`], once the schema is known.
fn query_range(
    request: &SqlQueryAllRequest,
    range: &SqlListRange,
    view: &dyn View,
    now_ms: u64,
    schema: Option<&Schema>,
    limits: SqlLimits,
    killed: &AtomicBool,
) -> Result<SqlShardQueryResult, Failure> {
    let statements = statements(request.statement.as_slice(), false)?;
    let filter = ListFilter {
        dbfile: request.dbfile,
        dbname: Some(request.dbname.clone()),
        slots: range.slots,
        ..Default::default()
    };
    let listed = cirrus_sql::list(
        view,
        &filter,
        range.after.as_ref().map(database_id).as_ref(),
        PAGE_DATABASES,
        &limits,
    )?;

    let mut answer = SqlShardQueryResult {
        results: Vec::new(),
        next_after: listed.next.as_ref().map(database_message),
    };

    // Each database is read once, and must not push those that are in use out of the node's
    // pool. One connection can serve all that have the same schema.
    let mut databases = Databases::new(SqlLimits {
        open_databases: 1,
        ..limits
    })?;
    let began = Instant::now();
    let mut bytes = 0;
    for info in listed.databases {
        let database = info.database.unwrap_or_default();
        let id = &DatabaseId::new(database.dbfile, database.user, database.dbname);
        let query = Request {
            schema,
            killed,
            requires_upgrade: !request.mixed_versions,
            ..Request::new(id, &statements)
        };
        let (result, failure) = match databases.query(view, now_ms, query) {
            // There is only one statement, and so one result.
            Ok(result_sets) => (results(result_sets).pop(), None),
            Err(failure) => (None, Some(failure.into())),
        };
        let schema_version = if request.mixed_versions {
            0
        } else {
            // A database that a rollout has reached is ahead of the schema that requests use.
            info.schema_version.max(schema.map_or(0, Schema::version))
        };
        let of_user = SqlUserResult {
            user: id.user.clone(),
            dbfile: id.dbfile,
            result,
            failure,
            schema_version,
        };
        bytes += of_user.encoded_len();
        answer.results.push(of_user);

        if bytes >= PAGE_BYTES || began.elapsed() >= PAGE_TIME {
            answer.next_after = Some(database_message(id));
            break;
        }
    }
    Ok(answer)
}

/// Fails a whole page if one of its databases has met a damaged block that another replica may
/// have intact. The page is then read again there, and the database is neither blamed nor skipped.
pub(super) fn check_undamaged(page: &SqlShardQueryResult, shard: &Shard) -> Result<(), Failure> {
    let failures = page
        .results
        .iter()
        .filter_map(|result| result.failure.clone());
    for failure in failures.map(Failure::from) {
        if shard.is_repairable_damage(&failure) {
            return Err(failure);
        }
    }
    Ok(())
}

/// Tests a schema's upgrade on a private copy of a database, and stores nothing. Reports the sizes
/// before and after, the duration, and the upgrade's failure, if any. Blocks.
pub(super) fn try_upgrade(
    trial: &SqlTryUpgrade,
    state: &Arc<ShardState>,
    limits: SqlLimits,
    now_ms: u64,
) -> Result<SqlUpgradeTrial, Failure> {
    let schema = StoredSchema::decode(trial.schema.clone())
        .map_err(|error| Failure::invalid_field("schema", error))?;
    let id = database_id(named_database(trial.database.as_ref())?);
    let mut copy = PrivateCopy::open(Arc::new(OwnedSnapshot::of(state)), id, limits, now_ms)?;

    let size_before_bytes = copy.size_bytes() as u64;
    let began = Instant::now();
    let failure = match copy.upgrade(&Schema::load(schema, &limits)?) {
        Ok(_) => None,
        Err(failure) if failure.is_node_fault() => return Err(failure),
        Err(failure) => Some(failure.into()),
    };
    let size_after_bytes = copy.size_bytes() as u64;
    let took_ms = began.elapsed().as_millis() as u64;

    Ok(SqlUpgradeTrial {
        database: trial.database.clone(),
        size_before_bytes,
        size_after_bytes,
        took_ms,
        failure,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_kv::MemoryShard;
    use cirrus_proto::Reason;
    use cirrus_proto::v1::SqlStatement;
    use cirrus_sql::ImportPart;

    use super::*;

    #[test]
    fn a_database_that_is_being_imported_is_a_failure_and_no_gap() {
        let limits = SqlLimits::DEFAULT;
        let mut shard = MemoryShard::default();
        let mut databases = Databases::new(limits).unwrap();
        let id = DatabaseId::new(0, "ada", "notes");
        let first_of_two_parts = ImportPart {
            token: 1,
            page_bytes: 1024,
            page_count: 2,
            first_page: 1,
            pages: vec![1; 1024].into(),
            schema_version: 0,
            migration: 0,
        };
        shard
            .try_run(|transaction| databases.import(transaction, &id, &first_of_two_parts))
            .unwrap();

        let statement = SqlStatement {
            sql: "SELECT 1".to_owned(),
            ..Default::default()
        };
        let request = SqlQueryAllRequest {
            dbname: "notes".to_owned(),
            statement: Some(statement),
            ..Default::default()
        };
        let range = SqlListRange::default();
        let killed = AtomicBool::new(false);
        let page = query_range(&request, &range, &shard.view, 0, None, limits, &killed).unwrap();

        let [of_ada] = &page.results[..] else {
            panic!("{page:?}")
        };
        let failure = Failure::from(of_ada.failure.clone().unwrap());
        assert_eq!(failure.reason, Reason::DatabaseBusy);
    }
}
