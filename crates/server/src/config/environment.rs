//! Reads the layer of the configuration that comes from `CIRRUS_*` variables.
//!
//! An unknown variable is no error: other programs use the prefix, too, and a node that goes back
//! to the previous version would fail on a newer setting. Only a node without data refuses a
//! misspelled setting for encryption, which cannot be switched on after a cluster's first start.

use std::fmt;

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};

use super::ServerConfig;

/// The prefix of environment variables that configure a node.
pub const ENVIRONMENT_PREFIX: &str = "CIRRUS_";

/// The variables of the client commands, written like keys. These commands often share a node's
/// shell or container.
const CLIENT_KEYS: [&str; 8] = [
    "account",
    "author",
    "cluster",
    "credentials",
    "endpoints",
    "password",
    "timeout_ms",
    "token",
];

/// The Jaro-Winkler similarity from which a name is suggested. That measure favours a common
/// beginning, so it also finds a name whose unit was left out.
const SIMILARITY_MIN: f64 = 0.86;

/// The `CIRRUS_*` variables.
pub(super) struct Environment {
    settings: Dict,
    pub(super) unknown: Vec<UnknownVariable>,
}

/// A `CIRRUS_*` variable that nothing reads. Its value is left out, since it may be a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownVariable {
    name: String,
    /// The key that was probably meant, as "section.key".
    nearest_key: Option<String>,
}

impl UnknownVariable {
    /// Whether the variable was probably meant for the client commands.
    pub fn is_about_clients(&self) -> bool {
        let nearest_key = self.nearest_key.as_deref().unwrap_or_default();
        CLIENT_KEYS.contains(&nearest_key)
    }

    /// Whether the variable was probably meant to switch on encryption at rest.
    pub(super) fn is_about_encryption(&self) -> bool {
        let nearest_key = self.nearest_key.as_deref().unwrap_or_default();
        nearest_key.starts_with("encryption.")
    }
}

impl fmt::Display for UnknownVariable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "unknown environment variable {}", self.name)?;
        match &self.nearest_key {
            Some(key) => write!(formatter, " (did you mean {}?)", variable_name(key)),
            None => write!(formatter, " (`cirrus config` lists the settings)"),
        }
    }
}

impl Environment {
    pub(super) fn of(variables: impl IntoIterator<Item = (String, String)>) -> Environment {
        let variables: Map<String, String> = variables.into_iter().collect();
        // Each command of the CLI comes here, and most have no variable to look up.
        let known = std::cell::LazyCell::new(known_keys);

        let mut settings = Dict::new();
        let mut unknown = Vec::new();
        for (name, text) in &variables {
            let Some(suffix) = name.strip_prefix(ENVIRONMENT_PREFIX) else {
                continue;
            };
            let suffix = suffix.to_ascii_lowercase();

            if let Some(key) = known.iter().find(|key| key.replace('.', "_") == suffix) {
                insert(&mut settings, key, parse(text));
            } else if !CLIENT_KEYS.contains(&suffix.as_str()) && !is_service_link(name, &variables)
            {
                unknown.push(UnknownVariable {
                    name: name.clone(),
                    nearest_key: nearest_key(&suffix, &known),
                });
            }
        }
        Environment { settings, unknown }
    }
}

impl Provider for Environment {
    fn metadata(&self) -> Metadata {
        Metadata::named("the environment")
            .interpolater(|_: &Profile, keys: &[&str]| variable_name(&keys.join(".")))
    }

    fn data(&self) -> figment::Result<Map<Profile, Dict>> {
        Ok(Profile::Default.collect(self.settings.clone()))
    }
}

/// Returns the variable for a key such as "section.key".
fn variable_name(key: &str) -> String {
    let suffix = key.replace('.', "_").to_ascii_uppercase();
    format!("{ENVIRONMENT_PREFIX}{suffix}")
}

/// Whether Kubernetes has set this variable. For a service named `cirrus`, each pod gets
/// `CIRRUS_SERVICE_HOST`, and variables that begin with `CIRRUS_SERVICE_PORT` or `CIRRUS_PORT`.
fn is_service_link(name: &str, variables: &Map<String, String>) -> bool {
    let services = variables
        .keys()
        .filter_map(|other| other.strip_suffix("_SERVICE_HOST"));
    services
        .filter_map(|service| name.strip_prefix(service))
        .any(|rest| rest.starts_with("_SERVICE_") || rest.starts_with("_PORT"))
}

/// Returns the key that is most similar to a variable's name, which is given in lower case and
/// without its prefix. People often leave the section out, as flags such as `--key-dir` do.
fn nearest_key(name: &str, known: &[String]) -> Option<String> {
    let mut nearest = None;
    let mut highest_similarity = SIMILARITY_MIN;
    for key in known.iter().map(String::as_str).chain(CLIENT_KEYS) {
        let with_section = key.replace('.', "_");
        let without_section = key.rsplit('.').next().unwrap_or(key);
        for spelling in [with_section.as_str(), without_section] {
            let similarity = strsim::jaro_winkler(name, spelling);
            if similarity > highest_similarity {
                highest_similarity = similarity;
                nearest = Some(key.to_owned());
            }
        }
    }
    nearest
}

/// Returns every key of the configuration, as "section.key".
fn known_keys() -> Vec<String> {
    fn collect(prefix: &str, dict: &Dict, keys: &mut Vec<String>) {
        for (name, value) in dict {
            match value.as_dict() {
                Some(section) => collect(&format!("{prefix}{name}."), section, keys),
                None => keys.push(format!("{prefix}{name}")),
            }
        }
    }
    // An optional key is serialized as an empty value, and so is listed, too.
    let value = Value::serialize(ServerConfig::default())
        .expect("the configuration is a tree of plain values");
    let mut keys = Vec::new();
    collect(
        "",
        value
            .as_dict()
            .expect("a struct serializes to a dictionary"),
        &mut keys,
    );
    keys
}

/// Inserts a value at a key such as "section.key", and creates the section if it is missing.
fn insert(dict: &mut Dict, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            dict.insert(key.to_owned(), value);
        }
        Some((section, key_in_section)) => {
            let entry = dict
                .entry(section.to_owned())
                .or_insert_with(|| Value::from(Dict::new()));
            if let Value::Dict(_, section) = entry {
                insert(section, key_in_section, value);
            }
        }
    }
}

/// Converts a variable's value to a number or a Boolean if possible, and otherwise to a string. No
/// key needs another type.
fn parse(text: &str) -> Value {
    let text = text.trim();
    if let Ok(number) = text.parse::<u64>() {
        return Value::from(number);
    }
    if let Ok(boolean) = text.parse::<bool>() {
        return Value::from(boolean);
    }
    Value::from(text)
}
