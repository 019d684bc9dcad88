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
    /// Some of the lines that the node had kept in memory.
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
        Ok(self.path.evaluators.logs(request)?.map(Ok).boxed())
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

    /// Opens the stream of one node's log lines. The node may be this one.
    async fn follow_logs_of(
        &self,
        node_id: u64,
        request: &FollowLogsRequest,
    ) -> Result<Messages, Failure> {
        if node_id == self.path.cluster.node_id() {
            return self.follow_local_logs(request);
        }
        match self.path.cluster.members().get(&node_id) {
            Some(node) => {
                self.path
                    .peers
                    .follow_local_logs(node.into(), request.clone())
                    .await
            }
            None => Err(Failure::internal(format!(
                "node {node_id} is no longer in the cluster; `cirrus status` lists the current \
                 nodes"
            ))),
        }
    }
}

/// The kept lines received so far. Later events are held back until all nodes have sent their kept
/// lines.
struct BacklogMerge {
    /// The nodes that have not sent all their kept lines yet.
    missing: BTreeSet<u64>,
    backlog: Vec<LogLine>,
    held_back: Vec<Event>,
}

/// Follows every node in a task of its own, and passes their updates on to the client as one stream
/// of events.
async fn fan_in(
    calls: Arc<Calls>,
    request: FollowLogsRequest,
    client: mpsc::Sender<FollowLogsResponse>,
) {
    let (sender, mut updates) = mpsc::channel(MESSAGES_AHEAD);
    let mut tasks = JoinSet::new();
    let mut followed: BTreeSet<u64> = calls.path.cluster.members().into_keys().collect();
    let follow = |node_id, request: FollowLogsRequest| {
        follow_node(calls.clone(), node_id, request, sender.clone())
    };
    for &node_id in &followed {
        tasks.spawn(follow(node_id, request.clone()));
    }

    // The merge is `None` once the kept lines are sent. Updates are then passed on as they come.
    let merge_deadline = Instant::now() + GATHER_TIMEOUT;
    let mut merge = Some(BacklogMerge {
        missing: followed.clone(),
        backlog: Vec::new(),
        held_back: Vec::new(),
    });
    let mut new_node_checks = tokio::time::interval(RETRY_INTERVAL);

    loop {
        let mut events = Vec::new();
        tokio::select! {
            () = client.closed() => return,
            Some((node_id, update)) = updates.recv() => match &mut merge {
                Some(merge) => merge.add(node_id, update),
                None => push_events(node_id, update, &mut events),
            },
            () = tokio::time::sleep_until(merge_deadline), if merge.is_some() => {
                if let Some(merge) = &mut merge {
                    merge.give_up();
                }
            }
            _ = new_node_checks.tick(), if request.follow => {
                for node_id in calls.path.cluster.members().into_keys() {
                    if !followed.contains(&node_id) {
                        followed.insert(node_id);
                        tasks.spawn(follow(node_id, from_now_on(&request)));
                    }
                }
            }
        }

        if let Some(complete) = merge.take_if(|merge| merge.missing.is_empty()) {
            events = complete.into_events(last_of(&request));
            if !request.follow {
                // The stream ends here, so do not report that nodes are being followed. Nor does it
                // matter whether the client is still there.
                events.retain(|event| {
                    !matches!(event, Event::Node(FollowedNode { followed: true, .. }))
                });
                let _ = send_all(&client, events).await;
                return;
            }
        }
        if send_all(&client, events).await.is_err() {
            return;
        }
    }
}

/// Sends events to the client. Fails if it has closed the stream.
async fn send_all(client: &mpsc::Sender<FollowLogsResponse>, events: Vec<Event>) -> Result<(), ()> {
    for event in events {
        let response = FollowLogsResponse { event: Some(event) };
        client.send(response).await.map_err(|_| ())?;
    }
    Ok(())
}

/// Turns a node's update into events for the client, and appends them to `events`.
fn push_events(node_id: u64, update: NodeUpdate, events: &mut Vec<Event>) {
    match update {
        NodeUpdate::Backlog(lines) => events.extend(lines.into_iter().map(Event::Line)),
        NodeUpdate::Began => events.push(Event::Node(FollowedNode {
            node_id,
            followed: true,
            problem: String::new(),
        })),
        NodeUpdate::Written(FollowLocalLogsResponse { lines, dropped, .. }) => {
            events.extend(lines.into_iter().map(Event::Line));
            if dropped > 0 {
                events.push(Event::Dropped(DroppedLogLines {
                    node_id,
                    lines: dropped,
                }));
            }
        }
        NodeUpdate::Lost(failure) => events.push(lost(node_id, failure.message)),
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
    /// Adds a node's kept lines to the backlog, and holds back any other update.
    fn add(&mut self, node_id: u64, update: NodeUpdate) {
        match update {
            NodeUpdate::Backlog(lines) if self.missing.contains(&node_id) => {
                self.backlog.extend(lines)
            }
            // No more kept lines will come from this node.
            NodeUpdate::Began | NodeUpdate::Lost(_) => {
                self.missing.remove(&node_id);
                push_events(node_id, update, &mut self.held_back);
            }
            NodeUpdate::Backlog(_) | NodeUpdate::Written(_) => {
                push_events(node_id, update, &mut self.held_back)
            }
        }
    }

    /// Stops waiting for the missing nodes, and reports them as lost.
    fn give_up(&mut self) {
        for node_id in std::mem::take(&mut self.missing) {
            let problem = format!("no answer within {} ms", GATHER_TIMEOUT.as_millis());
            self.held_back.push(lost(node_id, problem));
        }
    }

    /// Returns the newest kept lines, at most `lines_max` of them, sorted by time, and then the
    /// events that were held back.
    fn into_events(self, lines_max: usize) -> Vec<Event> {
        let mut lines = self.backlog;
        // A stable sort preserves the order of each node's lines, and therefore also the order of
        // each call's lines.
        lines.sort_by_key(|line| line.time_ms);

        let excess = lines.len().saturating_sub(lines_max);
        let newest = lines.into_iter().skip(excess);
        newest.map(Event::Line).chain(self.held_back).collect()
    }
}

/// Returns the same request, but for none of the kept lines.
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
    let mut is_first_attempt = true;
    let mut retries = RETRY.start();
    loop {
        let mut has_begun = false;
        let outcome = follow_once(&calls, node_id, &request, &updates, &mut has_begun).await;
        let Err(failure) = outcome else {
            return;
        };

        // Report a loss only once until the node is followed again.
        if is_first_attempt || has_begun {
            let sent = updates.send((node_id, NodeUpdate::Lost(failure))).await;
            if sent.is_err() {
                return;
            }
        }
        if !request.follow {
            return;
        }

        // The client may already have the kept lines, and must not get them twice.
        request = from_now_on(&request);
        is_first_attempt = false;
        retries.pause().await;
    }
}

/// Follows a node until it has sent everything, or the client has closed the stream. Sets
/// `has_begun` once the node has sent all its kept lines.
///
/// # Errors
/// The reason why the node can no longer be followed.
async fn follow_once(
    calls: &Calls,
    node_id: u64,
    request: &FollowLogsRequest,
    updates: &mpsc::Sender<(u64, NodeUpdate)>,
    has_begun: &mut bool,
) -> Result<(), Failure> {
    let silent = |_| {
        Failure::internal(format!(
            "node {node_id} does not answer, so its procedure logs are missing; check `cirrus \
             status`"
        ))
    };
    let ended = || {
        Failure::internal(format!(
            "node {node_id} ended the stream, so its procedure logs are missing; check `cirrus \
             status`"
        ))
    };

    let opening = tokio::time::timeout(BEGIN_TIMEOUT, calls.follow_logs_of(node_id, request));
    // The outer error is the timeout, the inner one a failure to open the stream.
    let mut messages = opening.await.map_err(silent)??;

    // The kept lines come first. The node has them at hand, so each message has a time limit.
    while !*has_begun {
        let next = tokio::time::timeout(BEGIN_TIMEOUT, messages.next()).await;
        let Some(message) = next.map_err(silent)? else {
            return Err(ended());
        };
        let message = message?;

        *has_begun = !message.more_kept;
        let update = NodeUpdate::Backlog(message.lines);
        if updates.send((node_id, update)).await.is_err() {
            return Ok(());
        }
    }
    if updates.send((node_id, NodeUpdate::Began)).await.is_err() {
        return Ok(());
    }

    // New lines may take any time.
    while let Some(message) = messages.next().await {
        let update = NodeUpdate::Written(message?);
        if updates.send((node_id, update)).await.is_err() {
            return Ok(());
        }
    }
    if request.follow { Err(ended()) } else { Ok(()) }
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
            missing,
            backlog: Vec::new(),
            held_back: Vec::new(),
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
        merge.add(
            1,
            NodeUpdate::Backlog(vec![line(1, 10, "a"), line(1, 30, "c1"), line(1, 30, "c2")]),
        );
        merge.add(1, NodeUpdate::Began);
        merge.add(
            1,
            NodeUpdate::Written(FollowLocalLogsResponse {
                lines: vec![line(1, 50, "new")],
                dropped: 4,
                more_kept: false,
            }),
        );
        merge.add(2, NodeUpdate::Backlog(vec![line(2, 20, "b")]));
        merge.add(2, NodeUpdate::Backlog(vec![line(2, 40, "d")]));
        merge.add(2, NodeUpdate::Began);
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
        merge.add(1, NodeUpdate::Lost(Failure::internal("broken")));
        assert!(merge.missing.is_empty());
        // Node 1 returns while its events are still being held back.
        merge.add(1, NodeUpdate::Began);
        let expected = ["1 lost: broken", "1 followed"];
        assert_eq!(told(merge.into_events(10)), expected);
    }
}
