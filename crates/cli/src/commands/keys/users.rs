//! `cirrus list-users` and `cirrus delete-user`.

use std::ffi::OsString;
use std::process::ExitCode;

use cirrus_proto::json::object_with_bytes;
use cirrus_proto::{counted, json_object};
use futures::TryStreamExt as _;

use crate::arguments::{Format, Global};
use crate::confirmation::confirm;
use crate::failure::Outcome;
use crate::output::{self, argument_bytes, shell_cell};

/// Prints one name in each line, or a JSON array.
pub(crate) async fn list(global: &Global) -> Outcome {
    let mut users = global.client().await?.list_users();
    if global.output == Format::Json {
        let elements = users.map_ok(|user| object_with_bytes("user", &user));
        return super::scan::print_array(elements, |out, user| serde_json::to_writer(out, user))
            .await;
    }

    while let Some(user) = users.try_next().await? {
        output::line(shell_cell(&user))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn delete(global: &Global, user: OsString, is_confirmed: bool) -> Outcome {
    let user = argument_bytes(user);
    if !is_confirmed {
        confirm(&format!("deletes all data of {}", shell_cell(&user)))?;
    }

    let deleted = global.client().await?.delete_user(user).await?;
    let text = format!(
        "deleted {}, {} and {}",
        counted(deleted.keys, "key"),
        counted(deleted.databases, "database"),
        counted(deleted.timers, "timer")
    );
    let object = json_object!(deleted {
        keys,
        databases,
        timers
    });
    output::conclude(global.output, &text, &object)
}
