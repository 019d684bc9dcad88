//! `cirrus watch`: prints the changes of keys as they happen.

use std::io;
use std::process::ExitCode;

use cirrus_client::v1::follow_request::Start;
use cirrus_client::v1::{Change, FollowRequest, KeyValuePair, ValueType};
use cirrus_proto::change_json::change_to_json;

use super::{author, explain_beginning};
use crate::arguments::{Format, Global, WatchArgs};
use crate::commands::signals::StopSignals;
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, shell_cell, time_with_ms};

/// Prints changes until a signal arrives or the stream ends, and then says how to continue.
pub(crate) async fn run(global: &Global, arguments: WatchArgs) -> Outcome {
    // The position after the last change that was printed; empty as long as none is known.
    let mut position = arguments.position.clone().unwrap_or_default();
    let is_endless = !arguments.until_now;
    let request = follow_request(arguments, global.output);
    let mut changes = global.client().await?.raw().follow(request);
    let mut signals = StopSignals::listen()?;

    let mut has_started = false;
    loop {
        let received = tokio::select! {
            received = changes.next() => received,
            () = signals.next() => break,
        };
        let message = match received {
            Ok(Some(message)) => message,
            Ok(None) => break,
            Err(error) if has_started => return Err(with_position(error.into(), &position)),
            // Before the first message, there is no progress to continue from.
            Err(error) => return Err(error.into()),
        };

        if !has_started && is_endless && global.output == Format::Table {
            output::explain("Watching. Press Ctrl-C to stop.");
        }
        has_started = true;
        explain_beginning(message.begins_at_ms);

        position = message.position;
        for change in &message.changes {
            // Skip changes that affect only databases.
            if !change.keys.is_empty() {
                print(global.output, change, &position)?;
            }
        }
    }

    if !position.is_empty() {
        output::explain(continuation_hint(&position));
    }
    Ok(ExitCode::SUCCESS)
}

fn follow_request(arguments: WatchArgs, format: Format) -> FollowRequest {
    let start = match arguments.position {
        Some(position) => Some(Start::Position(position)),
        None => arguments.since.map(Start::SinceMs),
    };
    let batch_size = match format {
        // JSON output has a position for each change, but a message has only one position. So ask
        // for one change per message.
        Format::Json => 1,
        // The node chooses the size.
        Format::Table => 0,
    };
    FollowRequest {
        start,
        prefix: arguments.prefix.map(argument_bytes).unwrap_or_default(),
        key: arguments.key.map(argument_bytes),
        until_now: arguments.until_now,
        batch_size,
        ..Default::default()
    }
}

fn continuation_hint(position: &str) -> String {
    format!("--position {position} resumes from here")
}

/// Adds the position from which the command can continue to an error.
fn with_position(error: CommandError, position: &str) -> CommandError {
    error
        .map_message(|message| format!("{message}. {}", continuation_hint(position)))
        .with("position", position)
}

/// Prints a change as one JSON object, or as a line for each of its keys.
fn print(format: Format, change: &Change, position: &str) -> io::Result<()> {
    if format == Format::Json {
        let mut object = change_to_json(change);
        object["position"] = position.into();
        return output::json(&object);
    }

    let time = time_with_ms(change.at_ms);
    let author = author(change);
    let transaction = match change.transaction() {
        Some(id) => format!(" (transaction {id})"),
        None => String::new(),
    };
    for changed in &change.keys {
        let pair = changed.pair.clone().unwrap_or_default();
        let key = shell_cell(&pair.key);
        let effect = if changed.removed {
            "was removed".to_owned()
        } else {
            new_value_text(&pair)
        };
        output::line(format!("{time}  {author}{transaction}  {key} {effect}"))?;
    }
    Ok(())
}

/// Shows a string's value, or a collection's type.
fn new_value_text(pair: &KeyValuePair) -> String {
    if pair.value_type() != ValueType::STRING {
        return format!("({})", pair.value_type().name());
    }
    let value = output::short(shell_cell(&pair.value), pair.value.len());
    format!("= {value}")
}
