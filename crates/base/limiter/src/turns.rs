//! Counts the requests that tenants have under way, for a server that serves tenants in turn.

use std::time::Duration;

use hashbrown::HashMap;

/// The requests under way of each account, or of each user, by its id.
#[derive(Default)]
pub struct Turns {
    by_id: HashMap<u64, TenantRequests>,
    total: usize,
}

#[derive(Clone, Copy, Default)]
struct TenantRequests {
    under_way: usize,
    /// How long the last one that was served has taken.
    last_took: Duration,
}

impl Turns {
    /// Returns the number of requests of all tenants.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns how many requests are served until a tenant's next one is, including that one.
    pub fn turns_until_served(&self, id: u64) -> usize {
        let own = self.get(id).under_way;
        let others = self.by_id.len() - usize::from(own > 0);
        // Each of the others gets as many turns as this tenant, unless it has fewer requests.
        let own_turns = own + 1;
        own_turns + (others * own_turns).min(self.total - own)
    }

    /// Counts a request of this tenant.
    pub fn add(&mut self, id: u64) {
        self.by_id.entry(id).or_default().under_way += 1;
        self.total += 1;
    }

    /// Takes out a request that has ended.
    ///
    /// # Panics
    /// If the tenant has none under way.
    pub fn remove(&mut self, id: u64) {
        let requests = self
            .by_id
            .get_mut(&id)
            .expect("a tenant is listed while it has requests");
        requests.under_way -= 1;
        if requests.under_way == 0 {
            self.by_id.remove(&id);
        }
        self.total -= 1;
    }

    /// Notes how long a request has taken. This is kept while its tenant has others under way.
    pub(crate) fn note_served(&mut self, id: u64, took: Duration) {
        if let Some(requests) = self.by_id.get_mut(&id) {
            requests.last_took = took;
        }
    }

    /// Returns how long the tenant's last request has taken, or zero if that is not known.
    pub(crate) fn last_took(&self, id: u64) -> Duration {
        self.get(id).last_took
    }

    fn get(&self, id: u64) -> TenantRequests {
        self.by_id.get(&id).copied().unwrap_or_default()
    }
}
