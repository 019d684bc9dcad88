//! Counts calls by the version of their library, so that a canary can be compared with the active
//! version. Prometheus has no such label, since each upload would add series that never go away.

use cirrus_proto::v1::CallCount;
use parking_lot::Mutex;

/// Maximum number of versions that are counted between two samples.
const VERSIONS_MAX: usize = 256;

/// The calls on this node since the last sample, ordered by library and version.
#[derive(Default)]
pub(crate) struct VersionCounts(Mutex<Vec<CallCount>>);

impl VersionCounts {
    /// Counts a call, unless its version is new and there is no room for it.
    pub(crate) fn record(&self, library: &str, version: u64, has_failed: bool) {
        let mut counts = self.0.lock();
        let position = counts.binary_search_by(|count| {
            (count.library.as_str(), count.version).cmp(&(library, version))
        });

        let failures = u64::from(has_failed);
        match position {
            Ok(index) => {
                counts[index].calls += 1;
                counts[index].failures += failures;
            }
            Err(index) if counts.len() < VERSIONS_MAX => {
                let first_call = CallCount {
                    library: library.to_owned(),
                    version,
                    calls: 1,
                    failures,
                };
                counts.insert(index, first_call);
            }
            Err(_) => {}
        }
    }

    /// Returns the counts, and begins anew.
    pub(crate) fn take(&self) -> Vec<CallCount> {
        std::mem::take(&mut self.0.lock())
    }
}
