//! `cirrus audit follow`: merges the decisions of all nodes. Each node keeps only its own.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::v1::{AuditEvent, FollowAuditRequest, NodeStatus};
use cirrus_client::{Advice, Client};
use cirrus_platform::retry::RetryPolicy;
use serde_json::json;
use tokio::sync::mpsc;

use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::moments::now_ms;
use crate::output::{self, on_one_line, time_with_ms};

const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_secs(1));
/// Kept events are sorted by time. Above this many, they are printed in several sorted parts.
const SORTED_MAX: usize = 500_000;

/// A node's id and its events. Without events, the node has sent all kept ones.
type Batch = (u64, Vec<AuditEvent>);

pub(super) async fn follow(
    global: &Global,
    denied_only: bool,
    since: Option<u64>,
    until_now: bool,
) -> Outcome {
    let client = global.client().await?;
    let nodes = client.admin().status().await?.nodes;
    let (batches, mut received) = mpsc::channel::<Batch>(16);
    let request = FollowAuditRequest {
        since_ms: since.map_or(0, |since| since.max(1)),
        denied_only,
        until_now,
    };
    let is_complete = RefCell::new(true);
    let following: Vec<_> = nodes
        .iter()
        .map(|node| follow_node(&client, node, request, batches.clone(), &is_complete))
        .collect();
    drop(batches);
    let printing = async {
        let mut behind: BTreeSet<u64> = nodes.iter().map(|node| node.node_id).collect();
        let mut events: Vec<AuditEvent> = Vec::new();
        while let Some((node_id, more)) = received.recv().await {
            if more.is_empty() {
                behind.remove(&node_id);
            }
            events.extend(more);
            if behind.is_empty() || events.len() > SORTED_MAX {
                events.sort_by_key(|event| event.at_ms);
                events
                    .drain(..)
                    .try_for_each(|event| print(&event, global.output))?;
            }
        }
        Ok::<_, CommandError>(())
    };
    futures::try_join!(futures::future::try_join_all(following), printing)?;
    Ok(if is_complete.into_inner() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Follows one node, and goes on with its kept events after an interruption.
async fn follow_node(
    client: &Client,
    node: &NodeStatus,
    mut request: FollowAuditRequest,
    batches: mpsc::Sender<Batch>,
    is_complete: &RefCell<bool>,
) -> Result<(), CommandError> {
    let mut next_ms = if request.since_ms == 0 {
        now_ms()
    } else {
        request.since_ms
    };
    let mut is_reported = false;
    let mut retries = RETRY.start();
    loop {
        let pass_on = async |events: Vec<AuditEvent>| {
            next_ms = events
                .iter()
                .fold(next_ms, |next_ms, event| next_ms.max(event.at_ms + 1));
            is_reported = false;
            // This fails only if printing has failed, which ends the command.
            drop(batches.send((node.node_id, events)).await);
        };
        let ended = client
            .admin()
            .follow_audit(&node.address, request, pass_on)
            .await;
        drop(batches.send((node.node_id, Vec::new())).await);
        match ended {
            Err(error)
                if error
                    .failure
                    .as_ref()
                    .is_some_and(|failure| failure.advice() == Advice::FixRequest) =>
            {
                return Err(error.into());
            }
            Err(error) if !std::mem::replace(&mut is_reported, true) => {
                output::explain(format!(
                    "The decisions of node {} are missing: {}",
                    node.node_id, error.message
                ));
                is_complete.replace(false);
            }
            _ => {}
        }
        if request.until_now {
            return Ok(());
        }
        request.since_ms = next_ms;
        retries.pause().await;
    }
}

fn print(event: &AuditEvent, format: Format) -> io::Result<()> {
    let AuditEvent {
        at_ms,
        node_id,
        caller,
        user,
        token_id,
        parent_token_ids,
        ..
    } = event;
    let AuditEvent {
        action,
        resource,
        allowed,
        rule,
        dropped,
        ..
    } = event;
    let verdict = if *allowed { "allowed" } else { "denied " };
    let user = (!user.is_empty()).then(|| user.escape_ascii().to_string());
    let token = (*token_id != 0).then(|| format!("{token_id:016x}"));
    let parents: Vec<String> = parent_token_ids
        .iter()
        .map(|id| format!("{id:016x}"))
        .collect();
    if format == Format::Json {
        return output::json(&json!({
            "at_ms": at_ms, "node_id": node_id, "caller": caller, "user": user, "token_id": token, "parent_token_ids": parents,
            "action": action, "resource": resource, "allowed": allowed, "rule": rule, "dropped": dropped,
        }));
    }
    let user = user.map(|user| format!(" for {user}")).unwrap_or_default();
    let chain: String = parents
        .iter()
        .rev()
        .map(|id| format!(" from {id}"))
        .collect();
    let token = token
        .map(|id| format!(" [token {id}{chain}]"))
        .unwrap_or_default();
    let what = match dropped {
        0 => format!("{caller}{user}{token}  {action} {resource}  ({rule})"),
        _ => format!("{caller}{user}{token}  {dropped} more, which came too fast to be recorded"),
    };
    output::line(format!(
        "{}  node {node_id}  {verdict}  {}",
        time_with_ms(*at_ms),
        on_one_line(&what)
    ))
}
