//! What a node's memcached connections share.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::{Gateway, Sessions};
use cirrus_limiter::Limiter;

use crate::statistics::Statistics;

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
    pub(crate) statistics: Statistics,
    pub(crate) sessions: Arc<Sessions>,
}

impl Service {
    /// Creates the service.
    pub fn new(gateway: Arc<Gateway>, settings: Settings) -> Arc<Service> {
        let limits = gateway.limits();
        let buffers = Limiter::with_metric("KiB of memcached buffers", limits.answer_bytes >> 10);
        Arc::new(Service {
            sessions: Sessions::new(gateway.clone(), "memcached"),
            statistics: Statistics::new(gateway.now_ms()),
            gateway,
            settings,
            transfer_timeout: Duration::from_millis(limits.answer_idle_ms),
            buffers,
        })
    }
}
