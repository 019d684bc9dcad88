//! The kinds of work of which a node runs only so many at a time. Features have further limits.

use cirrus_limiter::Limiter;
use cirrus_proto::limits::Limits;

pub(crate) struct Capacity {
    pub(crate) requests: Limiter,
    pub(crate) scans: Limiter,
    pub(crate) pipelines: Limiter,
    /// Counts kibibytes.
    pub(crate) converted_answers: Limiter,
    /// The features' work that must end before the node can stop.
    pub(crate) awaited: Vec<Limiter>,
}

impl Capacity {
    pub(crate) fn new(limits: &Limits) -> Capacity {
        Capacity {
            requests: Limiter::with_metric("requests", limits.requests_in_flight),
            scans: Limiter::with_metric("scans", limits.scan_streams),
            pipelines: Limiter::with_metric("pipelines", limits.pipeline_streams),
            converted_answers: Limiter::of_kibibytes(
                "converted_answers",
                "KiB of converted answers",
                limits.answer_bytes.div_ceil(1024),
            ),
            awaited: Vec::new(),
        }
    }

    /// Returns how much work must still end before the node can stop.
    pub(crate) fn under_way(&self) -> usize {
        let own = [&self.requests, &self.scans, &self.pipelines];
        let awaited = own.into_iter().chain(&self.awaited);
        awaited.map(Limiter::in_use).sum()
    }
}
