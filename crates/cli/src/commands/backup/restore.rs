//! `cirrus restore`: fills an empty cluster from an archive.

use std::process::ExitCode;

use cirrus_client::v1::RestoreRequest;
use cirrus_client::v1::restore_request::Until;
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::counted;

use super::status::origin_object;
use super::{conclude, progress_bar};
use crate::arguments::{Global, RestoreArgs};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, on_one_line, time_with_ms};

pub(crate) async fn run(global: &Global, args: RestoreArgs) -> Outcome {
    let until = args
        .at
        .map(Until::AtMs)
        .or(args.before.map(Until::BeforeRequest));
    let request = RestoreRequest {
        url: args.url,
        backup_number: args.backup.unwrap_or(0),
        until,
        pause_timers: args.pause_timers,
    };
    let client = global.client().await?;
    let show = progress_bar();
    let restored = client
        .admin()
        .restore(request, move |progress| {
            show(progress.read_bytes, progress.total_bytes)
        })
        .await;
    let origin = restored.map_err(|error| match error.failure {
        Some(_) => CommandError::from(error),
        None => CommandError::from(error)
            .map_message(|message| format!("{message}. Repeat the command to begin again")),
    })?;
    let timers = match (origin.timer_count, args.pause_timers) {
        (0, _) => String::new(),
        (count, true) => {
            format!(
                "\n\
                 Timers and messages: {count}, paused. To run them: `cirrus proc timers retry \
                 --state paused`."
            )
        }
        (count, false) => {
            format!(
                "\n\
                 Timers and messages: {count}. Those that are due run now: see `cirrus proc \
                 timers`."
            )
        }
    };
    let text = format!(
        "Restored cluster {} as of {}, from backup {} and the log.{timers}\n\
         Back this cluster up to a new place: `cirrus backup create URL`.",
        on_one_line(&origin.cluster_id),
        time_with_ms(origin.at_ms),
        origin.backup_number
    );
    conclude(global, &text, &origin_object(&origin))?;
    if args.at.is_some_and(|at_ms| origin.at_ms < at_ms) {
        output::explain(
            "This is earlier than you asked for, since the archive has only a part of a later \
             transaction.",
        );
    }
    if origin.torn_transaction_count == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    let ids: Vec<String> = origin
        .torn_transaction_ids
        .iter()
        .copied()
        .map(transaction_text)
        .collect();
    output::explain(format!(
        "{} MAY BE RESTORED ONLY IN PART, since a shard's clock was wrong then. Another moment \
         may avoid that. The first ids: {}",
        counted(origin.torn_transaction_count, "transaction"),
        ids.join(" ")
    ));
    Ok(ExitCode::FAILURE)
}
