//! The open loop: requests arrive at a fixed rate, whether or not earlier ones were answered.
//!
//! The clients of a closed loop wait for their answers, and so never offer more than a system can
//! serve. Real users do. Here, each request has a planned time of arrival, from which its latency
//! and its deadline count. An arrival that the generator cannot send in time is skipped and
//! counted, so that a slow generator is not mistaken for a slow cluster.

mod report;
mod tally;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cirrus_client::Client;
use cirrus_platform::cpu_clock;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

pub(crate) use self::report::RateReport;
use self::tally::Tally;
use crate::arguments::KvArgs;
use crate::driver::cirrus::{CirrusDriver, CirrusSession};
use crate::driver::{Driver as _, perform};
use crate::load::{self, Plan};
use crate::recorder::Window;
use crate::target::{System, Target};
use crate::workload::{Operation, Request, RequestSource};

/// Maximum number of requests in flight, which bounds the memory. Further arrivals are skipped.
const IN_FLIGHT_MAX: u32 = 100_000;
/// An arrival is skipped if this part of its deadline has passed before it can be sent.
const LAG_SHARE_MAX: f64 = 0.25;
/// After this many arrivals in a row, the generator lets their requests run.
const ARRIVALS_AT_ONCE: u64 = 32;

/// Offers requests to Cirrus at this rate.
pub(crate) async fn measure(
    args: &KvArgs,
    target: Target,
    rate: u64,
) -> anyhow::Result<RateReport> {
    anyhow::ensure!(
        target.system == System::Cirrus,
        "--rate: only for Cirrus, not {}",
        target.system
    );
    anyhow::ensure!(
        !matches!(args.operation, Operation::Watch | Operation::YcsbD),
        "--rate cannot be combined with --op {}, whose requests must run one at a time",
        args.operation.name()
    );

    let plan = Plan::new(args)?;
    let driver = CirrusDriver::connect(
        &target.endpoints,
        &args.credentials,
        args.connections,
        plan.patience,
    )
    .await?;
    load::prepare(&driver, &plan).await?;
    let session = driver.session(0).await?;
    let terms_before = Terms::ask(&driver.client()).await;

    let warmup = Duration::from_secs_f64(args.warmup_seconds);
    let window = Window::after(warmup, Duration::from_secs_f64(args.seconds));
    let run = Arc::new(Run {
        session,
        rate,
        first_arrival: window.start - warmup,
        window,
        deadline: Duration::from_millis(args.deadline_ms),
        value_bytes: args.value_bytes,
        tally: Mutex::new(Tally::new(window)),
    });
    let offering = run.offer(plan.source(0));
    let (offered, processor_time) = tokio::join!(offering, processor_time_in(window));
    offered?;

    let terms_after = Terms::ask(&driver.client()).await;
    let elections = terms_after.elections_since(&terms_before);
    let tally = run.tally.lock();
    Ok(RateReport::new(args, &tally, elections, processor_time))
}

/// What the requests of one run share.
struct Run {
    session: CirrusSession,
    /// Arrivals per second.
    rate: u64,
    first_arrival: Instant,
    window: Window,
    deadline: Duration,
    value_bytes: usize,
    tally: Mutex<Tally>,
}

impl Run {
    /// Starts a request for each arrival, and then waits until all have ended.
    async fn offer(self: &Arc<Self>, mut source: RequestSource) -> anyhow::Result<()> {
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX as usize));
        for number in 0_u64.. {
            let offset = Duration::from_secs_f64(number as f64 / self.rate as f64);
            let planned = self.first_arrival + offset;
            if planned >= self.window.end {
                break;
            }

            let now = Instant::now();
            if now < planned {
                tokio::time::sleep_until(planned.into()).await;
            } else if self.is_overdue(planned, now) {
                self.tally.lock().note_skipped(planned);
                continue;
            } else if number.is_multiple_of(ARRIVALS_AT_ONCE) {
                tokio::task::yield_now().await;
            }

            let Ok(permit) = Arc::clone(&in_flight).try_acquire_owned() else {
                self.tally.lock().note_skipped(planned);
                continue;
            };
            let run = Arc::clone(self);
            let request = source.next_request();
            tokio::spawn(async move {
                run.send(request, planned).await;
                drop(permit);
            });
        }

        let _all = in_flight.acquire_many(IN_FLIGHT_MAX).await?;
        Ok(())
    }

    /// Sends one request with what is left of its deadline, and records how it has ended.
    async fn send(&self, request: Request, planned: Instant) {
        let began = Instant::now();
        if self.is_overdue(planned, began) {
            self.tally.lock().note_skipped(planned);
            return;
        }

        let due = planned + self.deadline;
        let mut session = self.session.with_timeout(due - began);
        let outcome = perform(&mut session, request, self.value_bytes).await;
        let ended = Instant::now();
        self.tally
            .lock()
            .note(planned, self.deadline, ended, &outcome);
    }

    fn is_overdue(&self, planned: Instant, now: Instant) -> bool {
        now > planned + self.deadline.mul_f64(LAG_SHARE_MAX)
    }
}

/// Returns the processor time that this process uses during the window.
async fn processor_time_in(window: Window) -> Duration {
    tokio::time::sleep_until(window.start.into()).await;
    let before = cpu_clock::process_time();
    tokio::time::sleep_until(window.end.into()).await;
    cpu_clock::process_time() - before
}

/// The latest term of each shard that any node knows.
struct Terms {
    by_shard: BTreeMap<u32, u64>,
}

impl Terms {
    async fn ask(client: &Client) -> Terms {
        let mut by_shard = BTreeMap::new();
        for address in client.raw().addresses() {
            // Any election involves a majority, so a node that does not answer hides none.
            let Ok(status) = client.admin().status_of(&address).await else {
                continue;
            };
            for shard in status.shards {
                let term = by_shard.entry(shard.shard_id).or_insert(0);
                *term = shard.term.max(*term);
            }
        }
        Terms { by_shard }
    }

    /// Returns the number of terms that have begun since, or `None` if no node has answered.
    fn elections_since(&self, earlier: &Terms) -> Option<u64> {
        if earlier.by_shard.is_empty() {
            return None;
        }
        let mut elections = 0;
        for (shard_id, earlier_term) in &earlier.by_shard {
            elections += self.by_shard.get(shard_id)?.saturating_sub(*earlier_term);
        }
        Some(elections)
    }
}
