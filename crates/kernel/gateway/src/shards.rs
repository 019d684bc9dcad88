//! The way of a client's command or query to its shard: it is validated, authorized and audited,
//! and routed. The replica that runs it decides again, and charges it.

use std::pin::pin;
use std::sync::Arc;

use cirrus_auth::needs;
use cirrus_evaluator::{Evaluators, Rights};
use cirrus_kv::check_key;
use cirrus_limiter::Limiter;
use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::internal::v1::{
    Caller, Command, Query, QueryResult, Reply, command, query, query_result, reply,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{CallRequest, GetRequest, ReadConsistency};
use cirrus_proto::{Failure, mismatched_reply};
use cirrus_routing::{ClusterView, Routed, Router};
use futures::future::BoxFuture;
use prost::Message as _;
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Instrument as _, Span};

use crate::context::{Deadlines, RequestContext};
use crate::memory::answers::Origin;
use crate::slow_log::{SlowLog, Subject, outcome_of_reply, outcome_of_result};

/// Runs clients' commands and queries.
pub struct Shards {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    evaluators: Arc<Evaluators>,
    deadlines: Deadlines,
    requests: Limiter,
    slow_log: Arc<SlowLog>,
}

impl Shards {
    /// `requests` limits the running requests. A read does not count towards it while it waits for
    /// its client to read earlier answers.
    pub(crate) fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        evaluators: &Arc<Evaluators>,
        deadlines: Deadlines,
        requests: Limiter,
        slow_log: Arc<SlowLog>,
    ) -> Shards {
        Shards {
            cluster: cluster.clone(),
            router: router.clone(),
            evaluators: evaluators.clone(),
            deadlines,
            requests,
            slow_log,
        }
    }

    /// Returns the part that takes commands and queries to the shards' leaders.
    pub fn router(&self) -> &Router {
        &self.router
    }

    /// Returns the evaluators of the node's shards.
    pub fn evaluators(&self) -> &Arc<Evaluators> {
        &self.evaluators
    }

    /// Returns the log of slow requests.
    pub fn slow_log(&self) -> &SlowLog {
        &self.slow_log
    }

    /// Returns the node's rights, which decide and audit.
    pub fn rights(&self) -> &Rights {
        self.evaluators.rights()
    }

    /// Returns the node's limits.
    pub fn limits(&self) -> Limits {
        self.cluster.limits()
    }

    /// Returns the cluster's feature level, as far as this node knows.
    pub fn feature_level(&self) -> ClusterLevel {
        self.cluster.feature_level()
    }

    /// Returns the number of nodes in the cluster's layout, and 1 if there is no layout yet.
    pub fn node_count(&self) -> usize {
        self.cluster.layout().nodes.len().max(1)
    }

    /// Returns the default and the longest timeout.
    pub fn deadlines(&self) -> Deadlines {
        self.deadlines
    }

    /// Returns the context in which to make a call whose caller is a
    /// [guest](Evaluators::as_guest). It is boxed, so that other calls' futures stay small.
    pub fn guest_context(
        &self,
        context: &RequestContext,
        request: &CallRequest,
    ) -> Result<Option<Box<RequestContext>>, Failure> {
        let guest = self.evaluators.as_guest(&context.caller, request)?;
        Ok(guest.map(|caller| {
            Box::new(RequestContext {
                caller,
                ..context.clone()
            })
        }))
    }

    /// Validates a command, and decides whether the caller may send it. Returns its shard.
    pub fn check_command(&self, caller: &Caller, command: &Command) -> Result<u32, Failure> {
        cirrus_kv::validate(command, &self.limits())?;
        self.rights()
            .check(caller, |check| needs::of_command(command, check))?;
        self.router.shard_of_command(command)
    }

    /// Validates a read of one key, and returns its shard.
    pub(crate) fn validate_get(&self, get: &GetRequest) -> Result<u32, Failure> {
        check_key(&get.key, &self.limits())?;
        check_consistency(get.consistency)?;
        self.router.shard_of(&get.key)
    }

    /// Runs a command on the shard of its keys.
    pub fn command(
        &self,
        context: &RequestContext,
        kind: command::Kind,
    ) -> impl Future<Output = Result<Routed<reply::Kind>, Failure>> + Send {
        // A future keeps room for its arguments until it ends, and so does each one that it awaits.
        // So they get the command behind a pointer.
        self.run_command(context, Arc::new(Command::of(&context.caller, kind)))
    }

    async fn run_command(
        &self,
        context: &RequestContext,
        command: Arc<Command>,
    ) -> Result<Routed<reply::Kind>, Failure> {
        let shard_id = self.check_command(&context.caller, &command)?;
        context.memory.extend_to(&command);

        let stopwatch = self.slow_log.time(context, Subject::Command(&command));
        let span = request_span(context.method, shard_id, &command);
        let may_forward = !context.is_forwarded;
        // Pinned, since `instrument` would otherwise copy the whole future.
        let routing = pin!(self.router.command_inline(
            shard_id,
            command.clone(),
            context.deadline,
            may_forward
        ));
        let result = routing.instrument(span).await;
        stopwatch.stop_with(&result, |routed| outcome_of_reply(&routed.value.reply));

        let note_failure = |failure: &Failure| self.note_failure(context, &command, failure);
        let routed = result.inspect_err(note_failure)?;
        Ok(Routed {
            value: reply_kind(routed.value.reply).inspect_err(note_failure)?,
            leader_address: routed.leader_address,
        })
    }

    /// Tells the audit log that a command has failed, for each action that it was allowed.
    #[cold]
    fn note_failure(&self, context: &RequestContext, command: &Command, failure: &Failure) {
        let rights = self.rights();
        if !rights.policy().is_enforced() {
            return;
        }
        let listed = needs::of_command(command, &mut |action, resource| {
            rights.note_unsuccessful(&context.caller, action, resource, Some(failure.reason));
            Ok(())
        });
        debug_assert!(
            listed.is_ok(),
            "the command's rights were listed before it ran"
        );
    }

    /// Decides whether the caller may send a validated query, and runs it on one shard.
    pub async fn query(
        &self,
        context: &RequestContext,
        shard_id: u32,
        kind: query::Kind,
        consistency: i32,
    ) -> Result<Routed<query_result::Kind>, Failure> {
        let query = Query::of(&context.caller, kind, consistency);
        self.rights()
            .check(&context.caller, |check| needs::of_query(&query, check))?;

        // Pinned, since `instrument` would otherwise copy the whole future.
        let reading = pin!(self.read(context, shard_id, &query));
        let routed = reading
            .instrument(read_span(context.method, shard_id))
            .await?;

        Ok(Routed {
            value: routed.value.kind.ok_or_else(mismatched_reply)?,
            leader_address: routed.leader_address,
        })
    }

    /// Runs a query that was authorized. If the connection has no room for a large answer, drops
    /// it, and reads again when there is room.
    pub async fn read(
        &self,
        context: &RequestContext,
        shard_id: u32,
        query: &Query,
    ) -> Result<Routed<QueryResult>, Failure> {
        let may_forward = !context.is_forwarded;
        // The block keeps the result out of the future, which would otherwise be larger.
        let routed = {
            let stopwatch = self.slow_log.time(context, Subject::Query(query));
            let result = self
                .router
                .query_inline(shard_id, query, context.deadline, may_forward)
                .await;
            stopwatch.stop_with(&result, |routed| outcome_of_result(&routed.value));
            result?
        };

        if let Some(origin) = &context.origin
            && origin.lacks_room_for(|| routed.value.encoded_len())
        {
            drop(routed);
            return self.read_with_room(context, origin, shard_id, query).await;
        }
        Ok(routed)
    }

    /// Waits until the connection has room for a large answer, and then runs the query.
    fn read_with_room<'a>(
        &'a self,
        context: &'a RequestContext,
        origin: &'a Origin,
        shard_id: u32,
        query: &'a Query,
    ) -> BoxFuture<'a, Result<Routed<QueryResult>, Failure>> {
        Box::pin(async move {
            // While it waits for its client, the read leaves its place to other requests.
            let stepped_aside = context.holds_permit.then(|| self.requests.step_aside());
            let _room;
            let deadline = if context.has_stated_deadline {
                _room = origin.room_by(context.deadline).await?;
                context.deadline
            } else {
                // The client has set no deadline, so the read may wait for room for as long as
                // earlier answers are being sent. The default deadline begins only after that.
                _room = origin.room().await;
                Instant::now() + self.deadlines.default
            };
            drop(stepped_aside);

            let may_forward = !context.is_forwarded;
            self.router
                .query(shard_id, query, deadline, may_forward)
                .await
        })
    }
}

/// Refuses an unknown value for the consistency.
pub fn check_consistency(consistency: i32) -> Result<ReadConsistency, Failure> {
    ReadConsistency::try_from(consistency).map_err(|_| {
        Failure::invalid_field(
            "consistency",
            format!(
                "{consistency} is not a ReadConsistency; use a value of that enum, or omit the \
                 field"
            ),
        )
    })
}

/// Returns the reply's contents. If the reply contains a failure, returns that as an error.
pub(crate) fn reply_kind(reply: Reply) -> Result<reply::Kind, Failure> {
    match reply.kind {
        Some(reply::Kind::Failure(failure)) => Err(Failure::from(failure)),
        Some(kind) => Ok(kind),
        None => Err(mismatched_reply()),
    }
}

/// Creates the tracing span of a request. The default log filter disables it, so it costs almost no
/// time.
pub(crate) fn request_span(rpc: &'static str, shard_id: u32, command: &Command) -> Span {
    let span = tracing::debug_span!("request", rpc, shard = shard_id, request_id = Empty);
    if !span.is_disabled()
        && let Some(id) = cirrus_kv::sessions::request_id(command)
    {
        span.record("request_id", tracing::field::display(id.to_text()));
    }
    span
}

/// Creates the tracing span of a read.
pub(crate) fn read_span(rpc: &'static str, shard_id: u32) -> Span {
    tracing::debug_span!("request", rpc, shard = shard_id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::Reason;
    use cirrus_proto::internal::v1::CommandFailure;

    use super::*;

    fn stored_failure(reason: &str) -> Reply {
        let metadata = [("line".to_owned(), "3".to_owned())].into();
        let failure = CommandFailure {
            reason: reason.to_owned(),
            message: "went wrong".to_owned(),
            metadata,
        };
        Reply {
            kind: Some(reply::Kind::Failure(failure)),
        }
    }

    #[test]
    fn a_kept_failure_reaches_the_client_as_it_was() {
        let failure = reply_kind(stored_failure("PROCEDURE_FAILED")).unwrap_err();
        assert_eq!(failure.reason, Reason::ProcedureFailed);
        assert_eq!(failure.message, "went wrong");
        assert_eq!(failure.metadata["line"], "3");
    }

    #[test]
    fn a_reason_of_a_newer_version_keeps_its_message() {
        let failure = reply_kind(stored_failure("FROM_THE_FUTURE")).unwrap_err();
        assert_eq!(failure.reason, Reason::Internal);
        assert!(failure.message.contains("FROM_THE_FUTURE: went wrong"));
    }

    #[test]
    fn an_empty_reply_is_the_nodes_fault() {
        assert_eq!(
            reply_kind(Reply { kind: None }).unwrap_err().reason,
            Reason::Internal
        );
    }

    #[test]
    fn only_known_consistencies_pass() {
        for consistency in 0..=3 {
            assert!(check_consistency(consistency).is_ok());
        }
        assert_eq!(
            check_consistency(4).unwrap_err().metadata["field"],
            "consistency"
        );
    }
}
