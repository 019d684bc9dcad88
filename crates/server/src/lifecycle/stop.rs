//! Stops a node in steps, each with a time limit. Each part of the node keeps working until the
//! step that stops it:
//!
//! | step | effect for clients |
//! | --- | --- |
//! | probes answer 503 | load balancers choose other nodes |
//! | leadership is handed over | requests are answered here or forwarded to the new leaders |
//! | GOAWAY on every connection; the port closes | new requests go to other nodes, running ones are answered |
//! | requests that still wait for a leader are refused | `SHUTTING_DOWN`, which guarantees that the request had no effect |
//! | the Raft groups stop, the state is flushed | none, since nobody is connected any more |

use std::pin::Pin;
use std::time::Duration;

use cirrus_gateway::Gateway;
use cirrus_node::ClusterNode;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::readiness::{self, State};

/// Time limit for handing over leadership. If the other voters are healthy, this takes a few
/// milliseconds.
const HAND_OVER_BOUND: Duration = Duration::from_secs(1);
/// How long requests may still wait for a leader after this node has handed over its leadership.
const LEADERLESS_BOUND: Duration = Duration::from_millis(300);
/// How long requests that are still running after [`LEADERLESS_BOUND`], such as long queries or
/// exports, may take.
const DRAIN_BOUND: Duration = Duration::from_secs(10);
/// How often to check whether all requests are done.
const DRAIN_LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// How long connections may take to close after the last request. Without this limit, an endless
/// stream, such as a watch on the health service, would keep the node from stopping.
const CLOSE_BOUND: Duration = Duration::from_millis(250);
/// Time limit for handing over leadership a second time, in case another stopping node has made
/// this node the leader of a shard in the meantime.
const LAST_HAND_OVER_BOUND: Duration = Duration::from_millis(300);
/// Time limit for stopping the Raft groups and flushing their state. Nothing is lost if it is
/// exceeded, since the log still contains all effects.
const FLUSH_BOUND: Duration = Duration::from_secs(10);

/// What follows a node's stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterStop {
    /// The process ends.
    Exit,
    /// The process starts again, since users' code was aborted in it.
    Restart,
}

/// Signals that the node is stopping. All listeners and streams watch these signals.
pub(crate) struct Stop {
    pub(crate) state: watch::Sender<State>,
    pub(crate) streams: watch::Sender<bool>,
    pub(crate) listeners: watch::Sender<bool>,
}

impl Stop {
    pub(crate) fn new() -> Stop {
        Stop {
            state: watch::Sender::new(State::Starting),
            streams: watch::Sender::new(false),
            listeners: watch::Sender::new(false),
        }
    }

    /// Stops the node. `serving` is the gRPC server, which ends with its last connection.
    pub(crate) async fn run(
        &self,
        after: AfterStop,
        node: &ClusterNode,
        gateway: &Gateway,
        mut serving: Pin<&mut impl Future<Output = ()>>,
    ) {
        tracing::info!("stopping: handing leadership over");
        let began = Instant::now();
        let state = match after {
            AfterStop::Exit => State::Stopping,
            AfterStop::Restart => State::Restarting,
        };
        readiness::advance(&self.state, state);
        tokio::select! {
            () = node.hand_over(HAND_OVER_BOUND) => {}
            // The server has not been asked to stop yet, so it only ends if its listener has.
            () = &mut serving => return,
        }

        let handed_over = Instant::now();
        self.streams.send_replace(true);
        self.listeners.send_replace(true);
        drain(node, gateway, serving).await;

        // Another stopping node may have made this one a leader in the meantime.
        let drained = Instant::now();
        node.hand_over(LAST_HAND_OVER_BOUND).await;
        if timeout(FLUSH_BOUND, node.shutdown()).await.is_err() {
            tracing::warn!(
                "the state was not flushed within {} s; the log has it all",
                FLUSH_BOUND.as_secs()
            );
        }

        // Wait for requests over HTTP, whose listener stays open for probes.
        if timeout(CLOSE_BOUND, none_under_way(gateway)).await.is_err() {
            tracing::warn!("late requests were cut off");
        }
        tracing::info!(
            hand_over_ms = (handed_over - began).as_millis(),
            drain_ms = (drained - handed_over).as_millis(),
            flush_ms = drained.elapsed().as_millis(),
            "the groups have stopped"
        );
    }
}

/// Lets the running requests finish. Those that still wait for a leader after a short time are
/// refused, and the others get longer.
async fn drain(node: &ClusterNode, gateway: &Gateway, serving: Pin<&mut impl Future<Output = ()>>) {
    let answered = answer_all(gateway, serving);
    tokio::pin!(answered);
    if timeout(LEADERLESS_BOUND, &mut answered).await.is_ok() {
        return;
    }

    node.turn_away_leaderless().await;
    if timeout(DRAIN_BOUND, answered).await.is_err() {
        tracing::warn!(left = gateway.under_way(), "requests were cut off");
    }
}

/// Waits until every request is answered. After that, the connections have [`CLOSE_BOUND`] to
/// close.
async fn answer_all(gateway: &Gateway, mut serving: Pin<&mut impl Future<Output = ()>>) {
    let answered = none_under_way(gateway);
    tokio::pin!(answered);
    tokio::select! {
        () = &mut serving => answered.await,
        // Connections that are still open then end with the process.
        () = &mut answered => timeout(CLOSE_BOUND, serving).await.unwrap_or(()),
    }
}

async fn none_under_way(gateway: &Gateway) {
    while gateway.under_way() > 0 {
        tokio::time::sleep(DRAIN_LOOK_INTERVAL).await;
    }
}
