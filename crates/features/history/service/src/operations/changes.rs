//! The streams of changes.

use cirrus_gateway::Need;
use cirrus_proto::v1;

use crate::History;
use crate::changes::watchers;

cirrus_gateway::handlers! {
    for history: History;

    v1::WatchRequest => stream, Need::Data,
        |gateway, context, request| watchers::watch(history, gateway, context, request).await;
    v1::FollowRequest => stream, Need::Data,
        |gateway, context, request| {
            let has_databases = true;
            watchers::follow(history, gateway, context, request, has_databases).await
        };
}
