//! The streams of changes.

use cirrus_gateway::Need;
use cirrus_limiter::Limiter;
use cirrus_proto::v1;

use crate::changes::watchers::Watchers;

/// What the methods that watch use.
pub(crate) struct Service {
    pub(super) watchers: Watchers,
    pub(super) capacity: Limiter,
}

cirrus_gateway::handlers! {
    for service: Service;

    v1::WatchRequest => stream, Need::Data,
        |_, context, request| {
            let permit = service.capacity.try_acquire(context.tenant)?;
            service.watchers.watch(context, permit, request).await
        };
    v1::FollowRequest => stream, Need::Data,
        |_, context, request| {
            let permit = service.capacity.try_acquire(context.tenant)?;
            let has_databases = true;
            service.watchers.follow(context, permit, request, has_databases).await
        };
}
