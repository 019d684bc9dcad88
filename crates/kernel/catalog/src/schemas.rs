//! Stores database schemas in shard 0's TABLE_CATALOG. All databases with the same dbname share a
//! schema.
//!
//! | key | value |
//! | --- | --- |
//! | `sql-schema/` + dbname | `StoredSchema`: the current version; version 0 if all are withdrawn |
//! | `sql-version/` + dbname's length + dbname + `/` + number | `StoredSchema`: one of the latest other versions |
//! | `sphivedb` | `StoredSphivedbSettings` |
//!
//! Every version of a schema includes all migrations, so that a database can be upgraded from any
//! earlier version.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{StoredSchema, StoredSphivedbSettings, Table, reply};
use cirrus_proto::v1::{SqlPutSchemaResponse, SqlPutSphivedbSettingsRequest, SqlSchema};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::reads::{Reads, decode, read_message, read_messages, write_message};
use super::rollouts;

/// Maximum number of dbnames with a schema.
const SCHEMAS_MAX: usize = 1024;

const SCHEMA_PREFIX: &[u8] = b"sql-schema/";
const VERSION_PREFIX: &[u8] = b"sql-version/";
const SPHIVEDB_KEY: &[u8] = b"sphivedb";

fn schema_key(dbname: &str) -> Bytes {
    [SCHEMA_PREFIX, dbname.as_bytes()].concat().into()
}

/// Returns the prefix of the keys of a dbname's other versions. It has the dbname's length, since a
/// dbname may contain a slash.
fn versions_prefix(dbname: &str) -> Vec<u8> {
    let length = (dbname.len() as u32).to_be_bytes();
    [VERSION_PREFIX, &length[..], dbname.as_bytes(), b"/"].concat()
}

fn version_key(dbname: &str, version: u64) -> Bytes {
    let mut key = versions_prefix(dbname);
    key.extend(version.to_be_bytes());
    key.into()
}

/// Returns the current schema of a dbname, if it has one.
pub fn current(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    Ok(record(reads, dbname)?.filter(|schema| schema.version > 0))
}

/// Like [`current`], but returns version 0 if all versions are withdrawn.
pub fn record(reads: &dyn Reads, dbname: &str) -> Result<Option<StoredSchema>, Failure> {
    read_message(reads, &schema_key(dbname), "schema")
}

/// Returns the current schema of a dbname, or version 0 if all its versions are withdrawn. Fails
/// with SCHEMA_NOT_FOUND if it has never had one.
pub fn required(reads: &dyn Reads, dbname: &str) -> Result<StoredSchema, Failure> {
    record(reads, dbname)?.ok_or_else(|| not_found(dbname))
}

/// Returns the highest number that a version of a dbname's schema has had, even a withdrawn one.
pub(crate) fn last_number(reads: &dyn Reads, dbname: &str) -> Result<u64, Failure> {
    let current = record(reads, dbname)?.unwrap_or_default();
    Ok(current.last_number())
}

/// Returns the failure for a dbname without a schema.
pub fn not_found(dbname: &str) -> Failure {
    Failure::new(
        Reason::SchemaNotFound,
        format!(
            "no schema is stored for dbname {dbname:?}; check the name, or store a schema with \
             `cirrus sql schema set`"
        ),
    )
    .with("dbname", dbname)
}

/// Returns all schemas, sorted by dbname, without their DDL.
pub fn all(reads: &dyn Reads) -> Result<Vec<SqlSchema>, Failure> {
    let mut schemas = Vec::new();
    for (_, stored) in reads.entries(SCHEMA_PREFIX)? {
        let schema: StoredSchema = decode("schema", stored)?;
        if schema.version == 0 {
            continue;
        }
        let rollout = rollouts::stored(reads, &schema.dbname)?.rollout;
        schemas.push(SqlSchema {
            ddl: String::new(),
            reordered_ddl: String::new(),
            migrations: Vec::new(),
            rollout,
            ..SqlSchema::from(schema)
        });
    }
    Ok(schemas)
}

/// Checks that one more dbname may have a schema.
pub fn check_count(reads: &dyn Reads) -> Result<(), Failure> {
    let count = reads.entries(SCHEMA_PREFIX)?.len();
    if count < SCHEMAS_MAX {
        return Ok(());
    }

    let problem = format!(
        "the cluster has {count} schemas, which is the limit; add the tables to an existing \
         dbname's schema"
    );
    Err(Failure::invalid_field("dbname", problem)
        .with("actual", count)
        .with("limit", SCHEMAS_MAX))
}

/// Returns the kept versions of a dbname's schema, except for the current one.
pub fn other_versions(reads: &dyn Reads, dbname: &str) -> Result<Vec<StoredSchema>, Failure> {
    read_messages(reads, &versions_prefix(dbname), "schema")
}

/// Returns the number for the version after `current`.
pub fn next_number(reads: &dyn Reads, current: &StoredSchema) -> Result<u64, Failure> {
    // A recovery may have lost versions from the catalog that the data shards still know. None of
    // them is above `floor`, so counting on from there never reuses a number.
    let floor = super::layout::read(reads)?.number_floor();
    Ok(current.last_number().max(floor) + 1)
}

/// Writes a dbname's current version, and what has changed of its other versions. These may fill
/// the write set.
pub fn write_versions(
    dbname: &str,
    current: &StoredSchema,
    others_before: &BTreeMap<u64, StoredSchema>,
    others: &BTreeMap<u64, StoredSchema>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    write_message(schema_key(dbname), current, transaction)?;

    for version in others_before.keys() {
        if !others.contains_key(version) {
            transaction.remove(Table::Catalog, version_key(dbname, *version))?;
        }
    }

    for (version, schema) in others {
        if others_before.contains_key(version) {
            continue;
        }

        // A replaced version of megabytes must not keep its successor from being stored. If it
        // is not kept, a withdrawal that needs it says so.
        let key = version_key(dbname, *version);
        let bytes_after = transaction.write_set_bytes() + key.len() + schema.encoded_len();
        if bytes_after <= transaction.limits().write_set_bytes {
            write_message(key, schema, transaction)?;
        }
    }
    Ok(())
}

/// Says for a release's plan which versions a stored schema has replaced. Empty if there are none.
pub(crate) fn describe_replaced(reply: reply::Kind) -> Result<String, Failure> {
    let response = SqlPutSchemaResponse::try_from(Some(reply))?;
    Ok(match response.replaced_versions.as_slice() {
        [] => String::new(),
        [version] => format!("withdraws version {version}"),
        versions => {
            let numbers: Vec<String> = versions.iter().map(u64::to_string).collect();
            format!("withdraws versions {}", numbers.join(", "))
        }
    })
}

/// Returns the range of dbfiles that `POST /sphivedb` offers.
pub fn sphivedb_settings(reads: &dyn Reads) -> Result<StoredSphivedbSettings, Failure> {
    let stored = read_message(reads, SPHIVEDB_KEY, "settings of SPHiveDB's protocol")?;
    Ok(stored.unwrap_or_default())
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
    write_message(SPHIVEDB_KEY, &stored, transaction)?;
    Ok(reply::Kind::Done(cirrus_proto::internal::v1::Done {}))
}
