//! `cirrus debug log-level`: shows and overrides the filters of the nodes' logs.

use std::io;
use std::time::Duration;

use cirrus_client::v1::{GetLogFilterRequest, LogFilter, SetLogFilterRequest};
use cirrus_client::{Client, ClientError};
use cirrus_proto::json_object;
use serde_json::{Value, json};

use super::nodes::{Answers, Nodes};
use crate::arguments::{Format, Global, LogLevelArgs};
use crate::failure::{Outcome, success_if};
use crate::output;

pub(super) async fn run(global: &Global, arguments: LogLevelArgs) -> Outcome {
    let client = global.client().await?;
    let mut nodes = Nodes::discover(global, &client).await?;
    if let Some(node_id) = arguments.node {
        nodes.keep_only(node_id)?;
    }

    let ask = async |address: &str, node_id: u64| send(&client, address, node_id, &arguments).await;
    let answers = nodes.ask_each(ask).await?;
    match global.output {
        Format::Json => output::json(&to_json(&answers))?,
        Format::Table => print(&answers)?,
    }
    Ok(success_if(answers.missing.is_empty()))
}

async fn send(
    client: &Client,
    address: &str,
    node_id: u64,
    arguments: &LogLevelArgs,
) -> Result<LogFilter, ClientError> {
    let admin = client.admin();
    let filter = if arguments.filter.is_some() || arguments.reset {
        let request = SetLogFilterRequest {
            node_id,
            overrides: arguments.filter.clone().unwrap_or_default(),
            duration_ms: arguments.duration_ms.unwrap_or(0),
        };
        admin.set_log_filter(address, request).await?.filter
    } else {
        let request = GetLogFilterRequest { node_id };
        admin.get_log_filter(address, request).await?.filter
    };
    Ok(filter.unwrap_or_default())
}

fn to_json(answers: &Answers<LogFilter>) -> Value {
    let nodes = answers.received.iter().map(|(node_id, filter)| {
        json_object!(filter {
            node_id: node_id,
            configured,
            overrides,
            expires_in_ms
        })
    });
    let missing = answers
        .missing
        .iter()
        .map(|(node_id, error)| json!({ "node_id": node_id, "problem": error.message }));
    json!({ "nodes": Value::from_iter(nodes), "missing": Value::from_iter(missing) })
}

fn print(answers: &Answers<LogFilter>) -> io::Result<()> {
    let mut table = output::table(["NODE", "OVERRIDES", "ENDS", "CONFIGURED"]);
    for (node_id, filter) in &answers.received {
        let overrides = match filter.overrides.as_str() {
            "" => "-",
            overrides => overrides,
        };
        table.add_row([
            node_id.to_string(),
            output::on_one_line(overrides),
            end(filter),
            output::on_one_line(&filter.configured),
        ]);
    }
    output::print_table(&table)?;

    for (node_id, error) in &answers.missing {
        output::explain(format!("missing: node {node_id}: {}", error.message));
    }
    Ok(())
}

fn end(filter: &LogFilter) -> String {
    match filter.expires_in_ms {
        _ if filter.overrides.is_empty() => "-".to_owned(),
        0 => "at a restart".to_owned(),
        left_ms => {
            let left = Duration::from_secs(left_ms.div_ceil(1000));
            format!("in {}", humantime::format_duration(left))
        }
    }
}
