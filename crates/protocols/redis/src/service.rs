//! What all of a node's connections share.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::drain::Drain;
use cirrus_proto::internal::v1::Caller;
use cirrus_redis_commands::Cursors;
use hashbrown::HashMap;
use hashlink::LinkedHashMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::client::Client;
use crate::cluster::Topology;
use crate::listeners::Listeners;
use crate::tenant::Tenant;
use crate::time::NodeTime;
use crate::totals::Counters;

/// A node keeps the scripts and settings of this many callers who have no connection to it.
const IDLE_TENANTS_MAX: usize = 1024;
/// The limit for all their scripts together.
const IDLE_SCRIPT_BYTES_MAX: usize = 32 << 20;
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
    /// Those without connections, kept for their scripts and settings. The oldest comes first.
    idle: LinkedHashMap<Caller, IdleTenant>,
    /// The sum over `idle`.
    idle_script_bytes: usize,
}

impl Tenants {
    fn take_idle(&mut self, caller: &Caller) -> Option<Arc<Tenant>> {
        let idle = self.idle.remove(caller)?;
        self.idle_script_bytes -= idle.script_bytes;
        Some(idle.tenant)
    }

    /// Keeps a tenant without connections, if it has anything to remember.
    fn keep_idle(&mut self, caller: Caller, tenant: Arc<Tenant>) {
        let script_bytes = tenant.scripts.lock().bytes();
        if script_bytes == 0 && tenant.config.lock().changes().is_empty() {
            return;
        }
        self.idle.insert(
            caller,
            IdleTenant {
                tenant,
                script_bytes,
            },
        );
        self.idle_script_bytes += script_bytes;

        while (self.idle.len() > IDLE_TENANTS_MAX || self.idle_script_bytes > IDLE_SCRIPT_BYTES_MAX)
            && let Some((_, oldest)) = self.idle.pop_front()
        {
            self.idle_script_bytes -= oldest.script_bytes;
        }
    }
}

struct IdleTenant {
    tenant: Arc<Tenant>,
    script_bytes: usize,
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

        let tenants = self.tenants.lock();
        let active = tenants.active.values().map(|active| &active.tenant);
        let idle = tenants.idle.values().map(|idle| &idle.tenant);
        for tenant in active.chain(idle) {
            tenant.forget_scripts_if_erased();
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
        let idle = tenants.take_idle(backend.caller());

        let entry = tenants.active.entry(backend.caller().clone());
        let joined = entry.or_insert_with(|| {
            let tenant = idle.unwrap_or_else(|| Tenant::new(self, backend));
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

        tenants.keep_idle(caller, left.tenant);
    }
}

fn is_counted_apart(caller: &Caller) -> bool {
    caller.end_user().is_some() || !caller.only_user.is_empty()
}
