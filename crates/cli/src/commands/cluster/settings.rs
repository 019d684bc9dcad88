//! `cirrus cluster settings`: shows and changes the settings of the whole cluster.

use std::io;
use std::process::ExitCode;

use cirrus_client::v1::change_settings_request::Change;
use cirrus_client::v1::{ChangeSettingsRequest, ClusterSettings, Setting};
use cirrus_proto::settings::{ALL, Definition, find};
use serde_json::{Map, Value, json};

use crate::arguments::{Format, Global, SettingsCommand};
use crate::failure::{CommandError, Outcome};
use crate::output;

pub(super) async fn run(global: &Global, command: Option<SettingsCommand>) -> Outcome {
    let client = global.client().await?;
    let change = async |change| {
        client
            .admin()
            .change_settings(ChangeSettingsRequest {
                change: Some(change),
            })
            .await
    };
    let current = match command {
        None => client.admin().get_settings().await?.versions.pop(),
        Some(SettingsCommand::Get { name }) => {
            let setting = find(&name).map_err(|failure| CommandError::local(failure.message))?;
            let value = value(
                &client
                    .admin()
                    .get_settings()
                    .await?
                    .versions
                    .pop()
                    .unwrap_or_default(),
                setting,
            );
            match global.output {
                Format::Json => output::json(&json!({ "name": name, "value": value }))?,
                Format::Table => output::line(text(value))?,
            }
            return Ok(ExitCode::SUCCESS);
        }
        Some(SettingsCommand::Set { name, value }) => {
            change(Change::Set(Setting { name, value })).await?.settings
        }
        Some(SettingsCommand::Reset { name }) => change(Change::Reset(name)).await?.settings,
        Some(SettingsCommand::Rollback { version }) => {
            change(Change::RollbackTo(version)).await?.settings
        }
        Some(SettingsCommand::History) => {
            print_history(
                &client.admin().get_settings().await?.versions,
                global.output,
            )?;
            return Ok(ExitCode::SUCCESS);
        }
    };
    print(&current.unwrap_or_default(), global.output)?;
    Ok(ExitCode::SUCCESS)
}

pub(in crate::commands) fn value(settings: &ClusterSettings, setting: &Definition) -> Option<u64> {
    settings
        .values
        .get(setting.name)
        .copied()
        .or(setting.default)
}

fn text(value: Option<u64>) -> String {
    value.map_or("per node".to_owned(), |value| value.to_string())
}

fn object(settings: &ClusterSettings) -> Value {
    let values: Map<String, Value> = ALL
        .iter()
        .map(|setting| (setting.name.to_owned(), json!(value(settings, setting))))
        .collect();
    json!({ "version": settings.version, "changed_at_ms": settings.changed_at_ms, "values": values })
}

fn print(settings: &ClusterSettings, format: Format) -> io::Result<()> {
    if format == Format::Json {
        return output::json(&object(settings));
    }
    let row = |setting: &Definition| {
        let range = format!("{}-{}", setting.range.start(), setting.range.end());
        [
            setting.name.to_owned(),
            text(value(settings, setting)),
            text(setting.default),
            range,
            setting.meaning.to_owned(),
        ]
    };
    output::line(format!("version {}", settings.version))?;
    output::print_table(
        output::table(["SETTING", "VALUE", "DEFAULT", "RANGE", "MEANING"])
            .add_rows(ALL.iter().map(row)),
    )
}

fn print_history(versions: &[ClusterSettings], format: Format) -> io::Result<()> {
    if format == Format::Json {
        return output::json(
            &json!({ "versions": versions.iter().map(object).collect::<Value>() }),
        );
    }
    let row = |settings: &ClusterSettings| {
        let values: Vec<String> = settings
            .values
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let time = if settings.version == 0 {
            "-".to_owned()
        } else {
            output::time(settings.changed_at_ms)
        };
        [
            settings.version.to_string(),
            time,
            if values.is_empty() {
                "the defaults".to_owned()
            } else {
                values.join(" ")
            },
        ]
    };
    output::print_table(
        output::table(["VERSION", "CHANGED", "VALUES"]).add_rows(versions.iter().map(row)),
    )
}
