//! One node's copy of the scripts that a caller's EVALSHA can name.

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::Failure;
use cirrus_proto::v1::RedisScript;
use cirrus_redis_commands::arguments::lower;
use hashlink::LinkedHashMap;

use crate::backend::Backend;

const BYTES_MAX: usize = 8 << 20;
/// What a script counts as, besides its source.
const SCRIPT_BYTES: usize = 256;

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
    /// Identifies the last SCRIPT FLUSH that this node knows of; 0 if there is none.
    epoch: u64,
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

    /// Begins a new epoch, and returns it. It follows the clock, so that it also exceeds those that
    /// this node has missed or forgotten.
    pub(crate) fn flush(&mut self, now_ms: u64) -> u64 {
        self.advance_to(now_ms.max(self.epoch + 1));
        self.epoch
    }

    /// Drops all scripts if the epoch is newer than theirs.
    pub(crate) fn advance_to(&mut self, epoch: u64) {
        if epoch > self.epoch {
            self.epoch = epoch;
            self.clear();
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    fn clear(&mut self) {
        *self = ScriptCache {
            epoch: self.epoch,
            erasures: self.erasures,
            ..ScriptCache::default()
        };
    }

    /// Whether the scripts are older than the last of a user's erasures.
    pub(crate) fn predates(&self, erasures: u32) -> bool {
        self.erasures < erasures
    }

    pub(crate) fn forget_if_erased(&mut self, erasures: u32) {
        if self.predates(erasures) {
            self.erasures = erasures;
            self.clear();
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
