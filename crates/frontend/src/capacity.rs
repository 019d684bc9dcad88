//! All kinds of work of which a node runs only so many at a time.

use crate::admission::Admission;
use crate::settings::Settings;

/// Each read of the past may hold hundreds of megabytes in memory.
const READS_OF_THE_PAST_MAX: usize = 4;
const MIGRATIONS_MAX: usize = 8;
/// Each of them makes all nodes work, and may hold a database of results in memory.
const FLEET_QUERIES_MAX: usize = 8;
const AUDIT_SUBSCRIBERS_MAX: usize = 16;
/// Each of them makes all nodes work.
const READS_OF_METRICS_MAX: usize = 16;

pub(crate) struct Capacity {
    pub(crate) requests: Admission,
    pub(crate) scans: Admission,
    pub(crate) watchers: Admission,
    pub(crate) pipelines: Admission,
    pub(crate) imports: Admission,
    pub(crate) exports: Admission,
    pub(crate) query_streams: Admission,
    pub(crate) migrations: Admission,
    pub(crate) fleet_queries: Admission,
    pub(crate) past: Admission,
    pub(crate) restores: Admission,
    pub(crate) verifications: Admission,
    pub(crate) library_tests: Admission,
    pub(crate) log_subscribers: Admission,
    pub(crate) audit_subscribers: Admission,
    pub(crate) metrics: Admission,
    /// Counts kibibytes.
    pub(crate) converted_answers: Admission,
    /// Counts kibibytes.
    pub(crate) live_results: Admission,
}

impl Capacity {
    pub(crate) fn new(settings: &Settings) -> Capacity {
        Capacity {
            requests: Admission::new("requests", settings.requests),
            scans: Admission::new("scans", settings.scans),
            watchers: Admission::new("watchers", settings.watchers),
            pipelines: Admission::new("pipelines", settings.pipelines),
            imports: Admission::new("imports", settings.imports),
            exports: Admission::new("exports", settings.exports),
            query_streams: Admission::new("query streams", settings.query_streams),
            migrations: Admission::new("migrations", MIGRATIONS_MAX),
            fleet_queries: Admission::new("queries over all users", FLEET_QUERIES_MAX),
            past: Admission::new("reads of the past", READS_OF_THE_PAST_MAX),
            restores: Admission::new("restores", 1),
            // More would not be faster, because a node hashes only one replica at a time.
            verifications: Admission::new("verifications", 1),
            library_tests: Admission::new("test runs", 1),
            log_subscribers: Admission::new("log followers", settings.log_subscribers),
            audit_subscribers: Admission::new("audit followers", AUDIT_SUBSCRIBERS_MAX),
            metrics: Admission::new("reads of metrics", READS_OF_METRICS_MAX),
            converted_answers: Admission::new("KiB of converted answers", settings.answer_bytes.div_ceil(1024)),
            live_results: Admission::new("KiB of live queries and their results", settings.answer_bytes.div_ceil(1024)),
        }
    }

    /// Returns how much work must still end before the node can stop. A cancelled restore must first empty the cluster.
    pub(crate) fn under_way(&self) -> usize {
        let Capacity { requests, scans, pipelines, imports, exports, query_streams, restores, .. } = self;
        [requests, scans, pipelines, imports, exports, query_streams, restores].map(Admission::current).iter().sum()
    }
}
