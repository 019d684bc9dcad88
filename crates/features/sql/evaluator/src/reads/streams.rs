//! Streams the results of queries.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_kv::named_database;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{SqlQueryStreamRequest, SqlQueryStreamResponse, SqlRow};
use cirrus_proto::{Failure, Principal};
use cirrus_replication::{Shard, SnapshotView};
use cirrus_sql::{DatabaseId, Part, Request, Staging, Visibility};
use prost::Message as _;

use super::{SqlAttempt, check_user, staging_for_reads};
use crate::context::SqlContext;
use crate::databases::messages::{column_message, database_id, row_message, statements};
use crate::databases::metrics::{RequestKind, SqlMeters};
use crate::databases::schema_of;

/// Maximum size of the rows in one message, in bytes. A single row that is larger gets its own
/// message.
const ROWS_BYTES: usize = 256 * 1024;

/// A query whose results are streamed, and what it needs to run.
pub(crate) struct QueryStream<'a> {
    pub(crate) context: &'a Arc<SqlContext>,
    pub(crate) shard: &'a Shard,
    pub(crate) caller: &'a Caller,
    pub(crate) request: &'a SqlQueryStreamRequest,
    /// Another thread can stop the query by setting this.
    pub(crate) killed: &'a AtomicBool,
}

impl QueryStream<'_> {
    /// Runs the query on this node's current replica, and passes the results to `visit` until it
    /// returns `Break`. Blocks the calling thread.
    ///
    /// # Errors
    /// The query's own errors, possibly after some parts were visited.
    pub(crate) fn run(
        &self,
        visit: &mut dyn FnMut(SqlQueryStreamResponse) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let id = database_id(named_database(self.request.database.as_ref())?);
        let staging = staging_for_reads(self.shard, self.request.consistency());
        if let SqlAttempt::Done(()) = self.attempt(&id, staging, visit)? {
            return Ok(());
        }

        // The database's upgrade should be stored first. A simulation has only one thread, which
        // must not block.
        if !cirrus_platform::threads::are_simulated() {
            let runtime = tokio::runtime::Handle::current();
            let reader = Principal::Client(self.caller);
            runtime.block_on(
                self.context
                    .upgrade_for_reader(self.shard.id(), &id, reader),
            )?;
        }

        // This attempt does not ask for a stored upgrade again, whether or not there is one now.
        self.attempt(&id, Staging::Nothing, visit)?;
        Ok(())
    }

    /// Runs the query once, on a new snapshot.
    fn attempt(
        &self,
        id: &DatabaseId,
        staging: Staging,
        visit: &mut dyn FnMut(SqlQueryStreamResponse) -> ControlFlow<()>,
    ) -> Result<SqlAttempt<()>, Failure> {
        let QueryStream {
            context,
            shard,
            request: message,
            killed,
            ..
        } = *self;
        let statements = statements(&message.statements, false)?;

        let pinned = shard.state().pin();
        let view = SnapshotView::new(shard.state(), &pinned);
        check_user(shard, &id.user)?;
        let head = shard.clock().head_now(&view)?;

        let catalog = context.node.required_catalog(&head)?;
        let schema = schema_of(&catalog, &id.dbname)?;
        // A stream lasts as long as its client likes.
        drop(catalog);

        let request = Request {
            schema: schema.as_deref(),
            staging,
            killed,
            ..Request::new(id, &statements)
        };
        let mut messages = Messages {
            visit,
            next: SqlQueryStreamResponse::default(),
            bytes: 0,
        };

        // Do not take a reader's slot, since a stream lasts as long as its client wants, and would
        // keep short queries waiting.
        let connections = context.shared_pool(Visibility::Snapshot);
        let mut databases = connections.databases(context.limits)?;
        let mut meters = SqlMeters::new();
        let streamed = databases.stream(&view, head.clock_ms, request, &mut |part| {
            messages.take(part)
        });
        let outcome = SqlAttempt::of(streamed, &mut databases);

        // An attempt that needs an upgrade is repeated, and only the repetition counts in the
        // metrics.
        if !matches!(outcome, Ok(SqlAttempt::NeedsUpgrade)) {
            // Count only the query's CPU time, which does not include waiting for its client.
            let took = databases.spent().cpu;
            meters.record(RequestKind::Stream, took, &outcome, 0);
        }
        meters.follow(&databases);
        outcome
    }
}

/// Packs rows into messages.
struct Messages<'v> {
    visit: &'v mut dyn FnMut(SqlQueryStreamResponse) -> ControlFlow<()>,
    next: SqlQueryStreamResponse,
    /// Size of the columns and rows in `next`, in bytes.
    bytes: usize,
}

impl Messages<'_> {
    /// Adds a part to the next message. Sends that when it is full, or its statement has ended.
    fn take(&mut self, part: Part) -> ControlFlow<()> {
        match part {
            Part::Columns(columns) => {
                self.next.columns = columns.into_iter().map(column_message).collect();
                self.bytes = self.next.encoded_len();
                ControlFlow::Continue(())
            }
            Part::Row(cells) => {
                let row = row_message(cells);
                let bytes = encoded_bytes(&row);
                if self.bytes > 0 && self.bytes + bytes > ROWS_BYTES {
                    self.send(false)?;
                }
                self.bytes += bytes;
                self.next.rows.push(row);
                ControlFlow::Continue(())
            }
            Part::End => self.send(true),
        }
    }

    /// Sends the next message. `last` says that it ends its statement's results, so the one after
    /// it belongs to the next statement.
    fn send(&mut self, last: bool) -> ControlFlow<()> {
        let statement = self.next.statement;
        let following = SqlQueryStreamResponse {
            statement: statement + u32::from(last),
            ..Default::default()
        };
        let message = std::mem::replace(&mut self.next, following);
        self.bytes = 0;
        (self.visit)(SqlQueryStreamResponse { last, ..message })
    }
}

/// Returns the row's size in a message, including its tag and length.
fn encoded_bytes(row: &SqlRow) -> usize {
    let bytes = row.encoded_len();
    1 + prost::length_delimiter_len(bytes) + bytes
}

#[cfg(test)]
mod tests {
    use cirrus_sql::{Cell, Column};

    use super::*;

    fn taken(parts: impl IntoIterator<Item = Part>) -> Vec<SqlQueryStreamResponse> {
        let mut sent = Vec::new();
        let mut visit = |message| {
            sent.push(message);
            ControlFlow::Continue(())
        };
        let mut messages = Messages {
            visit: &mut visit,
            next: SqlQueryStreamResponse::default(),
            bytes: 0,
        };
        for part in parts {
            assert!(messages.take(part).is_continue());
        }
        sent
    }

    fn columns() -> Part {
        Part::Columns(vec![Column {
            name: "a".to_owned(),
            declared_type: None,
        }])
    }

    #[test]
    fn rows_are_gathered_and_each_statement_ends() {
        let row = |bytes: usize| Part::Row(vec![Cell::Text("x".repeat(bytes))]);
        let rows = [300_000, 1, 100_000, 100_000, 100_000].map(row);
        let parts = [columns()]
            .into_iter()
            .chain(rows)
            .chain([Part::End, columns(), Part::End]);
        let sent = taken(parts);
        let shape = |message: &SqlQueryStreamResponse| {
            (
                message.statement,
                message.columns.len(),
                message.rows.len(),
                message.last,
            )
        };
        let shapes: Vec<_> = sent.iter().map(shape).collect();
        assert_eq!(
            shapes,
            [
                (0, 1, 0, false),
                (0, 0, 1, false),
                (0, 0, 3, false),
                (0, 0, 1, true),
                (1, 1, 0, true)
            ]
        );
        assert!(
            sent[2].encoded_len() <= ROWS_BYTES + 16,
            "{}",
            sent[2].encoded_len()
        );
    }
}
