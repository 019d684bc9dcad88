//! CONFIG.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_redis_commands::arguments::{Words, integer, is, lower};
use cirrus_redis_commands::{Error, Reply, fail, pattern};

/// What Redis's settings would be on a server that behaves like this one.
const FIXED: [(&str, &str); 8] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", ""),
    ("save", ""),
    ("timeout", "0"),
];

/// These only choose between Redis's layouts in memory. They are remembered for the programs that
/// tune them.
const THRESHOLDS: [(&str, i64); 11] = [
    ("hash-max-listpack-entries", 128),
    ("hash-max-listpack-value", 64),
    ("list-compress-depth", 0),
    ("list-max-listpack-size", -2),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    ("stream-node-max-bytes", 4096),
    ("stream-node-max-entries", 100),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
];
const PATTERNS_MAX: usize = 100;

/// The thresholds that were changed.
#[derive(Default)]
pub(crate) struct Config(BTreeMap<&'static str, i64>);

impl Config {
    pub(crate) fn get(&self, patterns: &[Bytes]) -> Result<Reply, Error> {
        if patterns.len() > PATTERNS_MAX {
            return fail(format!(
                "{} patterns, above the limit of {PATTERNS_MAX}",
                patterns.len()
            ));
        }
        let mut all =
            BTreeMap::from(FIXED.map(|(name, value)| (name.to_owned(), value.to_owned())));
        for (name, default) in THRESHOLDS {
            let value = self.0.get(name).unwrap_or(&default);
            all.extend(
                [name.to_owned(), name.replace("listpack", "ziplist")]
                    .map(|name| (name, value.to_string())),
            );
        }
        all.retain(|name, _| {
            patterns
                .iter()
                .any(|glob| pattern::matches(lower(glob).as_bytes(), name.as_bytes()))
        });
        Ok(Reply::Map(
            all.into_iter()
                .flat_map(|(name, value)| [name.into(), value.into()])
                .collect(),
        ))
    }

    pub(crate) fn set(&mut self, mut words: Words<'_>) -> Result<Reply, Error> {
        let mut changed = BTreeMap::new();
        while let Some(name) = words.keyword() {
            let value = words.value()?;
            let current_name = name.replace("ziplist", "listpack");
            match (
                THRESHOLDS.iter().find(|(known, _)| *known == current_name),
                FIXED.iter().find(|(known, _)| *known == name),
            ) {
                (Some((known, _)), _) => _ = changed.insert(*known, integer(value)?),
                (_, Some((_, fixed))) if is(value, fixed) => {}
                (_, Some(_)) => {
                    return fail(format!(
                        "CONFIG SET failed (possibly related to argument '{name}') - can't set \
                         immutable config"
                    ));
                }
                (None, None) => {
                    return fail(format!(
                        "Unknown option or number of arguments for CONFIG SET - '{name}'"
                    ));
                }
            }
        }
        self.0.append(&mut changed);
        Ok(Reply::OK)
    }
}
