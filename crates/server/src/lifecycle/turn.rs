//! Waits until the node has a reason to stop, and until it is its turn. The node serves as usual
//! meanwhile.

use std::pin::pin;
use std::time::Duration;

use cirrus_control_plane::{StopLease, StopOrder};
use futures::{Stream, StreamExt as _};
use tokio::time::timeout;

use super::stop::{AfterStop, Pause};
use super::supervisor;
use crate::node::ClusterNode;

/// The decision to stop now.
pub(crate) struct Turn {
    pub(crate) after: AfterStop,
    pub(crate) pause: Pause,
    /// Must be held until the node's status says that it is stopping.
    pub(crate) lease: Option<StopLease>,
}

impl Turn {
    fn to_exit(pause: Pause, lease: Option<StopLease>) -> Turn {
        Turn {
            after: AfterStop::Exit,
            pause,
            lease,
        }
    }
}

/// How long the parts of a stop may take that an operator can set.
#[derive(Clone, Copy)]
pub(crate) struct StopTimes {
    /// The longest wait for the stop lease, after a signal.
    pub(crate) wait: Duration,
    /// How long load balancers get to notice that the node is not ready.
    pub(crate) pause: Duration,
}

/// Waits for a signal and then for the stop lease, or for a stop that needs no signal. A second
/// signal, or the end of the signals, ends the wait for the lease.
pub(crate) async fn wait(
    node: &ClusterNode,
    times: StopTimes,
    signals: &mut (impl Stream<Item = ()> + Unpin),
) -> Turn {
    let mut without_signal = pin!(wait_without_signal(node));
    let first_signal = tokio::select! {
        signal = signals.next() => signal,
        turn = &mut without_signal => return turn,
    };
    if first_signal.is_none() {
        return Turn::to_exit(Pause::Skip, None);
    }

    supervisor::extend_stop_timeout(times.pause);
    if times.wait.is_zero() {
        return Turn::to_exit(Pause::Make, None);
    }

    tokio::select! {
        lease = wait_for_lease(node, times) => Turn::to_exit(Pause::Make, lease),
        _ = signals.next() => Turn::to_exit(Pause::Skip, None),
        // Whoever has sent the signal expects the process to end.
        turn = without_signal => Turn::to_exit(turn.pause, turn.lease),
    }
}

/// Waits for an operator's request, or for the restart after users' code was aborted.
async fn wait_without_signal(node: &ClusterNode) -> Turn {
    tokio::select! {
        order = node.control().stop_orders.wait() => Turn {
            after: match order {
                StopOrder::Exit => AfterStop::Exit,
                StopOrder::Restart => AfterStop::RestartOnRequest,
            },
            pause: Pause::Make,
            lease: None,
        },
        // A node in which code was aborted cannot be trusted for long.
        lease = node.control().backstop.restart_due() => Turn {
            after: AfterStop::RestartAfterIncident,
            pause: Pause::Skip,
            lease: Some(lease),
        },
    }
}

/// Returns `None` if the time is up. Says what it waits for, in the log and to the process manager.
async fn wait_for_lease(node: &ClusterNode, times: StopTimes) -> Option<StopLease> {
    let mut logged = String::new();
    let report = |obstacles: &[String]| {
        let reason = obstacles.join("; ");
        supervisor::extend_stop_timeout(times.pause);
        if reason != logged {
            supervisor::report_delayed_stop(&reason);
            tracing::info!(
                "this node does not stop yet: {reason}. Send the signal again to stop the node now"
            );
            logged = reason;
        }
    };

    let acquiring = node.control().stop_leases.acquire(report);
    let lease = timeout(times.wait, acquiring).await.ok();
    if lease.is_none() {
        tracing::warn!(
            stop_wait_ms = times.wait.as_millis(),
            "stopping because stop_wait_ms has passed, although the cluster still needs this node: \
             {logged}"
        );
    }
    lease
}
