//! Tells the audit log that an administrator's request has not succeeded.
//!
//! The decision is recorded before the request runs, so that no crash can hide a change. A failure
//! is therefore a second event.

use std::sync::Arc;

use cirrus_auth::{Action, Resource};
use cirrus_evaluator::Evaluators;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{Advice, Failure, Reason};
use futures::TryStreamExt as _;

use crate::authorization::Need;
use crate::context::RequestContext;
use crate::streams::Messages;

/// An allowed request that has not ended yet. Dropping it records the request as cancelled.
pub struct PendingOutcome {
    evaluators: Arc<Evaluators>,
    caller: Caller,
    action: Action,
    /// The request as the event of its decision names it.
    request: String,
    has_ended: bool,
}

impl PendingOutcome {
    /// Follows a request that the caller was allowed. `request` describes it in the audit log.
    pub fn new(
        evaluators: &Arc<Evaluators>,
        caller: &Caller,
        action: Action,
        request: String,
    ) -> PendingOutcome {
        PendingOutcome {
            evaluators: evaluators.clone(),
            caller: caller.clone(),
            action,
            request,
            has_ended: false,
        }
    }

    /// Returns `None` unless the method is an administrator's, and may change something.
    pub(crate) fn of_method(
        evaluators: &Arc<Evaluators>,
        context: &RequestContext,
        need: Need,
    ) -> Option<Box<PendingOutcome>> {
        let (Need::Right(action)
        | Need::LocalRight(action)
        | Need::RightOrFirstAdministrator(action)) = need
        else {
            return None;
        };
        let method = context.method.to_owned();
        let pending = PendingOutcome::new(evaluators, &context.caller, action, method);
        Some(Box::new(pending))
    }

    /// Records the request's failure, if it has one.
    pub fn end(&mut self, failure: Option<&Failure>) {
        self.has_ended = true;
        if let Some(failure) = failure {
            self.record(Some(failure.reason));
        }
    }

    /// Records the failure with which the request's stream ends, if it does.
    pub(crate) fn follow<M: 'static>(self: Box<Self>, messages: Messages<M>) -> Messages<M> {
        Box::pin(messages.inspect_err(move |failure| {
            // The work may go on, although its stream has broken.
            let is_final = failure.advice() == Advice::FixRequest;
            let reason = if is_final {
                failure.reason
            } else {
                Reason::OutcomeUnknown
            };
            self.record(Some(reason));
        }))
    }

    fn record(&self, reason: Option<Reason>) {
        let resource = Resource::Request(&self.request);
        let rights = self.evaluators.rights();
        rights.note_unsuccessful(&self.caller, self.action, resource, reason);
    }
}

impl Drop for PendingOutcome {
    fn drop(&mut self) {
        if !self.has_ended {
            self.record(None);
        }
    }
}
