//! Stops a node in steps, each with a time limit. Each part of the node keeps working until the
//! step that stops it:
//!
//! | step | effect for clients |
//! | --- | --- |
//! | probes answer 503, and the node pauses | load balancers choose other nodes, and clients are asked to move |
//! | leadership is handed over | requests are answered here or forwarded to the new leaders |
//! | open SQL transactions finish | no new one begins here |
//! | large Redis replies are fetched | none |
//! | the ports close, and streams end | new requests go to other nodes, and all others are answered |
//! | requests that still wait for a leader are refused | `SHUTTING_DOWN`, which guarantees that the request had no effect |
//! | the Raft groups stop, the state is flushed | none, since nobody is connected any more |
//!
//! The time limits must add up to less than 60 s, which docs/operations/deploy.md and the packages
//! allow for a stop.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::Gateway;
use cirrus_gateway::drain::{Drain, Phase};
use cirrus_replication::EXTENDED_HAND_OVER_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::delivery::{Delivery, Verdict};
use super::readiness::{self, State};
use super::turn::{StopTimes, Turn};
use crate::config::ServerConfig;
use crate::node::{ClusterNode, Services};

/// Time limit for handing over leadership. If the other voters are healthy, this takes a few
/// milliseconds. Open SQL transactions and slow elections extend this limit, and that of the second
/// hand-over.
const HAND_OVER_BOUND: Duration = Duration::from_secs(1);
/// How long a client may take to finish a transaction or a pipeline that it has begun.
pub(crate) const FINISH_BOUND: Duration = Duration::from_secs(2);
/// How long large Redis replies may keep the ports open, from the beginning of the hand-over. That
/// and the SQL transactions may take as long together, so this adds nothing to the stop's limit.
pub(crate) const LARGE_REPLIES_BOUND: Duration =
    EXTENDED_HAND_OVER_MAX.saturating_add(FINISH_BOUND);
/// How long requests may still wait for a leader after the ports have closed.
const LEADERLESS_BOUND: Duration = Duration::from_millis(300);
/// Time limit for stopping the groups that have no quorum, which waits for the disk. It runs within
/// the time limit for delivering answers.
const STRANDED_BOUND: Duration = Duration::from_secs(5);
/// How often to check whether a step is done.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// Time limit for handing over leadership a second time, in case another stopping node has made
/// this node the leader of a shard in the meantime.
const LAST_HAND_OVER_BOUND: Duration = Duration::from_millis(300);
/// Time limit for stopping the Raft groups and flushing their state. Nothing is lost if it is
/// exceeded, since the log still contains all effects.
const FLUSH_BOUND: Duration = Duration::from_secs(10);
/// How long requests that have outlasted the Raft groups get to report their failure.
const LAST_REQUESTS_BOUND: Duration = Duration::from_millis(250);

/// What follows a node's stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterStop {
    /// The process ends.
    Exit,
    /// The process starts again, since users' code was aborted in it.
    RestartAfterIncident,
    /// The process runs the installed program, since an operator has asked for that.
    RestartOnRequest,
}

/// Whether a stop begins with the pause for load balancers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pause {
    Make,
    Skip,
}

/// Signals that the node is stopping. All probes, streams and ports watch these signals.
pub(crate) struct Stop {
    pub(crate) state: watch::Sender<State>,
    pub(crate) streams: watch::Sender<bool>,
    pub(crate) drain: Drain,
    pub(crate) times: StopTimes,
}

impl Stop {
    pub(crate) fn new(config: &ServerConfig) -> Stop {
        Stop {
            state: watch::Sender::new(State::Starting),
            streams: watch::Sender::new(false),
            drain: Drain::default(),
            times: StopTimes {
                wait: Duration::from_millis(config.stop_wait_ms),
                pause: Duration::from_millis(config.stop_pause_ms),
            },
        }
    }

    /// Stops the node. `hurry` ends the pause for load balancers.
    pub(crate) async fn run(
        &self,
        turn: Turn,
        node: &Arc<ClusterNode>,
        services: &dyn Services,
        gateway: &Gateway,
        hurry: impl Future<Output = ()>,
    ) {
        let state = match turn.after {
            AfterStop::Exit => State::Stopping,
            AfterStop::RestartAfterIncident => State::Restarting,
            AfterStop::RestartOnRequest => State::RestartingOnRequest,
        };
        readiness::advance(&self.state, state);
        node.control().status.note_stopping();
        drop(turn.lease);

        // The clients of a lone node have nowhere to go.
        let has_peers = node.cluster().members().len() > 1;
        if turn.pause == Pause::Make && has_peers && !self.times.pause.is_zero() {
            tokio::select! {
                () = self.pause_for_load_balancers() => {}
                () = hurry => {}
            }
        }

        tracing::info!("stopping: handing leadership over");
        let began = Instant::now();
        node.hand_over(HAND_OVER_BOUND).await;

        let handed_over = Instant::now();
        services.finish(began, has_peers).await;
        self.close_connections(node, gateway).await;

        // Another stopping node may have made this one a leader in the meantime.
        let drained = Instant::now();
        node.hand_over(LAST_HAND_OVER_BOUND).await;
        stop_groups_and_flush(node.clone()).await;

        if !wait_until(LAST_REQUESTS_BOUND, || gateway.under_way() == 0).await {
            tracing::warn!("the shutdown cut off requests that were still running");
        }
        tracing::info!(
            hand_over_ms = (handed_over - began).as_millis(),
            drain_ms = (drained - handed_over).as_millis(),
            flush_ms = drained.elapsed().as_millis(),
            "the groups have stopped"
        );
    }

    async fn pause_for_load_balancers(&self) {
        tracing::info!(
            pause_ms = self.times.pause.as_millis(),
            "stopping: waiting for load balancers; another signal skips this"
        );
        self.drain.advance(Phase::Unready);
        sleep(self.times.pause / 2).await;

        // An HTTP/2 client connects again at once, and then stays. If it were asked earlier, its
        // load balancer might send it back here.
        self.drain.advance(Phase::MovingClients);
        sleep(self.times.pause / 2).await;
    }

    /// Closes the ports, ends the streams, and waits until the clients have their answers.
    async fn close_connections(&self, node: &Arc<ClusterNode>, gateway: &Gateway) {
        self.drain.close_ports().await;
        self.streams.send_replace(true);

        let mut delivered = pin!(self.deliver_answers(gateway));
        if timeout(LEADERLESS_BOUND, &mut delivered).await.is_err() {
            turn_away_leaderless(node.clone()).await;

            let rest = FINISH_BOUND - LEADERLESS_BOUND;
            if timeout(rest, &mut delivered).await.is_err() {
                self.drain.advance(Phase::Overdue);
                delivered.await;
            }
        }
        self.drain.advance(Phase::Stopped);
    }

    async fn deliver_answers(&self, gateway: &Gateway) {
        let mut delivery = Delivery::new(Instant::now());
        loop {
            let activity = self.drain.activity();
            let requests = gateway.under_way();
            match delivery.observe(requests, activity, Instant::now()) {
                Verdict::Wait => sleep(LOOK_INTERVAL).await,
                Verdict::Done => return,
                Verdict::GiveUp => {
                    tracing::warn!(
                        requests,
                        connections = activity.connections,
                        "the shutdown cut off requests or their responses"
                    );
                    return;
                }
            }
        }
    }
}

/// Refuses the requests that wait for a leader. A group that is slow to stop for this goes on
/// stopping in the background, since a cancelled stop would leave it half stopped.
async fn turn_away_leaderless(node: Arc<ClusterNode>) {
    let turning_away = tokio::spawn(async move { node.turn_away_leaderless().await });
    if !matches!(timeout(STRANDED_BOUND, turning_away).await, Ok(Ok(()))) {
        tracing::warn!(
            "shards without a quorum did not stop in time; the shutdown continues, and no \
             acknowledged write is lost"
        );
    }
}

/// Stops the Raft groups and flushes their states, or gives up waiting for that.
async fn stop_groups_and_flush(node: Arc<ClusterNode>) {
    // This task is never cancelled. That would close the states on a thread of the runtime, which
    // would then wait for the very disk that has made it late.
    let shutdown = tokio::spawn(async move { node.shutdown().await });
    match timeout(FLUSH_BOUND, shutdown).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(
                %error,
                "the data was not flushed at shutdown; the next start recovers the data from the \
                 Raft log"
            )
        }
        Err(_elapsed) => tracing::warn!(
            "the data was not flushed within {} s; the next start recovers the data from the Raft \
             log",
            FLUSH_BOUND.as_secs()
        ),
    }
}

/// Waits until a condition holds, and returns whether it did within `bound`.
pub(crate) async fn wait_until(bound: Duration, holds: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + bound;
    while !holds() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(LOOK_INTERVAL).await;
    }
    true
}
