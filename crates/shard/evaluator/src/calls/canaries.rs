//! Notices that a canary's calls on this node fail more often than those of the active version.
//!
//! Each function is judged by itself. Otherwise, a busy one would hide a broken one, and one that
//! is broken in both versions would count against whichever gets more of its calls.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use cirrus_proto::internal::v1::EndCanary;
use cirrus_proto::{Failure, Principal, Reason};
use parking_lot::Mutex;

use super::callee::Callee;

/// Once this many functions have counts, all begin again.
const FUNCTIONS_MAX: usize = 4096;
const CANARY_FAILURES_MIN: u64 = 10;
const ACTIVE_CALLS_MIN: u64 = 10;
/// The canary's error rate must be this many times that of the active version.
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
    active: Counts,
    canary: Counts,
    /// The [`signature`] of the function in the active version.
    active_signature: Option<u64>,
    /// The hash of the first user for whom the canary has failed.
    first_failed_user: Option<u64>,
    /// One user's bad arguments must not end a canary.
    has_failed_for_others: bool,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    calls: u64,
    failures: u64,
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
            let end_user = match callee.principal {
                Principal::Client(caller) => caller.end_user(),
                Principal::Cluster => None,
            };
            self.add_canary_call(end_user.unwrap_or(callee.user), has_failed);
        } else {
            self.active.add(has_failed);
        }
    }

    fn add_canary_call(&mut self, user: &[u8], has_failed: bool) {
        self.canary.add(has_failed);
        if !has_failed {
            return;
        }

        let mut hasher = DefaultHasher::new();
        hasher.write(user);
        let user = hasher.finish();
        match self.first_failed_user {
            Some(first) => self.has_failed_for_others |= first != user,
            None => self.first_failed_user = Some(user),
        }
    }

    /// Describes the counts, if they show that the canary is worse. This is the z-test for two
    /// proportions.
    fn evidence(&self) -> Option<String> {
        let Trial { active, canary, .. } = *self;
        if canary.failures < CANARY_FAILURES_MIN
            || active.calls < ACTIVE_CALLS_MIN
            || !self.has_failed_for_others
        {
            return None;
        }

        let pooled_rate =
            (active.failures + canary.failures) as f64 / (active.calls + canary.calls) as f64;
        let weight = 1.0 / active.calls as f64 + 1.0 / canary.calls as f64;
        let standard_error = (pooled_rate * (1.0 - pooled_rate) * weight).sqrt();
        let is_large = canary.error_rate() >= RATE_FACTOR_MIN * active.error_rate();
        let is_significant =
            canary.error_rate() - active.error_rate() >= STANDARD_ERRORS_MIN * standard_error;

        (is_large && is_significant).then(|| {
            format!(
                "in {} of {} calls, against {} of {} with the active version",
                canary.failures, canary.calls, active.failures, active.calls
            )
        })
    }
}

impl Counts {
    fn add(&mut self, has_failed: bool) {
        self.calls += 1;
        self.failures += u64::from(has_failed);
    }

    fn error_rate(self) -> f64 {
        self.failures as f64 / self.calls as f64
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    /// Returns how many of 200 canaries are ended within 5,000 calls, of which they get a tenth.
    fn ended_count(active_rate: f64, canary_rate: f64, user_count: u8) -> usize {
        let mut random = StdRng::seed_from_u64(1);
        let mut is_ended = || {
            let mut trial = Trial::default();
            (0..5000).any(|_| {
                if random.random_bool(0.1) {
                    let user = random.random_range(0..user_count);
                    trial.add_canary_call(&[user], random.random_bool(canary_rate));
                } else {
                    trial.active.add(random.random_bool(active_rate));
                }
                trial.evidence().is_some()
            })
        };
        (0..200).filter(|_| is_ended()).count()
    }

    #[test]
    fn a_worse_canary_is_ended_and_an_equal_one_rarely() {
        assert_eq!(ended_count(0.0, 0.1, 50), 200);
        assert_eq!(ended_count(0.1, 0.4, 50), 200);
        for rate in [0.0, 0.01, 0.1, 0.5, 1.0] {
            assert!(ended_count(rate, rate, 50) <= 6, "{rate}");
        }
    }

    #[test]
    fn one_user_cannot_end_a_canary() {
        assert_eq!(ended_count(0.0, 1.0, 1), 0);
    }
}
