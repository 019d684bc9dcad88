//! Which scripts an EVALSHA finds, given the earlier commands of its unit. The script cache itself
//! is on the connection's node, which updates it once the unit has taken effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::v1::RedisScript;

use crate::Context;

#[derive(Default)]
pub(crate) struct UnitScripts {
    /// Those that the unit has compiled since its last SCRIPT FLUSH, by their hashes.
    loaded: BTreeMap<Bytes, RedisScript>,
    /// Whether a SCRIPT FLUSH has hidden the scripts that came with the request.
    is_flushed: bool,
    compiled_commands: Vec<u32>,
}

impl Context<'_, '_> {
    /// Notes that the source in the current command has compiled.
    pub fn note_compiled(&mut self, script: RedisScript) {
        let scripts = self.unit_scripts.get_or_insert_default();
        scripts
            .compiled_commands
            .extend(self.begun_commands.checked_sub(1));
        scripts.loaded.insert(script.sha1.clone(), script);
    }

    /// Returns the script for an EVALSHA. `sources` are those that came with the request.
    pub fn find_script(&self, sources: &[RedisScript], sha1: &[u8]) -> Option<RedisScript> {
        if let Some(scripts) = &self.unit_scripts {
            let loaded = scripts.loaded.get(&sha1.to_ascii_lowercase()[..]);
            if loaded.is_some() || scripts.is_flushed {
                return loaded.cloned();
            }
        }
        sources
            .iter()
            .find(|script| script.sha1.eq_ignore_ascii_case(sha1))
            .cloned()
    }

    /// Hides all scripts so far from the rest of the unit.
    pub(crate) fn flush_scripts(&mut self) {
        let scripts = self.unit_scripts.get_or_insert_default();
        scripts.loaded.clear();
        scripts.is_flushed = true;
    }

    /// Returns the indexes of the commands whose sources have compiled, at the unit's end.
    #[inline]
    pub(crate) fn take_compiled_commands(&mut self) -> Vec<u32> {
        self.unit_scripts
            .take()
            .map(|scripts| scripts.compiled_commands)
            .unwrap_or_default()
    }
}
