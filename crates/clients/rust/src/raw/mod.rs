//! The level below the everyday API: sends the protocol's own messages ([`v1`](crate::v1)), with
//! routing, request ids and retries.
//!
//! It is for programs that need what [`Client`](crate::Client) leaves out, such as their own
//! request ids, dry runs, reads of the past or pipelines, or that must not copy a value. A failed
//! condition is a flag in the answer here, as it is in the protocol.

mod changes;
mod live;
mod pipeline;
mod scan;
mod sql_parts;
pub(crate) mod streams;

use std::sync::Arc;
use std::time::Duration;

pub use changes::Changes;
use cirrus_platform::retry::RetryBudget;
pub use cirrus_proto::Rpc;
use cirrus_proto::v1::{GetResponse, ScanRequest};
use cirrus_proto::{Reason, ShardMap};
use futures::{StreamExt as _, stream};
use http::HeaderValue;
pub use live::{LiveResult, LiveResults};
pub use pipeline::{PipelineReceiver, PipelineSender};
pub use scan::Pairs;
pub use sql_parts::SqlParts;
use tokio::time::Instant;

use crate::transport::attempt::{AttemptLimits, DEADLINE_MARGIN_MAX, attempt, deadline_header};
use crate::transport::node::Node;
use crate::transport::policy::{AttemptError, Backoff, Decision, decide};
use crate::transport::request::Route;
pub use crate::transport::request::UnaryRequest;
use crate::transport::request_ids::{RequestIds, Ticket};
use crate::transport::router::Router;
use crate::transport::throttle::{Destination, Method, Permit, Throttle};
use crate::{Authorization, ClientConfig, ClientError};

/// Do not begin an attempt if less time is left. It would probably time out, and hide the reason
/// for which the previous one failed.
const ATTEMPT_MIN: Duration = Duration::from_millis(10);

/// Maximum number of requests that [`RawClient::send_many`] has under way.
const SENT_AT_ONCE: usize = 256;

/// What [`Client::raw`](crate::Client::raw) returns. Clones are cheap and share connections, the
/// shard map, the request ids, the concurrency limits and the budget for retries.
#[derive(Clone)]
pub struct RawClient {
    shared: Arc<Shared>,
    timeout: Duration,
    may_pipeline: bool,
}

struct Shared {
    config: Arc<ClientConfig>,
    router: Arc<Router>,
    request_ids: Option<RequestIds>,
    retry_budget: RetryBudget,
    throttle: Throttle,
    /// The deadline header for a first attempt with the configured timeout, the usual case.
    usual_deadline: HeaderValue,
}

impl RawClient {
    pub(crate) async fn connect(config: ClientConfig) -> Result<RawClient, ClientError> {
        let config = Arc::new(config);
        let router = Arc::new(Router::new(Arc::clone(&config))?);
        router.connect().await?;
        let timeout = config.timeout;
        let shared = Shared {
            request_ids: config
                .request_ids
                .then(|| RequestIds::new(config.clock.clone())),
            retry_budget: RetryBudget::full(),
            throttle: Throttle::default(),
            usual_deadline: deadline_header(timeout),
            router,
            config,
        };
        Ok(RawClient {
            shared: Arc::new(shared),
            timeout,
            may_pipeline: true,
        })
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> RawClient {
        RawClient {
            timeout,
            ..self.clone()
        }
    }

    pub(crate) fn without_pipelining(&self) -> RawClient {
        RawClient {
            may_pipeline: false,
            ..self.clone()
        }
    }

    pub(crate) fn authorization(&self) -> &Authorization {
        &self.shared.config.authorization
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the cluster's number of data shards, or 0 until it is known.
    pub fn shard_count(&self) -> u32 {
        self.shared.router.shard_count()
    }

    /// Returns the shards' slots, as far as this client knows them. Keys without a common hash tag
    /// may be separated at any time.
    pub fn shard_map(&self) -> Option<ShardMap> {
        self.shared.router.shard_map()
    }

    /// Returns the gRPC address of the node that leads the key's shard, as far as this client
    /// knows.
    pub fn leader_address(&self, key: &[u8]) -> Option<String> {
        self.shared.router.leader_address(key)
    }

    /// Returns the gRPC addresses of all nodes and endpoints that this client knows.
    pub fn addresses(&self) -> Vec<String> {
        self.shared.router.addresses()
    }

    /// Fetches the shard map now.
    pub async fn refresh(&self) -> Result<(), ClientError> {
        self.shared.router.refresh().await
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.shared.router
    }

    /// Like [`RawClient::retry`], for a request that changes nothing.
    pub(crate) fn retry_for_read(&self) -> Retry {
        self.retry(RequestKind::Read, self.timeout)
    }

    /// Returns the initial state of a request's attempts, which have `time_left` from now on.
    fn retry(&self, kind: RequestKind, time_left: Duration) -> Retry {
        let config = &self.shared.config;
        Retry {
            mutates: !matches!(kind, RequestKind::Read),
            resendable: !matches!(kind, RequestKind::WriteWithoutId),
            deadline: Instant::now() + time_left,
            patience: config.attempt_timeout,
            backoff: Backoff::new(config.backoff_min, config.backoff_max),
            outcome_unknown: false,
            id_renewed: false,
            has_lost_attempt: false,
            refusal: None,
        }
    }

    /// Returns the pairs of all shards in key order. If a node is lost, the scan continues after
    /// the last pair read. The client's timeout applies to each page, not to the whole scan.
    pub fn scan(&self, request: ScanRequest) -> Pairs {
        Pairs::new(self.clone(), request)
    }

    /// Sends a request, repeatedly if necessary, until it is answered, cannot be retried, or runs
    /// out of time. A write that has no request id gets one, unless [`ClientConfig::request_ids`]
    /// is off. A request for users' data first waits while its shard has as many of this client's
    /// requests as it can answer in time.
    pub async fn send<R: UnaryRequest>(&self, request: R) -> Result<R::Response, ClientError> {
        let permit = self.acquire_permit(&request).await?;
        let waited = permit.as_ref().map_or(Duration::ZERO, Permit::waited);

        let time_left = self.timeout.saturating_sub(waited);
        let outcome = self
            .send_with_retries(request, time_left, permit.as_ref())
            .await;
        if let Some(permit) = permit {
            permit.finish(&outcome);
        }
        outcome
    }

    /// Sends each request like [`RawClient::send`], up to 256 at a time and in no certain order.
    /// Returns their outcomes in the order of `requests`.
    pub async fn send_many<R: UnaryRequest>(
        &self,
        requests: Vec<R>,
    ) -> Vec<Result<R::Response, ClientError>> {
        // Unlike `buffered`, this does not let one slow request hold back those after it.
        let mut outcomes: Vec<_> = stream::iter(requests.into_iter().enumerate())
            .map(|(index, request)| async move { (index, self.send(request).await) })
            .buffer_unordered(SENT_AT_ONCE)
            .collect()
            .await;
        outcomes.sort_by_cached_key(|(index, _)| *index);
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }

    /// Waits until the request may be sent. Returns `None` if it is never held back.
    async fn acquire_permit<R: UnaryRequest>(
        &self,
        request: &R,
    ) -> Result<Option<Permit<'_>>, ClientError> {
        let Some(method) = Method::of_path(R::PATH) else {
            return Ok(None);
        };
        let route = request.route();
        let shard = self.shared.router.shard(route);
        let destination = Destination { shard, method };
        let acquiring = self
            .shared
            .throttle
            .acquire(destination, route, self.timeout);
        acquiring.await.map(Some)
    }

    async fn send_with_retries<R: UnaryRequest>(
        &self,
        mut request: R,
        mut time_left: Duration,
        permit: Option<&Permit<'_>>,
    ) -> Result<R::Response, ClientError> {
        // The ticket keeps a new id from being acknowledged until this function returns.
        let mut ticket = None;
        let is_idempotent_write = request.is_idempotent_write();
        let kind = match request.request_id() {
            None if is_idempotent_write => RequestKind::IdempotentWrite,
            None => RequestKind::Read,
            Some(Some(_callers_id)) => RequestKind::WriteWithId,
            Some(empty_field) => match &self.shared.request_ids {
                None => RequestKind::WriteWithoutId,
                Some(ids) => {
                    let (request_id, new_ticket) = ids.begin();
                    *empty_field = Some(request_id);
                    ticket = Some(new_ticket);
                    RequestKind::WriteWithId
                }
            },
        };

        let router = &self.shared.router;
        let mut retry = self.retry(kind, time_left);
        let mut node = router.choose(request.route(), None);
        loop {
            let limits = self.attempt_limits::<R>(&retry, time_left);
            let cause = match attempt(&node, &request, limits).await {
                Ok(answer) => {
                    if let Some(header) = &answer.leader
                        && let Ok(leader) = header.to_str()
                    {
                        router.learn_leader(request.route(), leader);
                    }
                    self.shared.retry_budget.note_success();
                    if R::is_missed_kill(&answer.message) && retry.outcome_unknown {
                        return Err(ClientError::uncertain_kill());
                    }
                    return Ok(answer.message);
                }
                Err(cause) => cause,
            };
            if let Some(permit) = permit {
                permit.note_failed_attempt(&cause, node.address());
            }

            // If only the time in the id was wrong, the same node gets a new id at once.
            let is_renewed = match self.correct_clock(&cause) {
                Some(clock_ms) => self.renew_id(&mut retry, &mut request, &mut ticket, clock_ms),
                None => false,
            };
            if !is_renewed {
                // Boxed, since the future of every request would otherwise be as large as this one.
                node = Box::pin(self.recover(&mut retry, request.route(), &node, cause)).await?;
            }
            time_left = retry.time_left();
        }
    }

    /// If a shard refused the time in a request id, corrects the time for all later ids. Returns
    /// the shard's time.
    fn correct_clock(&self, cause: &AttemptError) -> Option<u64> {
        let ids = self.shared.request_ids.as_ref()?;
        let clock_ms = cause.refused_by_clock_ms()?;
        tracing::debug!(
            clock_ms,
            "a shard refused the time in a request id; correcting the time"
        );
        ids.set_clock(clock_ms);
        Some(clock_ms)
    }

    /// Gives the request a new id, if this client created the old one. Does this at most once, and
    /// only if no attempt can have taken effect. Returns whether the request should be sent again.
    fn renew_id<R: UnaryRequest>(
        &self,
        retry: &mut Retry,
        request: &mut R,
        ticket: &mut Option<Ticket>,
        clock_ms: u64,
    ) -> bool {
        let (Some(ids), Some(ticket)) = (&self.shared.request_ids, ticket) else {
            return false;
        };
        if retry.outcome_unknown || retry.id_renewed || Instant::now() >= retry.deadline {
            return false;
        }
        let Some(field) = request.request_id() else {
            return false;
        };
        // Use the shard's own time. The clocks of two shards may differ, and another request may
        // just have set the time to the other clock.
        let (request_id, next_ticket) = ids.begin_at(clock_ms);
        *field = Some(request_id);
        *ticket = next_ticket;
        retry.id_renewed = true;
        true
    }

    /// Returns the limits for a request's next attempt, which gets all the time that is left.
    fn attempt_limits<R: UnaryRequest>(&self, retry: &Retry, time_left: Duration) -> AttemptLimits {
        let header = if time_left == self.shared.config.timeout {
            self.shared.usual_deadline.clone()
        } else {
            deadline_header(time_left)
        };
        let may_move = retry.resendable && !R::IS_SLOW;
        AttemptLimits {
            total: time_left,
            patience: if may_move { retry.patience } else { time_left },
            header,
            // A request that has broken a stream must not break one after the other.
            may_pipeline: self.may_pipeline && !retry.has_lost_attempt,
        }
    }

    /// Handles a failed attempt: pauses if necessary and returns the node for the next attempt, or
    /// returns the final error.
    pub(crate) async fn recover(
        &self,
        retry: &mut Retry,
        route: Route<'_>,
        node: &Arc<Node>,
        cause: AttemptError,
    ) -> Result<Arc<Node>, ClientError> {
        let router = &self.shared.router;
        retry.outcome_unknown |= retry.mutates && cause.outcome_unknown();
        retry.has_lost_attempt |= matches!(cause, AttemptError::Lost(_));
        match cause.leader() {
            Some(leader) => router.learn_leader(route, leader),
            None if cause.suggests_stale_map() => router.refresh_soon(),
            None => {}
        }

        if cause.is_overload() {
            self.shared.retry_budget.note_refusal();
        }

        let decision = retry.decide(&cause);
        let pause = retry.backoff.pause(&cause);
        if decision == Decision::GiveUp || Instant::now() + pause + ATTEMPT_MIN >= retry.deadline {
            return Err(retry.final_error(cause, node.address()));
        }

        // No node may be ready, for example while another shard has no leader. A slow request must
        // still get through then.
        if matches!(cause, AttemptError::TimedOut(_)) {
            retry.patience = retry.patience.saturating_mul(2);
        }

        // If the next attempt gets too little time and runs out of it, `final_error` reports this
        // refusal instead.
        let is_refusal = matches!(cause, AttemptError::Failed(_)) && cause.leader().is_none();
        let is_nearly_over =
            retry.deadline < Instant::now() + pause + self.shared.config.attempt_timeout;
        if !cause.is_timeout() {
            retry.refusal = if is_refusal && is_nearly_over {
                Some(cause.clone())
            } else {
                None
            };
        }

        tracing::debug!(
            node = node.address(),
            ?cause,
            ?pause,
            "sending the request again"
        );
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        if !self.wait_for_budget(retry, &cause).await {
            return Err(retry.final_error(cause, node.address()));
        }
        Ok(match decision {
            Decision::Elsewhere => router.choose(route, Some(node)),
            Decision::Again | Decision::GiveUp => router.choose(route, None),
        })
    }

    /// Waits until the budget allows another attempt, and returns whether it does.
    async fn wait_for_budget(&self, retry: &Retry, cause: &AttemptError) -> bool {
        // A failover must stay invisible, and a write that may have taken effect must find out.
        if !cause.is_overload() || retry.outcome_unknown {
            return true;
        }

        // An attempt just before the deadline would only add work whose answer comes too late.
        let until = Instant::now() + retry.time_left() / 2;
        self.shared.retry_budget.acquire(until).await
    }
}

/// Unwraps the field `previous` in the response to a write with `return_previous`. Fails if the
/// node has ignored that request.
pub fn previous_value(previous: Option<Box<GetResponse>>) -> Result<GetResponse, ClientError> {
    let problem = "lacks the previous value, which requires Cirrus 0.4 on all nodes; see `cirrus \
                   upgrade status`";
    match previous {
        Some(previous) => Ok(*previous),
        None => Err(ClientError::malformed_answer(problem)),
    }
}

/// Whether a request changes anything, and whether it can safely be sent twice.
#[derive(Clone, Copy)]
enum RequestKind {
    Read,
    IdempotentWrite,
    WriteWithId,
    WriteWithoutId,
}

/// The state of one request's attempts.
pub(crate) struct Retry {
    mutates: bool,
    /// Whether the request can safely be sent twice. True for reads, and for writes that are
    /// idempotent or have a request id.
    resendable: bool,
    deadline: Instant,
    /// How long the next attempt waits for a node that is not ready.
    patience: Duration,
    backoff: Backoff,
    /// Whether some attempt may have taken effect. That remains possible even if a later attempt
    /// fails.
    outcome_unknown: bool,
    /// Whether the request already got a new id, because a shard refused the time in its first one.
    id_renewed: bool,
    /// Whether the connection or the stream of some attempt has broken.
    has_lost_attempt: bool,
    /// The cluster's latest reason for a refusal, if less than the usual time for an attempt was
    /// left after it.
    refusal: Option<AttemptError>,
}

impl Retry {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Decides what follows a failed attempt, with regard to the earlier ones.
    fn decide(&self, cause: &AttemptError) -> Decision {
        // A node gives up a moment before its client. Another attempt would only begin the same
        // work again, and leave its outcome unknown.
        if cause.is_timeout() && self.time_left() <= 2 * DEADLINE_MARGIN_MAX {
            return Decision::GiveUp;
        }

        // Giving up would leave the outcome unknown, so even a long pause is worth it. An earlier
        // attempt of a large change may still be running, and be what has used up the share.
        if self.outcome_unknown
            && let AttemptError::Failed(failure) = cause
            && (failure.reason == Reason::ShareExceeded || failure.is_overload())
        {
            return Decision::Again;
        }

        decide(cause, self.resendable)
    }

    /// Returns the error for the caller, after the last attempt has failed on a node.
    fn final_error(&mut self, last_cause: AttemptError, address: &str) -> ClientError {
        // The last attempt gets what is left of the time, which may be a few milliseconds. That it
        // ran out says less than the refusal before it.
        let refusal = self.refusal.take().filter(|_| last_cause.is_timeout());
        let Some(refusal) = refusal else {
            return last_cause.into_error(address, self.outcome_unknown);
        };
        let refused = refusal.into_error(address, self.outcome_unknown);
        if !self.outcome_unknown {
            return refused;
        }

        // The refusal's reason would say that nothing has happened, so only its text is passed on.
        let mut error = last_cause.into_error(address, self.outcome_unknown);
        error.message += &format!("; the previous attempt was refused: {}", refused.message);
        error
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::Failure;

    use super::*;

    #[test]
    fn a_write_whose_last_attempt_runs_out_of_time_still_says_why_it_was_refused() {
        let refusal = Failure::new(Reason::ArchiveUnavailable, "check the mount");
        let mut retry = Retry {
            mutates: true,
            resendable: true,
            deadline: Instant::now(),
            patience: Duration::ZERO,
            backoff: Backoff::new(ATTEMPT_MIN, ATTEMPT_MIN),
            outcome_unknown: true,
            id_renewed: false,
            has_lost_attempt: false,
            refusal: Some(AttemptError::Failed(refusal)),
        };

        let error = retry.final_error(AttemptError::TimedOut(ATTEMPT_MIN), "node:1");

        assert!(error.outcome_unknown && error.failure.is_none());
        assert!(error.message.ends_with("check the mount"), "{error}");
    }
}
