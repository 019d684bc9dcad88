//! Counts connections and commands for INFO. An end user sees only those with the same credentials.
//! All other callers are counted together, so that monitoring can have an account of its own.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{RedisGetTotals, RedisTotals};

use crate::peers;
use crate::service::Service;
use crate::session::Session;
use crate::tenant::Tenant;

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) connections: AtomicU64,
    pub(crate) commands: AtomicU64,
}

/// Returns the totals of all nodes that are reached; in a Redis Cluster, this node's figures.
pub(crate) async fn of_all_nodes(session: &Session) -> RedisTotals {
    let responses = peers::ask(&session.tenant, Kind::GetTotals(RedisGetTotals {})).await;

    let mut sums = of_node(&session.service, &session.tenant);
    for totals in responses.into_iter().filter_map(|response| response.totals) {
        sums.connected_clients += totals.connected_clients;
        sums.blocked_clients += totals.blocked_clients;
        sums.connections_received += totals.connections_received;
        sums.commands_processed += totals.commands_processed;
        if let Some(bytes) = totals.resident_bytes {
            *sums.resident_bytes.get_or_insert(0) += bytes;
        }

        // The service outlives the restart of a node, and each script is copied to all nodes.
        sums.uptime_seconds = sums.uptime_seconds.max(totals.uptime_seconds);
        sums.cached_scripts = sums.cached_scripts.max(totals.cached_scripts);
    }
    sums
}

pub(crate) fn of_node(service: &Service, tenant: &Tenant) -> RedisTotals {
    let clients = service.clients_counted_with(tenant);
    let blocked = clients.iter().filter(|client| client.is_blocked());
    // The process's memory would tell an end user about the others.
    let resident_bytes = match tenant.backend.caller().end_user() {
        Some(_) => None,
        None => cirrus_platform::resident_bytes(),
    };

    RedisTotals {
        connected_clients: clients.len() as u64,
        blocked_clients: blocked.count() as u64,
        connections_received: tenant.counters.connections.load(Relaxed),
        commands_processed: tenant.counters.commands.load(Relaxed),
        uptime_seconds: service.started.elapsed().as_secs(),
        resident_bytes,
        cached_scripts: tenant.scripts.lock().count() as u64,
    }
}
