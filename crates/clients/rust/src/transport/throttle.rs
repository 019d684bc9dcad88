//! Holds back the requests that the cluster could not answer in time.
//!
//! Refusing a put costs a node a good part of what serving it does. Far beyond its capacity, it
//! would do nothing but refuse, and answer nobody. So requests wait here, where they cost nothing.
//!
//! A request that is held back asks again after growing pauses. Under overload, a free place thus
//! mostly goes to a new request, which still has the time to be answered.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_limiter::Tenant;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::{Failure, Reason, routing};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ClientError;
use crate::transport::concurrency_limit::{
    ASK_AGAIN_MAX, ConcurrencyLimit, Feedback, Request, Verdict,
};
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

const ASK_AGAIN_MIN: Duration = Duration::from_millis(1);
/// A request that is held back asks at least this many times within its timeout.
const ASKS_MIN: u32 = 20;

/// The methods that begin new work on users' data, which a node would shed, too. Each has limits of
/// its own, since their requests differ in cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Method {
    Get,
    Put,
    Delete,
    Increment,
    Expire,
    Batch,
    Transact,
    Call,
    SqlExecute,
    SqlQuery,
}

impl Method {
    /// Returns `None` if the requests to this gRPC path are never held back.
    #[inline]
    pub(crate) fn of_path(path: &str) -> Option<Method> {
        match path {
            "/cirrus.v1.KeyValue/Get" => Some(Method::Get),
            "/cirrus.v1.KeyValue/Put" => Some(Method::Put),
            "/cirrus.v1.KeyValue/Delete" => Some(Method::Delete),
            "/cirrus.v1.KeyValue/Increment" => Some(Method::Increment),
            "/cirrus.v1.KeyValue/Expire" => Some(Method::Expire),
            "/cirrus.v1.KeyValue/Batch" => Some(Method::Batch),
            "/cirrus.v1.KeyValue/Transact" => Some(Method::Transact),
            "/cirrus.v1.Procedures/Call" => Some(Method::Call),
            "/cirrus.v1.Sql/Execute" => Some(Method::SqlExecute),
            "/cirrus.v1.Sql/Query" => Some(Method::SqlQuery),
            _ => None,
        }
    }
}

/// Where a request goes. A shard without a leader holds back no other shard's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Destination {
    /// `None` while the client has no shard map.
    pub(crate) shard: Option<usize>,
    pub(crate) method: Method,
}

/// Names the requests that share a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FlowId {
    destination: Destination,
    /// The binary logarithm of the timeout in milliseconds. A queue that is too long for impatient
    /// requests may suit patient ones.
    timeout_class: Option<u32>,
}

struct Flow {
    limit: ConcurrencyLimit,
    /// Why attempts fail, if the shard has been unavailable since its last answer.
    outage: Option<ClientError>,
}

/// The concurrency limits of one client.
#[derive(Default)]
pub(crate) struct Throttle {
    flows: Mutex<BTreeMap<FlowId, Flow>>,
}

/// The place of a request, with all its attempts, until this is dropped.
pub(crate) struct Permit<'t> {
    throttle: &'t Throttle,
    flow_id: FlowId,
    request: Request,
    admitted_at: Instant,
    feedback: Feedback,
}

impl Throttle {
    /// Waits until a request may be sent. Fails if that takes too much of its timeout.
    pub(crate) async fn acquire(
        &self,
        destination: Destination,
        route: Route<'_>,
        timeout: Duration,
    ) -> Result<Permit<'_>, ClientError> {
        let flow_id = FlowId {
            destination,
            timeout_class: timeout.as_millis().checked_ilog2(),
        };
        let request = Request {
            tenant: tenant_of(route),
            timeout,
            arrived_at: Instant::now(),
        };

        let admitted_at = if self.ask(flow_id, request, request.arrived_at) == Verdict::Admitted {
            request.arrived_at
        } else {
            // Boxed, since the future of every request would otherwise be as large as this one.
            Box::pin(self.hold_back(flow_id, request)).await?
        };
        Ok(Permit {
            throttle: self,
            flow_id,
            request,
            admitted_at,
            feedback: Feedback::None,
        })
    }

    fn ask(&self, flow_id: FlowId, request: Request, now: Instant) -> Verdict {
        let mut flows = self.flows.lock();
        let flow = flows.entry(flow_id).or_insert_with(|| Flow {
            limit: ConcurrencyLimit::new(request.timeout),
            outage: None,
        });
        flow.limit.admit(request, now)
    }

    /// Runs a function on the flow of a request that has asked before.
    fn with_flow<T>(&self, flow_id: FlowId, function: impl FnOnce(&mut Flow) -> T) -> T {
        let mut flows = self.flows.lock();
        let flow = flows.get_mut(&flow_id);
        function(flow.expect("invariant: flows are never removed"))
    }

    /// Asks until the request is admitted, and returns when that was.
    async fn hold_back(&self, flow_id: FlowId, request: Request) -> Result<Instant, ClientError> {
        let pause_max = (request.timeout / ASKS_MIN).clamp(ASK_AGAIN_MIN, ASK_AGAIN_MAX);
        let policy = RetryPolicy::exponential(ASK_AGAIN_MIN, pause_max).with_jitter();
        let mut retries = policy.start();
        loop {
            retries.pause().await;

            let now = Instant::now();
            match self.ask(flow_id, request, now) {
                Verdict::Admitted => return Ok(now),
                Verdict::HeldBack => {}
                Verdict::Refused => return Err(self.refusal(flow_id, now - request.arrived_at)),
            }
        }
    }

    /// Returns the error for a request that was never sent: that of the earlier requests if their
    /// shard is unavailable, and otherwise that of an overloaded node.
    fn refusal(&self, flow_id: FlowId, waited: Duration) -> ClientError {
        if let Some(outage) = self.with_flow(flow_id, |flow| flow.outage.clone()) {
            return outage;
        }

        let server = match flow_id.destination.shard {
            Some(shard) => format!("shard {shard}"),
            None => "the cluster".to_owned(),
        };
        let text = format!(
            "the request was not sent: it timed out after {} ms in the client's queue, waiting \
             for {server} to respond to earlier requests; send fewer requests at a time",
            waited.as_millis()
        );
        ClientError::from(Failure::new(Reason::MailboxFull, text).retry_after(ASK_AGAIN_MAX))
    }
}

fn tenant_of(route: Route<'_>) -> Tenant {
    match route {
        Route::Key(key) => Tenant::of_user(routing::routing_key(key)),
        Route::User(user) => Tenant::of_user(user),
        Route::Catalog | Route::Any => Tenant::NONE,
    }
}

impl Permit<'_> {
    /// Returns how long the request was held back.
    pub(crate) fn waited(&self) -> Duration {
        self.admitted_at - self.request.arrived_at
    }

    /// Notes why an attempt on this node has failed, for the requests that are held back meanwhile.
    pub(crate) fn note_failed_attempt(&self, cause: &AttemptError, node: &str) {
        let is_outage = match cause {
            AttemptError::NotSent(_) => true,
            AttemptError::Failed(failure) => {
                matches!(failure.reason, Reason::NoLeader | Reason::NotReady)
            }
            _ => false,
        };
        if is_outage {
            let outcome_unknown = false;
            let error = cause.clone().into_error(node, outcome_unknown);
            self.throttle
                .with_flow(self.flow_id, |flow| flow.outage = Some(error));
        }
    }

    /// Gives the place back, and tells the limit how the request has ended. A failure that the
    /// request itself has caused, such as a procedure's error, is an answer like any other.
    pub(crate) fn finish<T>(mut self, outcome: &Result<T, ClientError>) {
        let answered = Feedback::Answered {
            took: self.admitted_at.elapsed(),
        };
        self.feedback = match outcome {
            Ok(_) => answered,
            Err(error) if error.is_timeout() => Feedback::Overloaded,
            Err(error) => match &error.failure {
                Some(failure) if failure.is_permanent() => answered,
                Some(failure) if failure.is_overload() => Feedback::Overloaded,
                // The node has not got to the end of a write before its deadline.
                Some(failure) if failure.reason == Reason::OutcomeUnknown => Feedback::Overloaded,
                _ => Feedback::None,
            },
        };
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.throttle.with_flow(self.flow_id, |flow| {
            if matches!(self.feedback, Feedback::Answered { .. }) {
                flow.outage = None;
            }
            flow.limit.leave(self.request, self.feedback);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::future::join_all;
    use tokio::time::{sleep, sleep_until, timeout_at};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SERVICE_TIME: Duration = Duration::from_millis(10);
    const CAPACITY_PER_SECOND: u32 = 100;
    const PUTS: Destination = Destination {
        shard: Some(1),
        method: Method::Put,
    };

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Fate {
        Answered,
        TimedOut,
        Refused { after: Duration },
    }

    /// A client, and a shard that serves all that it gets in order, even if nobody waits any more.
    struct Model {
        throttle: Throttle,
        busy_until: Mutex<Instant>,
        /// What each answer takes besides the shard's work.
        latency: Duration,
    }

    impl Model {
        fn new() -> Arc<Model> {
            Model::with_latency(Duration::ZERO)
        }

        fn with_latency(latency: Duration) -> Arc<Model> {
            Arc::new(Model {
                throttle: Throttle::default(),
                busy_until: Mutex::new(Instant::now()),
                latency,
            })
        }

        /// Gives the shard work for this long, and returns when it will be done.
        fn occupy(&self, duration: Duration) -> Instant {
            let mut busy_until = self.busy_until.lock();
            *busy_until = Instant::now().max(*busy_until) + duration;
            *busy_until
        }

        async fn put(self: Arc<Self>, key: String, timeout: Duration) -> Fate {
            let began = Instant::now();
            let route = Route::Key(key.as_bytes());
            let Ok(permit) = self.throttle.acquire(PUTS, route, timeout).await else {
                let after = began.elapsed();
                return Fate::Refused { after };
            };

            let answer = sleep_until(self.occupy(SERVICE_TIME) + self.latency);
            let outcome = timeout_at(began + timeout, answer)
                .await
                .map_err(|_| ClientError::new(tonic::Code::DeadlineExceeded, "no answer"));
            permit.finish(&outcome);
            match outcome {
                Ok(()) => Fate::Answered,
                Err(_) => Fate::TimedOut,
            }
        }

        /// Sends puts for different users at a fixed rate, and returns how they have ended.
        async fn offer(
            self: &Arc<Self>,
            per_second: u32,
            seconds: u32,
            timeout: Duration,
        ) -> Vec<Fate> {
            let began = Instant::now();
            let mut puts = Vec::new();
            for number in 0..per_second * seconds {
                sleep_until(began + SECOND * number / per_second).await;
                let put = Arc::clone(self).put(number.to_string(), timeout);
                puts.push(tokio::spawn(put));
            }
            join_all(puts)
                .await
                .into_iter()
                .map(Result::unwrap)
                .collect()
        }
    }

    fn count(fates: &[Fate], wanted: Fate) -> u32 {
        fates.iter().filter(|fate| **fate == wanted).count() as u32
    }

    #[tokio::test(start_paused = true)]
    async fn a_sudden_flood_leaves_a_shard_its_capacity_and_is_soon_refused_early() {
        const SECONDS: u32 = 10;
        for times_capacity in [2, 5, 10, 50] {
            let rate = times_capacity * CAPACITY_PER_SECOND;
            let fates = Model::new().offer(rate, SECONDS, SECOND).await;

            let answered = count(&fates, Fate::Answered);
            let capacity = CAPACITY_PER_SECOND * SECONDS;
            assert!(answered >= capacity * 9 / 10, "{answered} at {rate}");
            for fate in &fates[fates.len() / 2..] {
                match fate {
                    Fate::Answered => {}
                    Fate::TimedOut => panic!("a request has timed out at {rate}"),
                    Fate::Refused { after } => assert!(*after <= SECOND / 4, "{after:?}"),
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_that_can_be_served_in_time_gets_no_error() {
        let model = Model::new();
        let puts = (0..400).map(|key| Arc::clone(&model).put(key.to_string(), 5 * SECOND));
        let fates = join_all(puts).await;
        assert_eq!(count(&fates, Fate::Answered), 400);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_that_is_shorter_than_the_timeout_gets_no_error() {
        let model = Model::new();
        model.occupy(3 * SECOND);
        let fates = model.offer(CAPACITY_PER_SECOND / 2, 10, 5 * SECOND).await;
        assert_eq!(count(&fates, Fate::Answered) as usize, fates.len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_shard_gets_all_that_it_can_serve() {
        let model = Model::with_latency(SECOND * 6 / 10);
        let fates = model.offer(CAPACITY_PER_SECOND * 8 / 10, 30, SECOND).await;
        let later = &fates[fates.len() / 2..];
        assert_eq!(count(later, Fate::Answered) as usize, later.len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_gets_through_to_a_shard_whose_commits_take_seconds() {
        let model = Model::with_latency(3 * SECOND);
        let impatient = Arc::clone(&model).put(String::new(), SECOND / 10).await;
        assert_eq!(impatient, Fate::TimedOut);

        let puts = (0..500).map(|key| Arc::clone(&model).put(key.to_string(), 10 * SECOND));
        let fates = join_all(puts).await;
        assert_eq!(count(&fates, Fate::Answered), 500);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_is_held_back_during_an_outage_reports_the_outage() {
        let throttle = Throttle::default();
        let acquire = || throttle.acquire(PUTS, Route::Key(b"ada"), SECOND);
        let mut retrying = Vec::new();
        while let Ok(permit) = acquire().await {
            retrying.push(permit);
        }

        let cause = AttemptError::NotSent("connection refused".to_owned());
        retrying[0].note_failed_attempt(&cause, "node-1:7400");
        let error = acquire().await.err().unwrap();
        assert!(error.is_unavailable() && !error.outcome_unknown, "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_recovers_from_a_long_outage() {
        let model = Model::new();
        model.occupy(5 * SECOND);
        let during = model.offer(CAPACITY_PER_SECOND, 3, SECOND).await;
        assert_eq!(count(&during, Fate::Answered), 0);

        sleep(3 * SECOND).await;
        let after = model.offer(CAPACITY_PER_SECOND * 9 / 10, 3, SECOND).await;
        assert_eq!(count(&after, Fate::Answered) as usize, after.len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_user_holds_back_no_other_user_and_a_stuck_shard_no_other_shard() {
        let throttle = Throttle::default();
        let acquire = |destination, key| throttle.acquire(destination, Route::Key(key), SECOND);
        let mut stuck = Vec::new();
        let refusal = loop {
            match acquire(PUTS, b"ada").await {
                Ok(permit) => stuck.push(permit),
                Err(refusal) => break refusal,
            }
        };
        assert_eq!(refusal.reason(), Some(Reason::MailboxFull));
        assert!(!refusal.outcome_unknown);

        let other_user = acquire(PUTS, b"bob").await.unwrap();
        assert_eq!(other_user.waited(), Duration::ZERO);

        let elsewhere = Destination {
            shard: Some(2),
            ..PUTS
        };
        let other_shard = acquire(elsewhere, b"ada").await.unwrap();
        assert_eq!(other_shard.waited(), Duration::ZERO);
    }
}
