//! Stores database schemas in shard 0's TABLE_CATALOG. All databases with the same dbname share a
//! schema.
//!
//! | key | value |
//! | --- | --- |
//! | `sql-schema/` + dbname | `StoredSchema`: the current version |
//! | `sphivedb` | `StoredSphivedbSettings` |
//!
//! Every version of a schema includes all migrations, so that a database can be upgraded from any
//! earlier version.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{StoredSchema, StoredSphivedbSettings, Table, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlPutSchemaRequest, SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest, SqlSchema,
};
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_sql::DatabaseId;
use prost::Message as _;

use super::reads::{Reads, decode};
use super::rollouts;

/// Maximum number of dbnames with a schema.
const SCHEMAS_MAX: usize = 1024;

const SCHEMA_PREFIX: &[u8] = b"sql-schema/";
const SPHIVEDB_KEY: &[u8] = b"sphivedb";

fn schema_key(dbname: &str) -> Bytes {
    [SCHEMA_PREFIX, dbname.as_bytes()].concat().into()
}

/// Returns the current schema of a dbname, if it has one.
pub fn current(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    let Some(stored) = reads.get(&schema_key(dbname))? else {
        return Ok(None);
    };
    Ok(Some(decode("schema", stored)?))
}

/// Like [`current`], but fails with SCHEMA_NOT_FOUND if there is no schema.
pub fn required(reads: &dyn Reads, dbname: &str) -> Result<StoredSchema, Failure> {
    current(reads, dbname)?.ok_or_else(|| {
        Failure::new(
            Reason::SchemaNotFound,
            format!("there is no schema of dbname {dbname:?}"),
        )
        .with("dbname", dbname)
    })
}

/// Returns all schemas, sorted by dbname, without their DDL.
pub fn all(reads: &dyn Reads) -> Result<Vec<SqlSchema>, Failure> {
    let mut schemas = Vec::new();
    for (_, stored) in reads.entries(SCHEMA_PREFIX)? {
        let schema: StoredSchema = decode("schema", stored)?;
        let rollout = rollouts::stored(reads, &schema.dbname)?.rollout;
        schemas.push(SqlSchema {
            ddl: String::new(),
            migrations: Vec::new(),
            rollout,
            ..SqlSchema::from(schema)
        });
    }
    Ok(schemas)
}

/// Whether a request has the same DDL, migrations and settings as the current version, so that no
/// new version is needed.
pub fn is_unchanged(current: &StoredSchema, request: &SqlPutSchemaRequest) -> bool {
    let migrations = cirrus_sql::in_stored_order(current, &request.migrations);
    let keeps_foreign_keys = request
        .foreign_keys
        .is_none_or(|enabled| enabled == current.foreign_keys);
    let keeps_quotes = !request.double_quoted_strings || current.ddl_may_have_strings();
    let keeps_settings = keeps_foreign_keys && keeps_quotes;
    current.ddl == request.ddl && current.migrations == migrations && keeps_settings
}

/// Refuses a schema that nodes of version 0.2 would not apply in the same way. They ignore the
/// plan: they add what the DDL has, and then run the migrations.
fn check_old_nodes_agree(
    request: &SqlPutSchemaRequest,
    schema: &StoredSchema,
) -> Result<(), Failure> {
    let plan = schema.plan.clone().unwrap_or_default();
    let must_migrate_first = match &plan.steps[..] {
        [.., previous, latest] => {
            let has_new_migrations = latest.last_migration > previous.last_migration;
            has_new_migrations && !latest.tables_first
        }
        _ => false,
    };
    let needs_plan = must_migrate_first || plan.objects.is_empty();
    let has_new_options = schema.foreign_keys || request.rollout.is_some();

    if needs_plan || has_new_options {
        let text = format!(
            "this schema needs feature level {}: see `cirrus upgrade status`",
            feature_level::TRANSACTIONS
        );
        return Err(Failure::new(Reason::ChangeRefused, text));
    }
    Ok(())
}

/// Checks that one more dbname may have a schema.
fn check_schema_count(reads: &dyn Reads) -> Result<(), Failure> {
    let count = reads.entries(SCHEMA_PREFIX)?.len();
    if count < SCHEMAS_MAX {
        return Ok(());
    }

    let problem = format!("{count} dbnames have a schema, the limit");
    Err(Failure::invalid_field("dbname", problem)
        .with("actual", count)
        .with("limit", SCHEMAS_MAX))
}

/// Stores the next version of a schema, after running its DDL and testing the upgrade from the
/// previous version.
pub fn put(
    request: &SqlPutSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
    level: u32,
) -> Result<reply::Kind, Failure> {
    // Only the dbname is of interest here. The id's other parts are valid placeholders.
    DatabaseId::new(0, "user", request.dbname.clone()).check(limits)?;

    let before = current(transaction, &request.dbname)?;
    match &before {
        Some(before) if is_unchanged(before, request) => {
            return Ok(reply::Kind::SqlPutSchema(SqlPutSchemaResponse {
                version: before.version,
                changed: false,
            }));
        }
        Some(_) => {}
        None => check_schema_count(transaction)?,
    }

    // A recovery may have lost versions from the catalog that the data shards still know. None of
    // them is above `floor`, so counting on from there never reuses a number.
    let floor = super::layout::read(transaction)?.number_floor();
    let last_version = before.as_ref().map_or(0, |before| before.version);
    let version = last_version.max(floor) + 1;

    let schema = StoredSchema {
        created_at_ms: transaction.now_ms(),
        ..cirrus_sql::next_version(before.as_ref(), request, version, limits)?
    };
    if level < feature_level::TRANSACTIONS {
        check_old_nodes_agree(request, &schema)?;
    }

    rollouts::begin(before, &schema, request.rollout, transaction)?;
    transaction.write(
        Table::Catalog,
        schema_key(&schema.dbname),
        schema.encode_to_vec().into(),
    )?;
    Ok(reply::Kind::SqlPutSchema(SqlPutSchemaResponse {
        version: schema.version,
        changed: true,
    }))
}

/// Returns the range of dbfiles that `POST /sphivedb` offers.
pub fn sphivedb_settings(reads: &dyn Reads) -> Result<StoredSphivedbSettings, Failure> {
    match reads.get(SPHIVEDB_KEY)? {
        Some(stored) => decode("settings of SPHiveDB's protocol", stored),
        None => Ok(StoredSphivedbSettings::default()),
    }
}

/// Whether the settings offer a dbfile.
pub fn offers_dbfile(settings: &StoredSphivedbSettings, dbfile: u32) -> bool {
    settings.is_set && (settings.first_dbfile..=settings.last_dbfile).contains(&dbfile)
}

/// Replaces the settings of SPHiveDB's protocol.
pub fn put_sphivedb_settings(
    request: &SqlPutSphivedbSettingsRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let stored = StoredSphivedbSettings {
        is_set: true,
        first_dbfile: request.first_dbfile,
        last_dbfile: request.last_dbfile,
    };
    transaction.write(
        Table::Catalog,
        Bytes::from_static(SPHIVEDB_KEY),
        stored.encode_to_vec().into(),
    )?;
    Ok(reply::Kind::Done(cirrus_proto::internal::v1::Done {}))
}
