//! Keeps the connections of all ports within the node's budget of file descriptors.

mod budget;

use std::sync::Arc;
use std::time::Duration;

use cirrus_control_plane::HealthSource;
use cirrus_gateway::Answers;
use cirrus_http::SubscriptionSlots;
use cirrus_limiter::Limiter;
use cirrus_listener::{AcceptFailures, ConnectionTable, Protocol, SlotPool, Timeouts};
use cirrus_proto::v1::NodeDetails;
use cirrus_replication::Replication;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::time::Instant;

use self::budget::{Budget, ClientShares, FILES_MIN, reserved_at_start};
use crate::config::ServerConfig;
use crate::error::ServeError;
use crate::node::NodeConfig;

/// How often the clients' shares are adjusted to the number of replicas.
const ADJUST_INTERVAL: Duration = Duration::from_secs(1);

/// The budget, and the limits that follow from it.
pub(crate) struct Descriptors {
    budget: Budget,
    slots: SlotPool,
    timeouts: Timeouts,
    answers: Arc<Answers>,
    accept_failures: Arc<AcceptFailures>,
    pub(crate) http: Arc<ConnectionTable>,
    pub(crate) http_requests: Limiter,
    pub(crate) subscriptions: SubscriptionSlots,
}

impl Descriptors {
    /// Raises the limit on open files as far as the system allows, and divides it. Fails if no node
    /// can work with it.
    pub(crate) fn new(config: &ServerConfig) -> Result<Descriptors, ServeError> {
        let files = raise_open_files_limit();
        if files < FILES_MIN {
            return Err(ServeError::FewFiles {
                files,
                files_min: FILES_MIN,
            });
        }

        let budget = Budget::new(config, files);
        let shares = budget.client_shares(reserved_at_start(config));
        if budget.is_tight() {
            tracing::warn!(
                files,
                connections = shares.pool.total,
                http_connections = shares.http,
                log_mib = budget.log_bytes() >> 20,
                "the limit on open files is low; raise it (ulimit -n)"
            );
        }

        let limits = &config.limits;
        let answers = Answers::new(limits.answer_bytes_per_connection, limits.answer_bytes);
        let timeouts = Timeouts::new(Duration::from_millis(limits.answer_idle_ms));
        let slots = SlotPool::new(shares.pool);
        let subscriptions = SubscriptionSlots::new(slots.add_share());
        let accept_failures = Arc::new(AcceptFailures::default());
        let http = ConnectionTable::new(
            "http",
            Protocol::Http1,
            shares.http,
            timeouts,
            answers.clone(),
        )
        .reporting_to(accept_failures.clone());
        Ok(Descriptors {
            budget,
            slots,
            timeouts,
            answers,
            accept_failures,
            http: Arc::new(http.with_slots_for(subscriptions.limiter().clone())),
            http_requests: Limiter::with_metric("http", shares.http_requests),
            subscriptions,
        })
    }

    /// Fits a node's storage into the budget.
    pub(crate) fn limit_storage(&self, config: &mut NodeConfig) {
        config.storage.spare_files = self.budget.spare_state_files();
        config.timing.node_log_bytes = self.budget.log_bytes();
    }

    /// Returns what tells the node's status that a port cannot accept connections.
    pub(crate) fn health_source(&self) -> Arc<dyn HealthSource> {
        Arc::new(PortHealth(self.accept_failures.clone()))
    }

    /// Creates the slots of the port for gRPC, Redis or memcached.
    pub(crate) fn add_port(&self, name: &'static str, protocol: Protocol) -> Arc<ConnectionTable> {
        let reserved_slots = match protocol {
            Protocol::Http2 => self.budget.peer_connections(),
            Protocol::Http1 | Protocol::Pooled => 0,
        };
        // The table claims its slots when connections arrive.
        let table = ConnectionTable::new(name, protocol, 0, self.timeouts, self.answers.clone())
            .reporting_to(self.accept_failures.clone())
            .with_share(self.slots.add_share())
            .with_reserved_slots(reserved_slots);
        Arc::new(table)
    }

    /// Adjusts the clients' shares for as long as the node runs, since splits and moves change the
    /// number of its replicas.
    pub(crate) async fn follow(self, replication: Arc<Replication>) {
        let mut was_overdrawn = false;
        loop {
            let reserved_by_states = replication.reserved_files();
            self.apply(self.budget.client_shares(reserved_by_states));

            let is_overdrawn = self.budget.is_overdrawn(reserved_by_states);
            if is_overdrawn && !was_overdrawn {
                tracing::warn!(
                    files = self.budget.files,
                    needed_without_clients = self.budget.own_files(reserved_by_states),
                    replicas = replication.shards().len(),
                    "the limit on open files is too low for this node's replicas; raise it \
                     (ulimit -n)"
                );
            }
            was_overdrawn = is_overdrawn;
            tokio::time::sleep(ADJUST_INTERVAL).await;
        }
    }

    fn apply(&self, shares: ClientShares) {
        self.http_requests.set_capacity(shares.http_requests);
        self.http.set_connections_max(shares.http);
        self.slots.resize(shares.pool);
        self.subscriptions.adjust();
    }
}

struct PortHealth(Arc<AcceptFailures>);

impl HealthSource for PortHealth {
    fn describe(&self, details: &mut NodeDetails) {
        details.accept_problem = self.0.recent(Instant::now()).unwrap_or_default();
    }
}

/// Raises the limit on open files as far as the system allows, and returns it. Returns `usize::MAX`
/// if the limit is unknown.
fn raise_open_files_limit() -> usize {
    let (soft, hard) = match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok(limits) => limits,
        Err(error) => {
            tracing::warn!(%error, "cannot read the limit on open files; check it with ulimit -n");
            return usize::MAX;
        }
    };
    let files = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    usize::try_from(files).unwrap_or(usize::MAX)
}
