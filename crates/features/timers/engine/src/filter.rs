//! The conditions with which operators select timers and messages.

use cirrus_kv::timers::given_name;
use cirrus_proto::internal::v1::StoredTimerSummary;
use cirrus_proto::v1::{ChangeMatchingTimersRequest, ListTimersRequest, TimerId, TimerState};

use crate::names::library_of;

/// Whether a timer or a message meets all conditions that the request sets.
pub(crate) fn matches(
    request: &ListTimersRequest,
    id: &TimerId,
    summary: &StoredTimerSummary,
) -> bool {
    let has_user = request.user.is_empty() || request.user == id.user;
    let has_name =
        request.name.is_empty() || request.name == id.name || request.name == given_name(&id.name);
    let has_receiver = request.receiver.is_empty() || request.receiver == id.receiver;
    let has_state = request.state() == TimerState::Unspecified || request.state == summary.state;

    has_user
        && has_name
        && has_receiver
        && has_state
        && selects_procedure(&request.procedure, &summary.procedure)
}

/// Whether `wanted` is empty, or names this procedure or its library.
pub(crate) fn selects_procedure(wanted: &str, procedure: &str) -> bool {
    wanted.is_empty() || wanted == library_of(procedure) || wanted == procedure
}

/// Returns the request for the first page of what meets a job's conditions.
pub(crate) fn of_job(job: &ChangeMatchingTimersRequest) -> ListTimersRequest {
    ListTimersRequest {
        user: job.user.clone(),
        name: job.name.clone(),
        procedure: job.procedure.clone(),
        state: job.state,
        receiver: job.receiver.clone(),
        ..ListTimersRequest::default()
    }
}
