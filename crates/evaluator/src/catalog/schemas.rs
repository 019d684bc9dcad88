//! Stores database schemas in shard 0's TABLE_CATALOG. All databases with the same dbname share a schema.
//!
//! | key | value |
//! | --- | --- |
//! | `sql-schema/` + dbname | `SqlSchema`: the current version |
//! | `sphivedb` | `StoredSphivedbSettings` |
//!
//! Every version of a schema includes all migrations, so that a database can be upgraded from any earlier version.

use bytes::Bytes;
use cirrus_engine::Transaction;
use cirrus_proto::internal::v1::{StoredSphivedbSettings, Table, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{
    SqlMigration, SqlPutSchemaRequest, SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest, SqlSchema,
};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{DatabaseId, Migration, Schema};
use prost::Message as _;

use super::reads::{Reads, decode};

/// Maximum number of dbnames with a schema.
const SCHEMAS_MAX: usize = 1024;

const SCHEMA_PREFIX: &[u8] = b"sql-schema/";
const SPHIVEDB_KEY: &[u8] = b"sphivedb";

fn schema_key(dbname: &str) -> Bytes {
    [SCHEMA_PREFIX, dbname.as_bytes()].concat().into()
}

/// Returns the current schema of a dbname, if it has one.
pub(crate) fn current(reads: &dyn Reads, dbname: &str) -> Result<Option<SqlSchema>, Failure> {
    reads.get(&schema_key(dbname))?.map(|stored| decode("schema", stored)).transpose()
}

/// Like [`current`], but fails with SCHEMA_NOT_FOUND if there is no schema.
pub(crate) fn required(reads: &dyn Reads, dbname: &str) -> Result<SqlSchema, Failure> {
    current(reads, dbname)?.ok_or_else(|| {
        Failure::new(Reason::SchemaNotFound, format!("there is no schema of dbname {dbname:?}")).with("dbname", dbname)
    })
}

/// Returns all schemas, sorted by dbname, without their DDL.
pub(crate) fn all(reads: &dyn Reads) -> Result<Vec<SqlSchema>, Failure> {
    let stored = reads.entries(SCHEMA_PREFIX)?.into_iter();
    let bare = |(_, value): (Vec<u8>, Bytes)| {
        let schema: SqlSchema = decode("schema", value)?;
        Ok(SqlSchema { ddl: String::new(), migrations: Vec::new(), ..schema })
    };
    stored.map(bare).collect()
}

/// Compiles a schema by running its DDL, so that databases can be upgraded to it.
pub(crate) fn declared(schema: &SqlSchema, limits: &SqlLimits) -> Result<Schema, Failure> {
    let migration = |one: &SqlMigration| Migration { number: one.number, sql: one.sql.clone(), on_new: one.on_new };
    Schema::declare(schema.version, &schema.ddl, schema.migrations.iter().map(migration).collect(), limits)
}

/// Stores the next version of a schema, after running its DDL and testing the upgrade from the previous version.
pub(crate) fn put(
    request: &SqlPutSchemaRequest,
    transaction: &mut Transaction<'_>,
    limits: &SqlLimits,
) -> Result<reply::Kind, Failure> {
    DatabaseId::new(0, "user", request.dbname.clone()).check(limits)?;
    let before = current(transaction, &request.dbname)?;
    if let Some(before) = &before
        && (&before.ddl, &before.migrations) == (&request.ddl, &request.migrations)
    {
        let response = SqlPutSchemaResponse { version: before.version, changed: false };
        return Ok(reply::Kind::SqlPutSchema(response));
    }
    if before.is_none() {
        let count = Reads::entries(transaction, SCHEMA_PREFIX)?.len();
        if count >= SCHEMAS_MAX {
            let problem = format!("{count} dbnames have a schema, the limit");
            return Err(Failure::invalid_field("dbname", problem).with("actual", count).with("limit", SCHEMAS_MAX));
        }
    }
    let floor = super::layout::read(transaction)?.number_floor();
    let schema = SqlSchema {
        dbname: request.dbname.clone(),
        version: before.as_ref().map_or(0, |before| before.version).max(floor) + 1,
        ddl: request.ddl.clone(),
        migrations: request.migrations.clone(),
        created_at_ms: transaction.now_ms(),
    };
    let next = declared(&schema, limits)?;
    if let Some(before) = &before {
        let earlier = declared(before, limits)?;
        // The last migrations must not be removed: databases that already ran them would skip later migrations with the same numbers.
        if next.last_migration() < earlier.last_migration() {
            let (last, before) = (next.last_migration(), earlier.last_migration());
            let problem = format!("end at number {last}, and those of the version before at {before}");
            return Err(Failure::invalid_field("migrations", problem));
        }
        next.check_upgrade_from(&earlier, limits)?;
    }
    transaction.write(Table::Catalog, schema_key(&schema.dbname), schema.encode_to_vec().into())?;
    Ok(reply::Kind::SqlPutSchema(SqlPutSchemaResponse { version: schema.version, changed: true }))
}

/// Returns the range of dbfiles that `POST /sphivedb` offers.
pub(crate) fn sphivedb_settings(reads: &dyn Reads) -> Result<StoredSphivedbSettings, Failure> {
    let stored = reads.get(SPHIVEDB_KEY)?;
    stored.map_or(Ok(StoredSphivedbSettings::default()), |stored| decode("settings of SPHiveDB's protocol", stored))
}

/// Whether the settings offer a dbfile.
pub fn offers_dbfile(settings: &StoredSphivedbSettings, dbfile: u32) -> bool {
    settings.is_set && (settings.first_dbfile..=settings.last_dbfile).contains(&dbfile)
}

pub(crate) fn put_sphivedb_settings(
    request: &SqlPutSphivedbSettingsRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let stored =
        StoredSphivedbSettings { is_set: true, first_dbfile: request.first_dbfile, last_dbfile: request.last_dbfile };
    transaction.write(Table::Catalog, Bytes::from_static(SPHIVEDB_KEY), stored.encode_to_vec().into())?;
    Ok(reply::Kind::Done(cirrus_proto::internal::v1::Done {}))
}
