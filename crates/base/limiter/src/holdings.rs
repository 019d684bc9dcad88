//! Counts what each account and each user holds.

use hashbrown::HashTable;

use crate::tenant::{Id, Tenant};

/// Has no entry for those who hold nothing. Ids are hashes already, so they are not hashed again.
#[derive(Default)]
pub(crate) struct Holdings {
    table: HashTable<Holding>,
}

struct Holding {
    id: Id,
    weight: usize,
}

/// What a tenant's account and user hold. `None` if the tenant has no such part.
#[derive(Clone, Copy)]
pub(crate) struct Held {
    pub(crate) account: Option<usize>,
    pub(crate) user: Option<usize>,
}

impl Held {
    /// Leaves out one of the tenant's permits.
    pub(crate) fn without(self, weight: usize) -> Held {
        Held {
            account: self.account.map(|held| held - weight),
            user: self.user.map(|held| held - weight),
        }
    }
}

impl Holdings {
    pub(crate) fn of(&self, tenant: Tenant) -> Held {
        let weight_of = |id: Id| {
            self.table
                .find(id.get(), |holding| holding.id == id)
                .map_or(0, |holding| holding.weight)
        };
        Held {
            account: tenant.account.map(weight_of),
            user: tenant.user.map(weight_of),
        }
    }

    pub(crate) fn add(&mut self, tenant: Tenant, weight: usize) {
        if let Some(account) = tenant.account {
            self.add_to(account, weight);
        }
        if let Some(user) = tenant.user {
            self.add_to(user, weight);
        }
    }

    pub(crate) fn subtract(&mut self, tenant: Tenant, weight: usize) {
        if let Some(account) = tenant.account {
            self.subtract_from(account, weight);
        }
        if let Some(user) = tenant.user {
            self.subtract_from(user, weight);
        }
    }

    fn add_to(&mut self, id: Id, weight: usize) {
        let entry = self.table.entry(
            id.get(),
            |holding| holding.id == id,
            |holding| holding.id.get(),
        );
        let holding = entry.or_insert(Holding { id, weight: 0 }).into_mut();
        holding.weight += weight;
    }

    fn subtract_from(&mut self, id: Id, weight: usize) {
        let Ok(mut entry) = self.table.find_entry(id.get(), |holding| holding.id == id) else {
            unreachable!("a permit's weight is counted until the permit is dropped");
        };
        entry.get_mut().weight -= weight;
        if entry.get().weight == 0 {
            entry.remove();
        }
    }
}
