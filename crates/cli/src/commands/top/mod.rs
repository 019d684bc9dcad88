//! `cirrus top`: shows what keeps the cluster busy, and ends it.

mod tables;

use std::io;

use cirrus_client::Client;
use cirrus_client::v1::{TopRequest, TopResponse};
use cirrus_proto::json::ToJson;
use serde_json::json;

use super::status::{WATCH_INTERVAL, begin_screen};
use crate::arguments::{Format, Global, TopArguments};
use crate::failure::{CommandError, Outcome, success_if};
use crate::output;

/// The exit status is 1 if the answer is incomplete.
pub(crate) async fn run(global: &Global, arguments: TopArguments) -> Outcome {
    if let Some(id) = &arguments.kill {
        return kill(global, id).await;
    }

    let request = TopRequest {
        window_ms: arguments.seconds * 1000,
        limit: arguments.limit,
    };
    // The timeout begins after the window.
    let mut patient = global.clone();
    patient.timeout_ms = global.timeout_ms.saturating_add(request.window_ms.into());
    let client = patient.client().await?;
    if arguments.watch {
        return print_repeatedly(global.output, &client, request).await;
    }

    let top = client.admin().top(request).await?;
    print(global.output, &top)?;
    Ok(success_if(top.gaps.is_empty()))
}

/// Goes on if no node answers.
async fn print_repeatedly(format: Format, client: &Client, request: TopRequest) -> Outcome {
    loop {
        let earliest_repetition = tokio::time::sleep(WATCH_INTERVAL);
        let answer = client.admin().top(request).await;

        begin_screen(format)?;
        match answer {
            Ok(top) => print(format, &top)?,
            Err(error) => {
                CommandError::from(error).print(format);
            }
        }
        earliest_repetition.await;
    }
}

fn print(format: Format, top: &TopResponse) -> io::Result<()> {
    match format {
        Format::Json => output::json(&top.to_json()),
        Format::Table => tables::print(top),
    }
}

async fn kill(global: &Global, id: &str) -> Outcome {
    let killed = global.client().await?.admin().kill_activity(id).await?;
    let text = if killed {
        format!("killed {id}")
    } else {
        format!("{id} was not killed: it is over, or is committing")
    };
    output::text_or_json(global.output, &text, &json!({ "killed": killed }))?;
    Ok(success_if(killed))
}
