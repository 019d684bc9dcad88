//! What is known about a request besides its message.

use std::time::Duration;

use cirrus_limiter::Tenant;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::limits::Limits;
use tokio::time::Instant;

use crate::authentication::Authenticated;
use crate::memory::answers::Origin;
use crate::memory::requests::RequestPermit;
use crate::operations::Method;
use crate::redaction::Audience;
use crate::trace::TraceParent;

/// A request's deadline is at most this long before its client's.
const MARGIN_MAX: Duration = Duration::from_millis(5);

/// How long to wait for each node when collecting their answers.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a protocol has found out about a request before its message.
#[derive(Clone)]
pub struct RequestHead {
    /// The protocol's name in the log, such as "gRPC".
    pub protocol: &'static str,
    /// Who sends the request.
    pub client: Authenticated,
    /// How long the client waits for the answer, if it has said so.
    pub timeout: Option<Duration>,
    /// Whether another node has forwarded the request to this one. If so, it is not forwarded
    /// again.
    pub is_forwarded: bool,
    /// The connection that gets the answer. `None` if the limits on waiting answers do not apply.
    pub origin: Option<Origin>,
    /// The trace to which the request belongs.
    pub trace: Option<TraceParent>,
    /// Counts the request's memory, once its body has arrived.
    pub memory: RequestPermit,
    /// Set by the gateway, so that decompressing and decoding count once towards a quota.
    pub is_parsing_counted: bool,
}

/// Determines the deadlines of requests.
#[derive(Clone, Copy, Debug)]
pub struct Deadlines {
    /// The timeout for requests whose clients set none.
    pub default: Duration,
    /// The maximum timeout. Longer timeouts are shortened to it.
    pub longest: Duration,
}

impl Deadlines {
    /// Returns the timeouts that a node's limits set.
    pub fn of(limits: &Limits) -> Deadlines {
        Deadlines {
            default: Duration::from_millis(limits.deadline_default_ms),
            longest: Duration::from_millis(limits.deadline_max_ms),
        }
    }

    /// Returns the deadline of a request that arrived at `now`. It is a little before the client's,
    /// so that the client receives the failure before it stops waiting.
    #[inline]
    pub fn deadline(&self, now: Instant, timeout: Option<Duration>) -> Instant {
        let Some(timeout) = timeout else {
            return now + self.default;
        };

        let timeout = timeout.min(self.longest);
        let margin = (timeout / 10).min(MARGIN_MAX);
        now + (timeout - margin)
    }
}

/// A request that has been admitted. Only [`Gateway::serve`](crate::Gateway::serve) makes one, so
/// nothing else can run an operation.
#[derive(Clone)]
pub struct RequestContext {
    /// The protocol's name in the log.
    pub protocol: &'static str,
    /// The method's name, such as "KeyValue/Get".
    pub method: &'static str,
    /// Who sends the request.
    pub caller: Caller,
    /// Whose share of the limits the request uses.
    pub tenant: Tenant,
    /// Who reads the answer.
    pub audience: Audience,
    /// When the request arrived. Each page of a scan and each run of a live query starts anew.
    pub started: Instant,
    /// When the request must have ended.
    pub deadline: Instant,
    /// Whether the client has set the deadline. If not, it is the node's default.
    pub(crate) has_stated_deadline: bool,
    /// Whether another node has forwarded the request, which is then not forwarded again.
    pub is_forwarded: bool,
    /// The connection that gets the answer, if the limits on waiting answers apply.
    pub origin: Option<Origin>,
    /// Whether the request still counts among the running ones. A stream does not, once it is open.
    pub(crate) holds_permit: bool,
    /// Counts the request's memory as long as any clone exists, such as that of a live query.
    pub(crate) memory: RequestPermit,
}

impl RequestContext {
    /// Returns the context of a request that has arrived at `started`.
    #[inline]
    pub(crate) fn new(
        head: RequestHead,
        method: &Method,
        started: Instant,
        deadlines: &Deadlines,
    ) -> RequestContext {
        RequestContext {
            protocol: head.protocol,
            method: method.metrics.name(),
            caller: head.client.caller,
            tenant: head.client.tenant,
            audience: head.client.audience,
            started,
            deadline: deadlines.deadline(started, head.timeout),
            has_stated_deadline: head.timeout.is_some(),
            is_forwarded: head.is_forwarded,
            origin: head.origin,
            holds_permit: true,
            memory: head.memory,
        }
    }

    /// Returns the context of work that outlives this request and its connection, and that runs
    /// with the rights of `caller`.
    #[must_use]
    pub fn detached(&self, caller: &Caller) -> RequestContext {
        RequestContext {
            caller: caller.clone(),
            origin: None,
            holds_permit: false,
            is_forwarded: false,
            ..self.clone()
        }
    }

    /// Returns the time until which to wait for each of the other nodes. One that does not answer
    /// must not use up the request's whole deadline.
    pub fn deadline_for_nodes(&self) -> Instant {
        let now = Instant::now();
        let time_left = self.deadline.saturating_duration_since(now);
        now + NODE_TIMEOUT.min(time_left / 2)
    }

    /// Returns the deadline of a request that takes longer than most: the client's, or else the
    /// maximum.
    pub fn long_deadline(&self, deadlines: &Deadlines) -> Instant {
        if self.has_stated_deadline {
            self.deadline
        } else {
            self.started + deadlines.longest
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stated_timeout_is_bounded_and_ends_before_the_client_gives_up() {
        let deadlines = Deadlines {
            default: Duration::from_secs(5),
            longest: Duration::from_secs(60),
        };
        let now = Instant::now();
        for (stated_ms, expected_ms) in [
            (None, 5000),
            (Some(1000), 995),
            (Some(10), 9),
            (Some(u64::MAX), 59_995),
        ] {
            assert_eq!(
                deadlines.deadline(now, stated_ms.map(Duration::from_millis)) - now,
                Duration::from_millis(expected_ms)
            );
        }
    }
}
