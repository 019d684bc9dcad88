//! What a node's memcached connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use cirrus_gateway::{Gateway, Sessions};
use cirrus_limiter::Limiter;

use crate::read_budget::ReadBudget;
use crate::statistics::Statistics;

/// A node allows one pipelined write for so many of `limits.answer_bytes`: 2,048 by default.
const BYTES_PER_PIPELINED_WRITE: usize = 64 << 10;

/// How a node serves memcached's protocols.
#[derive(Clone, Debug)]
pub struct Settings {
    /// If not empty, the key `k` is stored as `{user}k`.
    pub user: String,
    /// Whether `flush_all` deletes keys.
    pub allows_flush: bool,
}

/// What a node's memcached connections share.
pub struct Service {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) settings: Settings,
    /// How long a client may take to send a value, or to read a reply.
    pub(crate) transfer_timeout: Duration,
    /// Limits the large requests that are arriving, and the large replies that wait.
    pub(crate) buffers: Limiter,
    /// Limits the writes that connections read ahead. Without a permit, a connection is slower, but
    /// nothing is refused.
    pub(crate) pipelined: Limiter,
    /// The same for the further keys that gets read at once.
    pub(crate) reads: ReadBudget,
    pub(crate) statistics: Statistics,
    pub(crate) sessions: Arc<Sessions>,
    /// When an error was last logged, in Unix seconds.
    logged_at_s: AtomicU64,
}

impl Service {
    /// Creates the service.
    pub fn new(gateway: Arc<Gateway>, settings: Settings) -> Arc<Service> {
        let limits = gateway.limits();
        let buffers = Limiter::of_kibibytes(
            "memcached_buffers",
            "KiB of memcached buffers",
            limits.answer_bytes >> 10,
        );
        let pipelined = Limiter::new(
            "pipelined memcached writes",
            limits.answer_bytes.div_ceil(BYTES_PER_PIPELINED_WRITE),
        );
        Arc::new(Service {
            sessions: Sessions::new(gateway.clone(), "memcached"),
            statistics: Statistics::new(gateway.now_ms()),
            gateway,
            settings,
            transfer_timeout: Duration::from_millis(limits.answer_idle_ms),
            buffers,
            pipelined,
            reads: ReadBudget::new(limits.answer_bytes),
            logged_at_s: AtomicU64::new(0),
        })
    }

    /// Logs an error line, but at most one a second, so that no client can flood the log.
    pub(crate) fn log_error(&self, line: &str) {
        let now_s = self.gateway.now_ms() / 1000;
        if self.logged_at_s.swap(now_s, Relaxed) != now_s {
            // The details after the colon may name a key.
            let error = line.split(':').next().unwrap_or_default();
            tracing::info!(error, "a memcached command has failed");
        }
    }
}
