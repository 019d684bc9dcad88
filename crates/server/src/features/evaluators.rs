//! The features' parts in the shards: what a node evaluates besides keys and procedures.

use std::sync::Arc;

use cirrus_backfills::BackfillFeature;
use cirrus_catalog::SchemaEngine;
use cirrus_control_plane::Linter;
use cirrus_evaluator::{Attachments, NodeContext};
use cirrus_kv::Transaction;
pub(super) use cirrus_lua_extensions::EXTENSIONS as LUA_EXTENSIONS;
use cirrus_lua_lint::{lint, lint_test};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::SweepPages;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::LintWarning;
use cirrus_quarantine::Quarantine;
use cirrus_redis_evaluator::RedisFeature;
use cirrus_shadows::Shadows;
use cirrus_sql_evaluator::{SqlFeature, SqliteSchemas};
use cirrus_timers::TimerFeature;

pub(super) const LINTER: Linter = Linter {
    library: |source| lint(source).into_iter().map(LintWarning::from).collect(),
    test: |source| {
        lint_test(source)
            .into_iter()
            .map(LintWarning::from)
            .collect()
    },
};

/// The features that are attached to a node's evaluators.
pub(super) struct FeatureEvaluators {
    pub(super) sql: Arc<SqlFeature>,
    pub(super) redis: Arc<RedisFeature>,
    pub(super) shadows: Arc<Shadows>,
}

impl FeatureEvaluators {
    pub(super) fn new(context: &NodeContext, sql_limits: SqlLimits) -> Result<Self, Failure> {
        Ok(FeatureEvaluators {
            sql: SqlFeature::new(context, sql_limits)?,
            redis: RedisFeature::new(context),
            shadows: Shadows::new(context, sql_limits),
        })
    }

    pub(super) fn attachments(&self) -> Attachments {
        Attachments {
            features: vec![self.redis.clone(), self.sql.clone()],
            stateless_features: &[&TimerFeature, &BackfillFeature],
            call_observer: Some(self.shadows.clone()),
        }
    }
}

pub(super) fn schema_engine(
    limits: SqlLimits,
    quarantine: &Arc<Quarantine>,
) -> Arc<dyn SchemaEngine> {
    Arc::new(SqliteSchemas::new(limits, quarantine.clone()))
}

/// The [`PageSweep`](cirrus_control_plane::PageSweep) for databases and Redis's collections.
pub(super) fn sweep_pages(
    request: SweepPages,
    transaction: &mut Transaction<'_>,
) -> Result<bool, Failure> {
    let of_databases = cirrus_sql::sweep_page_sets(request, transaction)?;
    let of_collections = cirrus_kv::collections::sweep(transaction)?;
    Ok(of_databases.removed + of_collections.removed != 0)
}
