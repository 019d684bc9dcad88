//! `Sql.Import`: receives a file of limited size, and stores it as a database.

use bytes::Bytes;
use cirrus_auth::{Action, needs};
use cirrus_gateway::{Gateway, Messages, Meter, RequestContext, time_allowed};
use cirrus_platform::threads;
use cirrus_proto::v1::{SqlImportRequest, SqlImportResponse, SqlSchema};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{ExportMark, last_migration_of_file};
use cirrus_sql_evaluator::database_id;
use futures::TryStreamExt as _;
use tokio::time::{Instant, timeout_at};

use crate::SqlService;
use crate::databases::import_database;

/// Receives the file, and stores it as the database that the first message names.
pub(crate) async fn run(
    sql: &SqlService,
    gateway: &Gateway,
    context: &RequestContext,
    mut messages: Messages<SqlImportRequest>,
) -> Result<SqlImportResponse, Failure> {
    let shards = &gateway.shards;
    let limits = *gateway.cluster().sql_limits();
    let deadline = context.long_deadline(&shards.deadlines());
    let first_deadline = deadline.min(context.started + time_allowed(0));
    // A stream without any message fails below, like one that names no database.
    let first = next(&mut messages, first_deadline, 0)
        .await?
        .unwrap_or_default();
    let SqlImportRequest {
        database,
        chunk,
        migration,
        has_had_no_migration,
    } = first;
    let stated_migration = stated_migration(migration, has_had_no_migration)?;
    let database = database.ok_or_else(|| {
        Failure::invalid_field("database", "must be set in the first message of an import")
    })?;

    shards.rights().check(&context.caller, |check| {
        let resource = needs::database(Some(&database))?;
        check(Action::Write, resource)?;
        check(Action::Ddl, resource)
    })?;
    database_id(&database).check(&limits)?;

    // A user who is above its quota, or in debt, must not make the node receive and convert a file.
    // This is only a check, so it is refunded: storing the first part counts as the request.
    let meter = Meter::new(shards.evaluators(), &context.caller, &database.user);
    meter.enter(deadline).await?.refund();
    let permit = sql.capacity.imports.try_acquire(context.tenant)?;
    let file = receive_file(chunk, &mut messages, limits.file_bytes(), deadline).await?;

    let schema = match stated_migration {
        Some(_) => None,
        None => sql.schemas.find_schema(&database.dbname, deadline).await?,
    };
    let schema = schema.map(SqlSchema::from);
    let mark = ExportMark::read(&file);

    // If the client disconnects, this future is dropped. A separate task therefore stores the
    // database, so that it is stored completely or not at all.
    let path = sql.path.clone();
    let caller = context.caller.clone();
    let failed = |error| Failure::internal(format!("the import failed: {error}"));
    let storing = tokio::spawn(async move {
        let _permit = permit;
        let prepared = threads::spawn_blocking(move || {
            meter.run_sql(|| cirrus_sql::Import::prepare(&file, &limits))
        })
        .await
        .map_err(Failure::internal)??;

        let migration = match stated_migration {
            Some(migration) => migration,
            None => last_migration_of_file(mark, &database.dbname, schema.as_ref())?,
        };
        import_database(&path, &caller, database, prepared, migration, deadline).await
    });
    let size_bytes = storing.await.map_err(failed)??;
    Ok(SqlImportResponse { size_bytes })
}

/// Returns the file's last migration, if the client has named it.
fn stated_migration(migration: u64, has_had_no_migration: bool) -> Result<Option<u64>, Failure> {
    match (migration, has_had_no_migration) {
        (0, false) => Ok(None),
        (1.., true) => Err(Failure::invalid_field(
            "has_had_no_migration",
            "cannot be combined with migration; set only one of the two",
        )),
        _ => Ok(Some(migration)),
    }
}

/// Returns the whole file: the first message's `chunk`, and those of the remaining messages.
async fn receive_file(
    mut chunk: Bytes,
    messages: &mut Messages<SqlImportRequest>,
    bytes_max: usize,
    deadline: Instant,
) -> Result<Vec<u8>, Failure> {
    let began = Instant::now();
    let mut file = Vec::new();
    loop {
        let bytes = file.len() + chunk.len();
        Failure::check_size(Reason::DatabaseTooLarge, "file", bytes, bytes_max)?;
        file.extend_from_slice(&chunk);

        // Like any body, the file must keep arriving at a minimum rate.
        let chunk_deadline = deadline.min(began + time_allowed(bytes));
        let Some(message) = next(messages, chunk_deadline, bytes).await? else {
            return Ok(file);
        };
        if message.database.is_some() {
            return Err(Failure::invalid_field(
                "database",
                "must be set only in the first message of an import",
            ));
        }
        chunk = message.chunk;
    }
}

/// Waits for the next message. `bytes` is how much of the file has arrived so far.
async fn next(
    messages: &mut Messages<SqlImportRequest>,
    deadline: Instant,
    bytes: usize,
) -> Result<Option<SqlImportRequest>, Failure> {
    let late = |_| {
        Failure::new(
            Reason::DeadlineExceeded,
            format!(
                "the import timed out after only {bytes} bytes of the file had arrived; set a \
                 longer timeout"
            ),
        )
    };
    timeout_at(deadline, messages.try_next())
        .await
        .map_err(late)?
}
