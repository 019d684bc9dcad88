//! Serves `cirrus top`: has all nodes count for a while, and kills what they have listed.
//!
//! `KillCall` kills the same activities, but accepts only the id of a call, since it needs the
//! right `upload` instead of `cluster`.

mod id;
mod merge;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::{short_name, visible_user};
use cirrus_evaluator::CallId;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ExecuteRequest, NodeActivity, NodeTop, execute_request};
use cirrus_proto::v1::{
    Activity, ActivityKind, KillActivityRequest, KillActivityResponse, KillCallRequest,
    KillCallResponse, RunningCall, TopNode, TopRequest, TopResponse,
};
use cirrus_replication::Recipient;
use futures::future::{BoxFuture, join_all};
use tokio::time::Instant;

use self::id::{ActivityId, LocalId};
use crate::RequestPath;
use crate::peers::ANY_SHARD;
use crate::router::MAY_FORWARD;

const WINDOW_MS_MAX: u32 = 20_000;
const LIMIT_DEFAULT: usize = 10;
const LIMIT_MAX: u32 = 100;
/// A request needs this much time after its window.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(1);
/// How long after the window a node may answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a shard's executor may take to list its waiters.
const SHARD_TIMEOUT: Duration = Duration::from_secs(1);
/// A node reports only this many of its oldest activities, and as many lock waits.
const REPORTED_MAX: usize = 1000;

/// Serves `Cluster.Top`, `Cluster.KillActivity` and `Procedures.KillCall`.
pub struct Top {
    path: RequestPath,
}

impl Top {
    /// Creates the service, which keeps nothing between requests.
    pub fn new(path: &RequestPath) -> Arc<Self> {
        Arc::new(Top { path: path.clone() })
    }

    /// Watches all nodes at once. The response names those that give no answer.
    ///
    /// # Errors
    /// INVALID_FIELD; NOT_READY outside a cluster.
    pub fn watch_cluster(
        &self,
        request: TopRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<TopResponse, Failure>> {
        Box::pin(async move {
            check_limits(request)?;
            let node_deadline = deadline_for_nodes(request, deadline)?;

            let question = execute_request::Kind::Top(request);
            let watching = self.watch_node(request, node_deadline);
            let answers = self
                .path
                .ask_members(&question, watching, node_deadline)
                .await;
            let reports = Vec::from_iter(answers.responses.into_values());

            let limit = match request.limit {
                0 => LIMIT_DEFAULT,
                limit => limit as usize,
            };
            let mut response = merge::reports(reports, limit);
            let map = self.path.router.shard_map()?;
            merge::name_shards(&mut response, &map);
            response.window_ms = request.window_ms;
            for (node_id, failure) in answers.failures {
                let gap = format!("node {node_id} is left out: {}", failure.message);
                response.gaps.push(gap);
            }
            Ok(response)
        })
    }

    /// Counts on this node for the request's window, and then lists what runs and waits here.
    ///
    /// # Errors
    /// INVALID_FIELD, TOO_MANY_REQUESTS; NOT_READY outside a cluster.
    pub fn watch_node(
        &self,
        request: TopRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<NodeTop, Failure>> {
        Box::pin(async move {
            check_limits(request)?;
            let window = self.path.evaluators.monitor().open_window()?;
            let syncs = self.path.replication.watch_syncs();
            if request.window_ms > 0 {
                tokio::time::sleep(Duration::from_millis(request.window_ms.into())).await;
            }
            let tally = window.close();

            let disk = self.path.replication.disk();
            // The latency from before a failure would make the disk look healthy.
            let sync_latency = if disk.has_failed {
                Duration::ZERO
            } else {
                disk.sync_latency
            };
            let node = TopNode {
                node_id: self.path.cluster.node_id(),
                requests: tally.requests,
                sync_latency_us: sync_latency.as_micros() as u64,
                disk_wait_ms: disk.wait.as_millis() as u64,
                disk_failed: disk.has_failed,
                longest_sync_us: syncs.longest().as_micros() as u64,
            };
            let counts = TopResponse {
                nodes: vec![node],
                ..tally.into_response(usize::MAX)
            };

            let mut report = NodeTop {
                counts: Some(counts),
                ..NodeTop::default()
            };
            self.add_activities(&mut report)?;
            self.add_lock_waits(&mut report, deadline).await;
            Ok(report)
        })
    }

    fn add_activities(&self, report: &mut NodeTop) -> Result<(), Failure> {
        let monitor = self.path.evaluators.monitor();
        let map = self.path.router.shard_map()?;
        let calls = self.path.evaluators.running(&map);
        let omitted = monitor.activity_count().saturating_sub(REPORTED_MAX);

        report.activities = monitor.activities(REPORTED_MAX);
        report.activities.extend(calls.into_iter().map(activity_of));
        let counts = report.counts.get_or_insert_default();
        counts.activity_count = (report.activities.len() + omitted) as u64;
        Ok(())
    }

    async fn add_lock_waits(&self, report: &mut NodeTop, deadline: Instant) {
        let node_id = self.path.cluster.node_id();
        let now = Instant::now();
        let shard_deadline = now + SHARD_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);

        let shards = self.path.replication.led_shards();
        let mut questions = Vec::new();
        for shard in shards.values() {
            questions.push(shard.lock_waits(shard_deadline));
        }
        let answers = join_all(questions).await;

        let counts = report.counts.get_or_insert_default();
        let waits = &mut report.lock_waits;
        for (shard_id, answer) in shards.keys().zip(answers) {
            match answer {
                Some(of_shard) => waits.extend(of_shard),
                None => counts.gaps.push(format!(
                    "shard {shard_id} on node {node_id} is too busy to list who waits for locks"
                )),
            }
        }

        counts.lock_wait_count = waits.len() as u64;
        waits.sort_by_key(|entry| Reverse(entry.wait.as_ref().map(|wait| wait.waited_us)));
        waits.truncate(REPORTED_MAX);
        for wait in waits.iter_mut().filter_map(|entry| entry.wait.as_mut()) {
            wait.id = format!("{node_id}-{}", wait.id);
            wait.node_id = node_id;
        }
    }

    /// Kills an activity or a waiter, on this node or, if `may_forward` is set, on another one.
    ///
    /// # Errors
    /// INVALID_FIELD if the id is malformed, or names a node outside the cluster. Also the errors
    /// of the request to the other node, and KILL_UNCERTAIN.
    pub fn kill(
        &self,
        request: KillActivityRequest,
        deadline: Instant,
        may_forward: bool,
    ) -> BoxFuture<'_, Result<KillActivityResponse, Failure>> {
        self.kill_named("id", request, deadline, may_forward)
    }

    /// Like [`Self::kill`], with the same errors, but refuses any id that is not a call's. The
    /// right to kill calls does not extend to other work.
    pub async fn kill_call(
        &self,
        request: KillCallRequest,
        deadline: Instant,
    ) -> Result<KillCallResponse, Failure> {
        CallId::parse(&request.call_id)?;

        let request = KillActivityRequest {
            id: request.call_id,
        };
        let killing = self.kill_named("call_id", request, deadline, MAY_FORWARD);
        Ok(KillCallResponse {
            killed: killing.await?.killed,
        })
    }

    /// `field` is the name of the id in the client's request.
    fn kill_named(
        &self,
        field: &'static str,
        request: KillActivityRequest,
        deadline: Instant,
        may_forward: bool,
    ) -> BoxFuture<'_, Result<KillActivityResponse, Failure>> {
        Box::pin(async move {
            let ActivityId { node_id, local } = ActivityId::parse(&request.id)?;
            if node_id == self.path.cluster.node_id() {
                let killed = self.kill_here(local, deadline).await?;
                return Ok(KillActivityResponse { killed });
            }

            let members = self.path.cluster.members();
            let node = match members.get(&node_id) {
                Some(node) if may_forward => node,
                _ => {
                    let problem =
                        format!("there is no node {node_id}; `cirrus status` lists the nodes");
                    return Err(Failure::invalid_field(field, problem));
                }
            };

            let recipient = Recipient::from(node);
            let kill = ExecuteRequest {
                shard_id: ANY_SHARD,
                kind: Some(execute_request::Kind::KillActivity(request)),
            };
            let answer = self.path.peers.execute(&recipient, kill, deadline).await?;
            answer.kind.try_into()
        })
    }

    async fn kill_here(&self, id: LocalId, deadline: Instant) -> Result<bool, Failure> {
        let killed = match id {
            LocalId::Call(call_id) => self
                .path
                .evaluators
                .kill(&call_id, &*self.path.router.shard_map()?),
            LocalId::Registered(number) => self.path.evaluators.monitor().kill(number),
            LocalId::Waiter { shard_id, number } => match self.path.replication.shard(shard_id) {
                Some(shard) => shard.kill_waiter(number, deadline).await?,
                None => None,
            },
        };
        self.path.router.confirm_kill(killed, deadline).await
    }
}

fn check_limits(request: TopRequest) -> Result<(), Failure> {
    check_at_most("window_ms", request.window_ms, WINDOW_MS_MAX)?;
    check_at_most("limit", request.limit, LIMIT_MAX)
}

fn check_at_most(field: &str, actual: u32, limit: u32) -> Result<(), Failure> {
    if actual <= limit {
        return Ok(());
    }
    let problem = format!("{actual} is above the limit of {limit}");
    Err(Failure::invalid_field(field, problem))
}

/// A node that does not answer must not use up the request's whole deadline.
fn deadline_for_nodes(request: TopRequest, deadline: Instant) -> Result<Instant, Failure> {
    let now = Instant::now();
    let window_end = now + Duration::from_millis(request.window_ms.into());
    let answer_time = deadline.saturating_duration_since(window_end);
    if request.window_ms > 0 && answer_time < ANSWER_TIME_MIN {
        let problem = format!(
            "{} ms must be at least {} ms less than the request's timeout, which is {} ms; shorten \
             the window, or raise the timeout",
            request.window_ms,
            ANSWER_TIME_MIN.as_millis(),
            deadline.saturating_duration_since(now).as_millis()
        );
        return Err(Failure::invalid_field("window_ms", problem));
    }
    Ok(window_end + NODE_TIMEOUT.min(answer_time / 2))
}

fn activity_of(call: RunningCall) -> NodeActivity {
    let activity = Activity {
        id: call.call_id,
        kind: ActivityKind::Call.into(),
        node_id: call.node_id,
        shard_id: call.shard_id,
        user: short_name(visible_user(&call.key).unwrap_or_default()),
        account: call.account,
        description: call.procedure,
        age_us: call.running_us,
        ..Activity::default()
    };
    NodeActivity {
        activity: Some(activity),
        lock_id: None,
    }
}
