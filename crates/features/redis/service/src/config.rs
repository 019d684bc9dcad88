//! CONFIG. A change succeeds only if all nodes have it. A node that has since joined, restarted or
//! evicted the caller's profile fetches the settings before it first needs them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{RedisMergeSettings, RedisPeerResponse, RedisSetting};
use cirrus_redis_commands::arguments::{Words, integer, is, lower};
use cirrus_redis_commands::{Error, Reply, fail, pattern};
use tokio::time::Instant;

use crate::tenant::Tenant;
use crate::{AbsentNodes, RedisAnswers, peers};

/// What Redis's settings would be on a server that behaves like this one.
const FIXED: [(&str, &str); 8] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", ""),
    ("save", ""),
    ("stream-node-max-bytes", "0"),
    ("timeout", "0"),
];

/// The size of the blocks in which `MAXLEN ~` and `MINID ~` trim a stream.
const STREAM_BLOCK_ENTRIES: &str = "stream-node-max-entries";

/// Except for [`STREAM_BLOCK_ENTRIES`], these only choose between Redis's layouts in memory. They
/// are remembered for the programs that tune them.
const THRESHOLDS: [(&str, i64); 10] = [
    ("hash-max-listpack-entries", 128),
    ("hash-max-listpack-value", 64),
    ("list-compress-depth", 0),
    ("list-max-listpack-size", -2),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    (STREAM_BLOCK_ENTRIES, 100),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
];
const PATTERNS_MAX: usize = 100;

/// How long the first fetch tries to reach any other node.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_CONTACT_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));
/// While a node does not answer, the settings are fetched at most this often.
const REFETCH_INTERVAL: Duration = Duration::from_secs(1);

/// `CONFIG GET pattern [pattern ...]`
pub(crate) async fn get(
    tenant: &Tenant,
    patterns: &[Bytes],
    databases: usize,
) -> Result<Reply, Error> {
    let responses = peers::try_ask(tenant, merge_request(tenant)).await?;
    adopt(tenant, responses);
    tenant.config.lock().get(patterns, databases)
}

/// `CONFIG SET name value [name value ...]`
pub(crate) async fn set(tenant: &Tenant, arguments: &[Bytes]) -> Result<Reply, Error> {
    // All settings are checked first, so that a bad one changes nothing.
    let changes = parse_changes(Words(arguments))?;
    if changes.is_empty() {
        return Ok(Reply::OK);
    }

    // The new versions must be above those of all nodes, whatever their clocks say.
    let responses = peers::confirm(tenant, merge_request(tenant)).await?;
    adopt(tenant, responses);

    tenant.config.lock().set(changes, tenant.backend.now_ms());
    let responses = peers::confirm(tenant, merge_request(tenant)).await?;
    adopt(tenant, responses);
    Ok(Reply::OK)
}

/// Adopts the other nodes' settings, if that is due. It does not fail, since a missing node must
/// not stop a caller's streams and scripts.
pub(crate) async fn fetch(tenant: &Tenant) {
    let state = tenant.config.lock().fetch_state;
    let timeout = match state {
        FetchState::Unfetched => FIRST_CONTACT_TIMEOUT,
        _ if state.is_due() => Duration::ZERO,
        _ => return,
    };

    let RedisAnswers { responses, gaps } = ask_until_any_answers(tenant, timeout).await;
    let is_refused = responses.iter().any(|response| !response.error.is_empty());
    let new_state = if gaps.is_empty() && !is_refused {
        FetchState::Complete
    } else if responses.is_empty() {
        // It takes no time to ask absent nodes.
        FetchState::RetryAt(Instant::now())
    } else {
        FetchState::RetryAt(Instant::now() + REFETCH_INTERVAL)
    };
    adopt(tenant, responses);
    tenant.config.lock().fetch_state = new_state;
}

/// A node that has just started may have no links yet. The command would then wait for its leader,
/// and run with the defaults.
async fn ask_until_any_answers(tenant: &Tenant, timeout: Duration) -> RedisAnswers {
    let deadline = Instant::now() + timeout;
    let mut retries = FIRST_CONTACT_RETRY.start();
    loop {
        let answers = peers::send(tenant, merge_request(tenant), AbsentNodes::Skip).await;
        let is_isolated = answers.responses.is_empty() && !answers.gaps.is_empty();
        if !is_isolated || Instant::now() >= deadline {
            return answers;
        }
        retries.pause().await;
    }
}

/// Returns the request that gives this node's settings to another one, and asks for its own.
fn merge_request(tenant: &Tenant) -> Kind {
    let settings = tenant.config.lock().changes();
    Kind::MergeSettings(RedisMergeSettings { settings })
}

fn adopt(tenant: &Tenant, responses: Vec<RedisPeerResponse>) {
    for response in responses {
        tenant.config.lock().merge(response.settings);
    }
}

/// Whether a profile has the changes that were made before it existed.
#[derive(Clone, Copy, Default)]
enum FetchState {
    #[default]
    Unfetched,
    /// Some node has not answered, and may be the only one that remembers them.
    RetryAt(Instant),
    Complete,
}

impl FetchState {
    fn is_due(self) -> bool {
        match self {
            FetchState::Unfetched => true,
            FetchState::RetryAt(time) => Instant::now() >= time,
            FetchState::Complete => false,
        }
    }
}

#[derive(Default)]
pub(crate) struct Config {
    changed_thresholds: BTreeMap<String, RedisSetting>,
    fetch_state: FetchState,
}

impl Config {
    pub(crate) fn needs_fetch(&self) -> bool {
        self.fetch_state.is_due()
    }

    /// Returns 0 unless the setting was changed.
    pub(crate) fn stream_block_entries(&self) -> u32 {
        let setting = self.changed_thresholds.get(STREAM_BLOCK_ENTRIES);
        setting.map_or(0, |setting| setting.value as u32)
    }

    pub(crate) fn changes(&self) -> Vec<RedisSetting> {
        self.changed_thresholds.values().cloned().collect()
    }

    /// Adopts the settings that are newer than its own.
    pub(crate) fn merge(&mut self, settings: Vec<RedisSetting>) {
        // Between concurrent changes, the value decides, so that all nodes choose the same.
        let order = |setting: &RedisSetting| (setting.version, setting.value);
        for setting in settings {
            let own = self.changed_thresholds.get(&setting.name);
            if own.is_none_or(|own| order(own) < order(&setting)) {
                self.changed_thresholds
                    .insert(setting.name.clone(), setting);
            }
        }
    }

    fn get(&self, patterns: &[Bytes], databases: usize) -> Result<Reply, Error> {
        if patterns.len() > PATTERNS_MAX {
            return fail(format!(
                "{} patterns, above the limit of {PATTERNS_MAX}",
                patterns.len()
            ));
        }

        let mut elements = Vec::new();
        for (name, value) in self.settings(databases) {
            let matches = |glob: &Bytes| pattern::matches(lower(glob).as_bytes(), name.as_bytes());
            if patterns.iter().any(matches) {
                elements.push(name.into());
                elements.push(value.into());
            }
        }
        Ok(Reply::Map(elements))
    }

    /// Returns the current values, by their names.
    fn settings(&self, databases: usize) -> BTreeMap<String, String> {
        let mut settings = BTreeMap::new();
        settings.insert("databases".to_owned(), databases.to_string());
        for (name, value) in FIXED {
            settings.insert(name.to_owned(), value.to_owned());
        }
        for (name, default) in THRESHOLDS {
            let value = self
                .changed_thresholds
                .get(name)
                .map_or(default, |setting| setting.value);
            let old_name = name.replace("listpack", "ziplist");
            settings.insert(name.to_owned(), value.to_string());
            settings.insert(old_name, value.to_string());
        }
        settings
    }

    fn set(&mut self, changes: BTreeMap<&str, i64>, now_ms: u64) {
        for (name, value) in changes {
            let setting = self.changed_thresholds.entry(name.to_owned()).or_default();
            *setting = RedisSetting {
                name: name.to_owned(),
                value,
                version: now_ms.max(setting.version + 1),
            };
        }
    }
}

/// Returns the new values of thresholds, by their current names.
fn parse_changes(mut words: Words<'_>) -> Result<BTreeMap<&'static str, i64>, Error> {
    let mut changes = BTreeMap::new();
    while let Some(name) = words.keyword() {
        let value = words.value()?;
        if let Some(threshold) = find_threshold(&name) {
            changes.insert(threshold, parse_threshold(threshold, value)?);
        } else {
            check_fixed(&name, value)?;
        }
    }
    Ok(changes)
}

/// Returns the current name of a threshold, which may be given by its old one.
fn find_threshold(name: &str) -> Option<&'static str> {
    let current_name = name.replace("ziplist", "listpack");
    let (known, _) = THRESHOLDS
        .iter()
        .find(|(known, _)| *known == current_name)?;
    Some(known)
}

fn parse_threshold(name: &str, word: &[u8]) -> Result<i64, Error> {
    let value = integer(word)?;
    let limit = i64::from(u32::MAX);
    if name == STREAM_BLOCK_ENTRIES && !(1..=limit).contains(&value) {
        return fail(format!(
            "CONFIG SET failed (possibly related to argument '{name}') - argument must be between \
             1 and {limit} inclusive, but is {value}"
        ));
    }
    Ok(value)
}

/// A fixed setting can only be set to the value that it has.
fn check_fixed(name: &str, value: &[u8]) -> Result<(), Error> {
    let Some((_, fixed_value)) = FIXED.iter().find(|(known, _)| *known == name) else {
        return fail(format!(
            "Unknown option or number of arguments for CONFIG SET - '{name}'"
        ));
    };
    if !is(value, fixed_value) {
        return fail(format!(
            "CONFIG SET failed (possibly related to argument '{name}') - can't set immutable config"
        ));
    }
    Ok(())
}
