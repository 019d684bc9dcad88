//! Tells what a Redis uses that Cirrus lacks, or that an import does not copy.

use anyhow::Result;
use cirrus_redis_commands::{Reply, request};

use super::connection::Connection;
use crate::output;

/// Further HyperLogLogs are only counted.
const NAMED_KEYS_MAX: u64 = 10;

/// Warns of what concerns the whole server. `info` is its reply to INFO.
pub(super) fn warn_of_features(connection: &mut Connection, info: &str) -> Result<()> {
    let mut warnings = warnings_in(info);
    warnings.extend(warning_of_notifications(connection)?);
    for warning in warnings {
        output::explain(warning);
    }
    Ok(())
}

fn warnings_in(info: &str) -> Vec<String> {
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
    let mut warnings = Vec::new();

    if let Some(policy) = field("maxmemory_policy:")
        && policy != "noeviction"
    {
        warnings.push(format!(
            "Redis has the eviction policy {policy}, but Cirrus never evicts keys; set a TTL on \
             cache keys"
        ));
    }
    if let Some(count) = field("number_of_functions:")
        && count != "0"
    {
        warnings.push(format!(
            "functions are not copied, and Redis has {count}: repeat FUNCTION LOAD in each \
             database that calls them"
        ));
    }
    warnings
}

fn warning_of_notifications(connection: &mut Connection) -> Result<Option<String>> {
    let command = request::to_bytes(&["CONFIG", "GET", "notify-keyspace-events"]);
    let reply = connection.ask(&command)?;

    // Hosted servers often refuse CONFIG.
    if let Reply::Error(_) = reply {
        let warning = "Redis refuses CONFIG GET, so check manually that no application relies on \
                       keyspace notifications, which Cirrus does not support";
        return Ok(Some(warning.to_owned()));
    }
    Ok(match reply.elements() {
        [_name, Reply::Bulk(events)] if !events.is_empty() => Some(format!(
            "Redis has keyspace notifications switched on ({}), but Cirrus does not support them",
            events.escape_ascii()
        )),
        _ => None,
    })
}

/// Counts the strings that are HyperLogLogs. Redis gives them no type of their own.
#[derive(Default)]
pub(super) struct HyperLogLogs {
    count: u64,
}

impl HyperLogLogs {
    /// Warns if a string is one.
    pub(super) fn note(&mut self, key: &[u8], value: &[u8]) {
        // Their header begins with a name, one of two encodings, and three unused bytes.
        if !matches!(value.strip_prefix(b"HYLL"), Some([0 | 1, 0, 0, 0, ..])) {
            return;
        }

        self.count += 1;
        if self.count <= NAMED_KEYS_MAX {
            output::explain(format!(
                "key {} is a HyperLogLog: its bytes are copied, but Cirrus has no PFADD, PFCOUNT \
                 or PFMERGE",
                output::cell(key)
            ));
        }
    }

    pub(super) fn warn_of_unnamed(&self) {
        if self.count > NAMED_KEYS_MAX {
            output::explain(format!("in all, {} keys are HyperLogLogs", self.count));
        }
    }
}
