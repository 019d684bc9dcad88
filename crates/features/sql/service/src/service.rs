//! Builds and starts the parts of this crate.

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_control_plane::jobs::Jobs;
use cirrus_limiter::Limiter;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::JobKind;
use cirrus_routing::RequestPath;
use cirrus_sql_evaluator::SqlFeature;

use crate::request_ids::RequestIds;
use crate::rollouts::runner::RolloutJobs;
use crate::schemas::catch_up::SchemaCatchUp;
use crate::streams::databases::DatabaseStreams;
use crate::{Rollouts, Schemas, SqlTransactions};

const MIGRATIONS_MAX: usize = 8;
/// Each of them makes all nodes work, and may hold a database of results in memory.
const FLEET_QUERIES_MAX: usize = 8;

/// A node's service for SQL.
pub struct SqlService {
    /// Serves the requests about schemas.
    pub schemas: Arc<Schemas>,
    /// Tries schemas, and changes their rollouts.
    pub rollouts: Arc<Rollouts>,
    /// The transactions that use this node.
    pub open_transactions: SqlTransactions,
    pub(crate) path: RequestPath,
    pub(crate) streams: DatabaseStreams,
    pub(crate) request_ids: RequestIds,
    pub(crate) capacity: Capacity,
    evaluator: Arc<SqlFeature>,
}

/// The work of which a node runs only so much at a time.
pub(crate) struct Capacity {
    pub(crate) imports: Limiter,
    pub(crate) exports: Limiter,
    pub(crate) query_streams: Limiter,
    pub(crate) migrations: Limiter,
    pub(crate) fleet_queries: Limiter,
}

impl Capacity {
    fn new(limits: &SqlLimits) -> Capacity {
        Capacity {
            imports: Limiter::with_metric("imports", limits.imports),
            exports: Limiter::with_metric("exports", limits.exports),
            query_streams: Limiter::with_metric("query streams", limits.query_streams),
            migrations: Limiter::with_metric("migrations", MIGRATIONS_MAX),
            fleet_queries: Limiter::with_metric("queries over all users", FLEET_QUERIES_MAX),
        }
    }
}

impl SqlService {
    /// Builds the parts. `evaluator` must be attached to the path's evaluators.
    pub fn new(path: &RequestPath, evaluator: Arc<SqlFeature>) -> Arc<SqlService> {
        let schemas = Arc::new(Schemas { path: path.clone() });
        let rollouts = Arc::new(Rollouts {
            path: path.clone(),
            schemas: schemas.clone(),
        });
        Arc::new(SqlService {
            path: path.clone(),
            streams: DatabaseStreams::new(path, &evaluator),
            capacity: Capacity::new(path.cluster.sql_limits()),
            open_transactions: SqlTransactions::default(),
            request_ids: RequestIds::default(),
            schemas,
            rollouts,
            evaluator,
        })
    }

    /// Starts the background tasks.
    pub fn start(&self, path: &RequestPath, jobs: &Jobs, tasks: &Tasks) {
        let rollouts = RolloutJobs { path: path.clone() };
        jobs.run(&Arc::new(rollouts), tasks);
        jobs.show(&self.schemas, Action::Schema, &[JobKind::Rollout]);

        tasks.start(SchemaCatchUp { path: path.clone() });
        tasks.spawn(
            "closing erased users' databases",
            self.evaluator.clone().forget_erased_users(),
        );
    }
}
