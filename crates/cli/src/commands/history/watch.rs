//! `cirrus watch`: prints the changes of keys as they happen.

use std::io;
use std::process::ExitCode;

use cirrus_client::v1::follow_request::Start;
use cirrus_client::v1::{Change, FollowRequest};
use cirrus_proto::change_json::change_to_json;

use super::{author, explain_beginning};
use crate::arguments::{Format, Global, WatchArgs};
use crate::commands::signals::StopSignals;
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, shell_cell, time_with_ms};

pub(crate) async fn run(global: &Global, args: WatchArgs) -> Outcome {
    let mut position = args.position.clone().unwrap_or_default();
    let request = FollowRequest {
        start: args
            .position
            .map(Start::Position)
            .or(args.since.map(Start::SinceMs)),
        prefix: args.prefix.map(argument_bytes).unwrap_or_default(),
        until_now: args.until_now,
        batch_size: u32::from(global.output == Format::Json),
        ..Default::default()
    };
    let mut changes = global.client().await?.raw().follow(request);
    let mut signals = StopSignals::listen()?;
    let mut is_first = true;
    loop {
        let next = tokio::select! {
            next = changes.next() => next,
            () = signals.next() => Ok(None),
        };
        let goes_on = |text: String| format!("{text}--position {position} goes on from here");
        let message = match next {
            Ok(Some(message)) => message,
            Ok(None) => {
                if !position.is_empty() {
                    output::explain(goes_on(String::new()));
                }
                return Ok(ExitCode::SUCCESS);
            }
            Err(error) if is_first => return Err(error.into()),
            Err(error) => {
                return Err(CommandError::from(error)
                    .map_message(|text| goes_on(text + ". "))
                    .with("position", &position));
            }
        };
        if std::mem::take(&mut is_first) && global.output == Format::Table && !args.until_now {
            output::explain("Watching. Press Ctrl-C to stop.");
        }
        explain_beginning(message.begins_at_ms);
        position = message.position;
        message
            .changes
            .iter()
            .filter(|change| !change.keys.is_empty())
            .try_for_each(|change| print(global.output, change, &position))?;
    }
}

fn print(format: Format, change: &Change, position: &str) -> io::Result<()> {
    if format == Format::Json {
        let mut object = change_to_json(change);
        object["position"] = position.into();
        return output::json(&object);
    }
    let time = time_with_ms(change.at_ms);
    let author = author(change);
    let transaction = change
        .transaction()
        .map(|id| format!(" (transaction {id})"))
        .unwrap_or_default();
    for changed in &change.keys {
        let pair = changed.pair.clone().unwrap_or_default();
        let value = match changed.removed {
            true => "was removed".to_owned(),
            false if pair.value_type() != cirrus_client::v1::ValueType::STRING => {
                format!("({})", pair.value_type().name())
            }
            false => format!(
                "= {}",
                output::short(shell_cell(&pair.value), pair.value.len())
            ),
        };
        output::line(format!(
            "{time}  {author}{transaction}  {} {value}",
            shell_cell(&pair.key)
        ))?;
    }
    Ok(())
}
