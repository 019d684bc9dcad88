//! What all of a node's connections share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cirrus_gateway::drain::Drain;
use cirrus_proto::internal::v1::Caller;
use cirrus_redis_commands::Cursors;
use hashbrown::HashMap;
use hashlink::LinkedHashMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::cluster::Topology;
use crate::tenant::Tenant;

/// The scripts of this many callers outlive their connections.
const IDLE_TENANTS_MAX: usize = 16;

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
    pub(crate) connections: AtomicU64,
    pub(crate) topology: Topology,
    /// For SCAN in a Redis Cluster, which asks each node by itself.
    pub(crate) cursors: Mutex<Cursors>,
    tenants: Mutex<Tenants>,
}

#[derive(Default)]
struct Tenants {
    active: HashMap<Caller, ActiveTenant>,
    /// Those without connections, which are kept for their scripts. The oldest comes first.
    idle: LinkedHashMap<Caller, Arc<Tenant>>,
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
            connections: AtomicU64::new(0),
            cursors: Mutex::default(),
            tenants: Mutex::default(),
        })
    }

    /// Drops the cursors and the scripts of erased users.
    pub fn forget_users(&self, is_erased: &dyn Fn(&[u8]) -> bool) {
        self.cursors.lock().forget_users(is_erased);

        let tenants = self.tenants.lock();
        let active = tenants.active.values().map(|active| &active.tenant);
        for tenant in active.chain(tenants.idle.values()) {
            tenant.forget_scripts_if_erased();
        }
    }

    /// Counts a connection for a caller, until it leaves.
    pub(crate) fn join(&self, backend: Arc<dyn Backend>) -> Arc<Tenant> {
        let mut tenants = self.tenants.lock();
        let Tenants { active, idle } = &mut *tenants;

        let entry = active.entry(backend.caller().clone());
        let joined = entry.or_insert_with_key(|caller| {
            let tenant = idle.remove(caller).unwrap_or_else(|| Tenant::new(backend));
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

        let has_scripts = left.tenant.scripts.lock().count() > 0;
        if has_scripts {
            tenants.idle.insert(caller, left.tenant);
        }
        if tenants.idle.len() > IDLE_TENANTS_MAX {
            tenants.idle.pop_front();
        }
    }
}
