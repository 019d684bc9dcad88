//! `Sql.Export` and `Sql.QueryStream`: stream messages to a client no faster than it reads them.
//! The messages come from a blocking thread or from the shard's leader.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::BytesMut;
use cirrus_auth::needs::{self, Check};
use cirrus_auth::{Action, Resource};
use cirrus_evaluator::KillOnDrop;
use cirrus_gateway::slow_log::Subject;
use cirrus_gateway::{Messages, Meter, RequestContext, Shards, check_consistency, messages_of};
use cirrus_limiter::Permit;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::sql_client::SqlClient;
use cirrus_proto::v1::{
    SqlDatabase, SqlExportRequest, SqlExportResponse, SqlQueryStreamRequest,
    SqlQueryStreamResponse, SqlStatement,
};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{NodeChannel, NodeChannels, Shard, Windows};
use cirrus_routing::{BrokenStream, Opening, PeerMessages, RequestPath, Route, opening};
use cirrus_sql_evaluator::{SqlFeature, export_database};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::databases::readable;

/// Minimum size of the contents of an export's message, in bytes. Only the last message may be
/// smaller.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of messages that wait for the client.
const MESSAGES_AHEAD: usize = 2;

/// The sending side of a client's stream.
pub(crate) struct StreamSender<T> {
    /// The name of the streamed data in messages to clients, for example "export".
    subject: &'static str,
    messages: mpsc::Sender<Result<T, Failure>>,
    deadline: Instant,
    /// Maximum time that the client may take to read the next message.
    idle: Duration,
    runtime: Handle,
    /// How long [`Self::send`] has waited for the client in total.
    waited: Duration,
    /// A failure if the client did not read a message in time.
    ended: Result<(), Failure>,
    /// Set once the client has left.
    killed: Arc<AtomicBool>,
    _permit: Permit,
}

impl<T: Send + 'static> StreamSender<T> {
    fn new(
        subject: &'static str,
        deadline: Instant,
        idle: Duration,
        permit: Permit,
    ) -> (Self, Messages<T>) {
        let (messages, stream) = mpsc::channel(MESSAGES_AHEAD);
        let runtime = Handle::current();
        let guard = KillOnDrop::default();
        let killed = guard.flag();
        let sender = StreamSender {
            subject,
            messages,
            deadline,
            idle,
            runtime,
            waited: Duration::ZERO,
            ended: Ok(()),
            killed,
            _permit: permit,
        };

        // The stream owns the guard, since a statement that yields no rows never notices that the
        // channel has closed.
        let stream = messages_of(stream).inspect(move |_| {
            let _owned = &guard;
        });
        (sender, stream.boxed())
    }

    fn late(&self) -> Failure {
        Failure::new(
            Reason::DeadlineExceeded,
            format!(
                "the {} did not end before its deadline; set a longer timeout",
                self.subject
            ),
        )
    }

    /// Returns the failure for a client that did not read a message in time.
    fn not_taken(&self) -> Failure {
        if Instant::now() >= self.deadline {
            return self.late();
        }
        let limit_ms = self.idle.as_millis();
        let problem = format!(
            "the {} was cancelled because the client read no data for more than {limit_ms} ms; \
             start again, and read without long pauses",
            self.subject
        );
        Failure::new(Reason::StreamIdle, problem).with("limit", limit_ms)
    }

    /// Returns the time by which the client must read the next message.
    fn taken_by(&self) -> tokio::time::Instant {
        self.deadline.min(Instant::now() + self.idle)
    }

    /// Sends a message, after waiting for room. Returns `Break` if the client has left, or has read
    /// nothing for too long.
    fn send(&mut self, message: T) -> ControlFlow<()> {
        let began = Instant::now();
        let sent = self
            .runtime
            .block_on(timeout_at(self.taken_by(), self.messages.send(Ok(message))));
        self.waited += began.elapsed();
        match sent {
            Ok(Ok(())) => ControlFlow::Continue(()),
            Ok(Err(_client_left)) => ControlFlow::Break(()),
            Err(_timed_out) => {
                self.ended = Err(self.not_taken());
                ControlFlow::Break(())
            }
        }
    }

    /// Ends the stream. A stream without an error counts as complete, so an incomplete one must end
    /// with an error.
    fn end(self, outcome: Result<(), Failure>) {
        if let Err(failure) = self.ended.and(outcome) {
            // Send the failure in a separate task. If the client does not read it, only this small
            // message stays in memory, not the snapshot of the shard's state.
            let messages = self.messages;
            self.runtime
                .spawn(async move { messages.send(Err(failure)).await });
        }
    }

    /// Passes on the messages of the shard's leader, until the client leaves.
    async fn relay(self, mut from: PeerMessages<T>) {
        loop {
            let next = tokio::select! {
                biased;
                () = self.messages.closed() => return,
                next = timeout_at(self.deadline, from.try_next()) => next,
            };
            let message = match next {
                Ok(Ok(Some(message))) => Ok(message),
                Ok(Ok(None)) => return,
                Ok(Err(stream)) => Err(broken(self.subject, stream)),
                Err(_) => Err(self.late()),
            };

            let is_last = message.is_err();
            let sent = timeout_at(self.taken_by(), self.messages.send(message)).await;
            match sent {
                Ok(Ok(())) if !is_last => {}
                // The failure was sent, or the client has left.
                Ok(_) => return,
                Err(_) => {
                    let failure = self.not_taken();
                    // Dropping the leader's stream cancels it.
                    drop(from);
                    self.end(Err(failure));
                    return;
                }
            }
        }
    }
}

/// A request that is answered by a stream. The messages come from this node's replica if its data
/// is recent enough, and otherwise from the shard's leader.
pub(crate) trait Streamed: Send + Sized + 'static {
    /// The stream's messages.
    type Message: Send + 'static;

    /// The name of the streamed data in messages to clients, for example "export".
    const SUBJECT: &'static str;
    /// Whether SQLite runs the request's statements. If not, it also works in quarantine.
    const RUNS_SQL: bool;

    /// Names the rights that the caller needs.
    fn needs(database: Resource<'_>, check: Check<'_>) -> Result<(), Failure>;

    /// Returns the request's database.
    fn database(&self) -> Option<&SqlDatabase>;

    /// Returns the request's statements, if it has any.
    fn statements(&self) -> &[SqlStatement] {
        &[]
    }

    /// Returns the request's consistency as an unchecked number.
    fn consistency(&self) -> i32;

    /// Produces the messages. This blocks the thread.
    fn produce(
        &self,
        sql: &SqlFeature,
        shard: &Shard,
        caller: &Caller,
        sender: &mut StreamSender<Self::Message>,
    ) -> Result<(), Failure>;

    /// Requests the stream from the shard's leader.
    fn forward(
        leader: SqlClient<NodeChannel>,
        request: tonic::Request<Self>,
    ) -> Opening<Self::Message>;
}

/// Starts exports and queries with streamed results.
pub(crate) struct DatabaseStreams {
    path: RequestPath,
    sql: Arc<SqlFeature>,
    /// Their flow-control windows are so large that a stream whose reader stalls blocks no other.
    channels: NodeChannels,
    /// The longest time for which a client may stop reading.
    idle: Duration,
}

impl DatabaseStreams {
    pub(crate) fn new(path: &RequestPath, sql: &Arc<SqlFeature>) -> Self {
        let limits = path.cluster.sql_limits();
        let windows =
            Windows::for_slow_streams(limits.exports.saturating_add(limits.query_streams));
        DatabaseStreams {
            path: path.clone(),
            sql: sql.clone(),
            channels: path.replication.channels(windows),
            idle: Duration::from_millis(limits.stream_idle_ms),
        }
    }

    /// Starts a stream. Errors that occur before its first message are returned immediately.
    pub(crate) async fn start<R: Streamed>(
        &self,
        shards: &Arc<Shards>,
        context: &RequestContext,
        permit: Permit,
        request: R,
    ) -> Result<Messages<R::Message>, Failure> {
        let caller = &context.caller;
        // As long as the stream is open, it keeps a snapshot of the shard's state. So it ends at
        // the maximum deadline at the latest.
        let deadline = context.long_deadline(&shards.deadlines());
        let consistency = check_consistency(request.consistency())?;
        if R::RUNS_SQL {
            cirrus_kv::statements(request.statements(), &shards.limits())?;
        }

        let rights = shards.rights();
        let resource = needs::database(request.database())?;
        rights.check(caller, |check| R::needs(resource, check))?;

        let user = resource.user().unwrap_or_default();
        let may_forward = !context.is_forwarded;
        let route = readable(&self.path, user, consistency, deadline, may_forward).await?;
        let (mut sender, stream) = StreamSender::new(R::SUBJECT, deadline, self.idle, permit);
        match route {
            Route::Here(shard) => {
                // As for any read, the replica decides again.
                let policy = rights.for_read(&shard, consistency, deadline).await?;
                rights.check_quietly(&policy, caller, |check| R::needs(resource, check))?;

                let sql = self.sql.clone();
                let meter = Meter::new(shards.evaluators(), caller, user);
                let running = meter.enter(deadline).await?;
                let shards = shards.clone();
                let mut context = context.clone();
                threads::spawn_blocking(move || {
                    let produce = || request.produce(&sql, &shard, &context.caller, &mut sender);
                    let outcome = if R::RUNS_SQL {
                        meter.run_sql(produce)
                    } else {
                        meter.measure(produce)
                    };

                    // A client that reads slowly does not make its request slow.
                    context.started += sender.waited;
                    let subject = Subject::Sql(request.database(), request.statements());
                    let outcome = sender.ended.clone().and(outcome);
                    shards.slow_log().time(&context, subject).stop(&outcome);

                    sender.end(outcome);
                    drop(running);
                });
            }
            Route::Leader(leader) => {
                let mut request = shards.router().forwarded(caller, request);
                request.set_timeout(deadline.saturating_duration_since(Instant::now()));
                let opening = R::forward(SqlClient::new(self.channels.to(&leader)), request);
                let from_leader = timeout_at(deadline, opening)
                    .await
                    .map_err(|_| sender.late())?
                    .map_err(|cause| broken(R::SUBJECT, cause))?;
                tokio::spawn(sender.relay(from_leader));
            }
        }
        Ok(stream)
    }
}

/// Returns the failure for a broken stream. A read changes nothing, so the client may start again.
fn broken(subject: &str, BrokenStream { failure, message }: BrokenStream) -> Failure {
    failure.unwrap_or_else(|| {
        Failure::new(
            Reason::NoLeader,
            format!(
                "the connection to the shard's leader broke during the {subject}: {message}; \
                 retry the request"
            ),
        )
    })
}

impl Streamed for SqlExportRequest {
    type Message = SqlExportResponse;

    const SUBJECT: &'static str = "export";
    const RUNS_SQL: bool = false;

    fn needs(database: Resource<'_>, check: Check<'_>) -> Result<(), Failure> {
        check(Action::Read, database)
    }

    fn database(&self) -> Option<&SqlDatabase> {
        self.database.as_ref()
    }

    fn consistency(&self) -> i32 {
        self.consistency
    }

    fn produce(
        &self,
        sql: &SqlFeature,
        shard: &Shard,
        _: &Caller,
        sender: &mut StreamSender<Self::Message>,
    ) -> Result<(), Failure> {
        let mut chunk = BytesMut::new();
        export_database(
            shard,
            cirrus_kv::named_database(self.database.as_ref())?,
            sql.limits(),
            &mut |page| {
                chunk.extend_from_slice(page);
                if chunk.len() < CHUNK_BYTES {
                    return ControlFlow::Continue(());
                }
                sender.send(SqlExportResponse {
                    chunk: chunk.split().freeze(),
                })
            },
        )?;
        if !chunk.is_empty() {
            // If this fails, the sender reports the error to the client when it ends.
            let _ = sender.send(SqlExportResponse {
                chunk: chunk.freeze(),
            });
        }
        Ok(())
    }

    fn forward(
        mut leader: SqlClient<NodeChannel>,
        request: tonic::Request<Self>,
    ) -> Opening<Self::Message> {
        opening(async move { leader.export(request).await })
    }
}

impl Streamed for SqlQueryStreamRequest {
    type Message = SqlQueryStreamResponse;

    const SUBJECT: &'static str = "query";
    const RUNS_SQL: bool = true;

    fn needs(database: Resource<'_>, check: Check<'_>) -> Result<(), Failure> {
        needs::of_sql_query(database, check)
    }

    fn database(&self) -> Option<&SqlDatabase> {
        self.database.as_ref()
    }

    fn consistency(&self) -> i32 {
        self.consistency
    }

    fn statements(&self) -> &[SqlStatement] {
        &self.statements
    }

    fn produce(
        &self,
        sql: &SqlFeature,
        shard: &Shard,
        caller: &Caller,
        sender: &mut StreamSender<Self::Message>,
    ) -> Result<(), Failure> {
        let killed = Arc::clone(&sender.killed);
        sql.stream_query(shard, caller, self, &killed, &mut |message| {
            sender.send(message)
        })
    }

    fn forward(
        mut leader: SqlClient<NodeChannel>,
        request: tonic::Request<Self>,
    ) -> Opening<Self::Message> {
        opening(async move { leader.query_stream(request).await })
    }
}
