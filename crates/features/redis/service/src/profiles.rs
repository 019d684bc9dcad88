//! The scripts and settings of callers, which outlive their connections and their tokens.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_limiter::FairCache;
use cirrus_proto::internal::v1::Caller;
use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::backend::Backend;
use crate::config::Config;
use crate::script_cache::ScriptCache;

/// The limit for the scripts of all callers who have no connection to this node.
const IDLE_BYTES_MAX: usize = 32 << 20;
/// A smaller profile counts as this large, which limits their number.
const PROFILE_BYTES_MIN: usize = IDLE_BYTES_MAX / 1024;
/// Idle profiles do not age, or a heavy user could evict the scripts of a nightly job.
const FROZEN_TIME_MS: u64 = 0;

/// What all credentials with the same identity and the same rights share.
#[derive(Clone)]
pub(crate) struct Profile {
    /// That of any of these credentials, which may have expired.
    backend: Arc<dyn Backend>,
    pub(crate) scripts: Arc<Mutex<ScriptCache>>,
    pub(crate) config: Arc<Mutex<Config>>,
}

impl Profile {
    fn new(backend: Arc<dyn Backend>) -> Profile {
        Profile {
            backend,
            scripts: Arc::default(),
            config: Arc::default(),
        }
    }

    fn is_blank(&self) -> bool {
        let has_settings = !self.config.lock().changes().is_empty();
        let scripts = self.scripts.lock();
        !has_settings && scripts.count() == 0 && scripts.epoch() == 0
    }
}

struct ActiveProfile {
    profile: Profile,
    /// At least 1.
    tenants: usize,
}

#[derive(Default)]
pub(crate) struct Profiles {
    /// By their owners.
    active: HashMap<Caller, ActiveProfile>,
    /// By the hashes of their owners.
    idle: FairCache<Profile, IDLE_BYTES_MAX>,
}

impl Profiles {
    /// Returns a caller's profile, which is not evicted until it is released.
    pub(crate) fn acquire(&mut self, backend: &Arc<dyn Backend>) -> Profile {
        let owner = owner_of(backend.caller());
        let idle = self.take_idle(&owner);
        let active = self.active.entry(owner).or_insert_with(|| ActiveProfile {
            profile: idle.unwrap_or_else(|| Profile::new(backend.clone())),
            tenants: 0,
        });
        active.tenants += 1;
        active.profile.clone()
    }

    pub(crate) fn release(&mut self, caller: &Caller) {
        let Some((owner, mut active)) = self.active.remove_entry(&owner_of(caller)) else {
            return;
        };

        active.tenants -= 1;
        if active.tenants > 0 {
            self.active.insert(owner, active);
        } else if !active.profile.is_blank() {
            self.keep_idle(&owner, active.profile);
        }
    }

    /// Drops the idle profiles of erased users.
    pub(crate) fn forget_erased(&mut self) {
        self.idle.remove_if(|profile| {
            let erasures = profile.backend.erasures();
            profile.scripts.lock().predates(erasures)
        });
    }

    fn keep_idle(&mut self, owner: &Caller, profile: Profile) {
        let key = self.active.hasher().hash_one(owner);
        let payer = profile.backend.tenant();
        let weight = profile.scripts.lock().bytes().max(PROFILE_BYTES_MIN);
        self.idle
            .insert(payer, key, profile, weight, FROZEN_TIME_MS);
    }

    fn take_idle(&mut self, owner: &Caller) -> Option<Profile> {
        let key = self.active.hasher().hash_one(owner);
        let profile = self.idle.get(key)?.clone();
        // Two owners may have the same hash.
        if owner_of(profile.backend.caller()) != *owner {
            return None;
        }
        self.idle.remove(key);
        Some(profile)
    }
}

/// Removes what differs between a caller's credentials without affecting their rights.
fn owner_of(caller: &Caller) -> Caller {
    Caller {
        token_ids: Vec::new(),
        token_key_number: 0,
        expires_at_ms: 0,
        password_epoch: 0,
        claims: Bytes::new(),
        ..caller.clone()
    }
}
