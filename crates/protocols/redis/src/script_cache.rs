//! One node's copy of the scripts that a caller's EVALSHA can name.

use std::time::Duration;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::Failure;
use cirrus_proto::v1::RedisScript;
use cirrus_redis_commands::arguments::lower;
use hashlink::LinkedHashMap;
use tokio::time::Instant;

use crate::backend::Backend;

const BYTES_MAX: usize = 8 << 20;
/// What a script counts as, besides its source.
const SCRIPT_BYTES: usize = 256;
/// Longer than a flush takes to reach the other nodes.
const FLUSH_SPREADS_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct CachedScript {
    pub(crate) script: RedisScript,
    pub(crate) may_publish: bool,
}

impl CachedScript {
    pub(crate) fn new(script: RedisScript) -> CachedScript {
        let mut windows = script.source.windows(b"publish".len());
        let may_publish = windows.any(|window| window.eq_ignore_ascii_case(b"publish"));
        CachedScript {
            script,
            may_publish,
        }
    }
}

#[derive(Default)]
pub(crate) struct ScriptCache {
    /// By their hashes. The one that was used last comes last.
    scripts: LinkedHashMap<String, CachedScript>,
    bytes: usize,
    reservation: Reservation,
    flushed: Option<Instant>,
    /// How often the caller's user had been erased when the scripts were last checked.
    erasures: u32,
}

impl ScriptCache {
    pub(crate) fn add(
        &mut self,
        backend: &dyn Backend,
        script: &RedisScript,
    ) -> Result<(), Failure> {
        let source = &script.source;
        let sha1 = lower(&script.sha1);
        if self.scripts.to_back(&sha1).is_some() {
            return Ok(());
        }

        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.scripts.pop_front()
        {
            self.bytes -= oldest.script.source.len() + SCRIPT_BYTES;
        }

        let bytes = self.bytes + source.len() + SCRIPT_BYTES;
        backend.reserve(&mut self.reservation, bytes)?;
        self.bytes = bytes;

        let script = RedisScript {
            sha1: sha1.clone().into(),
            source: Bytes::copy_from_slice(source),
        };
        self.scripts.insert(sha1, CachedScript::new(script));
        Ok(())
    }

    pub(crate) fn flush(&mut self) {
        *self = ScriptCache {
            flushed: Some(Instant::now()),
            erasures: self.erasures,
            ..ScriptCache::default()
        };
    }

    /// Whether other nodes may still have scripts that were flushed here.
    pub(crate) fn is_flush_spreading(&self) -> bool {
        self.flushed
            .is_some_and(|flushed| flushed.elapsed() < FLUSH_SPREADS_WITHIN)
    }

    /// Whether the scripts are older than the last of a user's erasures.
    pub(crate) fn predates(&self, erasures: u32) -> bool {
        self.erasures < erasures
    }

    pub(crate) fn forget_if_erased(&mut self, erasures: u32) {
        if self.predates(erasures) {
            self.erasures = erasures;
            self.flush();
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn count(&self) -> usize {
        self.scripts.len()
    }

    pub(crate) fn get(&mut self, sha1: &[u8]) -> Option<CachedScript> {
        self.scripts.to_back(&lower(sha1)).cloned()
    }
}
