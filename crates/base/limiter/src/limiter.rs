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

/// How long clients should wait before they retry refused work: long enough for a queue to drain,
/// but too short for people to notice.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Limits one kind of thing, such as scans. All clones share one count.
#[derive(Clone)]
pub struct Limiter {
    shared: Arc<Shared>,
}

struct Shared {
    /// Names the limited things in errors, in the plural.
    things: &'static str,
    capacity: AtomicUsize,
    /// Outside the lock, which [`Tenant::NONE`] then never takes.
    in_use: AtomicUsize,
    holdings: Mutex<Holdings>,
    gauge: Gauge,
    /// Shows the use in bytes, if the limiter counts KiB of memory.
    memory_gauge: Option<Gauge>,
}

/// Counts for its tenant until it is dropped.
pub struct Permit {
    shared: Arc<Shared>,
    tenant: Tenant,
    weight: usize,
}

/// The permit for something that begins empty, and grows and shrinks in small steps, such as a
/// buffer.
#[derive(Default)]
pub struct Reservation {
    permit: Option<Permit>,
}

/// Work that has lent its place to others until this is dropped.
pub struct SteppedAside {
    shared: Arc<Shared>,
}

impl Limiter {
    /// Creates a limiter. `things` names the limited things in errors, for example "scans".
    pub fn new(things: &'static str, capacity: usize) -> Limiter {
        Limiter::with_gauges(things, capacity, Gauge::noop(), None)
    }

    /// Creates a limiter whose use is shown by the metric `cirrus_requests_in_flight`.
    pub fn with_metric(things: &'static str, capacity: usize) -> Limiter {
        Limiter::with_gauges(
            things,
            capacity,
            metrics::gauge!("cirrus_requests_in_flight", "kind" => things),
            None,
        )
    }

    /// Like [`Limiter::with_metric`], for KiB of memory. They also appear in `cirrus_memory_bytes`,
    /// with `purpose` as the label `use`.
    pub fn of_kibibytes(purpose: &'static str, things: &'static str, capacity: usize) -> Limiter {
        let gauge = metrics::gauge!("cirrus_requests_in_flight", "kind" => things);
        let memory_gauge = metrics::gauge!("cirrus_memory_bytes", "use" => purpose);
        Limiter::with_gauges(things, capacity, gauge, Some(memory_gauge))
    }

    /// Creates a limiter for bytes that work reserves, and may not use in full. They appear in
    /// `cirrus_memory_reserved_bytes`, with `purpose` as the label `use`.
    pub fn of_reserved_bytes(
        purpose: &'static str,
        things: &'static str,
        capacity: usize,
    ) -> Limiter {
        let gauge = metrics::gauge!("cirrus_memory_reserved_bytes", "use" => purpose);
        Limiter::with_gauges(things, capacity, gauge, None)
    }

    fn with_gauges(
        things: &'static str,
        capacity: usize,
        gauge: Gauge,
        memory_gauge: Option<Gauge>,
    ) -> Limiter {
        let shared = Shared {
            things,
            capacity: AtomicUsize::new(capacity),
            in_use: AtomicUsize::new(0),
            holdings: Mutex::default(),
            gauge,
            memory_gauge,
        };
        Limiter {
            shared: Arc::new(shared),
        }
    }

    /// Takes one permit.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if the capacity is used up; SHARE_EXCEEDED if the share of the user or of
    /// the account is.
    #[inline]
    pub fn try_acquire(&self, tenant: Tenant) -> Result<Permit, Failure> {
        self.try_acquire_many(tenant, 1)
    }

    /// Takes a permit that counts `weight` times, and at least once. It is granted if a single one
    /// would be, so nothing is too heavy ever to be served, and a limit is exceeded by at most one
    /// weight.
    ///
    /// # Errors
    /// Like [`Limiter::try_acquire`].
    #[inline]
    pub fn try_acquire_many(&self, tenant: Tenant, weight: usize) -> Result<Permit, Failure> {
        let weight = weight.max(1);
        self.shared.take(tenant, weight)?;
        Ok(Permit {
            shared: Arc::clone(&self.shared),
            tenant,
            weight,
        })
    }

    /// Frees the place of work that holds a permit, while it waits for its client. It still counts
    /// towards its tenant's share. Afterwards it gets its place back, even beyond the limit.
    pub fn step_aside(&self) -> SteppedAside {
        self.shared.in_use.fetch_sub(1, Ordering::Relaxed);
        SteppedAside {
            shared: Arc::clone(&self.shared),
        }
    }

    /// Takes a permit for work that must not be refused, such as the node's own.
    pub fn acquire_beyond_limit(&self) -> Permit {
        self.shared.in_use.fetch_add(1, Ordering::Relaxed);
        self.shared.report(1.0);
        Permit {
            shared: Arc::clone(&self.shared),
            tenant: Tenant::NONE,
            weight: 1,
        }
    }

    /// Returns the weight that all permits may have together.
    pub fn capacity(&self) -> usize {
        self.shared.capacity()
    }

    /// Changes the capacity. Permits beyond it stay valid.
    pub fn set_capacity(&self, capacity: usize) {
        self.shared.capacity.store(capacity, Ordering::Relaxed);
    }

    /// Returns the weight of all permits.
    pub fn in_use(&self) -> usize {
        self.shared.in_use.load(Ordering::Relaxed)
    }
}

impl Permit {
    /// Changes the permit's weight, to at least 1. Its own weight does not count against the
    /// tenant's share: it may grow into all free capacity, as long as the tenant's other permits
    /// stay within its share of the rest. So use this only for things that have a size limit of
    /// their own.
    ///
    /// # Errors
    /// Like [`Limiter::try_acquire`], but only if the weight grows. The permit then stays as it
    /// was.
    pub fn try_resize(&mut self, weight: usize) -> Result<(), Failure> {
        if weight <= self.weight {
            self.shrink_to(weight.max(1));
            return Ok(());
        }

        let shared = &self.shared;
        let growth = weight - self.weight;
        let mut holdings = shared.holdings.lock();
        let in_use_after = shared.in_use.load(Ordering::Relaxed) + growth;
        let Some(free_after) = shared.capacity().checked_sub(in_use_after) else {
            return Err(shared.full(in_use_after));
        };

        let other_permits = holdings.of(self.tenant).without(self.weight);
        if let Err(exceeded) = shares::check(other_permits, free_after, shared.capacity()) {
            return Err(shared.share_exceeded(&exceeded, weight));
        }

        shared.take_capacity(growth)?;
        holdings.add(self.tenant, growth);
        self.weight = weight;
        Ok(())
    }

    fn shrink_to(&mut self, weight: usize) {
        debug_assert!((1..=self.weight).contains(&weight));
        if weight < self.weight {
            self.shared.give_back(self.tenant, self.weight - weight);
            self.weight = weight;
        }
    }
}

impl Reservation {
    /// Sets the weight. Each growth is judged like a further permit. The limiter must always be the
    /// same, but the tenant may change.
    ///
    /// # Errors
    /// Like [`Limiter::try_acquire`]. The reservation then stays as it was.
    #[inline]
    pub fn try_resize(
        &mut self,
        limiter: &Limiter,
        tenant: Tenant,
        weight: usize,
    ) -> Result<(), Failure> {
        if weight == 0 {
            self.permit = None;
            return Ok(());
        }

        let permit = match &mut self.permit {
            Some(permit) if permit.tenant == tenant => permit,
            // Another tenant's permit is only given back once the new one is granted.
            _ => {
                self.permit = Some(limiter.try_acquire_many(tenant, weight)?);
                return Ok(());
            }
        };

        debug_assert!(Arc::ptr_eq(&permit.shared, &limiter.shared));
        if weight > permit.weight {
            permit.shared.take(tenant, weight - permit.weight)?;
            permit.weight = weight;
        } else {
            permit.shrink_to(weight);
        }
        Ok(())
    }
}

impl Shared {
    /// Adds a change of the weight in use to the metrics.
    #[inline]
    fn report(&self, change: f64) {
        self.gauge.increment(change);
        if let Some(memory_gauge) = &self.memory_gauge {
            memory_gauge.increment(change * 1024.0);
        }
    }

    #[inline]
    fn capacity(&self) -> usize {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Counts a weight for a tenant, if the capacity and the tenant's share allow a weight of 1.
    #[inline]
    fn take(&self, tenant: Tenant, weight: usize) -> Result<(), Failure> {
        if tenant == Tenant::NONE {
            return self.take_capacity(weight);
        }

        // The share is checked first, so that a refused tenant takes nobody's room, even for a
        // moment.
        let mut holdings = self.holdings.lock();
        let in_use = self.in_use.load(Ordering::Relaxed);
        let Some(free_after_one) = self.capacity().checked_sub(in_use + 1) else {
            return Err(self.full(in_use + weight));
        };
        if let Err(exceeded) = shares::check(holdings.of(tenant), free_after_one, self.capacity()) {
            return Err(self.share_exceeded(&exceeded, weight));
        }

        self.take_capacity(weight)?;
        holdings.add(tenant, weight);
        Ok(())
    }

    /// Counts a weight as in use, unless nothing at all is free. It may thus exceed the capacity.
    #[inline]
    fn take_capacity(&self, weight: usize) -> Result<(), Failure> {
        // There is no lock, so add first, and take it back if there was no room.
        let before = self.in_use.fetch_add(weight, Ordering::Relaxed);
        if before >= self.capacity() {
            self.in_use.fetch_sub(weight, Ordering::Relaxed);
            return Err(self.full(before + weight));
        }
        self.report(weight as f64);
        Ok(())
    }

    #[inline]
    fn give_back(&self, tenant: Tenant, weight: usize) {
        if tenant != Tenant::NONE {
            self.holdings.lock().subtract(tenant, weight);
        }
        self.in_use.fetch_sub(weight, Ordering::Relaxed);
        self.report(-(weight as f64));
    }

    #[cold]
    fn full(&self, actual: usize) -> Failure {
        let message = format!(
            "the node is at its limit of {} {} in progress; retry later",
            self.capacity(),
            self.things
        );
        let failure = Failure::new(Reason::TooManyRequests, message);
        failure
            .with("limit", self.capacity())
            .with("actual", actual)
            .retry_after(RETRY_DELAY)
    }

    #[cold]
    fn share_exceeded(&self, exceeded: &Exceeded, weight: usize) -> Failure {
        let Exceeded { who, held } = *exceeded;
        let message = format!(
            "{who} has {held} {} in progress, and has used up its share of this node; retry later",
            self.things
        );
        let failure = Failure::new(Reason::ShareExceeded, message);
        failure
            .with("limit", held)
            .with("actual", held + weight)
            .retry_after(RETRY_DELAY)
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        self.shared.give_back(self.tenant, self.weight);
    }
}

impl Drop for SteppedAside {
    fn drop(&mut self) {
        self.shared.in_use.fetch_add(1, Ordering::Relaxed);
    }
}
