//! Counts calls by the version of their library, so that a canary can be compared with the active
//! version. Prometheus has no such label, since each upload would add series that never go away.

use std::sync::Arc;

use cirrus_proto::v1::CallCount;
use parking_lot::Mutex;

/// Maximum number of versions that are counted between two samples.
const VERSIONS_MAX: usize = 256;

/// The calls on this node since the last sample. Each runner counts its own, so that the calls of
/// different shards share no lock.
#[derive(Default)]
pub(crate) struct VersionCounts(Mutex<Vec<Arc<RunnerCounts>>>);

/// The calls of one runner since the last sample.
#[derive(Default)]
pub(crate) struct RunnerCounts(Mutex<Counts>);

/// Counts that are ordered by library and version.
#[derive(Default)]
struct Counts(Vec<CallCount>);

impl VersionCounts {
    /// Returns the counts for a new runner.
    pub(crate) fn register(&self) -> Arc<RunnerCounts> {
        let counts = Arc::<RunnerCounts>::default();
        self.0.lock().push(Arc::clone(&counts));
        counts
    }

    /// Returns the counts, ordered by library and version, and begins anew.
    pub(crate) fn take(&self) -> Vec<CallCount> {
        let mut total = Counts::default();
        let mut runners = self.0.lock();
        for runner in std::mem::take(&mut *runners) {
            // This is checked first, so that a runner that ends meanwhile loses no call.
            let is_alive = Arc::strong_count(&runner) > 1;
            let counts = std::mem::take(&mut *runner.0.lock());
            for count in counts.0 {
                total.add(&count.library, count.version, count.calls, count.failures);
            }
            if is_alive {
                runners.push(runner);
            }
        }
        total.0
    }
}

impl RunnerCounts {
    /// Counts a call.
    pub(crate) fn record(&self, library: &str, version: u64, has_failed: bool) {
        self.0
            .lock()
            .add(library, version, 1, u64::from(has_failed));
    }
}

impl Counts {
    /// Adds calls, unless their version is new and there is no room for it.
    fn add(&mut self, library: &str, version: u64, calls: u64, failures: u64) {
        let counts = &mut self.0;
        let position = counts.binary_search_by(|count| {
            (count.library.as_str(), count.version).cmp(&(library, version))
        });

        match position {
            Ok(index) => {
                counts[index].calls += calls;
                counts[index].failures += failures;
            }
            Err(index) if counts.len() < VERSIONS_MAX => {
                let first_calls = CallCount {
                    library: library.to_owned(),
                    version,
                    calls,
                    failures,
                };
                counts.insert(index, first_calls);
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_adds_up_all_runners_even_those_that_have_ended() {
        let versions = VersionCounts::default();
        let staying = versions.register();
        let ending = versions.register();
        staying.record("l", 1, false);
        ending.record("l", 1, true);
        drop(ending);

        let expected = CallCount {
            library: "l".to_owned(),
            version: 1,
            calls: 2,
            failures: 1,
        };
        assert_eq!(versions.take(), [expected]);
        assert!(versions.take().is_empty());
        assert_eq!(versions.0.lock().len(), 1);
    }
}
