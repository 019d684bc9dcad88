//! What is known about a request besides its message.

use std::time::Duration;

use cirrus_limiter::Tenant;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::limits::Limits;
use tokio::time::Instant;

use crate::authentication::Authenticated;
use crate::memory::answers::Origin;
use crate::memory::requests::RequestPermit;
use crate::redaction::Audience;
use crate::trace::TraceParent;

/// A request's deadline is at most this long before its client's.
const MARGIN_MAX: Duration = Duration::from_millis(5);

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
    pub(crate) protocol: &'static str,
    /// The method's name, such as "KeyValue/Get".
    pub(crate) method: &'static str,
    pub(crate) caller: Caller,
    pub(crate) tenant: Tenant,
    pub(crate) audience: Audience,
    /// When the request arrived. Each page of a scan and each run of a live query starts anew.
    pub(crate) started: Instant,
    pub(crate) deadline: Instant,
    /// Whether the client has set the deadline. If not, it is the node's default.
    pub(crate) has_stated_deadline: bool,
    pub(crate) is_forwarded: bool,
    pub(crate) origin: Option<Origin>,
    /// Whether the request still counts among the running ones. A stream does not, once it is open.
    pub(crate) holds_permit: bool,
    /// Counts the request's memory as long as any clone exists, such as that of a live query.
    pub(crate) memory: RequestPermit,
}

impl RequestContext {
    /// Returns the deadline of a request that takes longer than most: the client's, or else the
    /// maximum.
    pub(crate) fn long_deadline(&self, deadlines: &Deadlines) -> Instant {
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
