//! Notices that a canary's calls on this node fail more often than those of the active version.
//!
//! Each function is judged by itself. Otherwise, a busy one would hide a broken one, and one that
//! is broken in both versions would count against whichever gets more of its calls.
//!
//! Users are counted, not calls. A user can make as many calls fail, or succeed, as it likes, and
//! always gets the same version.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use cirrus_proto::internal::v1::EndCanary;
use cirrus_proto::routing::routing_key;
use cirrus_proto::{Failure, Principal, Reason};
use parking_lot::Mutex;

use super::callee::{Callee, Origin};

/// Once this many functions have counts, all begin again.
const FUNCTIONS_MAX: usize = 1024;
/// Maximum number of users who are remembered for one version of a function.
const USERS_MAX: usize = 1500;
const CANARY_FAILED_USERS_MIN: usize = 10;
const ACTIVE_USERS_MIN: usize = 10;
/// The share of failed users with the canary must be this many times that with the active version.
const RATE_FACTOR_MIN: f64 = 2.0;
/// And this many standard errors above it, so that chance rarely explains it.
const STANDARD_ERRORS_MIN: f64 = 3.0;

/// The calls of the libraries that have a canary.
#[derive(Default)]
pub(crate) struct Canaries {
    /// By "library.function".
    trials: Mutex<HashMap<String, Trial>>,
    /// By library.
    failing: Mutex<BTreeMap<String, EndCanary>>,
}

/// The calls of one function since its library's last activation.
#[derive(Default)]
struct Trial {
    activated_at_ms: u64,
    active: Users,
    canary: Users,
    /// The [`signature`] of the function in the active version.
    active_signature: Option<u64>,
}

/// The users who have called one version of a function.
#[derive(Default)]
struct Users {
    callers: HashSet<u32>,
    /// Both parties of each failure that is counted.
    blamed: HashSet<u32>,
    failed_count: usize,
}

/// The hashes of the two users who may be to blame for a call's failure. They are often the same.
#[derive(Clone, Copy)]
struct Parties {
    /// Has chosen the arguments.
    caller: u32,
    /// Has the data, which many may share, and one of them may have spoilt.
    owner: u32,
}

impl Canaries {
    /// Counts a call that has ended, if its library has a canary.
    #[inline]
    pub(super) fn record(&self, callee: &Callee<'_>, failure: Option<&Failure>) {
        if callee.found.canary_version != 0 && callee.procedure.version.is_none() {
            self.count(callee, failure);
        }
    }

    #[cold]
    fn count(&self, callee: &Callee<'_>, failure: Option<&Failure>) {
        let Callee {
            procedure, found, ..
        } = callee;
        let name = format!("{}.{}", procedure.library, procedure.function);
        let mut trials = self.trials.lock();
        if trials.len() >= FUNCTIONS_MAX {
            trials.clear();
        }
        // Clients could make up any name. If only the canary lacks it, it has counts already.
        if !found.runnable.exports(procedure.function) && !trials.contains_key(&name) {
            return;
        }

        let activated_at_ms = found.terms.activated_at_ms;
        let trial = trials.entry(name).or_default();
        if trial.activated_at_ms != activated_at_ms {
            *trial = Trial {
                activated_at_ms,
                ..Trial::default()
            };
        }
        trial.add(callee, failure);

        if let Some(counts) = trial.evidence() {
            let request = EndCanary {
                library: procedure.library.to_owned(),
                canary_version: found.canary_version,
                activated_at_ms,
                evidence: format!("{:.64} has failed {counts}", procedure.function),
            };
            self.failing.lock().insert(request.library.clone(), request);
        }
    }

    /// Returns the canaries that calls have found failing since this was last called.
    pub(crate) fn take_failing(&self) -> Vec<EndCanary> {
        std::mem::take(&mut *self.failing.lock())
            .into_values()
            .collect()
    }
}

/// Whether a failure counts against a version. A refusal with a status code is on purpose.
fn is_defect(failure: &Failure) -> bool {
    !failure.metadata.contains_key("code")
        && !failure.is_node_fault()
        && failure.reason != Reason::CallKilled
}

/// Returns a hash of the keys and arguments that a function accepts.
fn signature(callee: &Callee<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    if let Some(declaration) = callee.declaration() {
        (&declaration.keys, &declaration.parameters).hash(&mut hasher);
    }
    hasher.finish()
}

impl Trial {
    fn add(&mut self, callee: &Callee<'_>, failure: Option<&Failure>) {
        let is_canary = callee.library_version() == callee.found.canary_version;
        if !is_canary && self.active_signature.is_none() {
            self.active_signature = Some(signature(callee));
        }

        // Arguments that both versions refuse are the caller's mistake.
        let has_bad_arguments =
            failure.is_some_and(|failure| failure.reason == Reason::InvalidField);
        if has_bad_arguments
            && self
                .active_signature
                .is_none_or(|active| active == signature(callee))
        {
            return;
        }

        let has_failed = failure.is_some_and(is_defect);
        if is_canary {
            self.add_canary_call(Parties::of(callee), has_failed);
        } else {
            self.active.add(Parties::of(callee), has_failed);
        }
    }

    fn add_canary_call(&mut self, parties: Parties, has_failed: bool) {
        // The first users are the busiest, and so the likeliest to fail. Judging only them would be
        // unfair to the canary. With the active version, that errs on the side of no rollback.
        if self.canary.is_full() {
            self.canary = Users::default();
            self.active = Users::default();
        }
        self.canary.add(parties, has_failed);
    }

    /// Describes the counts, if they show that the canary is worse. This is the z-test for two
    /// proportions.
    fn evidence(&self) -> Option<String> {
        let Trial { active, canary, .. } = self;
        if canary.failed_count < CANARY_FAILED_USERS_MIN || active.count() < ACTIVE_USERS_MIN {
            return None;
        }

        let failed_count = active.failed_count + canary.failed_count;
        let pooled_share = failed_count as f64 / (active.count() + canary.count()) as f64;
        let weight = 1.0 / active.count() as f64 + 1.0 / canary.count() as f64;
        let standard_error = (pooled_share * (1.0 - pooled_share) * weight).sqrt();
        let is_large = canary.failed_share() >= RATE_FACTOR_MIN * active.failed_share();
        let is_significant =
            canary.failed_share() - active.failed_share() >= STANDARD_ERRORS_MIN * standard_error;

        (is_large && is_significant).then(|| {
            format!(
                "for {} of {} users, against {} of {} with the active version",
                canary.failed_count,
                canary.count(),
                active.failed_count,
                active.count()
            )
        })
    }
}

impl Parties {
    fn of(callee: &Callee<'_>) -> Parties {
        let end_user = match callee.principal {
            Principal::Client(caller) => caller.end_user(),
            Principal::Cluster => None,
        };
        let owner = match callee.origin {
            Origin::Timer(timer) if !timer.id.receiver.is_empty() => {
                routing_key(&timer.id.receiver)
            }
            _ => callee.user,
        };
        Parties {
            caller: hash_of(end_user.unwrap_or(callee.user)),
            owner: hash_of(owner),
        }
    }
}

fn hash_of(user: &[u8]) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(user);
    hasher.finish() as u32
}

impl Users {
    fn add(&mut self, Parties { caller, owner }: Parties, has_failed: bool) {
        if self.is_full() && !self.callers.contains(&caller) {
            return;
        }
        self.callers.insert(caller);

        if has_failed && !self.blamed.contains(&caller) && !self.blamed.contains(&owner) {
            self.blamed.extend([caller, owner]);
            self.failed_count += 1;
        }
        debug_assert!(self.failed_count <= self.count());
    }

    fn count(&self) -> usize {
        self.callers.len()
    }

    fn is_full(&self) -> bool {
        self.count() >= USERS_MAX
    }

    fn failed_share(&self) -> f64 {
        self.failed_count as f64 / self.count() as f64
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn alone(user: u32) -> Parties {
        Parties {
            caller: user,
            owner: user,
        }
    }

    /// Returns how many of 100 canaries end within 5,000 calls. They get a tenth of the users.
    fn ended_count(active_rate: f64, canary_rate: f64, user_count: u32) -> usize {
        let mut random = StdRng::seed_from_u64(1);
        let mut is_ended = || {
            let mut trial = Trial::default();
            (0..5000).any(|_| {
                let user = random.random_range(0..user_count);
                if user % 10 == 0 {
                    trial.add_canary_call(alone(user), random.random_bool(canary_rate));
                } else {
                    trial
                        .active
                        .add(alone(user), random.random_bool(active_rate));
                }
                trial.evidence().is_some()
            })
        };
        (0..100).filter(|_| is_ended()).count()
    }

    /// Returns a trial in which each version has failed for every `nth` of its users.
    fn equal_trial(nth: u32) -> Trial {
        let mut trial = Trial::default();
        for user in 1..=200 {
            trial.add_canary_call(alone(user), user % nth == 0);
            trial.active.add(alone(1000 + user), user % nth == 0);
        }
        trial
    }

    #[test]
    fn a_worse_canary_is_ended_and_an_equal_one_rarely() {
        for user_count in [500, 100_000] {
            assert_eq!(ended_count(0.0, 0.1, user_count), 100);
            assert!(ended_count(0.1, 0.4, user_count) >= 98);
            for rate in [0.0, 0.01, 0.1, 0.5, 1.0] {
                assert!(ended_count(rate, rate, user_count) <= 3, "{rate}");
            }
        }
    }

    #[test]
    fn a_few_users_cannot_end_a_canary_however_often_they_call() {
        for nth in [1000, 100, 20] {
            let mut trial = equal_trial(nth);
            for call in 0..10_000 {
                trial.add_canary_call(alone(5000 + call % 5), true);
                trial.active.add(alone(6000), false);
                assert_eq!(trial.evidence(), None, "{nth}");
            }
        }
    }

    #[test]
    fn one_user_counts_once_as_a_caller_and_as_an_owner_of_shared_data() {
        const OTHERS: Range<u32> = 1..200;
        const CULPRIT: u32 = 5000;

        let mut trial = equal_trial(1000);
        for owner in OTHERS {
            let caller = CULPRIT;
            trial.add_canary_call(Parties { caller, owner }, true);
        }
        for caller in OTHERS {
            let owner = CULPRIT + 1;
            trial.add_canary_call(Parties { caller, owner }, true);
        }
        assert_eq!(trial.canary.failed_count, 2);
    }

    #[test]
    fn a_canary_that_fails_only_after_many_users_is_ended() {
        let mut trial = Trial::default();
        let is_ended = (0..10_000).any(|user| {
            trial.active.add(alone(100_000 + user), false);
            trial.add_canary_call(alone(user), user > 5000);
            trial.evidence().is_some()
        });
        assert!(is_ended);
        assert!(trial.active.count() <= USERS_MAX);
    }
}
