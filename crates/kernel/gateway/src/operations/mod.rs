//! What a client can ask for.
//!
//! The requests on keys and the calls are frequent, so each is an [`Operation`] of its own, which a
//! protocol serves without a box or a lookup. All other methods are registered with
//! [`handlers!`](crate::handlers), and share one operation.

mod calls;
mod key_value;
pub mod registered;
mod users;

use cirrus_proto::{Failure, Rpc};
use cirrus_routing::Routed;

use crate::authorization::Need;
use crate::context::RequestContext;
use crate::gateway::Gateway;
use crate::observation::MethodMetrics;
use crate::outcomes::PendingOutcome;
use crate::redaction::Audience;
use crate::trace::TraceParent;

/// A request that [`Gateway::serve`] can serve. Nothing else can run one, since only the gateway
/// makes a [`RequestContext`].
pub trait Operation: Send + Sized {
    /// The answer: a message, or [`Messages`](crate::Messages).
    type Response: Send;

    /// Whether the answer is a stream that counts itself in the metrics when it ends.
    const IS_COUNTED_AT_END: bool = false;

    /// Returns the operation's name, and who may use it.
    fn method(&self) -> &'static Method;

    /// Returns the size with which an answer counts while its client does not read, in bytes.
    fn answer_bytes(_: &Self::Response) -> usize {
        0
    }

    /// Returns the span that the request continues, if its headers name none.
    fn trace_parent(&self) -> Option<TraceParent> {
        None
    }

    /// Prepares an answer for an end user.
    fn redact(response: Self::Response, _: Audience) -> Self::Response {
        response
    }

    /// Makes an answer that is a stream record its failure in the audit log.
    fn audit_stream(response: Self::Response, _: Box<PendingOutcome>) -> Self::Response {
        response
    }

    /// Does the work. The gateway has admitted the request, and has checked its method's [`Need`].
    fn run<'a>(
        self,
        gateway: &'a Gateway,
        context: &'a RequestContext,
    ) -> impl Future<Output = Result<Routed<Self::Response>, Failure>> + Send;
}

/// The name and the metrics of an operation, and who may use it.
pub struct Method {
    pub(crate) metrics: MethodMetrics,
    pub(crate) need: Need,
}

impl Method {
    /// Describes a method under the name that it has in the metrics and in the audit log.
    pub const fn named(name: &'static str, need: Need) -> Method {
        Method {
            metrics: MethodMetrics::new(name),
            need,
        }
    }

    /// Describes the method of `cirrus.v1` that has the request `R`.
    pub const fn of<R: Rpc>(need: Need) -> Method {
        Method::named(R::NAME, need)
    }
}

/// Returns the methods that are not registered.
pub(crate) fn built_in_methods() -> Vec<&'static Method> {
    [key_value::METHODS, &[&calls::CALL, &users::LIST_USERS]].concat()
}
