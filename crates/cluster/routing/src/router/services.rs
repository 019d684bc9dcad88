//! Passes commands to the features that run them beside a shard's executor.

use std::sync::Arc;

use cirrus_evaluator::ReadRun;
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, reply};
use cirrus_replication::Shard;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Router;

impl Router {
    /// Runs a command with [`Dispatch::Service`](cirrus_kv::Dispatch::Service): a large unit of
    /// Redis's commands, or a request to a SQL connection.
    pub(super) fn run_in_service<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        command: &'a Arc<Command>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<reply::Kind, Failure>> {
        let Some(Kind::Redis(request)) = &command.kind else {
            let connections = self.evaluators.sql_connections();
            return connections.run(shard, command, deadline);
        };

        Box::pin(async move {
            let large_units = self.evaluators.large_units();
            let node_id = self.cluster.node_id();
            let response = large_units
                .serve(node_id, shard, command, request, deadline)
                .await?;
            Ok(reply::Kind::Redis(response))
        })
    }

    /// Answers a command with [`Dispatch::ReadFirst`](cirrus_kv::Dispatch::ReadFirst) if it is a
    /// brief read. Otherwise says what it needs.
    pub(super) fn try_as_read<'a>(
        &'a self,
        shard: &'a Shard,
        command: &'a Command,
        seed: Seed,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadRun, Failure>> {
        let Some(Kind::Redis(request)) = &command.kind else {
            return Box::pin(async { Ok(ReadRun::NeedsExecutor) });
        };

        let limits = self.cluster.limits();
        self.evaluators
            .read_for_redis(shard, (command, request), seed, limits, deadline)
    }
}
