//! The virtual machines of one shard's recent callers.
//!
//! Luau stores equal strings once. A script can therefore tell from the size of its heap, or from
//! the time that it takes, whether a string is there already. So a machine is never passed on to
//! another caller.

use cirrus_redis_commands::ScriptOwner;
use hashlink::LinkedHashMap;

use crate::machine::Machine;

const MACHINES_MAX: usize = 32;
/// What all of a shard's machines may hold between scripts.
const HELD_BYTES_MAX: usize = 32 << 20;

struct IdleMachine {
    machine: Machine,
    held_bytes: usize,
}

#[derive(Default)]
pub(crate) struct MachineCache {
    /// The one that was used last comes last.
    idle: LinkedHashMap<ScriptOwner, IdleMachine>,
}

impl MachineCache {
    pub(crate) fn take(&mut self, owner: &ScriptOwner) -> Option<Machine> {
        self.idle.remove(owner).map(|idle| idle.machine)
    }

    /// Keeps a machine for its owner's next script, and evicts machines that exceed the limits.
    pub(crate) fn put(&mut self, owner: ScriptOwner, machine: Machine) {
        let held_bytes = machine.held_bytes();
        self.idle.insert(
            owner,
            IdleMachine {
                machine,
                held_bytes,
            },
        );
        if self.idle.len() > MACHINES_MAX {
            self.idle.pop_front();
        }

        // Evict the largest machine first, so that one caller's garbage does not evict the other
        // callers' compiled scripts.
        while self.held_bytes() > HELD_BYTES_MAX
            && let Some(owner) = self.owner_of_largest()
        {
            self.idle.remove(&owner);
        }
    }

    fn held_bytes(&self) -> usize {
        self.idle.values().map(|idle| idle.held_bytes).sum()
    }

    fn owner_of_largest(&self) -> Option<ScriptOwner> {
        self.idle
            .iter()
            .max_by_key(|(_, idle)| idle.held_bytes)
            .map(|(owner, _)| owner.clone())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_heap_goes_only_to_its_owner_and_only_so_many_are_kept() {
        let owner = |number: usize| ScriptOwner(number.to_string().into_bytes());
        let mut cache = MachineCache::default();
        cache.put(owner(0), Machine::new().unwrap());
        assert!(cache.take(&owner(1)).is_none());
        assert!(cache.take(&owner(0)).is_some());

        for number in 0..=MACHINES_MAX {
            cache.put(owner(number), Machine::new().unwrap());
        }
        assert!(cache.idle.len() <= MACHINES_MAX);
        assert!(cache.held_bytes() <= HELD_BYTES_MAX);
    }
}
