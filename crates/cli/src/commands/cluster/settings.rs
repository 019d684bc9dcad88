//! `cirrus cluster settings`: shows and changes the settings of the whole cluster.

use std::io;
use std::process::ExitCode;

use cirrus_client::v1::change_settings_request::Change;
use cirrus_client::v1::{ChangeSettingsRequest, ClusterSettings, Setting};
use cirrus_client::{Client, ClientError};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use cirrus_proto::settings::{ALL, Definition, find};
use serde_json::{Map, Value, json};

use crate::arguments::{Format, Global, SettingsCommand};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn run(global: &Global, command: Option<SettingsCommand>) -> Outcome {
    let client = global.client().await?;
    let format = global.output;
    match command {
        None => print(&current(&client).await?, format)?,
        Some(SettingsCommand::Get { name }) => print_one(&client, &name, format).await?,
        Some(SettingsCommand::Set { name, value }) => {
            let change = Change::Set(Setting { name, value });
            change_and_print(&client, change, format).await?;
        }
        Some(SettingsCommand::Reset { name }) => {
            change_and_print(&client, Change::Reset(name), format).await?;
        }
        Some(SettingsCommand::Rollback { version }) => {
            change_and_print(&client, Change::RollbackTo(version), format).await?;
        }
        Some(SettingsCommand::History) => {
            let versions = client.admin().get_settings().await?.versions;
            print_history(&versions, format)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the latest version of the cluster's settings.
pub(in crate::commands) async fn current(client: &Client) -> Result<ClusterSettings, ClientError> {
    let mut versions = client.admin().get_settings().await?.versions;
    Ok(versions.pop().unwrap_or_default())
}

async fn print_one(client: &Client, name: &str, format: Format) -> Result<(), CommandError> {
    let setting = find(name).map_err(|failure| failure.message)?;
    let settings = current(client).await?;

    let value = value(&settings, setting);
    match format {
        Format::Json => output::json(&json!({ "name": name, "value": value }))?,
        Format::Table => output::line(value_text(value))?,
    }
    Ok(())
}

/// Changes the settings, and prints their new version.
async fn change_and_print(
    client: &Client,
    change: Change,
    format: Format,
) -> Result<(), CommandError> {
    let request = ChangeSettingsRequest {
        change: Some(change),
    };
    let answer = client.admin().change_settings(request).await?;
    print(&answer.settings.unwrap_or_default(), format)?;
    Ok(())
}

/// Returns a setting's value, or else its default. `None` means that each node decides for itself.
pub(in crate::commands) fn value(settings: &ClusterSettings, setting: &Definition) -> Option<u64> {
    settings
        .values
        .get(setting.name)
        .copied()
        .or(setting.default)
}

fn value_text(value: Option<u64>) -> String {
    value.map_or("per node".to_owned(), |value| value.to_string())
}

pub(in crate::commands) fn object(settings: &ClusterSettings) -> Value {
    let mut values = Map::new();
    for setting in ALL.iter() {
        values.insert(setting.name.to_owned(), json!(value(settings, setting)));
    }
    json_object!(settings {
        version,
        changed_at_ms,
        values: Value::Object(values)
    })
}

fn print(settings: &ClusterSettings, format: Format) -> io::Result<()> {
    if format == Format::Json {
        return output::json(&object(settings));
    }

    let mut table = output::table(["SETTING", "VALUE", "DEFAULT", "RANGE", "MEANING"]);
    for setting in ALL.iter() {
        table.add_row([
            setting.name.to_owned(),
            value_text(value(settings, setting)),
            value_text(setting.default),
            format!("{}-{}", setting.range.start(), setting.range.end()),
            setting.meaning.to_owned(),
        ]);
    }
    output::line(format!("version {}", settings.version))?;
    output::print_table(&table)
}

fn print_history(versions: &[ClusterSettings], format: Format) -> io::Result<()> {
    if format == Format::Json {
        return output::json(&json!({ "versions": array(versions, object) }));
    }

    let rows = versions.iter().map(history_row);
    output::line(output::rows_text(["VERSION", "CHANGED", "VALUES"], rows))
}

fn history_row(settings: &ClusterSettings) -> [String; 3] {
    // Version 0 is the one before the first change.
    let changed_at = if settings.version == 0 {
        "-".to_owned()
    } else {
        output::time(settings.changed_at_ms)
    };

    let assignments: Vec<String> = settings
        .values
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let values = if assignments.is_empty() {
        "the defaults".to_owned()
    } else {
        assignments.join(" ")
    };
    [settings.version.to_string(), changed_at, values]
}
