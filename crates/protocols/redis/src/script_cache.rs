//! The scripts that EVALSHA can name. They stay with the connection's node, so that a new leader
//! needs none.

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::Failure;
use cirrus_proto::v1::RedisScript;
use cirrus_redis_commands::arguments::lower;
use cirrus_redis_commands::names;
use hashlink::LinkedHashMap;

use crate::backend::Backend;

const BYTES_MAX: usize = 8 << 20;
/// What a script counts as, besides its source.
const SCRIPT_BYTES: usize = 256;

#[derive(Default)]
pub(crate) struct ScriptCache {
    /// By their hashes. The one that was used last comes last.
    scripts: LinkedHashMap<String, RedisScript>,
    bytes: usize,
    reservation: Reservation,
}

impl ScriptCache {
    pub(crate) fn add(&mut self, backend: &dyn Backend, source: &[u8]) -> Result<(), Failure> {
        backend.limits().check_source("script", source)?;
        let sha1 = names::sha1_hex(source);
        if self.scripts.to_back(&sha1).is_some() {
            return Ok(());
        }

        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.scripts.pop_front()
        {
            self.bytes -= oldest.source.len() + SCRIPT_BYTES;
        }

        let bytes = self.bytes + source.len() + SCRIPT_BYTES;
        backend.reserve(&mut self.reservation, bytes)?;
        self.bytes = bytes;

        let script = RedisScript {
            sha1: sha1.clone().into(),
            source: Bytes::copy_from_slice(source),
        };
        self.scripts.insert(sha1, script);
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.scripts.len()
    }

    pub(crate) fn get(&mut self, sha1: &[u8]) -> Option<RedisScript> {
        self.scripts.to_back(&lower(sha1)).cloned()
    }
}
