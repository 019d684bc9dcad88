//! Redis's part in a node.

use std::sync::Arc;

use cirrus_diagnosis::{Access, Monitor};
use cirrus_evaluator::{
    Answer, CommandRead, Feature, NodeContext, ReadRun, ShardFeature, hot_names,
};
use cirrus_kv::{Scope, describe};
use cirrus_proto::Reason;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query, RedisExecute, query, query_result, reply};
use cirrus_proto::v1::RedisRoute;
use cirrus_redis_commands::inspection::visit_commands;
use cirrus_redis_commands::{Kind as RedisKind, RunMode};
use cirrus_replication::Shard;
use futures::TryFutureExt as _;
use tokio::time::Instant;

use crate::guard::{self, Runner};
use crate::key_counts::KeyCounts;
use crate::large_units::LargeUnits;
use crate::reply_reader::ReplyReader;
use crate::shard::ShardRedis;

/// Redis's commands on a node.
pub struct RedisFeature {
    node: NodeContext,
    large_units: Arc<LargeUnits>,
    key_counts: KeyCounts,
}

impl RedisFeature {
    /// Creates the feature, and describes its metrics.
    pub fn new(node: &NodeContext) -> Arc<RedisFeature> {
        Arc::new(RedisFeature {
            node: node.clone(),
            large_units: LargeUnits::new(node),
            key_counts: KeyCounts::new(node),
        })
    }

    /// Returns what serves the replies of large units.
    pub fn reply_reader(&self) -> &Arc<ReplyReader> {
        self.large_units.reply_reader()
    }

    /// Drops the counts of keys that are no longer useful, until the future is dropped.
    pub async fn evict_periodically(self: Arc<Self>) {
        self.key_counts.evict_periodically().await;
    }
}

impl Feature for RedisFeature {
    fn for_shard(&self, _: u32) -> Box<dyn ShardFeature> {
        Box::new(ShardRedis::new(&self.node))
    }

    fn answer<'a>(
        &'a self,
        shard: &'a Shard,
        query: &'a Query,
        deadline: Instant,
    ) -> Option<Answer<'a, query_result::Kind>> {
        let Some(query::Kind::CountKeys(request)) = &query.kind else {
            return None;
        };
        let count = self.key_counts.count(shard, query, request, deadline);
        Some(Box::pin(count.map_ok(query_result::Kind::KeyCount)))
    }

    fn serve<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        command: &'a Arc<Command>,
        deadline: Instant,
    ) -> Option<Answer<'a, reply::Kind>> {
        let Some(Kind::Redis(request)) = &command.kind else {
            return None;
        };
        let response = self.large_units.serve(shard, command, request, deadline);
        Some(Box::pin(response.map_ok(reply::Kind::Redis)))
    }

    fn try_as_read(&self, read: &CommandRead<'_>) -> Option<ReadRun> {
        let Some(Kind::Redis(request)) = &read.command.kind else {
            return None;
        };

        let mut has_tried_to_write = false;
        let outcome = read.run(|transaction| {
            let response = guard::run(
                &mut Runner::default(),
                &self.node,
                read.command,
                request,
                transaction,
                RunMode::Read,
            );
            // TIME changes the head, so that no later one can show the same time.
            let has_shown_time = transaction.head().shown_time_us != read.head.shown_time_us;
            has_tried_to_write = has_shown_time
                || matches!(&response, Err(failure) if failure.reason == Reason::ReadOnly);
            response.map(reply::Kind::Redis)
        });

        Some(match outcome {
            Ok(_) if has_tried_to_write => ReadRun::NeedsExecutor,
            Ok(ReadRun::Incomplete(needs)) if needs.has_ranges() => ReadRun::NeedsExecutor,
            Ok(run) => run,
            // In this mode, commands also fail if they are not brief. The executor finds out
            // whether the failure is real.
            Err(_) => ReadRun::NeedsExecutor,
        })
    }

    fn count_for_top(&self, monitor: &Monitor, command: &Command) -> bool {
        let Some(Kind::Redis(request)) = &command.kind else {
            return false;
        };
        if request.route() != RedisRoute::Large {
            count_each_command(monitor, request);
            return true;
        }

        // A large unit would take too long to parse here, so only its first key counts.
        let access = match request.request_id {
            Some(_) => Access::Write,
            None => Access::Read,
        };
        hot_names::count(monitor, describe(command).scope(), access);
        true
    }
}

/// One request carries the commands of many connections, so each command counts by itself.
fn count_each_command(monitor: &Monitor, request: &RedisExecute) {
    visit_commands(request, |kind, keys| {
        let access = match kind {
            RedisKind::Local | RedisKind::Read => Access::Read,
            RedisKind::Free | RedisKind::Write => Access::Write,
        };
        let scope = match keys {
            [first, more @ ..] => Scope::Keys(first, more),
            [] => Scope::Shard,
        };
        hot_names::count(monitor, scope, access);
    });
}
