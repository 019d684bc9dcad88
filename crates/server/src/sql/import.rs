//! `Sql.Import`: receives a file of limited size, and stores it as a database.

use std::sync::Arc;

use cirrus_access::{Action, needs};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{SqlImportRequest, SqlImportResponse};
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;
use tonic::{Request, Streaming};

use crate::admission::Admission;
use crate::edge::Edge;
use crate::security::caller_of;

pub(super) async fn run(
    edge: &Edge,
    imports: &Admission,
    request: Request<Streaming<SqlImportRequest>>,
    now: Instant,
) -> Result<SqlImportResponse, Failure> {
    let caller = caller_of(request.extensions());
    let admitted = imports.admit_for(&caller)?;
    // Receiving a file takes longer than a normal request. If the client sets no timeout, use the maximum deadline.
    let stated = edge.deadlines.stated(now, request.metadata())?;
    let deadline = stated.unwrap_or(now + edge.deadlines.longest);
    let mut messages = request.into_inner();
    let gathered = tokio::time::timeout_at(deadline, gather(edge, &caller, &mut messages)).await;
    let late = || Failure::new(Reason::DeadlineExceeded, "the file did not arrive before the deadline");
    let (database, file, migration) = gathered.map_err(|_| late())??;
    // If the client disconnects, this future is dropped. A separate task therefore stores the database, so that it is stored completely or
    // not at all.
    let node = Arc::clone(&edge.node);
    let storing = tokio::spawn(async move {
        let _admitted = admitted;
        node.databases().import_database(&caller, database, file, migration, deadline).await
    });
    let size_bytes = storing.await.map_err(|error| Failure::internal(format!("an import: {error}")))??;
    Ok(SqlImportResponse { size_bytes })
}

async fn gather(
    edge: &Edge,
    caller: &Caller,
    messages: &mut Streaming<SqlImportRequest>,
) -> Result<(cirrus_proto::v1::SqlDatabase, Vec<u8>, u64), Failure> {
    let limit = edge.node.cluster().sql_limits().database_bytes;
    let (mut database, mut migration) = (None, 0);
    let mut file = Vec::new();
    let broken = |status: tonic::Status| {
        Failure::from_status(&status)
            .unwrap_or_else(|| Failure::invalid_field("chunk", format!("the stream broke: {}", status.message())))
    };
    while let Some(message) = messages.message().await.map_err(broken)? {
        if let Some(named) = message.database {
            let resource = needs::database(Some(&named))?;
            edge.gate.rights().check(caller, |check| check(Action::Write, resource))?;
            migration = message.migration;
            if database.replace(named).is_some() {
                return Err(Failure::invalid_field("database", "belongs in the first message only"));
            }
        } else if database.is_none() {
            return Err(Failure::invalid_field("database", "must be set in the first message"));
        }
        let bytes = file.len() + message.chunk.len();
        if bytes > limit {
            return Err(Failure::too_large(Reason::DatabaseTooLarge, "file", bytes, limit));
        }
        file.extend_from_slice(&message.chunk);
    }
    let database = database.ok_or_else(|| Failure::invalid_field("database", "must be set in the first message"))?;
    Ok((database, file, migration))
}
