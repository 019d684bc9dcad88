//! Lists users.

use cirrus_kv::{check_bound, users};
use cirrus_proto::internal::v1::{ShardUsers, query};
use cirrus_proto::{Failure, ShardMap, v1};
use cirrus_routing::Routed;
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;

use super::{Method, Operation};
use crate::authorization::Need;
use crate::context::RequestContext;
use crate::gateway::Gateway;
use crate::shards::Shards;

/// How many shards are asked for their users at the same time, for each node of the cluster. All
/// must answer within the request's deadline, and a cluster with more shards has more nodes.
const CONCURRENT_SHARDS_PER_NODE: usize = 4;

pub(super) static LIST_USERS: Method = Method::of::<v1::ListUsersRequest>(Need::Data);

impl Operation for v1::ListUsersRequest {
    type Response = v1::ListUsersResponse;

    fn method(&self) -> &'static Method {
        &LIST_USERS
    }

    fn answer_bytes(response: &v1::ListUsersResponse) -> usize {
        response.encoded_len()
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<v1::ListUsersResponse>, Failure> {
        let page = list(&gateway.shards, context, &self).await?;
        Ok(Routed::anywhere(page))
    }
}

async fn list(
    shards: &Shards,
    context: &RequestContext,
    request: &v1::ListUsersRequest,
) -> Result<v1::ListUsersResponse, Failure> {
    check_bound("cursor", &request.cursor, &shards.limits())?;

    // The reads of all shards share the request's one permit, so none of them may give it up.
    let context = RequestContext {
        holds_permit: false,
        ..context.clone()
    };
    loop {
        let map = shards.router().shard_map()?;
        match merged_page(shards, &context, &map, request).await {
            // A shard was split in the meantime.
            Err(failure) if shards.router().has_newer_map(&map, &failure) => {}
            outcome => return outcome,
        }
    }
}

async fn merged_page(
    shards: &Shards,
    context: &RequestContext,
    map: &ShardMap,
    request: &v1::ListUsersRequest,
) -> Result<v1::ListUsersResponse, Failure> {
    let size = users::page_size(request.limit)?;
    let consistency = v1::ReadConsistency::Linearizable.into();
    let mut queries = Vec::new();
    for (shard_id, slots) in map.shards() {
        let kind = query::Kind::ListUsers(ShardUsers {
            limit: request.limit,
            cursor: request.cursor.clone(),
            slots: Some(slots),
            with_untagged_keys: false,
        });
        queries.push(shards.query(context, shard_id, kind, consistency));
    }

    let concurrent_shards = CONCURRENT_SHARDS_PER_NODE * shards.node_count();
    let mut answers = futures::stream::iter(queries).buffer_unordered(concurrent_shards);
    let mut merged = v1::ListUsersResponse::default();
    while let Some(answer) = answers.try_next().await? {
        let page = answer.typed::<v1::ListUsersResponse>()?.value;
        merged = users::merge_pages([merged, page], size);
    }
    Ok(merged)
}
