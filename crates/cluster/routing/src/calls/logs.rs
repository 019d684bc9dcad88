//! Streams the log lines of procedures on all nodes to a client.
//!
//! The node that serves the client follows every node, itself included, and passes their lines on.
//! An unreachable node is reported once and retried. Buffers are bounded: if the client is slow,
//! messages wait in the connections and then in the nodes, which drop lines and report how many
//! (`calls/log_book.rs` of `cirrus-evaluator`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::last_of;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::FollowLocalLogsResponse;
use cirrus_proto::v1::follow_logs_response::Event;
use cirrus_proto::v1::{
    DroppedLogLines, FollowLogsRequest, FollowLogsResponse, FollowedNode, LogLine,
};
use futures::stream::{BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Calls;

/// Maximum number of events that wait for the client.
const EVENTS_AHEAD: usize = 256;

/// Maximum number of messages from nodes that wait to be turned into events.
const MESSAGES_AHEAD: usize = 16;

/// How long to wait for the kept lines of all nodes. These are the latest log lines, which each
/// node keeps in memory. Once they have arrived, they are sorted by time.
const GATHER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for a node's first message.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How often to retry a node whose stream failed, and to look for new nodes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: RetryPolicy = RetryPolicy::fixed(RETRY_INTERVAL);

/// The stream of messages from one node.
type Messages = BoxStream<'static, Result<FollowLocalLogsResponse, Failure>>;

/// An update from one of the followed nodes.
enum NodeUpdate {
    Backlog(Vec<LogLine>),
    /// All kept lines have been sent; the following ones are new.
    Began,
    Written(FollowLocalLogsResponse),
    Lost(Failure),
}

impl Calls {
    /// Streams the log lines of this node's calls. The kept lines come first; `more_kept` is false
    /// in the last message with kept lines.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if too many clients follow the logs.
    pub fn follow_local_logs(&self, request: &FollowLogsRequest) -> Result<Messages, Failure> {
        Ok(self.evaluators.logs(request)?.map(Ok).boxed())
    }

    /// Streams the log lines of calls on all nodes. Ends when the receiver is dropped or, if the
    /// request does not set `follow`, after all nodes have sent their kept lines.
    pub fn follow_logs(
        self: &Arc<Self>,
        request: FollowLogsRequest,
    ) -> mpsc::Receiver<FollowLogsResponse> {
        let (events, receiver) = mpsc::channel(EVENTS_AHEAD);
        tokio::spawn(fan_in(self.clone(), request, events));
        receiver
    }

    async fn follow_logs_of(
        &self,
        node_id: u64,
        request: &FollowLogsRequest,
    ) -> Result<Messages, Failure> {
        if node_id == self.cluster.node_id() {
            return self.follow_local_logs(request);
        }
        match self.cluster.members().get(&node_id) {
            Some(node) => {
                self.peers
                    .follow_local_logs(node.into(), request.clone())
                    .await
            }
            None => Err(Failure::internal(format!(
                "node {node_id} is no longer in the cluster"
            ))),
        }
    }
}

/// The kept lines received so far. Later events are held back until all nodes have sent their kept
/// lines.
struct BacklogMerge {
    until: Instant,
    missing: BTreeSet<u64>,
    kept: Vec<LogLine>,
    later: Vec<Event>,
}

async fn fan_in(
    calls: Arc<Calls>,
    request: FollowLogsRequest,
    events: mpsc::Sender<FollowLogsResponse>,
) {
    let (sender, mut updates) = mpsc::channel(MESSAGES_AHEAD);
    let mut tasks = JoinSet::new();
    let mut known: BTreeSet<u64> = calls.cluster.members().into_keys().collect();
    let follow = |node_id, request: FollowLogsRequest| {
        follow_node(calls.clone(), node_id, request, sender.clone())
    };
    for &node_id in &known {
        tasks.spawn(follow(node_id, request.clone()));
    }
    let until = Instant::now() + GATHER_TIMEOUT;
    let mut merge = Some(BacklogMerge {
        until,
        missing: known.clone(),
        kept: Vec::new(),
        later: Vec::new(),
    });
    let mut look = tokio::time::interval(RETRY_INTERVAL);
    loop {
        let merge_deadline = merge.as_ref().map_or(until, |merge| merge.until);
        let mut told = Vec::new();
        tokio::select! {
            () = events.closed() => return,
            Some((node_id, update)) = updates.recv() => match &mut merge {
                Some(merge) => merge.take(node_id, update),
                None => push_events(node_id, update, &mut told),
            },
            () = tokio::time::sleep_until(merge_deadline), if merge.is_some() => {
                if let Some(merge) = &mut merge {
                    merge.give_up();
                }
            }
            _ = look.tick(), if request.follow => {
                for node_id in calls.cluster.members().into_keys().filter(|node_id| !known.contains(node_id)) {
                    tasks.spawn(follow(node_id, from_now_on(&request)));
                }
                known.extend(calls.cluster.members().into_keys());
            }
        }
        if let Some(merged) = merge.take_if(|merge| merge.missing.is_empty()) {
            told = merged.into_events(last_of(&request));
            if !request.follow {
                // The stream ends here, so do not report that nodes are being followed.
                told.retain(|event| {
                    !matches!(event, Event::Node(FollowedNode { followed: true, .. }))
                });
                let _ = send(&events, told).await;
                return;
            }
        }
        if send(&events, told).await.is_err() {
            return;
        }
    }
}

async fn send(events: &mpsc::Sender<FollowLogsResponse>, told: Vec<Event>) -> Result<(), ()> {
    for event in told {
        events
            .send(FollowLogsResponse { event: Some(event) })
            .await
            .map_err(|_| ())?;
    }
    Ok(())
}

fn push_events(node_id: u64, update: NodeUpdate, told: &mut Vec<Event>) {
    match update {
        NodeUpdate::Backlog(lines) => told.extend(lines.into_iter().map(Event::Line)),
        NodeUpdate::Began => told.push(Event::Node(FollowedNode {
            node_id,
            followed: true,
            problem: String::new(),
        })),
        NodeUpdate::Written(FollowLocalLogsResponse { lines, dropped, .. }) => {
            told.extend(lines.into_iter().map(Event::Line));
            if dropped > 0 {
                told.push(Event::Dropped(DroppedLogLines {
                    node_id,
                    lines: dropped,
                }));
            }
        }
        NodeUpdate::Lost(failure) => told.push(lost(node_id, failure.to_string())),
    }
}

fn lost(node_id: u64, problem: String) -> Event {
    Event::Node(FollowedNode {
        node_id,
        followed: false,
        problem,
    })
}

impl BacklogMerge {
    fn take(&mut self, node_id: u64, update: NodeUpdate) {
        match update {
            NodeUpdate::Backlog(lines) if self.missing.contains(&node_id) => {
                self.kept.extend(lines)
            }
            NodeUpdate::Began | NodeUpdate::Lost(_) => {
                self.missing.remove(&node_id);
                push_events(node_id, update, &mut self.later);
            }
            NodeUpdate::Backlog(_) | NodeUpdate::Written(_) => {
                push_events(node_id, update, &mut self.later)
            }
        }
    }

    /// Stops waiting for the missing nodes, and reports them as lost.
    fn give_up(&mut self) {
        for node_id in std::mem::take(&mut self.missing) {
            let problem = format!("no answer within {} ms", GATHER_TIMEOUT.as_millis());
            self.later.push(lost(node_id, problem));
        }
    }

    /// Returns the newest kept lines, at most `last` of them, sorted by time, and then the events
    /// that were held back.
    fn into_events(self, last: usize) -> Vec<Event> {
        let mut kept = self.kept;
        // A stable sort preserves the order of each node's lines, and therefore also the order of
        // each call's lines.
        kept.sort_by_key(|line| line.time_ms);
        let skipped = kept.len().saturating_sub(last);
        kept.into_iter()
            .skip(skipped)
            .map(Event::Line)
            .chain(self.later)
            .collect()
    }
}

fn from_now_on(request: &FollowLogsRequest) -> FollowLogsRequest {
    FollowLogsRequest {
        last: Some(0),
        ..request.clone()
    }
}

/// Passes on the lines from one node. If the request sets `follow`, tries again after a failure.
async fn follow_node(
    calls: Arc<Calls>,
    node_id: u64,
    mut request: FollowLogsRequest,
    updates: mpsc::Sender<(u64, NodeUpdate)>,
) {
    let mut is_lost = false;
    let mut retries = RETRY.start();
    loop {
        let mut began = false;
        let failure = match follow_once(&calls, node_id, &request, &updates, &mut began).await {
            Ok(()) => return,
            Err(failure) => failure,
        };
        // Report a loss only once until the node is followed again.
        if (began || !is_lost)
            && updates
                .send((node_id, NodeUpdate::Lost(failure)))
                .await
                .is_err()
        {
            return;
        }
        if !request.follow {
            return;
        }
        is_lost = true;
        request = from_now_on(&request);
        retries.pause().await;
    }
}

/// Follows a node until it has sent everything, or the client is gone.
///
/// # Errors
/// The reason why the node can no longer be followed.
async fn follow_once(
    calls: &Calls,
    node_id: u64,
    request: &FollowLogsRequest,
    updates: &mpsc::Sender<(u64, NodeUpdate)>,
    began: &mut bool,
) -> Result<(), Failure> {
    let silent = |_| Failure::internal(format!("node {node_id} does not answer"));
    let mut messages = tokio::time::timeout(BEGIN_TIMEOUT, calls.follow_logs_of(node_id, request))
        .await
        .map_err(silent)??;
    loop {
        let message = match *began {
            true => messages.next().await,
            false => tokio::time::timeout(BEGIN_TIMEOUT, messages.next())
                .await
                .map_err(silent)?,
        };
        let Some(message) = message else {
            return match request.follow {
                false if *began => Ok(()),
                _ => Err(Failure::internal(format!(
                    "node {node_id} ended the stream"
                ))),
            };
        };
        let message = message?;
        let told = match *began {
            true => vec![NodeUpdate::Written(message)],
            false if message.more_kept => vec![NodeUpdate::Backlog(message.lines)],
            false => vec![NodeUpdate::Backlog(message.lines), NodeUpdate::Began],
        };
        *began |= matches!(told.last(), Some(NodeUpdate::Began));
        for one in told {
            if updates.send((node_id, one)).await.is_err() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(node_id: u64, time_ms: u64, text: &str) -> LogLine {
        LogLine {
            node_id,
            time_ms,
            text: text.to_owned(),
            ..Default::default()
        }
    }

    fn merge(nodes: &[u64]) -> BacklogMerge {
        let missing = nodes.iter().copied().collect();
        BacklogMerge {
            until: Instant::now(),
            missing,
            kept: Vec::new(),
            later: Vec::new(),
        }
    }

    /// Returns the events as text.
    fn told(events: Vec<Event>) -> Vec<String> {
        let text = |event| match event {
            Event::Line(line) => line.text,
            Event::Dropped(dropped) => format!("{} dropped {}", dropped.node_id, dropped.lines),
            Event::Node(FollowedNode {
                node_id,
                followed: true,
                ..
            }) => format!("{node_id} followed"),
            Event::Node(FollowedNode {
                node_id, problem, ..
            }) => format!("{node_id} lost: {problem}"),
        };
        events.into_iter().map(text).collect()
    }

    #[test]
    fn kept_lines_of_all_nodes_come_first_and_by_time() {
        let mut merge = merge(&[1, 2, 3]);
        merge.take(
            1,
            NodeUpdate::Backlog(vec![line(1, 10, "a"), line(1, 30, "c1"), line(1, 30, "c2")]),
        );
        merge.take(1, NodeUpdate::Began);
        merge.take(
            1,
            NodeUpdate::Written(FollowLocalLogsResponse {
                lines: vec![line(1, 50, "new")],
                dropped: 4,
                more_kept: false,
            }),
        );
        merge.take(2, NodeUpdate::Backlog(vec![line(2, 20, "b")]));
        merge.take(2, NodeUpdate::Backlog(vec![line(2, 40, "d")]));
        merge.take(2, NodeUpdate::Began);
        assert_eq!(merge.missing, BTreeSet::from([3]));
        merge.give_up();
        assert!(merge.missing.is_empty());
        let expected = [
            "b",
            "c1",
            "c2",
            "d",
            "1 followed",
            "new",
            "1 dropped 4",
            "2 followed",
            "3 lost: no answer within 2000 ms",
        ];
        assert_eq!(told(merge.into_events(4)), expected);
    }

    #[test]
    fn a_node_that_is_lost_is_not_waited_for() {
        let mut merge = merge(&[1]);
        merge.take(1, NodeUpdate::Lost(Failure::internal("broken")));
        assert!(merge.missing.is_empty());
        // Node 1 returns while its events are still being held back.
        merge.take(1, NodeUpdate::Began);
        let expected = ["1 lost: INTERNAL: broken", "1 followed"];
        assert_eq!(told(merge.into_events(10)), expected);
    }
}
