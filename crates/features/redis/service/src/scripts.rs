//! Keeps the nodes' script caches alike. A new script goes to all nodes before its client gets the
//! reply, and a node that lacks one asks the others.
//!
//! Each SCRIPT FLUSH begins an epoch, which travels with the requests between nodes. Scripts pass
//! only within an epoch, so a node that has missed a flush cannot bring any back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{RedisFindScripts, RedisFlushScripts, RedisKeepScripts};
use cirrus_proto::v1::{RedisResult, RedisScript};
use cirrus_redis_commands::arguments::flush_mode;
use cirrus_redis_commands::{Error, Reply, fail, names};

use crate::command::Command;
use crate::peers;
use crate::script_cache::CachedScript;
use crate::tenant::Tenant;

const SHA1_DIGITS: usize = 40;
/// One request to the other nodes names or carries at most this many scripts.
const SCRIPTS_AT_ONCE: usize = 1024;
/// The limit for the sources in such a request.
const SPREAD_BYTES_MAX: usize = 8 << 20;
/// A node that is behind, as after a restart, learns the others' epoch from its first attempt.
const ATTEMPTS: usize = 2;

/// The script of an EVAL or a SCRIPT LOAD.
#[derive(Clone)]
pub(crate) struct NewScript {
    /// The index of its command in the unit.
    pub(crate) index: usize,
    pub(crate) script: RedisScript,
    /// Whether the command is SCRIPT LOAD, which has no other effect.
    pub(crate) is_only_loaded: bool,
}

impl NewScript {
    pub(crate) fn of_command(index: usize, command: &Command) -> NewScript {
        let source = command.arguments()[0].clone();
        let sha1 = Bytes::from(names::sha1_hex(&source));
        NewScript {
            index,
            script: RedisScript { sha1, source },
            is_only_loaded: command.spec.name == "script|load",
        }
    }
}

/// Whether the leader has compiled the source in one of a unit's commands.
pub(crate) fn has_compiled(result: &RedisResult, index: usize) -> bool {
    result
        .compiled_commands
        .binary_search(&(index as u32))
        .is_ok()
}

/// Collects the scripts that have compiled, so that they go to the other nodes together. It must be
/// created before their commands run: if the caller's user is erased after that, none is kept.
pub(crate) struct CompiledScripts {
    erasures: u32,
    /// By their hashes.
    unsent: BTreeMap<Bytes, RedisScript>,
}

impl CompiledScripts {
    pub(crate) fn new(tenant: &Tenant) -> CompiledScripts {
        CompiledScripts {
            erasures: tenant.backend.erasures(),
            unsent: BTreeMap::new(),
        }
    }

    /// Adds a script to this node's cache. An error replaces its command's reply.
    pub(crate) fn keep(&mut self, tenant: &Tenant, new: &NewScript) -> Result<(), Error> {
        let script = &new.script;
        if tenant.backend.erasures() != self.erasures {
            return Ok(());
        }

        // SCRIPT LOAD also spreads a known script, since other nodes may have restarted.
        let mut cache = tenant.scripts.lock();
        if !new.is_only_loaded && cache.get(&script.sha1).is_some() {
            return Ok(());
        }

        // An EVAL has run, so it keeps its reply even if the cache has no room.
        let added = cache.add(&*tenant.backend, script);
        if new.is_only_loaded {
            added?;
        }
        self.unsent.insert(script.sha1.clone(), script.clone());
        Ok(())
    }

    /// Gives the other nodes the scripts that were kept since the last call.
    pub(crate) async fn spread(&mut self, tenant: &Tenant) {
        let scripts = Vec::from_iter(std::mem::take(&mut self.unsent).into_values());
        if !scripts.is_empty() && tenant.backend.erasures() == self.erasures {
            spread(tenant, scripts).await;
        }
    }
}

/// `SCRIPT EXISTS sha1 [sha1 ...]`
pub(crate) async fn exist(tenant: &Tenant, hashes: &[Bytes]) -> Reply {
    let found = find(tenant, hashes).await;
    Reply::array(
        hashes
            .iter()
            .map(|sha1| found.contains_key(&sha1.to_ascii_lowercase()[..])),
    )
}

/// `SCRIPT FLUSH [ASYNC | SYNC]`
pub(crate) async fn flush(tenant: &Tenant, options: &[Bytes]) -> Result<Reply, Error> {
    if flush_mode(options).is_err() {
        return fail("SCRIPT FLUSH only support SYNC|ASYNC option");
    }

    for _ in 0..ATTEMPTS {
        let epoch = tenant.scripts.lock().flush(tenant.backend.now_ms());
        let responses = peers::confirm(tenant, Kind::FlushScripts(RedisFlushScripts {})).await?;
        if responses
            .iter()
            .all(|response| response.script_epoch < epoch)
        {
            break;
        }
    }
    Ok(Reply::OK)
}

/// Returns those of some scripts that any node has, by their hashes in lower case.
pub(crate) async fn find(tenant: &Tenant, hashes: &[Bytes]) -> BTreeMap<Bytes, CachedScript> {
    let mut found = BTreeMap::new();
    let mut missing = BTreeSet::new();
    for sha1 in hashes {
        if let Some(cached) = tenant.scripts.lock().get(sha1) {
            found.insert(cached.script.sha1.clone(), cached);
        } else if sha1.len() == SHA1_DIGITS {
            missing.insert(Bytes::from(sha1.to_ascii_lowercase()));
        }
    }

    for hashes in Vec::from_iter(missing).chunks(SCRIPTS_AT_ONCE) {
        fetch(tenant, hashes.to_vec(), &mut found).await;
    }
    found
}

/// Adds the scripts that other nodes have to `found`, and to this node's cache.
async fn fetch(tenant: &Tenant, hashes: Vec<Bytes>, found: &mut BTreeMap<Bytes, CachedScript>) {
    let erasures = tenant.backend.erasures();
    let mut responses = peers::ask(tenant, Kind::FindScripts(RedisFindScripts { hashes })).await;
    if tenant.backend.erasures() != erasures {
        return;
    }

    let mut cache = tenant.scripts.lock();
    responses.retain(|response| response.script_epoch == cache.epoch());
    for script in responses.into_iter().flat_map(|response| response.scripts) {
        // Without room for it, this node asks again the next time.
        let _ = cache.add(&*tenant.backend, &script);
        found
            .entry(script.sha1.clone())
            .or_insert_with(|| CachedScript::new(script));
    }
}

/// Gives new scripts to the other nodes. One that misses or refuses them asks when it needs them.
async fn spread(tenant: &Tenant, scripts: Vec<RedisScript>) {
    let erasures = tenant.backend.erasures();
    for _ in 0..ATTEMPTS {
        let epoch = tenant.scripts.lock().epoch();
        peers::ask(tenant, keep_request(&scripts)).await;
        if tenant.backend.erasures() != erasures || tenant.scripts.lock().epoch() == epoch {
            return;
        }

        // Their clients have no reply yet, so the scripts count as loaded after that flush.
        for script in &scripts {
            // Without room for it, this node asks the others when it needs it.
            let _ = tenant.scripts.lock().add(&*tenant.backend, script);
        }
    }
}

/// Returns a request with as many of the scripts as fit.
fn keep_request(scripts: &[RedisScript]) -> Kind {
    let mut bytes = 0;
    let fitting = scripts.iter().take(SCRIPTS_AT_ONCE).take_while(|script| {
        bytes += script.source.len();
        bytes <= SPREAD_BYTES_MAX
    });
    Kind::KeepScripts(RedisKeepScripts {
        scripts: fitting.cloned().collect(),
    })
}
