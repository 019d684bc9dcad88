//! All kinds of work of which a node runs only so many at a time.

use cirrus_evaluator::ProcedureSettings;
use cirrus_limiter::Limiter;
use cirrus_proto::limits::{Limits, SqlLimits};

/// Each read of the past may hold hundreds of megabytes in memory.
const READS_OF_THE_PAST_MAX: usize = 4;
const MIGRATIONS_MAX: usize = 8;
/// Each of them makes all nodes work, and may hold a database of results in memory.
const FLEET_QUERIES_MAX: usize = 8;
/// The checks of each keep a processor busy.
const RELEASES_MAX: usize = 4;
const AUDIT_SUBSCRIBERS_MAX: usize = 16;
/// Each of them makes all nodes work.
const READS_OF_METRICS_MAX: usize = 16;

pub(crate) struct Capacity {
    pub(crate) requests: Limiter,
    pub(crate) scans: Limiter,
    pub(crate) watchers: Limiter,
    pub(crate) pipelines: Limiter,
    pub(crate) imports: Limiter,
    pub(crate) exports: Limiter,
    pub(crate) query_streams: Limiter,
    pub(crate) migrations: Limiter,
    pub(crate) fleet_queries: Limiter,
    pub(crate) past: Limiter,
    pub(crate) restores: Limiter,
    pub(crate) verifications: Limiter,
    pub(crate) library_tests: Limiter,
    pub(crate) releases: Limiter,
    pub(crate) log_subscribers: Limiter,
    pub(crate) audit_subscribers: Limiter,
    pub(crate) metrics: Limiter,
    /// Counts kibibytes.
    pub(crate) converted_answers: Limiter,
    /// Counts kibibytes.
    pub(crate) live_results: Limiter,
}

impl Capacity {
    pub(crate) fn new(
        limits: &Limits,
        sql: &SqlLimits,
        procedures: &ProcedureSettings,
    ) -> Capacity {
        Capacity {
            requests: Limiter::with_metric("requests", limits.requests_in_flight),
            scans: Limiter::with_metric("scans", limits.scan_streams),
            watchers: Limiter::with_metric("watchers", limits.watchers),
            pipelines: Limiter::with_metric("pipelines", limits.pipeline_streams),
            imports: Limiter::with_metric("imports", sql.imports),
            exports: Limiter::with_metric("exports", sql.exports),
            query_streams: Limiter::with_metric("query streams", sql.query_streams),
            migrations: Limiter::with_metric("migrations", MIGRATIONS_MAX),
            fleet_queries: Limiter::with_metric("queries over all users", FLEET_QUERIES_MAX),
            past: Limiter::with_metric("reads of the past", READS_OF_THE_PAST_MAX),
            restores: Limiter::with_metric("restores", 8),
            // More would not be faster, because a node hashes only one replica at a time.
            verifications: Limiter::with_metric("verifications", 1),
            library_tests: Limiter::with_metric("test runs", 1),
            releases: Limiter::with_metric("deploys and rollbacks", RELEASES_MAX),
            log_subscribers: Limiter::with_metric("log followers", procedures.log_followers),
            audit_subscribers: Limiter::with_metric("audit followers", AUDIT_SUBSCRIBERS_MAX),
            metrics: Limiter::with_metric("reads of metrics", READS_OF_METRICS_MAX),
            converted_answers: Limiter::of_kibibytes(
                "converted_answers",
                "KiB of converted answers",
                limits.answer_bytes.div_ceil(1024),
            ),
            live_results: Limiter::of_kibibytes(
                "live_queries",
                "KiB of results of live queries",
                limits.answer_bytes.div_ceil(1024),
            ),
        }
    }

    /// Returns how much work must still end before the node can stop. A cancelled restore must
    /// first empty the cluster.
    pub(crate) fn under_way(&self) -> usize {
        let awaited = [
            &self.requests,
            &self.scans,
            &self.pipelines,
            &self.imports,
            &self.exports,
            &self.query_streams,
            &self.restores,
        ];
        awaited.into_iter().map(Limiter::in_use).sum()
    }
}
