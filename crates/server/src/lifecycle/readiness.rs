//! Tracks whether the node is ready to serve, for its probes.

use std::sync::Arc;
use std::time::Duration;

use cirrus_control_plane::Condition;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::node::ClusterNode;

/// How often the node's state is checked. Requests do not depend on this, since they notice changes
/// themselves.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How often the state of a ready node is checked. Each check visits all shards, so the interval
/// grows by `READY_LOOK_PER_SHARD` for each shard.
const READY_LOOK_INTERVAL: Duration = Duration::from_millis(250);
const READY_LOOK_PER_SHARD: Duration = Duration::from_millis(1);

/// The name under which the health service reports on the whole node.
const WHOLE_NODE: &str = "";

/// The node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The node is opening its storage.
    Starting,
    /// The node belongs to no cluster, or one of its shards has no leader. Contains the reason.
    NotReady(String),
    /// The node serves requests.
    Ready,
    /// The node is handing over its leadership and finishing its requests.
    Stopping,
    /// The node is stopping, and its process will then start again by itself.
    Restarting,
    /// The same, since an operator has asked for that.
    RestartingOnRequest,
    /// The node has failed, and a restart may help.
    Failed(String),
}

impl State {
    /// Returns `None` if the node serves requests, and otherwise the reason why it does not, in one
    /// line.
    pub(crate) fn not_ready(&self) -> Option<String> {
        match self {
            State::Ready => None,
            State::Starting => Some("starting: opening storage".to_owned()),
            State::NotReady(reason) => Some(format!("not ready: {reason}")),
            State::Stopping => Some("stopping".to_owned()),
            State::Restarting => {
                Some("restarting, because Lua or SQL code has crashed or stalled".to_owned())
            }
            State::RestartingOnRequest => Some("restarting".to_owned()),
            State::Failed(fault) => Some(format!("failed: {fault}")),
        }
    }

    fn is_final(&self) -> bool {
        matches!(
            self,
            State::Stopping | State::Restarting | State::RestartingOnRequest
        )
    }
}

/// Updates the state regularly, until the node stops. If the node is shut out of its cluster, ends
/// all streams, so that their clients move.
pub(crate) async fn follow(
    node: Arc<ClusterNode>,
    state: watch::Sender<State>,
    ends_streams: watch::Sender<bool>,
) {
    loop {
        if node.cluster().check_speaks_for_cluster().is_err() {
            ends_streams.send_replace(true);
        }

        let status = &node.control().status;
        let observed = match status.fault() {
            Some(fault) if fault.condition == Condition::NodeFailed => State::Failed(fault.reason),
            _ => status.not_ready().map_or(State::Ready, State::NotReady),
        };
        if state.borrow().is_final() {
            return;
        }

        let pause = if observed == State::Ready {
            READY_LOOK_INTERVAL + READY_LOOK_PER_SHARD * node.router().shard_count()
        } else {
            LOOK_INTERVAL
        };
        advance(&state, observed);
        tokio::time::sleep(pause).await;
    }
}

/// Changes the state, unless the node is stopping, which is final.
pub(crate) fn advance(state: &watch::Sender<State>, next: State) {
    state.send_if_modified(|current| {
        if current.is_final() || *current == next {
            return false;
        }
        match &next {
            State::Ready => tracing::info!("ready"),
            State::NotReady(reason) => tracing::info!(reason, "not ready"),
            State::Failed(fault) => {
                tracing::error!(%fault, "the node failed; fix the cause, and restart the node")
            }
            State::Starting | State::Stopping | State::Restarting | State::RestartingOnRequest => {}
        }
        *current = next;
        true
    });
}

/// Reports every change of the state to the health service.
pub(crate) async fn report(mut state: watch::Receiver<State>, reporter: HealthReporter) {
    let services = cirrus_grpc::public_services();
    loop {
        let status = match *state.borrow_and_update() {
            State::Ready => ServingStatus::Serving,
            _ => ServingStatus::NotServing,
        };
        reporter.set_service_status(WHOLE_NODE, status).await;
        for service in &services {
            reporter.set_service_status(service, status).await;
        }
        if state.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_is_final() {
        let (state, seen) = watch::channel(State::Starting);
        advance(&state, State::Ready);
        assert_eq!(*seen.borrow(), State::Ready);
        advance(&state, State::Stopping);
        advance(&state, State::Ready);
        assert_eq!(*seen.borrow(), State::Stopping);
    }
}
