//! `cirrus logs`: prints the log lines of procedures.

use std::collections::BTreeSet;

use cirrus_client::admin::LogEvent;
use cirrus_client::v1::{FollowLogsRequest, LogLevel, LogLine};
use cirrus_proto::{counted, json_object};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::arguments::{Format, Global, LogsArgs};
use crate::failure::{Outcome, success_if};
use crate::output;

/// Prints the lines. The exit status is 1 if those of a node are missing.
pub(crate) async fn run(global: &Global, arguments: LogsArgs) -> Outcome {
    let request = FollowLogsRequest {
        library: arguments.library.unwrap_or_default(),
        level: arguments
            .level
            .map_or(LogLevel::Unspecified, LogLevel::from)
            .into(),
        follow: arguments.follow,
        last: arguments.limit,
    };
    let mut events = global.client().await?.admin().follow_logs(request);
    let mut silent_nodes = BTreeSet::new();
    let mut is_complete = true;
    while let Some(event) = events.next().await {
        let event = event?;
        is_complete &= !reports_outage(&event);
        match global.output {
            Format::Json => output::json(&object(&event))?,
            Format::Table => print(event, &mut silent_nodes)?,
        }
    }
    Ok(success_if(is_complete))
}

fn reports_outage(event: &LogEvent) -> bool {
    match event {
        LogEvent::Line(_) | LogEvent::Dropped(_) => false,
        LogEvent::Node(node) => !node.followed,
        LogEvent::Interrupted(_) => true,
    }
}

/// Prints log lines, and how many were dropped, to standard output; explanations go to standard
/// error. `silent_nodes` are the ids of the nodes that were last reported not to answer.
fn print(event: LogEvent, silent_nodes: &mut BTreeSet<u64>) -> std::io::Result<()> {
    match event {
        LogEvent::Line(line) => output::line(text(&line))?,
        LogEvent::Dropped(dropped) => {
            output::line(format!(
                "... {} of node {} dropped",
                counted(dropped.lines, "line"),
                dropped.node_id
            ))?;
        }
        LogEvent::Node(node) if node.followed => {
            let was_silent = silent_nodes.remove(&node.node_id);
            if was_silent {
                output::explain(format!("node {} answers again", node.node_id));
            }
        }
        LogEvent::Node(node) => {
            silent_nodes.insert(node.node_id);
            output::explain(format!(
                "node {} does not answer, and its lines are missing: {}",
                node.node_id, node.problem
            ));
        }
        LogEvent::Interrupted(problem) => {
            output::explain(format!("interrupted, lines are missing: {problem}"))
        }
    }
    Ok(())
}

pub(crate) fn text(line: &LogLine) -> String {
    let LogLine {
        node_id,
        shard_id,
        library,
        library_version,
        function,
        ..
    } = line;
    let time = output::time_with_ms(line.time_ms);
    let level = level_name(line).to_uppercase();
    let text = output::on_one_line(&line.text);
    format!("{time} {level:5} {node_id}/{shard_id} {library}@{library_version}.{function}: {text}")
}

fn level_name(line: &LogLine) -> &'static str {
    match line.level() {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug | LogLevel::Unspecified => "debug",
    }
}

pub(crate) fn object(event: &LogEvent) -> Value {
    match event {
        LogEvent::Line(line) => json_object!(line {
            time_ms,
            level: level_name(line),
            node_id,
            shard_id,
            library,
            library_version,
            function,
            text
        }),
        LogEvent::Dropped(dropped) => {
            json!({ "node_id": dropped.node_id, "dropped": dropped.lines })
        }
        LogEvent::Node(node) if node.followed => json_object!(node { node_id, followed }),
        LogEvent::Node(node) => json_object!(node {
            node_id,
            followed,
            problem
        }),
        LogEvent::Interrupted(problem) => json!({ "interrupted": problem }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_stays_on_one_line_and_says_where_it_is_from() {
        let line = LogLine {
            node_id: 2,
            shard_id: 5,
            library: "stock".to_owned(),
            library_version: 3,
            function: "reserve".to_owned(),
            level: LogLevel::Warn.into(),
            time_ms: 1_700_000_000_123,
            text: "two\nlines and \u{1b}[2J".to_owned(),
        };
        let expected =
            "2023-11-14T22:13:20.123Z WARN  2/5 stock@3.reserve: two\\nlines and \\x1b[2J";
        assert_eq!(text(&line), expected);
    }
}
