//! The features that a node attaches to its evaluators.

use std::sync::Arc;

use cirrus_evaluator::{Attachments, NodeContext};
use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_redis_evaluator::RedisFeature;
use cirrus_shadows::Shadows;
use cirrus_sql_evaluator::SqlFeature;

/// What a node evaluates besides keys and procedures.
pub(crate) struct Features {
    pub(crate) sql: Arc<SqlFeature>,
    pub(crate) redis: Arc<RedisFeature>,
    pub(crate) shadows: Arc<Shadows>,
}

impl Features {
    pub(crate) fn new(context: &NodeContext, sql_limits: SqlLimits) -> Result<Features, Failure> {
        Ok(Features {
            sql: SqlFeature::new(context, sql_limits)?,
            redis: RedisFeature::new(context),
            shadows: Shadows::new(context, sql_limits),
        })
    }

    pub(crate) fn attachments(&self) -> Attachments {
        Attachments {
            features: vec![self.redis.clone(), self.sql.clone()],
            call_observer: Some(self.shadows.clone()),
        }
    }

    /// Starts the features' background tasks.
    pub(crate) fn start(&self, tasks: &Tasks, now_ms: u64) {
        self.shadows.start(tasks, now_ms);
        tasks.spawn(
            "closing erased users' databases",
            self.sql.clone().forget_erased_users(),
        );
        tasks.spawn(
            "dropping counts of keys",
            self.redis.clone().evict_periodically(),
        );
    }
}
