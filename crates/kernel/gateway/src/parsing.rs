//! Parses large requests on other threads, at their callers' cost.
//!
//! Rights can only be checked once a request is parsed, and a megabyte of tiny elements takes far
//! longer to parse than to receive. On the runtime's threads, even a caller without any right could
//! keep everybody waiting with that.

use std::sync::Arc;

use cirrus_evaluator::Evaluators;
use cirrus_limiter::FairSemaphore;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Failure, Reason};
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::authentication::Authenticated;
use crate::metering::Meter;

/// Smaller requests are parsed at once, on the thread that has received them.
pub const LARGE_REQUEST_BYTES: usize = 32 * 1024;

/// Each parser may need tens of megabytes. One caller gets at most three of them.
const PARSERS_MAX: usize = 4;

/// A parser that delivers its own result. Without the result's type, the code that runs it is
/// compiled once, and not for each method.
pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// Returns a job, and where its result will be.
pub(crate) fn job<T: Send + 'static>(
    parse: impl FnOnce() -> T + Send + 'static,
) -> (Job, oneshot::Receiver<T>) {
    let (sender, result) = oneshot::channel();
    // Sending fails if the client has left.
    (Box::new(move || drop(sender.send(parse()))), result)
}

/// Runs the parsers of large requests.
pub(crate) struct ParserPool {
    evaluators: Arc<Evaluators>,
    permits: Arc<FairSemaphore>,
}

impl ParserPool {
    pub(crate) fn new(evaluators: &Arc<Evaluators>) -> ParserPool {
        ParserPool {
            evaluators: evaluators.clone(),
            permits: Arc::new(FairSemaphore::new(PARSERS_MAX)),
        }
    }

    /// Runs the job for a request, in the queue and under the quota that the request itself will
    /// meet.
    pub(crate) fn run_for_request<'a>(
        &'a self,
        client: &'a Authenticated,
        deadline: Instant,
        job: Job,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let meter = self.meter(&client.caller);
            // This only waits and checks the quota. The request counts when it is served.
            meter.enter(deadline).await?.refund();

            let late = || {
                Failure::new(
                    Reason::DeadlineExceeded,
                    "the deadline passed before the request was parsed, so the request was not \
                     executed; retry with a longer timeout",
                )
            };
            timeout_at(deadline, self.run(&client.caller, meter, job))
                .await
                .map_err(|_| late())?
        })
    }

    /// Runs the job for a message in a stream. A refusal would end the whole stream, so the message
    /// only waits for its caller's debt.
    pub(crate) fn run_for_stream<'a>(
        &'a self,
        caller: &'a Caller,
        job: Job,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let meter = self.meter(caller);
            let pause = meter.pause_owed();
            if !pause.is_zero() {
                sleep(pause).await;
            }
            self.run(caller, meter, job).await
        })
    }

    /// Returns the meter for parsing. A request may name a user to whom its caller has no right, so
    /// the only user who pays is an end user, for her own requests.
    pub(crate) fn meter(&self, caller: &Caller) -> Meter {
        let user = caller.end_user().unwrap_or_default();
        Meter::new(&self.evaluators, caller, user)
    }

    /// Runs a job on a blocking thread, once a parser permit is free. The wait happens in a
    /// separate task: a stream is not polled while its client reads no answers, and would hold a
    /// granted permit without using it.
    async fn run(&self, caller: &Caller, meter: Meter, job: Job) -> Result<(), Failure> {
        let permits = self.permits.clone();
        let holder = [caller.label().as_bytes(), b"/", &caller.only_user].concat();

        // Dropping the set ends the wait.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let permit = permits.acquire(&holder).await?;
            let parsing = threads::spawn_blocking(move || {
                meter.measure(job);
                drop(permit);
            });
            parsing.await.map_err(Failure::internal)
        });
        task.join_next()
            .await
            .expect("the set has a task")
            .map_err(Failure::internal)?
    }
}
