//! What a request to a shard needs from the other nodes. It is noted for each unit, and done once
//! for the whole request, so pipelines and concurrent clients share the round trips.
//!
//! 1. The scripts and settings that this node lacks are fetched.
//! 2. Subscribers are counted. Later, one might have left because of the very message.
//! 3. The shard runs the request.
//! 4. The new scripts that have compiled are kept, here and on the other nodes.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_platform::requesters;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{RedisAudience, RedisExecute, RedisTopic};
use cirrus_proto::v1::{RedisExecuteResponse, RedisResult, RedisScript};
use cirrus_redis_commands::arguments::is;
use cirrus_redis_commands::{Error, Kind, Reply, names};
use tokio::time::Instant;

use crate::channels::Family;
use crate::command::Command;
use crate::lanes::PendingUnit;
use crate::script_cache::CachedScript;
use crate::scripts::{CompiledScripts, NewScript};
use crate::tenant::Tenant;
use crate::{config, pubsub, scripts};

/// This many of a script's keys and arguments are taken for possible channels.
const GUESSED_CHANNELS_MAX: usize = 16;
/// A request whose subscribers cannot be counted is shortened by this factor.
const SHORTENING_FACTOR: usize = 8;

/// What one unit needs.
#[derive(Clone, Default)]
pub(crate) struct PeerWork {
    /// Their hashes, in lower case.
    missing_scripts: Vec<Bytes>,
    new_scripts: Vec<NewScript>,
    /// Whether it may trim a stream in blocks, whose size this node may not know.
    needs_settings: bool,
    /// Those of PUBLISH and SPUBLISH.
    channels: Vec<RedisTopic>,
    has_publishing_script: bool,
    /// Where its scripts probably publish, in case there are too many subscriptions to send all.
    guessed_channels: Vec<Bytes>,
}

impl PeerWork {
    /// Leaves it to the unit's connection to keep the scripts that compile.
    pub(crate) fn skip_new_scripts(&mut self) {
        self.new_scripts.clear();
    }
}

/// Collects what a unit's commands need besides their words.
#[derive(Default)]
pub(crate) struct UnitNeeds {
    /// The sources for its EVALSHAs.
    pub(crate) scripts: Vec<RedisScript>,
    pub(crate) peer_work: Option<Box<PeerWork>>,
}

impl UnitNeeds {
    #[inline]
    pub(crate) fn note(
        &mut self,
        tenant: &Tenant,
        index: usize,
        command: &Command,
    ) -> Result<(), Error> {
        match command.spec.name {
            "eval" | "eval_ro" | "script|load" => {
                self.note_source(tenant, index, command)?;
                self.note_possible_trim(tenant, command);
            }
            "evalsha" | "evalsha_ro" => {
                self.note_hash(tenant, command);
                self.note_possible_trim(tenant, command);
            }
            // Only the leader has a function's source.
            "fcall" => {
                self.note_publishing_script(command);
                self.note_possible_trim(tenant, command);
            }
            "xadd" | "xtrim" if command.words.iter().any(|word| is(word, "~")) => {
                self.note_possible_trim(tenant, command);
            }
            // The leader refuses a longer channel.
            "publish" | "spublish" if command.words[1].len() <= names::CHANNEL_BYTES_MAX => {
                let channel = pubsub::topic(Family::of(command.spec.name), &command.words[1]);
                self.work().channels.push(channel);
            }
            _ => {}
        }
        Ok(())
    }

    fn work(&mut self) -> &mut PeerWork {
        self.peer_work.get_or_insert_default()
    }

    fn note_possible_trim(&mut self, tenant: &Tenant, command: &Command) {
        if command.spec.kind != Kind::Read && tenant.config.lock().needs_fetch() {
            self.work().needs_settings = true;
        }
    }

    fn note_source(
        &mut self,
        tenant: &Tenant,
        index: usize,
        command: &Command,
    ) -> Result<(), Error> {
        tenant
            .backend
            .limits()
            .check_source("script", &command.arguments()[0])?;
        let new = NewScript::of_command(index, command);

        if !new.is_only_loaded {
            if let Some(cached) = tenant.scripts.lock().get(&new.script.sha1) {
                self.note_run(&cached, command);
                return Ok(());
            }
            self.note_run(&CachedScript::new(new.script.clone()), command);
        }

        self.work().new_scripts.push(new);
        Ok(())
    }

    fn note_hash(&mut self, tenant: &Tenant, command: &Command) {
        let sha1 = &command.words[1];
        let Some(cached) = tenant.scripts.lock().get(sha1) else {
            self.work()
                .missing_scripts
                .push(sha1.to_ascii_lowercase().into());
            // Its source is not known yet.
            self.note_publishing_script(command);
            return;
        };
        self.note_run(&cached, command);
        self.scripts.push(cached.script);
    }

    fn note_run(&mut self, script: &CachedScript, command: &Command) {
        // Some libraries pass the command's name as an argument.
        let names_publish = |word: &Bytes| is(word, "publish") || is(word, "spublish");
        if script.may_publish || command.words[3..].iter().any(names_publish) {
            self.note_publishing_script(command);
        }
    }

    fn note_publishing_script(&mut self, command: &Command) {
        let work = self.work();
        work.has_publishing_script = true;
        for word in command.words[3..].iter().take(GUESSED_CHANNELS_MAX) {
            if word.len() <= names::CHANNEL_BYTES_MAX {
                work.guessed_channels.push(word.clone());
            }
        }
    }
}

/// Runs the request for some units, or for the first of them.
pub(crate) async fn execute(
    tenant: &Tenant,
    units: &[&PendingUnit],
    mut request: RedisExecute,
    may_write: bool,
) -> Result<RedisExecuteResponse, Failure> {
    let units = &units[..count_independent(units)];
    request.units.truncate(units.len());
    let work: Vec<&PeerWork> = units
        .iter()
        .filter_map(|unit| unit.peer_work.as_deref())
        .collect();
    let mut compiled = CompiledScripts::new(tenant);

    let began = Instant::now();
    if work.iter().any(|unit| unit.needs_settings) {
        Box::pin(config::fetch(tenant)).await;
        request.stream_block_entries = tenant.config.lock().stream_block_entries();
    }
    request.scripts.extend(missing_scripts(tenant, &work).await);
    if may_write {
        add_audience(tenant, units, &mut request).await;
    }
    requesters::note_wait(began);

    let mut response = tenant.backend.execute(request, may_write).await?;

    keep_compiled(tenant, units, &mut response.results, &mut compiled);
    compiled.spread(tenant).await;
    Ok(response)
}

/// Returns how many units can run together. One that names the new script of an earlier one must
/// wait until it is known whether that compiles.
fn count_independent(units: &[&PendingUnit]) -> usize {
    let mut new_hashes = BTreeSet::<&Bytes>::new();
    for (index, unit) in units.iter().enumerate() {
        let Some(work) = &unit.peer_work else {
            continue;
        };
        if work
            .missing_scripts
            .iter()
            .any(|sha1| new_hashes.contains(sha1))
        {
            return index;
        }
        new_hashes.extend(work.new_scripts.iter().map(|new| &new.script.sha1));
    }
    units.len()
}

async fn missing_scripts(tenant: &Tenant, work: &[&PeerWork]) -> Vec<RedisScript> {
    let hashes: Vec<Bytes> = work
        .iter()
        .flat_map(|unit| &unit.missing_scripts)
        .cloned()
        .collect();
    let found = scripts::find(tenant, &hashes).await;
    found.into_values().map(|cached| cached.script).collect()
}

/// Counts the subscribers for a request. If a node refuses to count for all its units, the later
/// ones are left for the next request.
async fn add_audience(tenant: &Tenant, units: &[&PendingUnit], request: &mut RedisExecute) {
    loop {
        let count = request.units.len();
        match audience(tenant, &units[..count]).await {
            Ok(audience) => {
                request.audience = audience.map(Box::new);
                return;
            }
            Err(_) if count > 1 => request.units.truncate(count.div_ceil(SHORTENING_FACTOR)),
            // A node that cannot count must not keep the message from being published.
            Err(_) => return,
        }
    }
}

/// Returns `None` if the units name no channel.
async fn audience(tenant: &Tenant, units: &[&PendingUnit]) -> Result<Option<RedisAudience>, Error> {
    let prefix = &units[0].target.prefix;
    let work: Vec<&PeerWork> = units
        .iter()
        .filter_map(|unit| unit.peer_work.as_deref())
        .collect();

    // A script can compute its channels.
    let has_publishing_script = work.iter().any(|unit| unit.has_publishing_script);
    if has_publishing_script && let Some(audience) = pubsub::whole_audience(tenant, prefix).await {
        return Ok(Some(audience));
    }

    let channels = named_channels(&work);
    if channels.is_empty() {
        return Ok(None);
    }
    pubsub::audience_of(tenant, prefix, channels)
        .await
        .map(Some)
}

/// Returns as many different channels as may be counted. The guessed ones come last.
fn named_channels(work: &[&PeerWork]) -> Vec<RedisTopic> {
    let certain = work.iter().flat_map(|unit| &unit.channels).cloned();
    let guessed = work
        .iter()
        .flat_map(|unit| &unit.guessed_channels)
        .flat_map(|name| {
            [Family::Channel, Family::ShardChannel].map(|family| pubsub::topic(family, name))
        });

    let mut seen = BTreeSet::new();
    let mut bytes = 0;
    certain
        .chain(guessed)
        .filter(|topic| seen.insert((topic.family, topic.name.clone())))
        .take(pubsub::COUNTED_CHANNELS_MAX)
        .take_while(|topic| {
            bytes += topic.name.len();
            bytes <= pubsub::COUNTED_BYTES_MAX
        })
        .collect()
}

/// Keeps the new scripts that the leader has compiled.
fn keep_compiled(
    tenant: &Tenant,
    units: &[&PendingUnit],
    results: &mut [RedisResult],
    compiled: &mut CompiledScripts,
) {
    for (unit, result) in units.iter().zip(results) {
        for new in unit.peer_work.iter().flat_map(|work| &work.new_scripts) {
            if !scripts::has_compiled(result, new.index) {
                continue;
            }

            let kept = compiled.keep(tenant, new);
            if let Err(error) = kept
                && let Some(reply) = result.replies.get_mut(new.index)
            {
                *reply = Reply::from(error).to_bytes(false);
            }
        }
    }
}
