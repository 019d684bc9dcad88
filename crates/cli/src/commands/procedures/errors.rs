//! `cirrus proc errors`: shows the failed calls, grouped by their causes.

use std::io;

use cirrus_client::v1::{CallErrorGroup, ListCallErrorsResponse, LuaFrame};
use cirrus_proto::json::array;
use cirrus_proto::{json_object, time};
use serde_json::Value;

use crate::arguments::{Format, Global};
use crate::failure::{Outcome, success_if};
use crate::output::{self, cell, on_one_line};

/// Lists the groups. The exit status is 1 if a node does not answer.
pub(super) async fn list(global: &Global, library: Option<String>) -> Outcome {
    let library = library.unwrap_or_default();
    let answer = global
        .client()
        .await?
        .admin()
        .list_call_errors(&library)
        .await?;
    match global.output {
        Format::Json => {
            output::json(&json_object!(answer {
                groups: array(&answer.groups, object),
                omitted_groups,
                unreachable_node_ids
            }))?;
        }
        Format::Table => print_all(&answer)?,
    }
    Ok(success_if(answer.unreachable_node_ids.is_empty()))
}

fn print_all(answer: &ListCallErrorsResponse) -> io::Result<()> {
    for (index, group) in answer.groups.iter().enumerate() {
        if index > 0 {
            output::line("")?;
        }
        output::line(text(group))?;
    }

    if answer.groups.is_empty() {
        output::explain("no failed calls are on record");
    }
    if answer.omitted_groups > 0 {
        let count = answer.omitted_groups;
        output::explain(format!(
            "older groups of errors that are not shown: {count}"
        ));
    }
    for node_id in &answer.unreachable_node_ids {
        output::explain(format!("node {node_id} does not answer"));
    }
    Ok(())
}

/// Formats a group on several lines, with the message and the stack of its latest call.
pub(crate) fn text(group: &CallErrorGroup) -> String {
    let cause = match group.chosen_code.as_str() {
        "" => group.reason.clone(),
        code => format!("refused with {code}"),
    };
    let frequency = match group.count {
        1 => "once".to_owned(),
        count => format!("{count} times since {}", time(group.first_at_ms)),
    };
    let mut lines = vec![format!(
        "{}@{}.{}: {cause}, {frequency}",
        group.library, group.library_version, group.function
    )];

    lines.push(format!("  {}", on_one_line(&group.message)));
    for frame in &group.stack {
        lines.push(format!("    {}", on_one_line(&describe_frame(frame))));
    }

    let mut latest = format!(
        "  last at {} on node {}",
        time(group.last_at_ms),
        group.node_id
    );
    for (name, value) in [
        ("user", &group.user[..]),
        ("caller", group.caller.as_bytes()),
        ("end user", &group.end_user[..]),
        ("request", group.request_id.as_bytes()),
    ] {
        if !value.is_empty() {
            latest += &format!(", {name} {}", cell(value));
        }
    }
    lines.push(latest);
    lines.join("\n")
}

fn describe_frame(frame: &LuaFrame) -> String {
    match frame.function.as_str() {
        "" => format!("at {}:{}", frame.library, frame.line),
        function => format!("at {}:{} in {function}", frame.library, frame.line),
    }
}

pub(crate) fn object(group: &CallErrorGroup) -> Value {
    let latest = json_object!(group {
        at_ms: group.last_at_ms,
        node_id,
        message,
        stack,
        user,
        caller,
        end_user,
        request_id
    });

    json_object!(group {
        library,
        library_version,
        function,
        reason,
        chosen_code,
        count,
        first_at_ms,
        latest: latest
    })
}
