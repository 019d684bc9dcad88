//! Attaches the features to the kernel. A feature can have these parts:
//!
//! | part | attached by |
//! | --- | --- |
//! | commands and Lua functions | `evaluators` |
//! | services, background tasks and jobs | [`Features::new`], [`Features::start`] |
//! | methods for clients | [`Services::register`] |
//! | requests between nodes | `peers` |
//! | work that a stop waits for | `stopping` |

mod evaluators;
pub(crate) mod memcached;
mod peers;
pub(crate) mod redis;
mod restored_security;
mod stopping;

use std::sync::Arc;

use cirrus_control_plane::{HealthSource, LeftoverSweep};
use cirrus_evaluator::Evaluators;
use cirrus_gateway::drain::Drain;
use cirrus_gateway::slow_log::Describer;
use cirrus_gateway::{Gateway, Records};
use cirrus_history::{Archivers, History, SecurityHooks};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{execute_request, execute_response};
use cirrus_redis::RedisPeers;
use cirrus_redis_evaluator::RedisFeature;
use cirrus_releases::Releases;
use cirrus_routing::RequestPath;
use cirrus_security_admin::{AuditLog, Security};
use cirrus_sql_service::SqlService;
use cirrus_timers::Timers;
use futures::future::BoxFuture;
use tokio::time::Instant;

use self::evaluators::{FeatureEvaluators, LINTER, LUA_EXTENSIONS, schema_engine};
use self::restored_security::RestoredSecurity;
use crate::config::AuditSection;
use crate::node::{ClusterNode, DataDirectory, NodeConfig, Services};

/// Opens a node's storage, attaches all features, and starts the node.
///
/// # Errors
/// INVALID_FIELD for an invalid setting, NODE_CONFLICT for a data directory that is incomplete or
/// belongs to another node, INTERNAL if storage cannot be opened.
pub(crate) async fn start_node(
    mut config: NodeConfig,
    audit: &AuditSection,
) -> Result<(Arc<ClusterNode>, Arc<Features>), Failure> {
    let directory = DataDirectory::check(&mut config)?;
    let context = directory.create_context(&config, LUA_EXTENSIONS, schema_engine);
    let evaluators = FeatureEvaluators::new(&context, config.sql)?;
    let opened = directory.open(&config, Evaluators::new(context, evaluators.attachments()))?;

    let reporters = HealthReporters::new(&config, &opened.path, &opened.records);
    let (node, startup) = ClusterNode::new(&config, opened, reporters.sources(), LINTER);
    let features = Features::new(&config, audit, &node, evaluators, reporters);

    node.start(startup).await?;
    features.start(&node);
    Ok((node, Arc::new(features)))
}

/// The parts that report to the node's status, and so are built before the control plane.
struct HealthReporters {
    timers: Arc<Timers>,
    security: Arc<Security>,
    archivers: Arc<Archivers>,
}

impl HealthReporters {
    fn new(config: &NodeConfig, path: &RequestPath, records: &Arc<Records>) -> Self {
        let timers = Timers::new(path);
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
            archivers: Archivers::new(stores, path),
            timers,
            security,
        }
    }

    fn sources(&self) -> Vec<Arc<dyn HealthSource>> {
        vec![
            self.security.state().clone(),
            self.archivers.clone(),
            self.timers.clone(),
        ]
    }
}

/// The services of a node's features.
pub(crate) struct Features {
    pub(crate) sql: Arc<SqlService>,
    pub(crate) security: Arc<Security>,
    pub(crate) audit: Arc<AuditLog>,
    redis: Arc<RedisFeature>,
    redis_peers: Arc<RedisPeers>,
    timers: Arc<Timers>,
    releases: Arc<Releases>,
    history: Arc<History>,
}

impl Features {
    fn new(
        config: &NodeConfig,
        audit: &AuditSection,
        node: &ClusterNode,
        evaluators: FeatureEvaluators,
        reporters: HealthReporters,
    ) -> Features {
        let HealthReporters {
            timers,
            security,
            archivers,
        } = reporters;
        let FeatureEvaluators {
            sql,
            redis,
            shadows,
        } = evaluators;

        let path = &node.path;
        let control = node.control();

        let sql = SqlService::new(path, sql);
        let redis_peers = RedisPeers::new(path, redis.reply_reader());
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
        let history = History::new(path, control, archivers, hooks);
        let audit = AuditLog::new(
            path,
            &config.data_dir.join("audit"),
            audit.keep_ms,
            audit.keep_mib << 20,
        );

        Features {
            sql,
            security,
            audit,
            redis,
            redis_peers,
            timers,
            releases,
            history,
        }
    }

    /// Starts the background tasks.
    fn start(&self, node: &ClusterNode) {
        let ClusterNode { path, tasks, .. } = node;
        let jobs = &node.control().jobs;
        self.security.start(tasks);
        self.sql.start(path, jobs, tasks);
        self.timers.start(path, jobs, tasks);
        self.releases.start(tasks);
        self.history.start(path, jobs, tasks);
        cirrus_backfills::start(path, jobs, tasks);
        tasks.start(LeftoverSweep::new(path, evaluators::sweep_pages));
        tasks.spawn(
            "dropping counts of keys",
            self.redis.clone().evict_periodically(),
        );
        node.serving.spawn(
            "reaching absent nodes for Redis's clients",
            self.redis_peers.clone().follow_absent_nodes(),
        );
    }
}

impl Services for Features {
    fn register(&self, gateway: &mut Gateway) {
        self.security.register(gateway, &self.audit);
        self.sql.register(gateway);
        self.timers.register(gateway);
        self.releases.register(gateway);
        self.history.register(gateway);
        cirrus_backfills::register(gateway);
        cirrus_live::register(gateway, &self.history);
        cirrus_redis::register(gateway);
    }

    fn slow_request_describers(&self) -> Vec<Describer> {
        vec![
            cirrus_sql_service::describe_slow_request,
            cirrus_redis::describe_slow_request,
        ]
    }

    fn answer_peer<'a>(
        &'a self,
        drain: &'a Drain,
        shard_id: u32,
        request: execute_request::Kind,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<execute_response::Kind>, Failure>> {
        Box::pin(self.dispatch_peer_request(drain, shard_id, request, deadline))
    }

    fn finish(&self, hand_over_began: Instant, has_peers: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.finish_sql_transactions().await;
            if has_peers {
                self.finish_large_replies(hand_over_began).await;
            }
        })
    }
}
