//! Prints the log lines and the failed calls of procedures while `cirrus dev` runs, in the formats
//! of `cirrus logs` and `cirrus proc errors`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use cirrus_client::admin::LogEvent;
use cirrus_client::v1::{CallErrorGroup, FollowLogsRequest, LogLine};
use cirrus_client::{Client, ClientConfig, ClientError, Reason};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::counted;
use futures::StreamExt as _;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::Context;
use crate::arguments::Format;
use crate::commands::procedures::{errors, logs};

/// Limits what a busy cluster prints. Further lines and causes are only counted.
const LINES_PER_SECOND_MAX: u32 = 100;
const CAUSES_PER_POLL_MAX: usize = 5;
/// How often to ask for failed calls. The nodes have no stream of them.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RECONNECT: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(500));

/// Outlasts the loss of any nodes. Only returns if the cluster refuses the credentials, as it does
/// once a cluster without `--secure` has got its first account.
pub(super) async fn run(context: Context) {
    let mut feed = CallFeed::default();

    // Calls may have run before the first stream opens. Later streams must not repeat lines.
    let mut earlier_lines = LINES_PER_SECOND_MAX;
    let mut retries = RECONNECT.start();
    loop {
        let Err(error) = feed.follow(&context, earlier_lines).await;
        earlier_lines = 0;

        if let Some(Reason::Unauthenticated | Reason::PermissionDenied) = error.reason() {
            context.terminal.report(format!(
                "warning: logs and failed calls are no longer shown: {error}; use `cirrus logs` \
                 and `cirrus proc errors` with your credentials"
            ));
            return;
        }
        if !feed.has_warned {
            feed.has_warned = true;
            context.terminal.report(format!(
                "warning: logs and failed calls are not shown until the cluster responds again: \
                 {error}"
            ));
        }
        retries.pause().await;
    }
}

/// What outlasts a connection.
#[derive(Default)]
struct CallFeed {
    seen: SeenFailures,
    /// Whether the present outage has been reported.
    has_warned: bool,
}

impl CallFeed {
    /// Connects, and prints until a request fails.
    async fn follow(
        &mut self,
        context: &Context,
        earlier_lines: u32,
    ) -> Result<Infallible, ClientError> {
        let config =
            ClientConfig::new(&context.endpoints).with_credentials(&context.credentials)?;
        let client = Client::connect(config).await?;

        tokio::select! {
            Err(error) = follow_logs(&client, context, earlier_lines) => Err(error),
            ended = self.poll_failures(&client, context) => ended,
        }
    }

    async fn poll_failures(
        &mut self,
        client: &Client,
        context: &Context,
    ) -> Result<Infallible, ClientError> {
        loop {
            let answer = client.admin().list_call_errors("").await?;
            self.has_warned = false;

            let groups = self.seen.keep_new(answer.groups);
            print_failures(context, &groups);
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Prints log lines until their stream fails.
async fn follow_logs(
    client: &Client,
    context: &Context,
    earlier_lines: u32,
) -> Result<(), ClientError> {
    let request = FollowLogsRequest {
        follow: true,
        last: Some(earlier_lines),
        ..FollowLogsRequest::default()
    };
    let mut events = client.admin().follow_logs(request);

    let mut seconds = interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut printed: u32 = 0;
    let mut omitted: u64 = 0;
    loop {
        tokio::select! {
            _ = seconds.tick() => {
                print_omitted(context, omitted, "more log line", "cirrus logs");
                printed = 0;
                omitted = 0;
            }
            event = events.next() => match event.transpose()? {
                Some(LogEvent::Line(line)) if printed < LINES_PER_SECOND_MAX => {
                    print_line(context, line);
                    printed += 1;
                }
                Some(LogEvent::Line(_)) => omitted += 1,
                Some(LogEvent::Dropped(dropped)) => omitted += dropped.lines,
                // `cirrus dev` already reports each node that ends or starts.
                Some(LogEvent::Node(_) | LogEvent::Interrupted(_)) => {}
                None => return Ok(()),
            },
        }
    }
}

fn print_line(context: &Context, line: LogLine) {
    let text = match context.format {
        Format::Table => logs::text(&line),
        Format::Json => json!({ "log": logs::object(&LogEvent::Line(line)) }).to_string(),
    };
    context.terminal.report(text);
}

fn print_failures(context: &Context, groups: &[CallErrorGroup]) {
    for group in groups.iter().take(CAUSES_PER_POLL_MAX) {
        let text = match context.format {
            Format::Table => errors::text(group),
            Format::Json => json!({ "failed_calls": errors::object(group) }).to_string(),
        };
        context.terminal.report(text);
    }

    let omitted = groups.len().saturating_sub(CAUSES_PER_POLL_MAX);
    print_omitted(
        context,
        omitted as u64,
        "more failure",
        "cirrus proc errors",
    );
}

fn print_omitted(context: &Context, count: u64, noun: &str, command: &str) {
    if count > 0 {
        let omitted = counted(count, noun);
        context
            .terminal
            .report(format!("... {omitted}: see `{command}`"));
    }
}

/// Tells new failures from old ones by their times. The counts of groups would mislead, since they
/// fall when a node ends.
#[derive(Default)]
struct SeenFailures {
    by_node_id: BTreeMap<u64, LatestFailures>,
}

/// The failures of a node in the last millisecond in which it had any.
#[derive(Default)]
struct LatestFailures {
    at_ms: u64,
    descriptions: BTreeSet<String>,
}

impl SeenFailures {
    /// Returns the groups whose latest call has not been seen before, the oldest first.
    fn keep_new(&mut self, mut groups: Vec<CallErrorGroup>) -> Vec<CallErrorGroup> {
        groups.sort_by_key(|group| group.last_at_ms);
        groups.retain(|group| self.insert(group));
        groups
    }

    /// Notes a group's latest call, and returns whether that call is new.
    fn insert(&mut self, group: &CallErrorGroup) -> bool {
        let latest = self.by_node_id.entry(group.node_id).or_default();
        if group.last_at_ms < latest.at_ms {
            return false;
        }
        if group.last_at_ms > latest.at_ms {
            latest.at_ms = group.last_at_ms;
            latest.descriptions.clear();
        }

        let description = format!("{}.{}: {}", group.library, group.function, group.message);
        latest.descriptions.insert(description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(function: &str, node_id: u64, last_at_ms: u64) -> CallErrorGroup {
        CallErrorGroup {
            function: function.to_owned(),
            node_id,
            last_at_ms,
            ..CallErrorGroup::default()
        }
    }

    #[test]
    fn each_failure_is_new_only_once() {
        let mut seen = SeenFailures::default();
        let first = group("a", 1, 10);
        assert_eq!(seen.keep_new(vec![first.clone()]).len(), 1);

        let at_the_same_time = group("b", 1, 10);
        let on_a_slower_node = group("c", 2, 9);
        let groups = vec![first.clone(), at_the_same_time, on_a_slower_node];
        assert_eq!(seen.keep_new(groups.clone()).len(), 2);
        assert_eq!(seen.keep_new(groups).len(), 0);

        // The first cause recurs on node 2. When that node ends, the group is as it was before.
        assert_eq!(seen.keep_new(vec![group("a", 2, 20)]).len(), 1);
        assert_eq!(seen.keep_new(vec![first]).len(), 0);
    }
}
