//! Generates the configuration file that explains every setting. The explanations, defaults and
//! examples come from the fields' definitions.

use std::fmt::Write as _;

use schemars::generate::SchemaSettings;
use serde_json::Value;

use super::ServerConfig;

/// Maximum length of a comment line, in characters.
const COMMENT_CHARS: usize = 100;

const HEAD: &str = "\
# The configuration of a Cirrus node. Every setting is here with its default, or with an example where
# there is none. Remove the # in front of a setting to change it. Variables of the environment, such as
# CIRRUS_NODE_ID or CIRRUS_REPLICATION_HEARTBEAT_MS, win over this file, and flags win over both.
";

impl ServerConfig {
    /// Returns a TOML file with every setting commented out below its explanation.
    pub fn explained() -> String {
        let schema = SchemaSettings::default()
            .with(|settings| settings.inline_subschemas = true)
            .into_generator()
            .into_root_schema_for::<ServerConfig>();

        // In TOML, the settings outside sections must come first.
        let mut text = HEAD.to_owned();
        let (sections, settings): (Vec<_>, Vec<_>) =
            fields(schema.as_value()).partition(|(_, field)| field["properties"].is_object());
        for (name, field) in settings {
            explain_setting(&mut text, name, field);
        }
        for (name, section) in sections {
            text.push_str("\n\n");
            explain(&mut text, "", &section["description"]);
            push_line(&mut text, format_args!("[{name}]"));
            for (name, field) in fields(section) {
                explain_setting(&mut text, name, field);
            }
        }
        text
    }
}

/// Returns the fields of a section, in the order of their definition.
fn fields(section: &Value) -> impl Iterator<Item = (&String, &Value)> {
    section["properties"].as_object().into_iter().flatten()
}

fn explain_setting(text: &mut String, name: &str, field: &Value) {
    text.push('\n');
    explain(text, "", &field["description"]);
    // If the setting is an enum, each of its values has an explanation of its own.
    for value in field["oneOf"].as_array().into_iter().flatten() {
        explain(
            text,
            &format!("{}: ", value["const"]),
            &value["description"],
        );
    }
    // Numbers, strings and lists of them look the same in JSON and TOML.
    match &field["default"] {
        Value::Null => push_line(
            text,
            format_args!("#{name} = {}  # an example", field["examples"][0]),
        ),
        default => push_line(text, format_args!("#{name} = {default}")),
    }
}

/// Adds a comment that begins with `label`, and wraps its lines.
fn explain(text: &mut String, label: &str, description: &Value) {
    let mut line = format!("# {label}");
    let label_bytes = line.len();
    for word in description.as_str().unwrap_or_default().split_whitespace() {
        if line.chars().count() + word.chars().count() > COMMENT_CHARS {
            push_line(text, format_args!("{}", line.trim_end()));
            line = "# ".to_owned();
        }
        line.push_str(word);
        line.push(' ');
    }

    // Without a description, there is no comment.
    if line.len() > label_bytes {
        push_line(text, format_args!("{}", line.trim_end()));
    }
}

fn push_line(text: &mut String, line: std::fmt::Arguments<'_>) {
    // Writing to a String never fails.
    let _ = writeln!(text, "{line}");
}
