//! Limits the requests whose bodies are still arriving: their number, their time and their memory.
//!
//! A request is served only when it has arrived completely. Until then its client determines how
//! long it stays, so each such request takes one of its user's permits, and has a deadline. If the
//! bytes of all of them exceed the limit,
//!
//! - a user who holds much more than another loses its newest requests;
//! - a request is cancelled if its client is silent for too long, or if the whole request takes too
//!   long;
//! - the node continues to read only the oldest of the large requests; the others wait, and flow
//!   control makes their clients wait, too.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

/// A body of at most this many bytes never waits for room.
pub const SMALL_BODY_BYTES: usize = 64 * 1024;

/// A body may take this long, and a second more for each [`BYTES_PER_SECOND_MIN`] that have
/// arrived.
const GRACE: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: f64 = 16.0 * 1024.0;
/// How long a client may be silent in the middle of a request while other requests wait.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Maximum time for a whole request to arrive while others wait.
const AGE_MAX: Duration = Duration::from_secs(10);
/// How often waiting requests check for room.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The id of the tenant that stands for the other nodes, or for all clients of a cluster without
/// accounts.
const NO_TENANT: u64 = 0;

/// Returns how long a body may take of which this many bytes have arrived.
pub fn time_allowed(bytes: usize) -> Duration {
    GRACE + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN)
}

/// All bodies that are arriving.
pub struct Bodies {
    bytes_max: usize,
    time_max: Duration,
    limiter: Limiter,
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    bytes: usize,
    /// The bytes of each tenant that has any.
    by_tenant: BTreeMap<u64, usize>,
    next_number: u64,
    /// The requests that have not been cancelled, in the order in which they began.
    by_number: BTreeMap<u64, Request>,
}

struct Request {
    tenant: u64,
    bytes: usize,
    began: Instant,
    /// When data for the request last arrived, or when the request last waited for room.
    active: Instant,
    reader: Option<Waker>,
}

/// A body that is arriving. Once this value is dropped, it no longer counts towards the limits.
pub struct ArrivingBody {
    bodies: Arc<Bodies>,
    number: u64,
    tenant: u64,
    bytes: usize,
    began: Instant,
    /// The time in which the node did not read, which is not the client's fault.
    waited: Duration,
    next_check: Option<Pin<Box<Sleep>>>,
    timer: Option<Pin<Box<Sleep>>>,
    _permit: Permit,
}

impl Bodies {
    pub(crate) fn new(count_max: usize, bytes_max: usize, time_max: Duration) -> Arc<Bodies> {
        let limiter = Limiter::with_metric("arriving requests", count_max);
        Arc::new(Bodies {
            bytes_max,
            time_max: time_max.max(GRACE),
            limiter,
            requests: Mutex::default(),
        })
    }

    /// Returns how many bytes of incomplete bodies have arrived.
    pub fn bytes(&self) -> usize {
        self.requests.lock().bytes
    }

    /// Registers a body that is beginning to arrive.
    ///
    /// # Errors
    /// Like [`Limiter::try_acquire`].
    pub fn begin(self: &Arc<Self>, tenant: Tenant) -> Result<ArrivingBody, Failure> {
        let _permit = self.limiter.try_acquire(tenant)?;
        let tenant = tenant.id();
        let began = Instant::now();

        let mut requests = self.requests.lock();
        let number = requests.next_number;
        requests.next_number += 1;
        requests.by_number.insert(
            number,
            Request {
                tenant,
                bytes: 0,
                began,
                active: began,
                reader: None,
            },
        );

        Ok(ArrivingBody {
            bodies: Arc::clone(self),
            number,
            tenant,
            bytes: 0,
            began,
            waited: Duration::ZERO,
            next_check: None,
            timer: None,
            _permit,
        })
    }
}

impl Requests {
    fn remove(&mut self, number: u64) -> Option<Request> {
        let request = self.by_number.remove(&number)?;
        self.bytes -= request.bytes;

        // A tenant only has an entry while it holds any bytes.
        if let Some(tenant_bytes) = self.by_tenant.remove(&request.tenant)
            && tenant_bytes > request.bytes
        {
            self.by_tenant
                .insert(request.tenant, tenant_bytes - request.bytes);
        }
        Some(request)
    }

    /// Chooses a request to cancel in favour of `tenant`: the newest one of the tenant that holds
    /// the most bytes, if those are more than twice as many as `tenant` holds. Requests without a
    /// tenant are never chosen.
    fn of_heavier_than(&self, tenant: u64) -> Option<u64> {
        let bytes_of = |tenant| self.by_tenant.get(&tenant).copied().unwrap_or(0);
        let tenants = self.by_tenant.range(NO_TENANT + 1..);
        let heaviest_bytes = tenants.map(|(_, bytes)| *bytes).max()?;
        if heaviest_bytes <= 2 * bytes_of(tenant) {
            return None;
        }

        let is_of_heaviest = |request: &Request| {
            request.tenant != NO_TENANT && bytes_of(request.tenant) == heaviest_bytes
        };
        self.by_number
            .iter()
            .rfind(|(_, request)| request.bytes > 0 && is_of_heaviest(request))
            .map(|(number, _)| *number)
    }

    /// Returns a request whose client is silent or slow, if there is one.
    fn stalled(&self) -> Option<u64> {
        let silent = self
            .by_number
            .iter()
            .find(|(_, request)| request.bytes > 0 && request.active.elapsed() >= SILENCE_MAX);
        if let Some((number, _)) = silent {
            return Some(*number);
        }

        let (number, oldest) = self.oldest()?;
        (oldest.began.elapsed() >= AGE_MAX).then_some(*number)
    }

    /// Cancels requests of heavier tenants, and then stalled ones, until the bytes are within
    /// `limit` or no such request is left.
    fn make_room(&mut self, tenant: u64, limit: usize) {
        while self.bytes > limit
            && let Some(number) = self.of_heavier_than(tenant).or_else(|| self.stalled())
            && let Some(cancelled) = self.remove(number)
        {
            // The reader notices the cancellation when it next asks for room.
            if let Some(reader) = cancelled.reader {
                reader.wake();
            }
        }
    }

    /// Returns the oldest request that holds any memory.
    fn oldest(&self) -> Option<(&u64, &Request)> {
        self.by_number.iter().find(|(_, request)| request.bytes > 0)
    }
}

impl ArrivingBody {
    /// Counts bytes that have arrived.
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        let mut requests = self.bodies.requests.lock();
        // A cancelled request no longer counts.
        let Some(request) = requests.by_number.get_mut(&self.number) else {
            return;
        };
        request.bytes += bytes;
        request.active = Instant::now();
        requests.bytes += bytes;
        *requests.by_tenant.entry(self.tenant).or_default() += bytes;
    }

    /// Waits until more data may be read. The caller must poll this method before it polls for more
    /// data. Otherwise it would not notice a cancellation while its client is silent.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if the request has made way for others.
    pub fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        loop {
            let limit = self.bodies.bytes_max;
            let mut requests = self.bodies.requests.lock();
            requests.make_room(self.tenant, limit);

            // Above the limit, small bodies and the oldest one go on, so that some request ends.
            let may_read = requests.bytes <= limit
                || self.bytes <= SMALL_BODY_BYTES
                || requests
                    .oldest()
                    .is_some_and(|(number, _)| *number == self.number);
            let Some(request) = requests.by_number.get_mut(&self.number) else {
                return Poll::Ready(Err(cancellation(limit)));
            };
            request.reader = Some(context.waker().clone());
            if may_read {
                self.next_check = None;
                return Poll::Ready(Ok(()));
            }

            // The client is not to blame for this wait, so it does not count as silence.
            request.active = Instant::now();
            drop(requests);
            let next_check = self
                .next_check
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(CHECK_INTERVAL)));
            ready!(next_check.as_mut().poll(context));
            self.next_check = None;
            self.waited += CHECK_INTERVAL;
        }
    }

    /// Returns DEADLINE_EXCEEDED once the body has taken too long. Poll this whenever the client
    /// has sent nothing new.
    pub fn poll_deadline(&mut self, context: &mut Context<'_>) -> Poll<Failure> {
        let allowed = time_allowed(self.bytes).min(self.bodies.time_max);
        let deadline = self.began + self.waited + allowed;
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        ready!(timer.as_mut().poll(context));

        let bytes = self.bytes;
        let limit_ms = allowed.as_millis();
        let message = format!(
            "the request timed out: only {bytes} bytes of the request arrived within {limit_ms} \
             ms; the request was not executed, so check the network, and retry"
        );
        Poll::Ready(Failure::new(Reason::DeadlineExceeded, message).with("limit", limit_ms))
    }
}

/// Returns the failure of a request that has made way for others.
fn cancellation(limit: usize) -> Failure {
    let message = format!(
        "the node dropped this partly received request, because incoming large requests take more \
         than {limit} bytes, the node's limit; retry later"
    );
    let failure = Failure::new(Reason::TooManyRequests, message).with("limit", limit);
    failure.retry_after(SILENCE_MAX)
}

impl Drop for ArrivingBody {
    fn drop(&mut self) {
        self.bodies.requests.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::future::poll_fn;

    use tokio::time::{advance, timeout};

    use super::*;

    const UNIT: usize = 100_000;

    fn bodies() -> Arc<Bodies> {
        Bodies::new(100, 100 * UNIT, Duration::from_secs(60))
    }

    fn begin(bodies: &Arc<Bodies>, user: u64) -> ArrivingBody {
        let name = if user == 0 {
            String::new()
        } else {
            format!("user{user}")
        };
        bodies.begin(Tenant::of_user(name.as_bytes())).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_who_fills_the_memory_makes_way_for_another_at_once() {
        let bodies = bodies();
        let [mut older, mut newer, mut other] = [1, 1, 2].map(|user| begin(&bodies, user));
        older.add(50 * UNIT);
        newer.add(50 * UNIT);
        other.add(UNIT);
        timeout(Duration::ZERO, room(&mut other))
            .await
            .unwrap()
            .unwrap();
        assert!(room(&mut older).await.is_ok() && room(&mut newer).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_trickles_ends_at_its_deadline() {
        let mut body = begin(&bodies(), 1);
        let began = Instant::now();
        while timeout(
            Duration::from_millis(500),
            poll_fn(|context| body.poll_deadline(context)),
        )
        .await
        .is_err()
        {
            body.add(1);
            assert!(began.elapsed() < 2 * GRACE);
        }
        assert!(began.elapsed() >= GRACE);
    }

    async fn room(request: &mut ArrivingBody) -> Result<(), Failure> {
        poll_fn(|context| request.poll_room(context)).await
    }

    #[tokio::test(start_paused = true)]
    async fn above_the_limit_the_first_goes_on_and_the_others_wait() {
        let bodies = bodies();
        let [mut first, mut second] = [begin(&bodies, 0), begin(&bodies, 0)];
        second.add(90 * UNIT);
        first.add(20 * UNIT);
        room(&mut first).await.unwrap();
        assert!(
            timeout(SILENCE_MAX / 2, room(&mut second)).await.is_err(),
            "it waits"
        );
        first.add(50 * UNIT);
        room(&mut first).await.unwrap();
        drop(first);
        room(&mut second).await.unwrap();
        drop(second);
        assert_eq!(bodies.requests.lock().bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_silent_or_slow_makes_way() {
        let bodies = bodies();
        let [mut silent, mut slow, mut last] =
            [begin(&bodies, 0), begin(&bodies, 0), begin(&bodies, 0)];
        silent.add(60 * UNIT);
        room(&mut silent).await.unwrap();
        slow.add(60 * UNIT);
        last.add(60 * UNIT);
        room(&mut last).await.unwrap();
        let failure = room(&mut silent).await.unwrap_err();
        assert_eq!(failure.reason, Reason::TooManyRequests);
        assert!(
            failure.message.contains("more than 10000000 bytes"),
            "{failure}"
        );
        drop((silent, slow));

        let mut slow = begin(&bodies, 0);
        let mut last = begin(&bodies, 0);
        for _ in 0..10 {
            slow.add(10 * UNIT);
            room(&mut slow).await.unwrap();
            advance(SILENCE_MAX).await;
        }
        last.add(UNIT);
        room(&mut last).await.unwrap();
        assert!(room(&mut slow).await.is_err());
    }
}
