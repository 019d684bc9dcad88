//! Adds up a shadow's comparisons by function.

use std::collections::BTreeMap;

use cirrus_proto::Failure;
use cirrus_proto::v1::ShadowFunctionReport;

/// The calls of further functions are counted together, under [`OTHER_FUNCTIONS`].
const FUNCTIONS_MAX: usize = 1024;
pub(super) const OTHER_FUNCTIONS: &str = "(others)";
const EXAMPLES_PER_FUNCTION: usize = 3;
/// An example has less than 8 KiB.
const EXAMPLES_MAX: usize = 64;

/// Why a chosen call is not compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skip {
    Load,
    Incomparable,
}

impl Skip {
    /// Returns the report on one such call.
    pub(super) fn report(self, procedure: &str) -> ShadowFunctionReport {
        ShadowFunctionReport {
            procedure: procedure.to_owned(),
            skipped_for_load: u64::from(self == Skip::Load),
            skipped_incomparable: u64::from(self == Skip::Incomparable),
            ..ShadowFunctionReport::default()
        }
    }
}

/// A failure of the comparison itself says nothing about the candidate.
impl From<Failure> for Skip {
    fn from(failure: Failure) -> Self {
        // The message may have users' data.
        tracing::debug!(
            reason = failure.reason.as_str(),
            "a shadow cannot compare a call"
        );
        Skip::Incomparable
    }
}

/// What one node has found for a shadow, or several together.
#[derive(Default)]
pub struct ShadowTally {
    functions: BTreeMap<String, ShadowFunctionReport>,
    example_count: usize,
    /// The version under which the examples were taken.
    key_ring_version: Option<u64>,
}

impl ShadowTally {
    /// Adds the counts of a function, and as many of its examples as there is room for.
    pub fn add(&mut self, added: ShadowFunctionReport) {
        let has_room =
            self.functions.len() < FUNCTIONS_MAX || self.functions.contains_key(&added.procedure);
        let procedure = if has_room {
            added.procedure
        } else {
            OTHER_FUNCTIONS.to_owned()
        };
        let total = self
            .functions
            .entry(procedure)
            .or_insert_with_key(|procedure| ShadowFunctionReport {
                procedure: procedure.clone(),
                ..ShadowFunctionReport::default()
            });

        total.equal += added.equal;
        total.both_failed += added.both_failed;
        total.different += added.different;
        total.failed += added.failed;
        total.skipped_for_load += added.skipped_for_load;
        total.skipped_incomparable += added.skipped_incomparable;
        total.slower += added.slower;
        total.active_cpu_us += added.active_cpu_us;
        total.candidate_cpu_us += added.candidate_cpu_us;

        for example in added.examples {
            if total.examples.len() < EXAMPLES_PER_FUNCTION && self.example_count < EXAMPLES_MAX {
                total.examples.push(example);
                self.example_count += 1;
            } else if example.failed
                && let Some(kept) = total.examples.iter_mut().rfind(|kept| !kept.failed)
            {
                // A function's intended differences must not crowd out its rare failures.
                *kept = example;
            }
        }
    }

    /// Returns the reports, ordered by name.
    pub fn functions(&self) -> Vec<ShadowFunctionReport> {
        self.functions.values().cloned().collect()
    }

    /// Drops all examples if the key ring has changed, since any of them may have an erased user's
    /// data.
    pub(super) fn follow_key_ring(&mut self, version: Option<u64>) {
        if self.key_ring_version == version {
            return;
        }
        self.key_ring_version = version;
        self.example_count = 0;
        for function in self.functions.values_mut() {
            function.examples.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::ShadowExample;

    use super::*;

    #[test]
    fn a_failure_gets_an_example_after_many_differences() {
        let mut tally = ShadowTally::default();
        for call in 0..100 {
            tally.add(ShadowFunctionReport {
                examples: vec![ShadowExample {
                    failed: call == 50,
                    ..ShadowExample::default()
                }],
                ..ShadowFunctionReport::default()
            });
        }

        let functions = tally.functions();
        let failed = functions[0].examples.iter().map(|example| example.failed);
        assert_eq!(Vec::from_iter(failed), [false, false, true]);
    }

    #[test]
    fn a_full_tally_loses_examples_and_names_but_no_difference() {
        const CALLS: usize = 8 * FUNCTIONS_MAX;
        let mut tally = ShadowTally::default();
        for call in 0..CALLS {
            tally.add(ShadowFunctionReport {
                procedure: format!("l.f{}", call / 4),
                different: 1,
                examples: vec![ShadowExample::default()],
                ..ShadowFunctionReport::default()
            });
        }

        let functions = tally.functions();
        let example_counts = functions.iter().map(|function| function.examples.len());
        let different: u64 = functions.iter().map(|function| function.different).sum();
        assert_eq!(functions.len(), FUNCTIONS_MAX + 1);
        assert_eq!(example_counts.clone().max(), Some(EXAMPLES_PER_FUNCTION));
        assert_eq!(example_counts.sum::<usize>(), EXAMPLES_MAX);
        assert_eq!(different, CALLS as u64);
    }
}
