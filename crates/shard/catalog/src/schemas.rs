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
    reads
        .get(&schema_key(dbname))?
        .map(|stored| decode("schema", stored))
        .transpose()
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
    let stored = reads.entries(SCHEMA_PREFIX)?.into_iter();
    let bare = |(_, value): (Vec<u8>, Bytes)| {
        let schema: StoredSchema = decode("schema", value)?;
        let rollout = rollouts::stored(reads, &schema.dbname)?.rollout;
        Ok(SqlSchema {
            ddl: String::new(),
            migrations: Vec::new(),
            rollout,
            ..SqlSchema::from(schema)
        })
    };
    stored.map(bare).collect()
}

/// Whether a request says the same as the current version.
pub fn is_unchanged(current: &StoredSchema, request: &SqlPutSchemaRequest) -> bool {
    (&current.ddl, &current.migrations)
        == (
            &request.ddl,
            &cirrus_sql::in_stored_order(current, &request.migrations),
        )
        && request
            .foreign_keys
            .is_none_or(|on| on == current.foreign_keys)
}

/// Version 0.2 ignores the plan: it adds what the DDL has, and then runs the migrations.
fn check_old_nodes_agree(
    request: &SqlPutSchemaRequest,
    schema: &StoredSchema,
) -> Result<(), Failure> {
    let plan = schema.plan.clone().unwrap_or_default();
    let needs_plan = match &plan.steps[..] {
        [.., before, step] => step.last_migration > before.last_migration && !step.tables_first,
        _ => false,
    };
    if needs_plan || plan.objects.is_empty() || schema.foreign_keys || request.rollout.is_some() {
        let text = format!(
            "this schema needs feature level {}: see `cirrus upgrade status`",
            feature_level::TRANSACTIONS
        );
        return Err(Failure::new(Reason::ChangeRefused, text));
    }
    Ok(())
}

/// Stores the next version of a schema, after running its DDL and testing the upgrade from the
/// previous version.
pub fn put(
    request: &SqlPutSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
    level: u32,
) -> Result<reply::Kind, Failure> {
    DatabaseId::new(0, "user", request.dbname.clone()).check(limits)?;
    let before = current(transaction, &request.dbname)?;
    if let Some(before) = &before
        && is_unchanged(before, request)
    {
        let response = SqlPutSchemaResponse {
            version: before.version,
            changed: false,
        };
        return Ok(reply::Kind::SqlPutSchema(response));
    }
    if before.is_none() {
        let count = Reads::entries(transaction, SCHEMA_PREFIX)?.len();
        if count >= SCHEMAS_MAX {
            let problem = format!("{count} dbnames have a schema, the limit");
            return Err(Failure::invalid_field("dbname", problem)
                .with("actual", count)
                .with("limit", SCHEMAS_MAX));
        }
    }
    let floor = super::layout::read(transaction)?.number_floor();
    let version = before
        .as_ref()
        .map_or(0, |before| before.version)
        .max(floor)
        + 1;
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
    let stored = reads.get(SPHIVEDB_KEY)?;
    stored.map_or(Ok(StoredSphivedbSettings::default()), |stored| {
        decode("settings of SPHiveDB's protocol", stored)
    })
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
