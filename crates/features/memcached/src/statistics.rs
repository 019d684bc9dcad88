//! The answers to `stats` and `version`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Clients choose their commands by the number at the beginning.
pub(crate) const VERSION: &str = concat!("1.6.0-cirrus-", env!("CARGO_PKG_VERSION"));

/// What this node has served since its start.
#[derive(Default)]
pub(crate) struct Statistics {
    started_at_ms: u64,
    pub(crate) opened: AtomicU64,
    pub(crate) closed: AtomicU64,
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    pub(crate) sets: AtomicU64,
    /// The errors that no client was told, because of `noreply`.
    pub(crate) noreply_errors: AtomicU64,
}

impl Statistics {
    pub(crate) fn new(started_at_ms: u64) -> Self {
        Statistics {
            started_at_ms,
            ..Default::default()
        }
    }

    /// Returns the reply to `stats`, without its last line end.
    pub(crate) fn report(&self, now_ms: u64) -> String {
        let closed = self.closed.load(Relaxed);
        let opened = self.opened.load(Relaxed);
        let hits = self.hits.load(Relaxed);
        let misses = self.misses.load(Relaxed);
        let sets = self.sets.load(Relaxed);

        let figures = [
            ("pid", std::process::id().into()),
            ("uptime", now_ms.saturating_sub(self.started_at_ms) / 1000),
            ("time", now_ms / 1000),
            ("curr_connections", opened.saturating_sub(closed)),
            ("total_connections", opened),
            ("cmd_get", hits + misses),
            ("cmd_set", sets),
            ("get_hits", hits),
            ("get_misses", misses),
            ("noreply_errors", self.noreply_errors.load(Relaxed)),
        ];
        let lines = figures.map(|(name, figure)| format!("STAT {name} {figure}\r\n"));
        format!("{}STAT version {VERSION}\r\nEND", lines.concat())
    }
}
