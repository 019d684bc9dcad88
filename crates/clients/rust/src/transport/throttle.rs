//! Holds back the requests that a node could not answer in time
//! ([decision 98](../../../../../docs/decisions/0098-overload-is-shed-by-the-expected-wait.md)).
//!
//! Refusing a put costs a node a good part of what serving it does. Far beyond its capacity, it
//! would do nothing but refuse, and requests would wait in the connection, where it does not see
//! them. The client does see that wait, so it applies the node's own rule a little earlier.

use std::time::Duration;

use cirrus_limiter::{Admitted, Backlog, Departure, Tenant};
use cirrus_proto::{Failure, Reason, routing};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::attempt::{Answer, AttemptLimits, attempt};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::{Route, UnaryRequest};

/// To act before the node does, the client counts with a third less time, but at most this much.
const HEAD_START_MAX: Duration = Duration::from_millis(500);

/// The requests that this client has under way to one node.
#[derive(Default)]
pub(crate) struct Throttle {
    backlog: Mutex<Backlog>,
}

/// A request that counts in its node's backlog until this is dropped.
struct UnderWay<'t> {
    throttle: &'t Throttle,
    admitted: Admitted,
    departure: Departure,
}

impl Throttle {
    fn admit(&self, route: Route<'_>, time_left: Duration) -> Result<UnderWay<'_>, AttemptError> {
        let now = Instant::now();
        let deadline = now + (time_left - (time_left / 3).min(HEAD_START_MAX));
        let tenant = || match route {
            Route::Key(key) => Tenant::of_user(routing::routing_key(key)),
            Route::User(user) => Tenant::of_user(user),
            Route::Catalog | Route::Any => Tenant::NONE,
        };

        let verdict = self.backlog.lock().admit(tenant, deadline, now);
        match verdict {
            Ok(admitted) => Ok(UnderWay {
                throttle: self,
                admitted,
                departure: Departure::Unserved,
            }),
            Err(overload) => {
                let text = format!(
                    "the node is overloaded: the request was not sent, since it would take about \
                     {} ms, which is too close to its deadline",
                    overload.expected.as_millis()
                );
                let failure = Failure::new(Reason::MailboxFull, text);
                Err(AttemptError::Failed(
                    failure.retry_after(overload.retry_delay()),
                ))
            }
        }
    }
}

impl UnderWay<'_> {
    fn note_outcome<T>(&mut self, outcome: &Result<T, AttemptError>) {
        let is_served = match outcome {
            Ok(_) => true,
            Err(AttemptError::Failed(failure)) => failure.is_permanent(),
            Err(_) => false,
        };
        if is_served {
            self.departure = Departure::Served;
        }
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        let mut backlog = self.throttle.backlog.lock();
        backlog.leave(self.admitted, self.departure, Instant::now());
    }
}

/// Whether a request may be held back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Usual,
    /// An earlier attempt may have taken effect, so this one must find out.
    MustBeSent,
}

/// Whether requests to this method begin new work on users' data, which a node would shed, too.
#[inline]
fn is_new_work(path: &str) -> bool {
    matches!(
        path,
        "/cirrus.v1.KeyValue/Get"
            | "/cirrus.v1.KeyValue/Put"
            | "/cirrus.v1.KeyValue/Delete"
            | "/cirrus.v1.KeyValue/Increment"
            | "/cirrus.v1.KeyValue/Batch"
            | "/cirrus.v1.KeyValue/Transact"
            | "/cirrus.v1.Procedures/Call"
            | "/cirrus.v1.Sql/Execute"
            | "/cirrus.v1.Sql/Query"
    )
}

/// Like [`attempt`]. If the node is overloaded, fails as the node would, without sending anything.
pub(crate) async fn attempt_unless_overloaded<R: UnaryRequest>(
    node: &Node,
    request: &R,
    limits: AttemptLimits,
    urgency: Urgency,
) -> Result<Answer<R::Response>, AttemptError> {
    let mut under_way = None;
    if urgency == Urgency::Usual && is_new_work(R::PATH) {
        under_way = Some(node.throttle().admit(request.route(), limits.total)?);
    }

    let outcome = attempt(node, request, limits).await;
    if let Some(under_way) = &mut under_way {
        under_way.note_outcome(&outcome);
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn most_of_a_flood_is_not_sent_to_a_node_that_cannot_keep_up() {
        let throttle = Throttle::default();
        let mut sent = std::collections::VecDeque::new();
        let mut next_key = 0_u32;
        for _ in 0..1000 {
            for _ in 0..10 {
                next_key += 1;
                let key = next_key.to_string();
                let verdict = throttle.admit(Route::Key(key.as_bytes()), Duration::from_secs(1));
                sent.extend(verdict.ok());
            }

            // The node answers one request every 10 ms.
            tokio::time::advance(Duration::from_millis(10)).await;
            let mut oldest = sent.pop_front().expect("the node is kept busy");
            oldest.note_outcome(&Ok(()));
        }
        assert!(sent.len() < 50, "{} requests wait", sent.len());
    }
}
