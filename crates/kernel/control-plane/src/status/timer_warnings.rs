//! Warns of timers and messages that do not run, and names the remedy. Every account may see the
//! status, so these warnings name no user.

use cirrus_proto::v1::{HealthFinding, StatusResponse, TimerHealth};

use crate::health::Condition;

/// Returns the findings for the status of a whole cluster.
pub(super) fn timer_findings(status: &StatusResponse) -> Vec<HealthFinding> {
    let health = cluster_health(status);
    let mut found = Condition::TimersFailing.findings(failure_warnings(&health));
    found.extend(Condition::TimersPaused.findings(pause_warnings(&health)));
    found
}

/// Adds the counts of other shards to a sum. The fields about the whole cluster stay as they are.
pub fn add_timer_counts(sum: &mut TimerHealth, other: &TimerHealth) {
    sum.failed += other.failed;
    sum.failing += other.failing;
    sum.set_aside_by_restore += other.set_aside_by_restore;
    sum.blocked_queues += other.blocked_queues;
    sum.blocked_messages += other.blocked_messages;
    sum.is_incomplete |= other.is_incomplete;
}

fn pause_warnings(health: &TimerHealth) -> Vec<String> {
    let mut warnings = Vec::new();
    if health.is_all_paused {
        warnings.push(
            "all timers and messages are paused: see `cirrus proc timers pauses`, and resume them \
             with `cirrus proc timers resume --all`"
                .to_owned(),
        );
    } else if health.pauses > 0 {
        warnings.push(format!(
            "some timers and messages are held back by {}: see `cirrus proc timers pauses`, and \
             `cirrus proc timers resume --pause NAME`",
            counted(health.pauses.into(), "pause", "pauses")
        ));
    }
    warnings
}

/// Returns the sum of all leaders' counts, with the pauses and jobs that the answering node knows.
fn cluster_health(status: &StatusResponse) -> TimerHealth {
    let mut health = status.own_details().timers.unwrap_or_default();
    for node in &status.nodes {
        if node.node_id != status.answering_node_id
            && let Some(details) = &node.details
            && let Some(counts) = &details.timers
        {
            add_timer_counts(&mut health, counts);
        }
    }
    health
}

fn failure_warnings(health: &TimerHealth) -> Vec<String> {
    let at_least = if health.is_incomplete {
        "at least "
    } else {
        ""
    };
    let timers = |count| counted(count, "timer or message", "timers and messages");
    let mut warnings = Vec::new();

    if health.blocked_queues > 0 {
        warnings.push(format!(
            "{at_least}{} with {} blocked, since the first message keeps failing: see why with \
             `cirrus proc timers show --state retrying` or `--state failed`, and then repair the \
             handler, or `delete` that message",
            counted(health.blocked_queues, "queue", "queues"),
            counted(health.blocked_messages, "message", "messages")
        ));
    }
    if health.failed > 0 {
        warnings.push(format!(
            "{at_least}{} failed permanently: see why with `cirrus proc timers show --state \
             failed`, and then use `cirrus proc timers retry --state failed`, or `delete`",
            timers(health.failed)
        ));
    }
    if health.set_aside_by_restore > 0 {
        warnings.push(format!(
            "a restore has paused {at_least}{}: use `cirrus proc timers retry --state paused`, or \
             `delete`",
            timers(health.set_aside_by_restore)
        ));
    }
    if health.slow_jobs > 0 {
        warnings.push(
            "a job that retries or deletes timers and messages has not finished yet, and \
             continues while their shards have leaders: see `cirrus proc timers jobs`, or stop \
             the job with `cirrus proc timers cancel --job ID`"
                .to_owned(),
        );
    }
    warnings
}

fn counted(count: u64, singular: &str, plural: &str) -> String {
    match count {
        1 => format!("1 {singular}"),
        _ => format!("{count} {plural}"),
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::{NodeDetails, NodeStatus};

    use super::*;

    #[test]
    fn the_counts_of_all_leaders_are_added_and_a_pause_is_counted_once() {
        let timers = TimerHealth {
            failed: 1,
            blocked_queues: 1,
            blocked_messages: 5,
            pauses: 1,
            ..TimerHealth::default()
        };
        let node = |node_id| NodeStatus {
            node_id,
            details: Some(NodeDetails {
                timers: Some(timers),
                ..NodeDetails::default()
            }),
            ..NodeStatus::default()
        };
        let status = StatusResponse {
            answering_node_id: 2,
            nodes: vec![node(1), node(2)],
            ..StatusResponse::default()
        };

        let warnings = format!("{:?}", timer_findings(&status));
        for expected in [
            "2 queues with 10 messages blocked",
            "2 timers and messages failed",
            "by 1 pause:",
        ] {
            assert!(warnings.contains(expected), "{warnings}");
        }
    }
}
