//! `Sql.MigrateDatabases`: upgrades a dbname's databases, and reports progress to a client.

use std::sync::Arc;

use cirrus_gateway::{Messages, messages_of};
use cirrus_limiter::Permit;
use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlMigrateDatabasesRequest, SqlMigrateDatabasesResponse};
use tokio::sync::mpsc;

use crate::schemas::Schemas;

const RATE_DEFAULT: u32 = 100;
const RATE_MAX: u32 = 10_000;

/// Runs the migration in a task of its own. A rate of 0 stands for the default.
pub(crate) fn start(
    schemas: &Arc<Schemas>,
    permit: Permit,
    SqlMigrateDatabasesRequest {
        dbname,
        databases_per_second,
    }: SqlMigrateDatabasesRequest,
) -> Result<Messages<SqlMigrateDatabasesResponse>, Failure> {
    let rate = match databases_per_second {
        0 => Ok(RATE_DEFAULT),
        rate if rate <= RATE_MAX => Ok(rate),
        rate => Err(Failure::invalid_field(
            "databases_per_second",
            format!("{rate} is above the limit of {RATE_MAX}"),
        )),
    }?;

    let (messages, stream) = mpsc::channel(1);
    let schemas = Arc::clone(schemas);
    tokio::spawn(async move {
        let _permit = permit;
        let outcome = schemas.migrate_databases(&dbname, rate, &messages).await;
        let last = outcome.map(|totals| SqlMigrateDatabasesResponse {
            done: true,
            ..totals
        });
        // If this fails, the client has left and needs no answer.
        let _ = messages.send(last).await;
    });
    Ok(messages_of(stream))
}
