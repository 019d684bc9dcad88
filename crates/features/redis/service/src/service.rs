//! What all of a node's connections share.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::drain::Drain;
use cirrus_proto::internal::v1::Caller;
use cirrus_redis_commands::Cursors;
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::client::Client;
use crate::cluster::Topology;
use crate::listeners::Listeners;
use crate::profiles::Profiles;
use crate::tenant::Tenant;
use crate::time::NodeTime;
use crate::totals::Counters;

/// The lowest bits of a client's id tell the nodes apart.
const NODE_RANK_BITS: u32 = 10;

/// How a node serves Redis's clients.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Whether clients see a Redis Cluster with all keys, instead of numbered databases.
    pub is_cluster: bool,
    /// A node's port for Redis, less its port for gRPC. In a Redis Cluster, this must be the same
    /// on all nodes.
    pub port_offset: i32,
    /// How long a client may stall while it sends a large request, or take to read its replies.
    pub transfer_timeout: Duration,
}

/// What all of a node's connections share.
pub struct Service {
    pub(crate) settings: Settings,
    pub(crate) drain: Drain,
    pub(crate) started: Instant,
    pub(crate) time: NodeTime,
    pub(crate) listeners: Arc<Listeners>,
    /// Those of all callers but end users.
    counters: Arc<Counters>,
    /// The upper bits of the newest client's id.
    last_client_number: Mutex<u64>,
    pub(crate) topology: Topology,
    /// For SCAN in a Redis Cluster, which asks each node by itself.
    pub(crate) cursors: Mutex<Cursors>,
    tenants: Mutex<Tenants>,
}

#[derive(Default)]
struct Tenants {
    active: HashMap<Caller, ActiveTenant>,
    profiles: Profiles,
}

struct ActiveTenant {
    tenant: Arc<Tenant>,
    /// At least 1.
    connections: usize,
}

impl Service {
    /// Creates the service. `drain` tells its connections when the node stops.
    pub fn new(settings: Settings, drain: Drain) -> Arc<Service> {
        Arc::new(Service {
            topology: Topology::new(settings.port_offset),
            settings,
            drain,
            started: Instant::now(),
            time: NodeTime::default(),
            listeners: Arc::default(),
            counters: Arc::default(),
            last_client_number: Mutex::default(),
            cursors: Mutex::default(),
            tenants: Mutex::default(),
        })
    }

    /// Drops the cursors and the scripts of erased users.
    pub fn forget_users(&self, is_erased: &dyn Fn(&[u8]) -> bool) {
        self.cursors.lock().forget_users(is_erased);

        let mut tenants = self.tenants.lock();
        tenants.profiles.forget_erased();
        for active in tenants.active.values() {
            active.tenant.forget_scripts_if_erased();
        }
    }

    /// Returns an id that no other node gives out. It follows the clock, so that it rises across
    /// nodes and restarts, and stays below 2^53, so that JavaScript reads it exactly.
    pub(crate) fn next_client_id(&self, backend: &dyn Backend) -> u64 {
        let node_rank = backend.node_rank();
        let mut number = self.last_client_number.lock();
        *number = backend.now_ms().max(*number + 1);
        (*number << NODE_RANK_BITS) + node_rank
    }

    pub(crate) fn counters_for(&self, caller: &Caller) -> Arc<Counters> {
        if is_counted_apart(caller) {
            Arc::default()
        } else {
            self.counters.clone()
        }
    }

    /// Returns the clients that share a tenant's counters.
    pub(crate) fn clients_counted_with(&self, tenant: &Tenant) -> Vec<Arc<Client>> {
        if is_counted_apart(tenant.backend.caller()) {
            return tenant.clients();
        }

        let mut clients = Vec::new();
        for (caller, active) in &self.tenants.lock().active {
            if !is_counted_apart(caller) {
                clients.extend(active.tenant.clients());
            }
        }
        clients
    }

    /// Counts a connection for a caller, until it leaves.
    pub(crate) fn join(&self, backend: Arc<dyn Backend>) -> Arc<Tenant> {
        let mut tenants = self.tenants.lock();
        let Tenants { active, profiles } = &mut *tenants;

        let entry = active.entry(backend.caller().clone());
        let joined = entry.or_insert_with(|| {
            let profile = profiles.acquire(&backend);
            let tenant = Tenant::new(self, backend, profile);
            ActiveTenant {
                tenant,
                connections: 0,
            }
        });
        joined.connections += 1;
        joined.tenant.clone()
    }

    pub(crate) fn leave(&self, tenant: &Tenant) {
        let mut tenants = self.tenants.lock();
        let Some((caller, mut left)) = tenants.active.remove_entry(tenant.backend.caller()) else {
            return;
        };

        left.connections -= 1;
        if left.connections > 0 {
            tenants.active.insert(caller, left);
            return;
        }

        tenants.profiles.release(&caller);
    }
}

fn is_counted_apart(caller: &Caller) -> bool {
    caller.end_user().is_some() || !caller.only_user.is_empty()
}
