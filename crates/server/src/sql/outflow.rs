//! Streams messages to a client no faster than it reads them. The messages come from a blocking thread or from the shard's leader.

use cirrus_machine::threads;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{Action, needs};
use cirrus_cluster::Route;
use cirrus_evaluator::Claim;
use cirrus_proto::v1::sql_client::SqlClient;
use cirrus_proto::v1::{ReadConsistency, SqlDatabase};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{NodeChannel, NodeChannels, Shard};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::{Admission, Admitted};
use crate::edge::{Edge, check_consistency, code_of, is_forwarded};
use crate::observation::Rpc;
use crate::security::caller_of;

/// Maximum number of messages that wait for the client.
const MESSAGES_AHEAD: usize = 2;

/// The stream that the client reads.
pub(super) type Stream<T> = ReceiverStream<Result<T, Status>>;

/// The sending side of a client's stream.
pub(super) struct Outflow<T> {
    /// The name of the streamed data in messages to clients, for example "export".
    what: &'static str,
    messages: mpsc::Sender<Result<T, Status>>,
    deadline: Instant,
    /// Maximum time that the client may take to read the next message.
    idle: Duration,
    runtime: Handle,
    ended: Result<(), Failure>,
    _admitted: Admitted,
}

impl<T: Send + 'static> Outflow<T> {
    fn new(what: &'static str, deadline: Instant, idle: Duration, admitted: Admitted) -> (Self, Stream<T>) {
        let (messages, stream) = mpsc::channel(MESSAGES_AHEAD);
        let runtime = Handle::current();
        let outflow = Outflow { what, messages, deadline, idle, runtime, ended: Ok(()), _admitted: admitted };
        (outflow, ReceiverStream::new(stream))
    }

    fn late(&self) -> Failure {
        Failure::new(Reason::DeadlineExceeded, format!("the {} did not end before its deadline", self.what))
    }

    /// Returns the failure for a client that did not read a message in time.
    fn not_taken(&self) -> Failure {
        if Instant::now() >= self.deadline {
            return self.late();
        }
        let limit_ms = self.idle.as_millis();
        let problem = format!("the client took nothing of the {} for more than {limit_ms} ms", self.what);
        Failure::new(Reason::StreamIdle, problem).with("limit", limit_ms)
    }

    /// Returns the time by which the client must read the next message.
    fn taken_by(&self) -> tokio::time::Instant {
        self.deadline.min(Instant::now() + self.idle)
    }

    /// Sends a message, after waiting for room. Returns `Break` if the client has left, or has read nothing for too long.
    pub(super) fn send(&mut self, message: T) -> ControlFlow<()> {
        match self.runtime.block_on(timeout_at(self.taken_by(), self.messages.send(Ok(message)))) {
            Ok(Ok(())) => ControlFlow::Continue(()),
            Ok(Err(_)) => ControlFlow::Break(()),
            Err(_) => {
                self.ended = Err(self.not_taken());
                ControlFlow::Break(())
            }
        }
    }

    /// Ends the stream. A stream without an error counts as complete, so an incomplete one must end with an error.
    pub(super) fn end(self, outcome: Result<(), Failure>) {
        if let Err(failure) = self.ended.and(outcome) {
            // Send the failure in a separate task. If the client does not read it, only this small message stays in memory, not the
            // snapshot of the shard's state.
            self.runtime.spawn(async move { self.messages.send(Err(failure.into())).await });
        }
    }

    /// Passes on the messages of the shard's leader.
    async fn relay(self, mut from: Streaming<T>) {
        loop {
            let message = match timeout_at(self.deadline, from.message()).await {
                Ok(Ok(Some(message))) => Ok(message),
                Ok(Ok(None)) => return,
                Ok(Err(status)) => Err(broken(self.what, &status).into()),
                Err(_) => Err(self.late().into()),
            };
            let ends = message.is_err();
            let sent = timeout_at(self.taken_by(), self.messages.send(message)).await;
            match sent {
                Ok(Ok(())) if !ends => {}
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

/// A request that is answered by a stream. The messages come from this node's replica if its data is recent enough, and otherwise from the
/// shard's leader.
pub(super) trait Streamed: Send + Sized + 'static {
    /// The stream's messages.
    type Message: Send + 'static;

    /// The name of the streamed data in messages to clients, for example "export".
    const WHAT: &'static str;

    /// Returns the request's database.
    fn database(&self) -> Option<&SqlDatabase>;

    /// Returns the request's consistency as an unchecked number.
    fn consistency(&self) -> i32;

    /// Checks the fields that only this kind of request has.
    fn check(&self, edge: &Edge) -> Result<(), Failure>;

    /// Produces the messages. This blocks the thread.
    fn make(self, edge: &Edge, shard: &Shard, outflow: Outflow<Self::Message>);

    /// Requests the stream from the shard's leader.
    fn ask(
        leader: SqlClient<NodeChannel>,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Message>>, Status>> + Send;
}

/// Starts streams of one kind.
pub(super) struct Outflows {
    edge: Arc<Edge>,
    channels: NodeChannels,
    admission: Admission,
    idle: Duration,
    rpc: Rpc,
}

impl Outflows {
    /// Creates the service for one kind of stream, which runs at most `most` such streams at a time. `rpc` and `kind` are the labels of
    /// their metrics.
    pub(super) fn new(
        edge: Arc<Edge>,
        channels: NodeChannels,
        (rpc, kind): (&'static str, &'static str),
        most: usize,
        idle: Duration,
    ) -> Outflows {
        Outflows { edge, channels, admission: Admission::new(kind, most), idle, rpc: Rpc::new(rpc) }
    }

    /// Returns the [`Admission`] that counts the running streams.
    pub(super) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Starts a stream. Errors that occur before its first message are returned immediately.
    pub(super) async fn start<R: Streamed>(&self, request: Request<R>) -> Result<Stream<R::Message>, Status> {
        let observation = self.rpc.begin();
        let started = self.prepare(request, observation.started()).await;
        observation.answer(code_of(&started));
        Ok(started?)
    }

    async fn prepare<R: Streamed>(&self, request: Request<R>, now: Instant) -> Result<Stream<R::Message>, Failure> {
        let caller = caller_of(request.extensions());
        let admitted = self.admission.admit_for(&caller)?;
        let edge = &self.edge;
        let (metadata, _, request) = request.into_parts();
        // As long as the stream is open, it keeps a snapshot of the shard's state. If the client sets no timeout, the stream therefore ends
        // at the maximum deadline.
        let deadline = edge.deadlines.stated(now, &metadata)?.unwrap_or(now + edge.deadlines.longest);
        check_consistency(request.consistency())?;
        request.check(edge)?;
        let consistency = ReadConsistency::try_from(request.consistency()).unwrap_or_default();
        let (rights, resource) = (edge.gate.rights(), needs::database(request.database())?);
        rights.check(&caller, |check| check(Action::Read, resource))?;
        let user = cirrus_engine::named_database(request.database())?.user.clone();
        let readable = edge.node.databases().readable(&user, consistency, deadline, !is_forwarded(&metadata)).await?;
        let (outflow, stream) = Outflow::new(R::WHAT, deadline, self.idle, admitted);
        match readable {
            Route::Here(shard) => {
                let policy = rights.for_read(&shard, consistency, deadline).await?;
                rights.check_quietly(&policy, &caller, |check| check(Action::Read, resource))?;
                let (edge, shares) = (Arc::clone(edge), edge.node.evaluators().shares().clone());
                let running = shares.enter(Claim::of_caller(Some(&caller), &user), &policy, deadline).await?;
                threads::spawn_blocking(move || {
                    shares.measure(Claim::of_caller(Some(&caller), &user), || request.make(&edge, &shard, outflow));
                    drop(running);
                });
            }
            Route::Leader(leader) => {
                let leader = SqlClient::new(self.channels.to(&leader));
                let mut forwarded = edge.node.router().forwarded(&caller, request);
                forwarded.set_timeout(deadline.saturating_duration_since(Instant::now()));
                let relayed = timeout_at(deadline, R::ask(leader, forwarded)).await.map_err(|_| outflow.late())?;
                tokio::spawn(outflow.relay(relayed.map_err(|status| broken(R::WHAT, &status))?.into_inner()));
            }
        }
        Ok(stream)
    }
}

/// Returns the failure for a broken stream. A read changes nothing, so the client may start again.
fn broken(what: &str, status: &Status) -> Failure {
    Failure::from_status(status).unwrap_or_else(|| {
        let problem = format!("the connection to the shard's leader broke during the {what}: {}", status.message());
        Failure::new(Reason::NoLeader, problem)
    })
}
