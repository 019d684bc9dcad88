//! Keys and values, and their changes.

use cirrus_proto::internal::v1::{ChangeItem, ItemOutcome};
use cirrus_proto::v1;

use crate::authorization::Need;
use crate::memory::requests::Decoded;
use crate::redaction;
use crate::streams::Messages;

/// Many requests on one stream. Those to the same shard take effect in their order; each is
/// authorized, audited and charged by itself.
pub struct Pipeline(pub Messages<Decoded<v1::PipelineRequest>>);

operations! {
    v1::GetRequest => routed, Need::Data,
        |gateway, context, request| {
            let shard_id = gateway.shards.validate_get(&request)?;
            let consistency = request.consistency;
            gateway.shards.query(context, shard_id, request.into(), consistency).await?.typed()
        };
    v1::PutRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::DeleteRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::IncrementRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::ExpireRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::DeleteRangeRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::BatchRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::TransactRequest => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    ChangeItem as "memcached" -> ItemOutcome => routed, Need::Data,
        |gateway, context, request| gateway.shards.command(context, request.into()).await?.typed();
    v1::ScanRequest => finite, Need::Data,
        |gateway, context, request| {
            let permit = gateway.capacity.scans.try_acquire(context.tenant)?;
            let metrics = &<v1::ScanRequest as super::Operation>::method().metrics;
            gateway.scans.start(context, permit, metrics, request)
        };
    v1::WatchRequest => stream, Need::Data,
        |gateway, context, request| {
            let permit = gateway.capacity.watchers.try_acquire(context.tenant)?;
            gateway.watchers.watch(context, permit, request).await
        };
    Pipeline as "KeyValue/Pipeline" -> v1::PipelineResponse => stream, Need::Data,
        |gateway, context, Pipeline(requests)| {
            gateway.node.cluster().check_speaks_for_cluster()?;
            let permit = gateway.capacity.pipelines.try_acquire(context.tenant)?;
            let mut answers = gateway.pipelines.open(context, permit, requests)?;
            if context.caller.end_user().is_some() {
                answers = redaction::pipeline(answers, context.audience);
            }
            Ok(answers)
        };
    v1::FollowRequest => stream, Need::Data,
        |gateway, context, request| {
            let permit = gateway.capacity.watchers.try_acquire(context.tenant)?;
            let has_databases = true;
            gateway.watchers.follow(context, permit, request, has_databases).await
        };
}
