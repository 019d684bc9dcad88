//! Divides the process's limit on open files. Clients get what the node does not need itself.
//!
//! | part | size |
//! | --- | --- |
//! | the process: snapshots, compactions, backups, the audit log, closing connections | an eighth, from 128 to 1,024 |
//! | the log's segments | what `replication.node_log_mib` needs, up to a sixteenth |
//! | connections from other nodes, and as many to them | a sixteenth each, up to 512 |
//! | the shards' states | the least that RocksDB accepts for each, and up to an eighth for all of them |
//! | clients | the rest, but at least an eighth |

use cirrus_listener::PoolSize;
use cirrus_storage::{LogConfig, STATE_FILES_MIN};

use crate::config::ServerConfig;

/// A node does not start with a lower limit.
pub(super) const FILES_MIN: usize = 512;
/// A limit below this causes a warning.
const FEW_FILES: usize = 4096;

const PROCESS_FILES_MIN: usize = 128;
const PROCESS_FILES_MAX: usize = 1024;
/// Enough for eight connections from each of 64 nodes.
const PEER_CONNECTIONS_MAX: usize = 512;
/// The log's files are up to this many times as large as its entries.
const LOG_OVERHEAD: u64 = 4;

/// Whatever the other ports use, each keeps at least one in this many of the slots that an equal
/// division would give it.
const GUARANTEE_DIVISOR: usize = 4;

/// Maximum number of connections from probes, metrics scrapers and clients without gRPC, besides
/// those of subscriptions.
const HTTP_CONNECTIONS_MAX: usize = 1024;
/// Requests leave one in this many of these connections to probes and scrapers.
const PROBES_DIVISOR: usize = 16;
const PROBE_CONNECTIONS_MIN: usize = 4;

/// How a node divides its file descriptors.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    /// The limit on open files.
    pub(super) files: usize,
    /// The number of ports besides that for HTTP.
    ports: usize,
    connections_max: usize,
    wanted_log_bytes: u64,
}

/// The numbers of connections that clients may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClientShares {
    /// On the ports for gRPC, Redis and memcached, and for subscriptions over HTTP.
    pub(super) pool: PoolSize,
    /// On the port for HTTP, besides subscriptions.
    pub(super) http: usize,
    /// The part of these that may wait for an answer, so that probes still get through.
    pub(super) http_requests: usize,
}

impl Budget {
    pub(super) fn new(config: &ServerConfig, files: usize) -> Budget {
        let addresses = [
            &config.listen,
            &config.redis.listen,
            &config.memcached.listen,
        ];
        let ports = addresses.iter().filter(|address| !address.is_empty());
        Budget {
            files,
            ports: ports.count(),
            connections_max: config.limits.connections,
            wanted_log_bytes: config.replication.node_log_mib << 20,
        }
    }

    /// Returns how many bytes of entries the log may keep. All its segments are open.
    pub(super) fn log_bytes(&self) -> u64 {
        let segments_max = (self.files / 16) as u64;
        let bytes_max = segments_max.saturating_mul(segment_bytes() / LOG_OVERHEAD);
        self.wanted_log_bytes.min(bytes_max)
    }

    /// Returns the number of descriptors that the states share, beyond the minimum of each.
    pub(super) fn spare_state_files(&self) -> usize {
        self.files / 8
    }

    /// Returns the number of connections from other nodes, including those that may turn out to be.
    pub(super) fn peer_connections(&self) -> usize {
        (self.files / 16).min(PEER_CONNECTIONS_MAX)
    }

    /// Returns the number of descriptors that the node needs if its states have reserved this many.
    pub(super) fn own_files(&self, reserved_by_states: usize) -> usize {
        let process = (self.files / 8).clamp(PROCESS_FILES_MIN, PROCESS_FILES_MAX);
        let log = self.log_bytes().div_ceil(segment_bytes() / LOG_OVERHEAD) as usize;
        process + log + 2 * self.peer_connections() + reserved_by_states
    }

    /// Whether the node and the smallest share of its clients may need more than the limit.
    pub(super) fn is_overdrawn(&self, reserved_by_states: usize) -> bool {
        self.own_files(reserved_by_states) > self.files - self.client_files_min()
    }

    /// Whether an operator should know that the limit restricts the node.
    pub(super) fn is_tight(&self) -> bool {
        self.files < FEW_FILES || self.log_bytes() < self.wanted_log_bytes
    }

    /// States rarely use all that they have reserved, so it would be wrong to shut clients out.
    fn client_files_min(&self) -> usize {
        self.files / 8
    }

    pub(super) fn client_shares(&self, reserved_by_states: usize) -> ClientShares {
        let left = self
            .files
            .saturating_sub(self.own_files(reserved_by_states));
        let client_files = left.max(self.client_files_min());

        // Subscriptions count like a port. What HTTP cannot use of its share goes to the others.
        let others = self.ports + 1;
        let http = (client_files / (others + 1)).min(HTTP_CONNECTIONS_MAX);
        let probes = (http / PROBES_DIVISOR).max(PROBE_CONNECTIONS_MIN);
        ClientShares {
            pool: self.pool_size(client_files - http, others),
            http,
            http_requests: http - probes,
        }
    }

    /// Divides `total` slots among `shares`. Each keeps as many for itself as still allow another
    /// one to reach its limit.
    fn pool_size(&self, total: usize, shares: usize) -> PoolSize {
        let others = (shares - 1).max(1);
        let left_for_each = total.saturating_sub(self.connections_max) / others;
        let guaranteed = total / shares / GUARANTEE_DIVISOR;
        PoolSize {
            total,
            share_min: left_for_each.max(guaranteed).min(self.connections_max),
            share_max: self.connections_max,
        }
    }
}

/// Returns what the states of a new node reserve at least.
pub(super) fn reserved_at_start(config: &ServerConfig) -> usize {
    // The catalog has a state, too.
    (config.shards as usize + 1) * STATE_FILES_MIN
}

fn segment_bytes() -> u64 {
    LogConfig::default().segment_bytes as u64
}

#[cfg(test)]
mod tests {
    use cirrus_listener::SlotPool;

    use super::*;

    fn with_all_ports(files: usize) -> Budget {
        let mut config = ServerConfig::default();
        config.redis.listen = "127.0.0.1:6379".to_owned();
        config.memcached.listen = "127.0.0.1:11211".to_owned();
        Budget::new(&config, files)
    }

    #[test]
    fn clients_on_all_ports_leave_the_node_its_descriptors() {
        for files in [FILES_MIN, 1024, 4096, 20_000, 1 << 20, usize::MAX] {
            for states in [0, 2, 9, 33, 257, 1025] {
                let budget = with_all_ports(files);
                let reserved = states * STATE_FILES_MIN;
                let shares = budget.client_shares(reserved);
                assert!(shares.pool.share_min > 0 && shares.http_requests > 0);
                assert!(4 * shares.pool.share_min <= shares.pool.total);
                assert!(shares.http_requests < shares.http);

                let total = budget.own_files(reserved) + shares.http + shares.pool.total;
                assert!(total <= files || budget.is_overdrawn(reserved));
            }
        }
    }

    #[test]
    fn a_usual_limit_restricts_nothing() {
        let budget = with_all_ports(65_536);
        let shares = budget.client_shares(reserved_at_most(&budget, 850));
        assert_eq!(shares.pool.share_min, 8192);
        assert_eq!(shares.http, 1024);
        assert_eq!(shares.http_requests, 960);
        assert!(!budget.is_tight());
    }

    #[test]
    fn many_replicas_cost_a_busy_port_few_of_its_connections() {
        let mut config = ServerConfig::default();
        config.redis.listen = "127.0.0.1:6379".to_owned();
        let budget = Budget::new(&config, 20_000);
        let connections_with = |states| {
            let shares = budget.client_shares(reserved_at_most(&budget, states));
            let pool = SlotPool::new(shares.pool);
            let _grpc = pool.add_share();
            let _subscriptions = pool.add_share();
            pool.add_share().claim(usize::MAX)
        };

        assert_eq!(connections_with(2), 8192);
        assert_eq!(connections_with(129), 8192);
        assert!(connections_with(257) > 6000);
    }

    fn reserved_at_most(budget: &Budget, states: usize) -> usize {
        states * STATE_FILES_MIN + budget.spare_state_files()
    }
}
