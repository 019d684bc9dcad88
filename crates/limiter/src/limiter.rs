//! Hands out permits, and takes them back.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use metrics::Gauge;
use parking_lot::Mutex;

use crate::holdings::Holdings;
use crate::shares::{self, Exceeded};
use crate::tenant::Tenant;

/// How long clients should wait before they retry refused work: long enough for a queue to drain, but too short for people to notice.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Limits one kind of thing, such as scans. All clones share one count.
#[derive(Clone)]
pub struct Limiter {
    shared: Arc<Shared>,
}

struct Shared {
    what: &'static str,
    capacity: usize,
    /// Outside the lock, which [`Tenant::NONE`] then never takes.
    in_use: AtomicUsize,
    holdings: Mutex<Holdings>,
    gauge: Gauge,
}

/// Counts for its tenant until it is dropped.
pub struct Permit {
    shared: Arc<Shared>,
    tenant: Tenant,
    weight: usize,
}

impl Limiter {
    /// Creates a limiter. `what` names the limited things in errors, for example "scans".
    pub fn new(what: &'static str, capacity: usize) -> Limiter {
        Limiter::with_gauge(what, capacity, Gauge::noop())
    }

    /// Creates a limiter whose use is shown by the metric `cirrus_requests_in_flight`.
    pub fn with_metric(what: &'static str, capacity: usize) -> Limiter {
        Limiter::with_gauge(what, capacity, metrics::gauge!("cirrus_requests_in_flight", "kind" => what))
    }

    fn with_gauge(what: &'static str, capacity: usize, gauge: Gauge) -> Limiter {
        let shared = Shared { what, capacity, in_use: AtomicUsize::new(0), holdings: Mutex::default(), gauge };
        Limiter { shared: Arc::new(shared) }
    }

    /// Takes one permit.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if the capacity is used up; SHARE_EXCEEDED if the share of the user or of the account is.
    #[inline]
    pub fn try_acquire(&self, tenant: Tenant) -> Result<Permit, Failure> {
        self.shared.take(tenant, 1)?;
        Ok(Permit { shared: Arc::clone(&self.shared), tenant, weight: 1 })
    }

    /// Takes a permit for work that must not be refused, such as the node's own.
    pub fn acquire_beyond_limit(&self) -> Permit {
        self.shared.in_use.fetch_add(1, Ordering::Relaxed);
        self.shared.gauge.increment(1.0);
        Permit { shared: Arc::clone(&self.shared), tenant: Tenant::NONE, weight: 1 }
    }

    /// Returns the weight of all permits.
    pub fn in_use(&self) -> usize {
        self.shared.in_use.load(Ordering::Relaxed)
    }
}

impl Shared {
    #[inline]
    fn take(&self, tenant: Tenant, weight: usize) -> Result<(), Failure> {
        if tenant == Tenant::NONE {
            return self.take_capacity(weight);
        }

        // The share is checked first, so that a refused tenant takes nobody's room, even for a moment.
        let mut holdings = self.holdings.lock();
        let in_use = self.in_use.load(Ordering::Relaxed);
        let free = self.capacity.checked_sub(in_use + 1).ok_or_else(|| self.full(in_use + weight))?;
        shares::check(holdings.of(tenant), free, self.capacity)
            .map_err(|exceeded| self.share_exceeded(&exceeded, weight))?;

        self.take_capacity(weight)?;
        holdings.add(tenant, weight);
        Ok(())
    }

    #[inline]
    fn take_capacity(&self, weight: usize) -> Result<(), Failure> {
        let before = self.in_use.fetch_add(weight, Ordering::Relaxed);
        if before >= self.capacity {
            self.in_use.fetch_sub(weight, Ordering::Relaxed);
            return Err(self.full(before + weight));
        }
        self.gauge.increment(weight as f64);
        Ok(())
    }

    #[inline]
    fn give_back(&self, tenant: Tenant, weight: usize) {
        if tenant != Tenant::NONE {
            self.holdings.lock().subtract(tenant, weight);
        }
        self.in_use.fetch_sub(weight, Ordering::Relaxed);
        self.gauge.decrement(weight as f64);
    }

    #[cold]
    fn full(&self, actual: usize) -> Failure {
        let message = format!("the node has {} {} under way, its limit", self.capacity, self.what);
        let failure = Failure::new(Reason::TooManyRequests, message);
        failure.with("limit", self.capacity).with("actual", actual).retry_after(RETRY_DELAY)
    }

    #[cold]
    fn share_exceeded(&self, exceeded: &Exceeded, weight: usize) -> Failure {
        let Exceeded { who, held } = *exceeded;
        let message = format!("{who} has {held} {} under way, its share of this node", self.what);
        let failure = Failure::new(Reason::ShareExceeded, message);
        failure.with("limit", held).with("actual", held + weight).retry_after(RETRY_DELAY)
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        self.shared.give_back(self.tenant, self.weight);
    }
}
