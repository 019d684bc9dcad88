//! Attaches the features to the kernel. A feature can have four parts:
//!
//! | part | attached by |
//! | --- | --- |
//! | commands and Lua functions | `evaluators` |
//! | services, and their background tasks | [`Features::new`], [`Features::start`] |
//! | methods for clients | [`Features::register`] |
//! | requests between nodes | `peers` |

mod evaluators;
pub(crate) mod memcached;
mod peers;
pub(crate) mod redis;
mod restored_security;

use std::sync::Arc;

use cirrus_backfills::BackfillRunner;
use cirrus_control_plane::{ControlPlane, HealthSource, LeftoverSweep};
use cirrus_gateway::slow_log::Describer;
use cirrus_gateway::{Gateway, Records};
use cirrus_history::{Archivers, History, SecurityHooks};
use cirrus_platform::tasks::Tasks;
use cirrus_redis::RedisPeers;
use cirrus_redis_evaluator::RedisFeature;
use cirrus_releases::Releases;
use cirrus_routing::RequestPath;
use cirrus_security_admin::{AuditLog, Security};
use cirrus_sql_service::SqlService;
use cirrus_timers::{TimerMonitor, Timers};

pub(crate) use self::evaluators::{FeatureEvaluators, LINTER, LUA_EXTENSIONS, schema_engine};
use self::restored_security::RestoredSecurity;
use crate::node::NodeConfig;

pub(crate) const SLOW_REQUEST_DESCRIBERS: [Describer; 2] = [
    cirrus_sql_service::describe_slow_request,
    cirrus_redis::describe_slow_request,
];

/// The parts that report to the node's status, and so are built before the control plane.
pub(crate) struct HealthReporters {
    timers: Arc<Timers>,
    timer_monitor: Arc<TimerMonitor>,
    security: Arc<Security>,
    archivers: Arc<Archivers>,
}

impl HealthReporters {
    pub(crate) fn new(config: &NodeConfig, path: &RequestPath, records: &Arc<Records>) -> Self {
        let timers = Timers::new(&path.cluster, &path.router);
        let security = Security::new(
            &Arc::new(config.security.clone()),
            &config.machine.disk,
            &config.stores,
            path,
            records.clone(),
            &timers,
        );
        let stores = config.stores.clone();
        HealthReporters {
            archivers: Archivers::new(stores, &path.cluster, &path.replication, &path.peers),
            timer_monitor: TimerMonitor::new(&path.cluster, &path.replication),
            timers,
            security,
        }
    }

    pub(crate) fn sources(&self) -> Vec<Arc<dyn HealthSource>> {
        vec![
            self.security.state().clone(),
            self.archivers.clone(),
            self.timer_monitor.clone(),
        ]
    }
}

/// The services of a node's features.
pub(crate) struct Features {
    pub(crate) sql: Arc<SqlService>,
    pub(crate) security: Arc<Security>,
    pub(crate) redis: Arc<RedisFeature>,
    redis_peers: Arc<RedisPeers>,
    timers: Arc<Timers>,
    timer_monitor: Arc<TimerMonitor>,
    releases: Arc<Releases>,
    history: Arc<History>,
}

impl Features {
    pub(crate) fn new(
        config: &NodeConfig,
        path: &RequestPath,
        control: &ControlPlane,
        evaluators: FeatureEvaluators,
        reporters: HealthReporters,
    ) -> Features {
        let HealthReporters {
            timers,
            timer_monitor,
            security,
            archivers,
        } = reporters;
        let FeatureEvaluators {
            sql,
            redis,
            shadows,
        } = evaluators;

        let sql = SqlService::new(path, sql);
        let redis_peers = RedisPeers::new(
            &path.cluster,
            &path.replication,
            &path.peers,
            redis.reply_reader(),
        );
        let releases = Releases::new(
            path,
            &control.definitions,
            shadows,
            &sql,
            &timers,
            &security,
        );
        let hooks = SecurityHooks {
            restore: RestoredSecurity::new(&security, &path.evaluators),
            recovery: security.erasure().clone(),
        };
        let history = History::new(path, control, &config.stores, archivers, hooks);

        Features {
            sql,
            security,
            redis,
            redis_peers,
            timers,
            timer_monitor,
            releases,
            history,
        }
    }

    /// Starts the background tasks. `serving` gets those that requests need.
    pub(crate) fn start(&self, path: &RequestPath, tasks: &Tasks, serving: &Tasks) {
        self.security.start(tasks);
        self.sql.start(path, tasks);
        self.timers.start(path, tasks);
        self.timer_monitor.start(tasks);
        self.releases.start(tasks);
        self.history.start(path, tasks);
        tasks.start(BackfillRunner::new(&path.router, &path.replication));
        tasks.start(LeftoverSweep::new(
            &path.cluster,
            &path.router,
            &path.replication,
            evaluators::sweep_pages,
        ));
        tasks.spawn(
            "dropping counts of keys",
            self.redis.clone().evict_periodically(),
        );
        serving.spawn(
            "reaching absent nodes for Redis's clients",
            self.redis_peers.clone().follow_absent_nodes(),
        );
    }

    /// Registers the methods for clients.
    pub(crate) fn register(&self, gateway: &mut Gateway, audit: &Arc<AuditLog>) {
        self.security.register(gateway, audit);
        self.sql.register(gateway);
        self.timers.register(gateway);
        self.releases.register(gateway);
        self.history.register(gateway);
        cirrus_backfills::register(gateway);
        cirrus_live::register(gateway, &self.history);
        cirrus_redis::register(gateway);
    }
}
