//! Where SQL attaches to the catalog, which stores schemas, but cannot run them.

use std::any::Any;
use std::sync::Arc;

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::reply;
use cirrus_proto::v1::{SqlPutSchemaRequest, SqlWithdrawSchemaRequest};

use crate::reads::Reads;

/// A schema that is ready for requests. Only the engine that has compiled it knows its type.
pub type CompiledSchema = Arc<dyn Any + Send + Sync>;

/// Checks and compiles schemas. All methods may run users' statements, and block.
pub trait SchemaEngine: Send + Sync {
    /// Stores the next version of a schema. The caller must run this through the quarantine.
    fn put(
        &self,
        request: &SqlPutSchemaRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure>;

    /// Withdraws a version of a schema. The caller must run this through the quarantine.
    fn withdraw(
        &self,
        request: &SqlWithdrawSchemaRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure>;

    /// Returns the schema that requests to a dbname get, if it has one.
    fn compile(&self, reads: &dyn Reads, dbname: &str) -> Result<Option<CompiledSchema>, Failure>;
}

/// The engine of a node without SQL. It refuses all schemas.
pub struct WithoutSql;

impl SchemaEngine for WithoutSql {
    fn put(
        &self,
        _: &SqlPutSchemaRequest,
        _: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        Err(no_sql())
    }

    fn withdraw(
        &self,
        _: &SqlWithdrawSchemaRequest,
        _: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        Err(no_sql())
    }

    fn compile(&self, _: &dyn Reads, _: &str) -> Result<Option<CompiledSchema>, Failure> {
        Err(no_sql())
    }
}

fn no_sql() -> Failure {
    Failure::invalid_field(
        "dbname",
        "schemas are not supported, because this node has no SQL support",
    )
}
