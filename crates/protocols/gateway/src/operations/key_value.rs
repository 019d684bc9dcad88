//! Keys and values, and their changes.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ChangeItem, ItemOutcome, query, query_result, reply};
use cirrus_proto::v1;

use crate::authorization::Need;
use crate::memory::requests::Decoded;
use crate::redaction;
use crate::streams::Messages;

/// Many requests on one stream. Those to the same shard take effect in their order; each is
/// authorized, audited and charged by itself.
pub struct Pipeline(pub Messages<Decoded<v1::PipelineRequest>>);

operations! {
    "KeyValue/Get": v1::GetRequest => routed v1::GetResponse, Need::Data,
        |gateway, context, request| {
            let shard_id = gateway.shards.validate_get(&request)?;
            let consistency = request.consistency;
            answer_of!(
                query_result::Kind::Get,
                gateway
                    .shards
                    .query(context, shard_id, query::Kind::Get(request), consistency)
                    .await?
            )
        };
    "KeyValue/Put": v1::PutRequest => routed v1::PutResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::Put,
            gateway.shards.command(context, Kind::Put(request)).await?
        );
    "KeyValue/Delete": v1::DeleteRequest => routed v1::DeleteResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::Delete,
            gateway.shards.command(context, Kind::Delete(request)).await?
        );
    "KeyValue/Increment": v1::IncrementRequest => routed v1::IncrementResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::Increment,
            gateway.shards.command(context, Kind::Increment(request)).await?
        );
    "KeyValue/Expire": v1::ExpireRequest => routed v1::ExpireResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::Expire,
            gateway.shards.command(context, Kind::Expire(request)).await?
        );
    "KeyValue/DeleteRange": v1::DeleteRangeRequest => routed v1::DeleteRangeResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::DeleteRange,
            gateway.shards.command(context, Kind::DeleteRange(Box::new(request))).await?
        );
    "KeyValue/Batch": v1::BatchRequest => routed v1::BatchResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::Batch,
            gateway.shards.command(context, Kind::Batch(request)).await?
        );
    "KeyValue/Transact": v1::TransactRequest => routed v1::TransactResponse, Need::Data,
        |gateway, context, request| answer_of!(
            reply::Kind::Transact,
            gateway.shards.command(context, Kind::Transact(request)).await?
        );
    "memcached": ChangeItem => routed ItemOutcome, Need::Data,
        |gateway, context, request| {
            answer_of!(
                reply::Kind::Item,
                gateway.shards.command(context, Kind::ChangeItem(Box::new(request))).await?
            )
        };
    "KeyValue/Scan": v1::ScanRequest => finite v1::ScanResponse, Need::Data,
        |gateway, context, request| {
            let permit = gateway.capacity.scans.try_acquire(context.tenant)?;
            let metrics = &<v1::ScanRequest as super::Operation>::method().metrics;
            gateway.scans.start(context, permit, metrics, request)
        };
    "KeyValue/Watch": v1::WatchRequest => stream v1::WatchResponse, Need::Data,
        |gateway, context, request| {
            let permit = gateway.capacity.watchers.try_acquire(context.tenant)?;
            gateway.watchers.watch(context, permit, request).await
        };
    "KeyValue/Pipeline": Pipeline => stream v1::PipelineResponse, Need::Data,
        |gateway, context, Pipeline(requests)| {
            gateway.node.cluster().check_speaks_for_cluster()?;
            let permit = gateway.capacity.pipelines.try_acquire(context.tenant)?;
            let mut answers = gateway.pipelines.open(context, permit, requests)?;
            if context.caller.end_user().is_some() {
                answers = redaction::pipeline(answers, context.audience);
            }
            Ok(answers)
        };
    "Changes/Follow": v1::FollowRequest => stream v1::FollowResponse, Need::Data,
        |gateway, context, request| {
            let permit = gateway.capacity.watchers.try_acquire(context.tenant)?;
            let has_databases = true;
            gateway.watchers.follow(context, permit, request, has_databases).await
        };
}
