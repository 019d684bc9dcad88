//! The steps that all requests have in common.

use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_evaluator::{Erasures, Evaluators};
use cirrus_limiter::{Limiter, Permit};
use cirrus_platform::threads;
use cirrus_proto::codec::decoded_bytes;
use cirrus_proto::internal::v1::{ExecuteRequest, execute_request};
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::CallRequest;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_routing::{ClusterView, RequestPath, Routed, Router};
use hashbrown::HashMap;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::authentication::{Authenticated, AuthenticationConfig, Authenticator};
use crate::authorization::{Authorizer, Need};
use crate::capacity::Capacity;
use crate::context::{Deadlines, RequestContext, RequestHead};
use crate::drain::{self, Drain, Phase};
use crate::forwarder::Forwarder;
use crate::memory::bodies::Bodies;
use crate::memory::requests::{self, COUNTED_FROM_BYTES, Decoded, RequestBudget, RequestPermit};
use crate::metering::Meter;
use crate::observation::MethodMetrics;
use crate::operations::registered::Endpoint;
use crate::operations::{self, Method, Operation};
use crate::outcomes::PendingOutcome;
use crate::parsing::{self, LARGE_REQUEST_BYTES, ParserPool};
use crate::pipeline::{self, Pipelines};
use crate::records::Records;
use crate::redaction::Audience;
use crate::scan::Scans;
use crate::shards::Shards;
use crate::slow_log::{Describer, SlowLog};
use crate::streams::Stopping;
use crate::{redaction, trace};

/// A request that exceeds its share is not refused sooner than this.
const REFUSAL_DELAY: Duration = Duration::from_millis(250);
/// Smaller answers are converted at once, and not counted.
const LARGE_ANSWER_BYTES: usize = 64 * 1024;
/// A forwarded request with a shorter encoding only counts on the node that has received it.
const LARGE_FORWARDED_BYTES: usize = 1024;

/// What a gateway needs besides the parts of its node.
pub struct GatewayConfig {
    /// Which credentials count.
    pub authentication: AuthenticationConfig,
    /// Opens pipelines on other nodes.
    pub forwarder: Arc<dyn Forwarder>,
    /// Once this is true, streams end with SHUTTING_DOWN, so that their clients go on elsewhere.
    pub stopping: watch::Receiver<bool>,
    /// How far the node's stop has come.
    pub drain: Drain,
    /// Requests that take this long or longer are logged.
    pub slow_request: Duration,
    /// Add the features' details to the line of such a request.
    pub slow_request_describers: Vec<Describer>,
}

/// The only way from a client's protocol into the cluster. Its public fields are for operations,
/// which use them with the [`RequestContext`] of an admitted request.
pub struct Gateway {
    /// Decides whether a caller may do something.
    pub authorizer: Authorizer,
    /// Runs commands and queries.
    pub shards: Arc<Shards>,
    /// Tells long requests that the node stops.
    pub stopping: Stopping,
    pub(crate) authenticator: Authenticator,
    pub(crate) capacity: Capacity,
    pub(crate) scans: Scans,
    pub(crate) pipelines: Pipelines,
    pub(crate) endpoints: HashMap<&'static str, Endpoint>,
    path: RequestPath,
    methods: Vec<&'static Method>,
    drain: Drain,
    bodies: Arc<Bodies>,
    request_budget: RequestBudget,
    parsers: ParserPool,
    deadlines: Deadlines,
}

impl Gateway {
    /// Creates the gateway of a node, with that node's limits. It serves keys and calls; all other
    /// methods must be [registered](Self::register).
    pub fn new(path: &RequestPath, records: &Arc<Records>, config: GatewayConfig) -> Gateway {
        let evaluators = &path.evaluators;
        let limits = path.cluster.limits();
        let deadlines = Deadlines::of(&limits);
        let capacity = Capacity::new(&limits);
        let stopping = Stopping::new(config.stopping);

        let is_encrypted = evaluators.rights().keys().encrypts();
        let describers = config.slow_request_describers;
        let slow_log = Arc::new(SlowLog::new(config.slow_request, is_encrypted, describers));
        slow_log.follow_handlers(evaluators.monitor());
        let shards = Arc::new(Shards::new(
            &path.cluster,
            &path.router,
            evaluators,
            deadlines,
            capacity.requests.clone(),
            slow_log,
        ));

        let mut gateway = Gateway {
            authorizer: Authorizer::new(&path.cluster, evaluators, records),
            authenticator: Authenticator::new(records, config.authentication),
            scans: Scans::new(&shards),
            pipelines: Pipelines::new(&shards, config.forwarder, &limits, stopping.clone()),
            bodies: Bodies::new(
                limits.requests_in_flight,
                limits.request_bytes,
                deadlines.longest,
            ),
            request_budget: RequestBudget::new(&limits),
            parsers: ParserPool::new(evaluators),
            endpoints: HashMap::new(),
            methods: Vec::new(),
            path: path.clone(),
            drain: config.drain,
            shards,
            stopping,
            capacity,
            deadlines,
        };
        for method in operations::built_in_methods() {
            gateway.declare(method);
        }
        gateway
    }

    /// Makes a method appear in the node's metrics, also before its first request. Registering a
    /// method includes this.
    pub fn declare(&mut self, method: &'static Method) {
        method.metrics.seconds();
        self.methods.push(method);
    }

    /// Makes the node's stop wait for the work that a limiter counts.
    pub fn await_at_stop(&mut self, limiter: &Limiter) {
        self.capacity.awaited.push(limiter.clone());
    }

    /// Returns what the node knows about its cluster.
    #[inline]
    pub fn cluster(&self) -> &Arc<ClusterView> {
        &self.path.cluster
    }

    /// Returns the part that takes commands and queries to the shards' leaders. It checks no right.
    #[inline]
    pub fn router(&self) -> &Arc<Router> {
        &self.path.router
    }

    /// Returns the evaluators of the node's shards.
    #[inline]
    pub fn evaluators(&self) -> &Arc<Evaluators> {
        &self.path.evaluators
    }

    /// Runs the parser of a request that has `bytes` bytes. From [`LARGE_REQUEST_BYTES`] on, the
    /// request waits for its client's turn, and is parsed on another thread at that client's cost.
    ///
    /// # Errors
    /// Only for a large one: QUOTA_EXCEEDED, SHARE_EXCEEDED, DEADLINE_EXCEEDED.
    pub async fn parse_request<T: Send + 'static>(
        &self,
        head: &RequestHead,
        bytes: usize,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if bytes < LARGE_REQUEST_BYTES {
            return Ok(parse());
        }
        self.run_parser(head, parse).await
    }

    /// Like [`Self::parse_request`], but treats the request as large whatever its size. It counts
    /// towards an end user's quota of requests, even if it turns out to be invalid.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED, SHARE_EXCEEDED, DEADLINE_EXCEEDED.
    pub async fn parse_costly_request<T: Send + 'static>(
        &self,
        head: &mut RequestHead,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if !head.is_parsing_counted {
            self.parsers.meter(&head.client.caller).count_parsing()?;
            head.is_parsing_counted = true;
        }
        self.run_parser(head, parse).await
    }

    /// Runs a parser on another thread, once it is the client's turn.
    async fn run_parser<T: Send + 'static>(
        &self,
        head: &RequestHead,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let deadline = self.deadlines.deadline(Instant::now(), head.timeout);
        let (job, parsed) = parsing::job(parse);
        self.parsers
            .run_for_request(&head.client, deadline, job)
            .await
            .map_err(|failure| head.client.audience.redact(failure))?;
        parsed.await.map_err(Failure::internal)
    }

    /// Like [`Self::parse_request`], for a large message in a stream of requests, which is never
    /// refused.
    ///
    /// # Errors
    /// INTERNAL if the parser panics.
    pub async fn parse_stream_message<T: Send + 'static>(
        &self,
        client: &Authenticated,
        parse: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let (job, parsed) = parsing::job(parse);
        self.parsers.run_for_stream(&client.caller, job).await?;
        parsed.await.map_err(Failure::internal)
    }

    /// Makes a request's permit count `bytes` of memory. Call this before each step that lets the
    /// request grow, such as decompressing or decoding it.
    ///
    /// # Errors
    /// SHARE_EXCEEDED, TOO_MANY_REQUESTS; VALUE_TOO_LARGE above the limit for end users.
    #[inline]
    pub fn resize_permit(
        &self,
        client: &Authenticated,
        permit: &mut RequestPermit,
        bytes: usize,
    ) -> Result<(), Failure> {
        // The request's earlier size must not count against it.
        *permit = RequestPermit::default();
        if bytes < COUNTED_FROM_BYTES {
            return Ok(());
        }

        if client.caller.end_user().is_some() {
            requests::check_end_user_limit(bytes, &self.limits())?;
        }
        *permit = self.request_budget.reserve(&client.caller, bytes)?;
        Ok(())
    }

    /// Takes the permit for an end user's request that another node has forwarded. Otherwise she
    /// could gather her shares of all nodes on one leader.
    ///
    /// # Errors
    /// SHARE_EXCEEDED, TOO_MANY_REQUESTS.
    pub fn reserve_forwarded(&self, request: &ExecuteRequest) -> Result<RequestPermit, Failure> {
        let principal = match &request.kind {
            Some(execute_request::Kind::Command(command)) => command.principal(),
            Some(execute_request::Kind::Query(query)) => query.principal(),
            _ => Principal::Cluster,
        };
        let Principal::Client(caller) = principal else {
            return Ok(RequestPermit::default());
        };
        if caller.end_user().is_none() || request.encoded_len() < LARGE_FORWARDED_BYTES {
            return Ok(RequestPermit::default());
        }

        let bytes = decoded_bytes::<ExecuteRequest>(&request.encode_to_vec());
        self.request_budget.reserve(caller, bytes)
    }

    /// Like [`Self::parse_request`], for a body that the head's permit counts. Before the body is
    /// parsed, the permit grows to what `parsed_bytes` returns.
    ///
    /// # Errors
    /// Those of [`Self::parse_request`] and [`Self::resize_permit`].
    pub async fn parse_body<T: Send + 'static>(
        self: &Arc<Self>,
        head: &mut RequestHead,
        body: Bytes,
        parsed_bytes: fn(&[u8]) -> usize,
        parse: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if body.len() < LARGE_REQUEST_BYTES {
            self.resize_permit(&head.client, &mut head.memory, parsed_bytes(&body))?;
            return Ok(parse(body));
        }

        let gateway = self.clone();
        let client = head.client.clone();
        let mut permit = std::mem::take(&mut head.memory);
        let job = move || {
            gateway.resize_permit(&client, &mut permit, parsed_bytes(&body))?;
            let message = parse(body);
            Ok::<_, Failure>(Decoded { message, permit })
        };

        let decoded = self.parse_costly_request(head, job).await??;
        head.memory = decoded.permit;
        Ok(decoded.message)
    }

    /// Serves a request: admits it, sets its deadline, checks the right to its method, and runs it.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS, SHARE_EXCEEDED, UNAUTHENTICATED, PERMISSION_DENIED, and those of the
    /// operation.
    pub fn serve<O: Operation>(
        &self,
        head: RequestHead,
        operation: O,
    ) -> impl Future<Output = Result<Routed<O::Response>, Failure>> + Send {
        Gateway::serve_through(self, head, operation)
    }

    /// Like [`Self::serve`], with a future that owns its way to the gateway.
    ///
    /// An `async fn` would keep room for the head and the request in addition to what they become.
    /// With hundreds of requests in flight, that decides whether they fit the processor's cache.
    pub(crate) fn serve_through<O: Operation>(
        gateway: impl Deref<Target = Gateway> + Send,
        mut head: RequestHead,
        operation: O,
    ) -> impl Future<Output = Result<Routed<O::Response>, Failure>> + Send {
        let method = operation.method();
        let observation = method.metrics.begin();
        let parent = head.trace.take().or_else(|| operation.trace_parent());
        let span = trace::span(method.metrics.name(), parent);
        let context = RequestContext::new(head, method, observation.started(), &gateway.deadlines);
        let mut operation = Some(operation);

        async move {
            let outcome = {
                // Pinned, since `instrument` would otherwise copy the whole future.
                let running = pin!(gateway.admit_and_run(method, &context, &mut operation));
                running.instrument(span.clone()).await
            };

            // A client that ignores the retry delay must not keep the node busy with refusing it.
            if matches!(&outcome, Err(failure) if failure.reason == Reason::ShareExceeded) {
                Box::pin(tokio::time::sleep_until(context.started + REFUSAL_DELAY)).await;
            }

            trace::record(&span, &outcome);
            if O::IS_COUNTED_AT_END && outcome.is_ok() {
                // A finite stream has only begun. It is counted when it ends.
                observation.discard();
            } else {
                observation.answer(&outcome);
            }

            if context.audience != Audience::Trusted {
                return redaction::outcome::<O>(outcome, context.audience);
            }
            outcome
        }
    }

    /// Takes the operation once it is admitted, and runs it.
    async fn admit_and_run<O: Operation>(
        &self,
        method: &'static Method,
        context: &RequestContext,
        operation: &mut Option<O>,
    ) -> Result<Routed<O::Response>, Failure> {
        let _permit = self.capacity.requests.try_acquire(context.tenant)?;
        if self.drain.has_reached(Phase::Stopped) {
            return Err(drain::refusal());
        }

        // The rights to data depend on what the request names, so its operation checks them.
        let mut pending = None;
        if !matches!(method.need, Need::Data) {
            let checking =
                self.authorizer
                    .check_method(&context.caller, context.method, method.need);
            Box::pin(checking).await?;
            pending = PendingOutcome::of_method(self.evaluators(), context, method.need);
        }

        let operation = operation.take().expect("an operation runs once");
        let outcome = operation.run(self, context).await;
        if let Some(pending) = &mut pending {
            pending.end(outcome.as_ref().err());
        }
        let mut routed = outcome?;
        if let Some(pending) = pending {
            routed.value = O::audit_stream(routed.value, pending);
        }

        // A client that does not read its answers must not make more of them pile up.
        if let Some(origin) = &context.origin
            && let Some(failure) = origin.answers.dropped(|| O::answer_bytes(&routed.value))
        {
            return Err(failure);
        }
        Ok(routed)
    }

    /// Converts an answer to a protocol's own format, in which it takes about `bytes` bytes. A
    /// large one is converted on another thread, at the cost of the client and of `user`, and
    /// counts towards the client's share of memory until the returned permit is dropped.
    ///
    /// # Errors
    /// OUTCOME_UNKNOWN if that share is used up, so that the answer is dropped.
    pub async fn convert_answer<T: Send + 'static>(
        &self,
        (client, user): (&Authenticated, &[u8]),
        bytes: usize,
        convert: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(T, Option<Permit>), Failure> {
        if bytes < LARGE_ANSWER_BYTES {
            return Ok((convert(), None));
        }

        let permit = self.reserve_answer_memory(client, bytes)?;
        let meter = Meter::new(self.evaluators(), &client.caller, user);
        threads::spawn_blocking(move || (meter.measure(convert), Some(permit)))
            .await
            .map_err(|error| client.audience.redact(Failure::internal(error)))
    }

    /// Returns the user who pays for a client's call, and so for the conversion of its answer.
    ///
    /// # Errors
    /// NOT_READY or INTERNAL if the catalog cannot be read.
    pub fn payer_of_call(
        &self,
        client: &Authenticated,
        request: &CallRequest,
    ) -> Result<Bytes, Failure> {
        let guest = self.evaluators().as_guest(&client.caller, request)?;
        let principal = Principal::Client(guest.as_ref().unwrap_or(&client.caller));
        Ok(Bytes::copy_from_slice(
            principal.payer(routing_key(&request.key)),
        ))
    }

    /// Counts a converted answer towards its client's share of memory.
    fn reserve_answer_memory(
        &self,
        client: &Authenticated,
        bytes: usize,
    ) -> Result<Permit, Failure> {
        let kibibytes = bytes.div_ceil(1024);
        self.capacity
            .converted_answers
            .try_acquire_many(client.tenant, kibibytes)
            .map_err(|refusal| {
                let message = format!(
                    "the request was executed, and any changes are applied, but its response of \
                     about {bytes} bytes was dropped: {}",
                    refusal.message
                );
                Failure::new(Reason::OutcomeUnknown, message)
            })
    }

    /// Checks that a request which names a cluster's id is meant for this cluster.
    ///
    /// # Errors
    /// WRONG_CLUSTER.
    pub fn check_cluster(&self, cluster_id: &[u8]) -> Result<(), Failure> {
        self.cluster().check_cluster(cluster_id)
    }

    /// Returns the limits on bodies. A protocol registers there each body for which it has to wait.
    #[inline]
    pub fn bodies(&self) -> &Arc<Bodies> {
        &self.bodies
    }

    /// Returns the node's limits. Some of them follow the cluster's settings.
    pub fn limits(&self) -> Limits {
        self.cluster().limits()
    }

    /// Returns the node's time, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.cluster().now_ms()
    }

    /// Returns a handle that reports erased users, so that a protocol can clear its caches.
    pub fn erasures(&self) -> Erasures {
        self.evaluators().erasures()
    }

    /// Returns what tells a protocol how far the node's stop has come.
    #[inline]
    pub fn drain(&self) -> &Drain {
        &self.drain
    }

    /// Returns the number of requests and streams that must end before the node can stop.
    pub fn under_way(&self) -> usize {
        self.capacity.under_way()
    }

    /// Returns the metrics of the methods that work on data.
    pub fn data_metrics(&self) -> Vec<&'static MethodMetrics> {
        let methods = self.methods.iter().copied();
        methods
            .filter(|method| matches!(method.need, Need::Data))
            .map(|method| &method.metrics)
            .chain(&pipeline::METRICS)
            .collect()
    }
}
