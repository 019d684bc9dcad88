//! Implements the steps that all requests have in common: admission, deadline, validation, rights, routing, a tracing span, metrics,
//! and the translation of failures.

use std::sync::Arc;
use std::time::Duration;

use cirrus_access::{Action, needs};
use cirrus_cluster::Routed;
use cirrus_node::ClusterNode;
use cirrus_proto::internal::v1::{
    Caller, Command, CommandFailure, Query, QueryResult, Reply, command, query, query_result, reply,
};
use cirrus_proto::v1::{ReadConsistency, SqlRemoveRequest};
use cirrus_proto::{FORWARDED_METADATA, Failure, LEADER_METADATA, Reason};
use prost::Message;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use tracing::field::Empty;
use tracing::{Instrument as _, Span};

use crate::admission::Admission;
use crate::answers;
use crate::deadline::DeadlinePolicy;
use crate::observation::Rpc;
use crate::places::Origin;
use crate::security::Gate;
use crate::traces;

/// A request that exceeds its share is not refused sooner than this.
const REFUSAL_DELAY: Duration = Duration::from_millis(250);

/// The state that all services share.
pub(crate) struct Edge {
    pub(crate) node: Arc<ClusterNode>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) deadlines: DeadlinePolicy,
    pub(crate) requests: Admission,
}

/// A request's metadata.
#[derive(Clone)]
pub(crate) struct Arrival {
    pub(crate) caller: Caller,
    pub(crate) deadline: Instant,
    /// Whether another node has forwarded the request to this one. If so, it is not forwarded again.
    pub(crate) forwarded: bool,
    /// The connection that gets the answer. `None` if the limits on waiting answers do not apply to the request.
    pub(crate) outlet: Option<Outlet>,
}

/// The connection that gets the answer. A read with a large answer waits until the connection has room for it. The other fields determine
/// how it waits.
#[derive(Clone)]
pub(crate) struct Outlet {
    pub(crate) origin: Origin,
    /// Whether the client set the deadline. If not, the node's default applies.
    pub(crate) deadline_stated: bool,
    /// Whether the request is counted in [`Edge::requests`].
    pub(crate) admitted: bool,
}

impl Edge {
    /// Reads the metadata of an admitted request.
    fn arrival(
        &self,
        caller: Caller,
        now: Instant,
        metadata: &MetadataMap,
        origin: Option<&Origin>,
    ) -> Result<Arrival, Failure> {
        let stated = self.deadlines.stated(now, metadata)?;
        let outlet =
            |origin: &Origin| Outlet { origin: origin.clone(), deadline_stated: stated.is_some(), admitted: true };
        Ok(Arrival {
            caller,
            deadline: stated.unwrap_or(now + self.deadlines.default),
            forwarded: is_forwarded(metadata),
            outlet: origin.map(outlet),
        })
    }

    /// Serves a unary request: admits it, and calls `handle` with its metadata and its message.
    pub(crate) async fn unary<T, R, F>(
        &self,
        rpc: &Rpc,
        request: Request<T>,
        handle: impl FnOnce(Arrival, T) -> F,
    ) -> Result<Response<R>, Status>
    where
        R: Message,
        F: Future<Output = Result<Routed<R>, Failure>>,
    {
        let observation = rpc.begin();
        let span = traces::rpc_span(rpc.name(), request.metadata());
        let outcome = async {
            let (metadata, mut extensions, message) = request.into_parts();
            let caller = extensions.remove::<Caller>().unwrap_or_default();
            let _admitted = self.requests.admit_for(&caller)?;
            let origin = extensions.get::<Origin>();
            let arrival = self.arrival(caller, observation.started(), &metadata, origin)?;
            let routed = handle(arrival, message).await?;
            match origin.and_then(|origin| origin.place.waiting.dropped(|| routed.value.encoded_len())) {
                None => Ok(routed),
                Some(failure) => Err(failure),
            }
        }
        .instrument(span.clone())
        .await;
        if let Err(Failure { reason: Reason::ShareExceeded, .. }) = &outcome {
            // A client that ignores the retry delay must not keep the node busy with refusing it.
            Box::pin(tokio::time::sleep_until(observation.started() + REFUSAL_DELAY)).await;
        }
        traces::record(&span, &outcome);
        observation.answer(code_of(&outcome));
        respond(outcome?)
    }

    /// Serves a unary request that runs as a command on the shard of its keys.
    pub(crate) async fn command<T, R>(
        &self,
        rpc: &Rpc,
        request: Request<T>,
        wrap: impl FnOnce(T) -> command::Kind,
        unwrap: impl FnOnce(reply::Kind) -> Option<R>,
    ) -> Result<Response<R>, Status>
    where
        R: Message,
    {
        self.unary(rpc, request, |arrival, message| async move {
            let routed = self.execute(rpc, &arrival, wrap(message)).await?;
            fitting(routed, unwrap)
        })
        .await
    }

    /// Runs a command on the shard of its keys.
    pub(crate) async fn execute(
        &self,
        rpc: &Rpc,
        arrival: &Arrival,
        kind: command::Kind,
    ) -> Result<Routed<reply::Kind>, Failure> {
        let command = Command::of(&arrival.caller, kind);
        self.execute_on(self.route(&command)?, rpc, arrival, command).await
    }

    /// Runs a validated command on its shard.
    pub(crate) async fn execute_on(
        &self,
        shard_id: u32,
        rpc: &Rpc,
        arrival: &Arrival,
        command: Command,
    ) -> Result<Routed<reply::Kind>, Failure> {
        let span = request_span(rpc.name(), shard_id, &command);
        let routed = self
            .node
            .router()
            .command(shard_id, command, arrival.deadline, !arrival.forwarded)
            .instrument(span)
            .await?
            .map(|executed| executed.reply);
        Ok(Routed { value: reply_kind(routed.value)?, leader_address: routed.leader_address })
    }

    /// Validates a command, checks the rights of its caller if it has one, and returns its shard.
    pub(crate) fn route(&self, command: &Command) -> Result<u32, Failure> {
        cirrus_engine::validate(command, &self.node.cluster().limits())?;
        if let Some(caller) = &command.caller {
            self.gate.rights().check(caller, |check| needs::of_command(command, check))?;
        }
        self.node.router().shard_of_command(command)
    }

    /// Removes a database for a caller.
    pub(crate) async fn remove_database(
        &self,
        caller: &Caller,
        request: SqlRemoveRequest,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<()>, Failure> {
        self.gate.rights().check(caller, |check| check(Action::Write, needs::database(request.database.as_ref())?))?;
        self.node.databases().remove_database(caller, request, deadline, may_forward).await
    }

    /// Reads from one shard.
    pub(crate) async fn query(
        &self,
        shard_id: u32,
        kind: query::Kind,
        consistency: i32,
        arrival: &Arrival,
    ) -> Result<Routed<query_result::Kind>, Failure> {
        let query = Query::of(&arrival.caller, kind, consistency);
        self.gate.rights().check(&arrival.caller, |check| needs::of_query(&query, check))?;
        let routed = self.read(shard_id, &query, arrival).await?;
        let value = routed.value.kind.ok_or_else(mismatched_reply)?;
        Ok(Routed { value, leader_address: routed.leader_address })
    }

    /// Reads from one shard. If the connection has no room for a large answer, drops the answer, and reads again when there is room.
    pub(crate) async fn read(
        &self,
        shard_id: u32,
        query: &Query,
        arrival: &Arrival,
    ) -> Result<Routed<QueryResult>, Failure> {
        let routed = self.node.router().query(shard_id, query, arrival.deadline, !arrival.forwarded).await?;
        match &arrival.outlet {
            Some(outlet)
                if outlet.origin.place.waiting.is_full()
                    && routed.value.encoded_len() >= answers::COUNTED_FROM_BYTES =>
            {
                drop(routed);
                // Boxed, since the future of every request would otherwise be as large as this one.
                Box::pin(self.read_in_turn(shard_id, query, arrival, outlet)).await
            }
            _ => Ok(routed),
        }
    }

    async fn read_in_turn(
        &self,
        shard_id: u32,
        query: &Query,
        arrival: &Arrival,
        outlet: &Outlet,
    ) -> Result<Routed<QueryResult>, Failure> {
        let aside = outlet.admitted.then(|| self.requests.step_aside());
        let (_turn, deadline) = if outlet.deadline_stated {
            let turn = tokio::time::timeout_at(arrival.deadline, outlet.origin.turn()).await;
            let late = |_| {
                let bytes = outlet.origin.place.waiting.bytes();
                let problem = format!("{bytes} bytes of answers wait for the client of this connection");
                Failure::new(Reason::DeadlineExceeded, problem)
            };
            (turn.map_err(late)?, arrival.deadline)
        } else {
            // The client has set no deadline, so the read may wait for room for as long as earlier answers are being sent. The default
            // deadline begins only after that.
            (outlet.origin.turn().await, Instant::now() + self.deadlines.default)
        };
        drop(aside);
        self.node.router().query(shard_id, query, deadline, !arrival.forwarded).await
    }
}

/// Whether another node has forwarded the request to this one.
pub(crate) fn is_forwarded(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FORWARDED_METADATA)
}

/// Refuses an unknown value for the consistency.
pub(crate) fn check_consistency(consistency: i32) -> Result<(), Failure> {
    match ReadConsistency::try_from(consistency) {
        Ok(_) => Ok(()),
        Err(_) => Err(Failure::invalid_field("consistency", format!("{consistency} is not a ReadConsistency"))),
    }
}

/// Returns the reply's contents. If the reply contains a failure, returns that as an error.
pub(crate) fn reply_kind(reply: Reply) -> Result<reply::Kind, Failure> {
    match reply.kind {
        Some(reply::Kind::Failure(failure)) => Err(command_failure(failure)),
        Some(kind) => Ok(kind),
        None => Err(mismatched_reply()),
    }
}

/// Converts an answer to the type that the request expects.
///
/// # Errors
/// INTERNAL if the shard's answer has another type.
pub(crate) fn fitting<T, R>(routed: Routed<T>, unwrap: impl FnOnce(T) -> Option<R>) -> Result<Routed<R>, Failure> {
    let value = unwrap(routed.value).ok_or_else(mismatched_reply)?;
    Ok(Routed { value, leader_address: routed.leader_address })
}

/// Returns the failure for a shard's reply that has the wrong type.
pub(crate) fn mismatched_reply() -> Failure {
    Failure::internal("the shard's reply does not fit the request")
}

/// Restores the failure that a shard stored as a command's reply.
fn command_failure(failure: CommandFailure) -> Failure {
    match Reason::parse(&failure.reason) {
        Some(reason) => Failure {
            reason,
            message: failure.message,
            metadata: failure.metadata.into_iter().collect(),
            retry_after: None,
        },
        // A newer node has stored a reason that this version does not know. Only its message is usable.
        None => Failure::internal(format!("{}: {}", failure.reason, failure.message)),
    }
}

/// Returns the status code for an outcome.
pub(crate) fn code_of<T>(outcome: &Result<T, Failure>) -> Code {
    match outcome {
        Ok(_) => Code::Ok,
        Err(failure) => failure.code(),
    }
}

/// Creates the tracing span of a request. The default log filter disables it, so it costs almost no time.
pub(crate) fn request_span(rpc: &'static str, shard_id: u32, command: &Command) -> Span {
    let span = tracing::debug_span!("request", rpc, shard = shard_id, request_id = Empty);
    if !span.is_disabled()
        && let Some(id) = cirrus_engine::sessions::request_id(command)
    {
        span.record("request_id", tracing::field::display(id.to_text()));
    }
    span
}

/// Creates the tracing span of a read.
pub(crate) fn read_span(rpc: &'static str, shard_id: u32) -> Span {
    tracing::debug_span!("request", rpc, shard = shard_id)
}

pub(crate) fn respond<R>(routed: Routed<R>) -> Result<Response<R>, Status> {
    let mut response = Response::new(routed.value);
    if let Some(address) = routed.leader_address {
        let address = address.parse().map_err(|_| Failure::internal("the leader's address is not ASCII"))?;
        response.metadata_mut().insert(LEADER_METADATA, address);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn kept(reason: &str) -> Reply {
        let metadata = [("line".to_owned(), "3".to_owned())].into();
        let failure = CommandFailure { reason: reason.to_owned(), message: "went wrong".to_owned(), metadata };
        Reply { kind: Some(reply::Kind::Failure(failure)) }
    }

    #[test]
    fn a_kept_failure_reaches_the_client_as_it_was() {
        let failure = reply_kind(kept("PROCEDURE_FAILED")).unwrap_err();
        assert_eq!(failure.reason, Reason::ProcedureFailed);
        assert_eq!(failure.message, "went wrong");
        assert_eq!(failure.metadata["line"], "3");
        let status = Status::from(failure.clone());
        assert_eq!(status.code(), Code::Aborted);
        assert_eq!(Failure::from_status(&status), Some(failure));
    }

    #[test]
    fn a_reason_of_a_newer_version_keeps_its_message() {
        let failure = reply_kind(kept("FROM_THE_FUTURE")).unwrap_err();
        assert_eq!(failure.reason, Reason::Internal);
        assert!(failure.message.contains("FROM_THE_FUTURE: went wrong"));
    }

    #[test]
    fn an_empty_reply_is_the_nodes_fault() {
        assert_eq!(reply_kind(Reply { kind: None }).unwrap_err().reason, Reason::Internal);
    }

    #[test]
    fn only_known_consistencies_pass() {
        for consistency in 0..=3 {
            assert!(check_consistency(consistency).is_ok());
        }
        assert_eq!(check_consistency(4).unwrap_err().metadata["field"], "consistency");
    }

    #[test]
    fn a_response_names_the_leader_where_it_was_forwarded() {
        let response = respond(Routed { value: 1, leader_address: Some("node-2:7100".to_owned()) }).unwrap();
        assert_eq!(response.metadata().get(LEADER_METADATA).unwrap(), "node-2:7100");
        let response = respond(Routed { value: 1, leader_address: None }).unwrap();
        assert!(response.metadata().is_empty());
    }
}
