//! `Procedures.FollowLogs`: streams the log lines of procedures on all nodes. A follower is a client that reads this stream, not a Raft
//! follower.

use std::pin::Pin;
use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::v1::{FollowLogsRequest, FollowLogsResponse, LogLevel};
use futures::{Stream, stream};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use crate::admission::{Admission, Admitted};
use crate::edge::{Edge, code_of};
use crate::observation::Rpc;
use crate::stop::stops;

/// Maximum length of a library's name, in bytes.
const LIBRARY_BYTES_MAX: usize = 64;

/// The stream of events for a follower.
pub(crate) type Events = Pin<Box<dyn Stream<Item = Result<FollowLogsResponse, Status>> + Send>>;

/// Opens the streams of followers.
pub(crate) struct Logs {
    edge: Arc<Edge>,
    admission: Admission,
    rpc: Rpc,
    stopping: watch::Receiver<bool>,
}

/// The state of a follower's open stream.
struct Open {
    events: mpsc::Receiver<FollowLogsResponse>,
    stopping: watch::Receiver<bool>,
    _admitted: Admitted,
}

impl Logs {
    /// Creates the service for followers. `stopping` becomes true when the node stops. This ends all streams with an error, so that the
    /// followers can connect to another node.
    pub(crate) fn new(edge: Arc<Edge>, followers_max: usize, stopping: watch::Receiver<bool>) -> Logs {
        let admission = Admission::new("log followers", followers_max);
        Logs { edge, admission, rpc: Rpc::new("Procedures/FollowLogs"), stopping }
    }

    /// Starts a follower's stream. In the metrics, the request counts as answered once the stream is open.
    pub(crate) fn follow(&self, request: FollowLogsRequest) -> Result<Events, Failure> {
        let observation = self.rpc.begin();
        let opened = self.edge.node.cluster().check_speaks_for_cluster().and_then(|()| self.open(request));
        observation.answer(code_of(&opened));
        Ok(Box::pin(stream::unfold(Some(opened?), next)))
    }

    fn open(&self, request: FollowLogsRequest) -> Result<Open, Failure> {
        let _admitted = self.admission.admit()?;
        check(&request)?;
        let events = self.edge.node.calls().follow_logs(request);
        Ok(Open { events, stopping: self.stopping.clone(), _admitted })
    }
}

async fn next(open: Option<Open>) -> Option<(Result<FollowLogsResponse, Status>, Option<Open>)> {
    let mut open = open?;
    let event = tokio::select! {
        event = open.events.recv() => event?,
        stopping = stops(&mut open.stopping) => return Some((Err(stopping.into()), None)),
    };
    Some((Ok(event), Some(open)))
}

/// Refuses an invalid library name or level.
pub(crate) fn check(request: &FollowLogsRequest) -> Result<(), Failure> {
    let length = request.library.len();
    if length > LIBRARY_BYTES_MAX {
        let problem = format!("is {length} bytes, above the limit of {LIBRARY_BYTES_MAX}");
        return Err(Failure::invalid_field("library", problem).with("actual", length).with("limit", LIBRARY_BYTES_MAX));
    }
    match LogLevel::try_from(request.level) {
        Ok(_) => Ok(()),
        Err(_) => Err(Failure::invalid_field("level", format!("{} is not a LogLevel", request.level))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_proto::Reason;

    use super::*;

    #[test]
    fn only_libraries_and_levels_that_there_can_be_are_followed() {
        let request =
            |library: usize, level| FollowLogsRequest { library: "x".repeat(library), level, ..Default::default() };
        for (library, level) in [(0, 0), (64, 4)] {
            assert_eq!(check(&request(library, level)), Ok(()));
        }
        for (library, level, field) in [(65, 0, "library"), (0, 5, "level"), (0, -1, "level")] {
            let failure = check(&request(library, level)).unwrap_err();
            assert_eq!((failure.reason, failure.metadata["field"].as_str()), (Reason::InvalidField, field));
        }
    }
}
