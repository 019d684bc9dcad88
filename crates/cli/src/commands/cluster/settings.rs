//! `cirrus cluster settings`: shows and changes the settings of the whole cluster.

use cirrus_client::v1::change_settings_request::Change;
use cirrus_client::v1::{ChangeSettingsRequest, ClusterSettings, Setting};
use cirrus_client::{Client, ClientError};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use cirrus_proto::settings::{ALL, Definition, find};
use serde_json::{Map, Value, json};

use crate::arguments::{Format, Global, SettingsCommand};
use crate::failure::Outcome;
use crate::output::{self, OUTDATED};

pub(super) async fn run(global: &Global, command: Option<SettingsCommand>) -> Outcome {
    let client = global.client().await?;
    let format = global.output;

    let change = match command {
        None => return print(&current(&client).await?, format),
        Some(SettingsCommand::Get { name }) => return print_one(&client, &name, format).await,
        Some(SettingsCommand::History) => return print_history(&client, format).await,
        Some(SettingsCommand::Set { name, value }) => Change::Set(Setting { name, value }),
        Some(SettingsCommand::Reset { name }) => Change::Reset(name),
        Some(SettingsCommand::Rollback { version }) => Change::RollbackTo(version),
    };

    let request = ChangeSettingsRequest {
        change: Some(change),
    };
    let answer = client.admin().change_settings(request).await?;
    print(&answer.settings.unwrap_or_default(), format)
}

/// Returns the latest version of the cluster's settings.
pub(in crate::commands) async fn current(client: &Client) -> Result<ClusterSettings, ClientError> {
    Ok(versions(client).await?.pop().unwrap_or_default())
}

/// Returns the kept versions, from the oldest on. Warns if later ones may exist.
async fn versions(client: &Client) -> Result<Vec<ClusterSettings>, ClientError> {
    let answer = client.admin().get_settings().await?;
    if answer.may_be_outdated {
        output::explain(format!("warning: {OUTDATED}"));
    }
    Ok(answer.versions)
}

async fn print_one(client: &Client, name: &str, format: Format) -> Outcome {
    let setting = find(name).map_err(|failure| failure.message)?;
    let settings = current(client).await?;

    let value = value(&settings, setting);
    let object = json!({ "name": name, "value": value });
    output::conclude(format, &value_text(value), &object)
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

fn print(settings: &ClusterSettings, format: Format) -> Outcome {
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
    let text = format!(
        "version {}\n{}",
        settings.version,
        output::table_text(&table)
    );
    output::conclude(format, &text, &object(settings))
}

async fn print_history(client: &Client, format: Format) -> Outcome {
    let versions = versions(client).await?;

    let rows = versions.iter().map(history_row);
    let text = output::rows_text(["VERSION", "CHANGED", "VALUES"], rows);
    let object = json!({ "versions": array(&versions, object) });
    output::conclude(format, &text, &object)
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
