//! `Procedures.FollowLogs`: streams the log lines of procedures on all nodes.

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_gateway::{Authorizer, Messages, RequestContext, Stopping};
use cirrus_limiter::Permit;
use cirrus_proto::Failure;
use cirrus_proto::v1::{FollowLogsRequest, FollowLogsResponse, LogLevel};
use cirrus_routing::Calls;
use futures::stream;
use tokio::sync::mpsc;

/// Maximum length of a library's name, in bytes.
const LIBRARY_BYTES_MAX: usize = 64;

/// The state of an open stream.
struct Open {
    events: mpsc::Receiver<FollowLogsResponse>,
    authorizer: Authorizer,
    context: RequestContext,
    stopping: Stopping,
    _permit: Permit,
}

/// Starts a stream, which ends if its caller loses the right to it.
pub(crate) fn follow(
    calls: &Arc<Calls>,
    authorizer: &Authorizer,
    stopping: &Stopping,
    context: &RequestContext,
    _permit: Permit,
    request: FollowLogsRequest,
) -> Result<Messages<FollowLogsResponse>, Failure> {
    check(&request)?;

    let open = Open {
        events: calls.follow_logs(request),
        authorizer: authorizer.clone(),
        context: context.clone(),
        stopping: stopping.clone(),
        _permit,
    };
    Ok(Box::pin(stream::try_unfold(open, next)))
}

/// Waits for the next event, and checks that the caller still has the right to it.
async fn next(mut open: Open) -> Result<Option<(FollowLogsResponse, Open)>, Failure> {
    let event = tokio::select! {
        event = open.events.recv() => event,
        failure = open.stopping.wait() => return Err(failure),
    };
    let context = &open.context;
    open.authorizer
        .check_quietly(&context.caller, Action::Upload, context.method)?;
    Ok(event.map(|event| (event, open)))
}

/// Refuses an invalid library name or level.
fn check(request: &FollowLogsRequest) -> Result<(), Failure> {
    let length = request.library.len();
    if length > LIBRARY_BYTES_MAX {
        let problem = format!("is {length} bytes, above the limit of {LIBRARY_BYTES_MAX}");
        return Err(Failure::invalid_field("library", problem)
            .with("actual", length)
            .with("limit", LIBRARY_BYTES_MAX));
    }
    match LogLevel::try_from(request.level) {
        Ok(_) => Ok(()),
        Err(_) => Err(Failure::invalid_field(
            "level",
            format!(
                "{} is not a LogLevel; use a value of that enum, or omit the field",
                request.level
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_proto::Reason;

    use super::*;

    #[test]
    fn only_libraries_and_levels_that_there_can_be_are_followed() {
        let request = |library: usize, level| FollowLogsRequest {
            library: "x".repeat(library),
            level,
            ..Default::default()
        };
        for (library, level) in [(0, 0), (64, 4)] {
            assert_eq!(check(&request(library, level)), Ok(()));
        }
        for (library, level, field) in [(65, 0, "library"), (0, 5, "level"), (0, -1, "level")] {
            let failure = check(&request(library, level)).unwrap_err();
            assert_eq!(
                (failure.reason, failure.metadata["field"].as_str()),
                (Reason::InvalidField, field)
            );
        }
    }
}
