//! What `cirrus top` sends. Both must work while the catalog has no leader.

use cirrus_auth::Action;
use cirrus_gateway::{Gateway, Need, RequestContext};
use cirrus_proto::{Failure, counted, v1};

use crate::ControlPlane;

cirrus_gateway::handlers! {
    for control: ControlPlane;

    v1::TopRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| top(control, gateway, context, request).await;
    v1::KillActivityRequest => one, Need::LocalRight(Action::Cluster),
        |_, context, request| control.top.kill(request, context.deadline, true).await;
}

async fn top(
    control: &ControlPlane,
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::TopRequest,
) -> Result<v1::TopResponse, Failure> {
    gateway.cluster().check_speaks_for_cluster()?;

    let mut stopping = gateway.stopping.clone();
    let mut response = tokio::select! {
        biased;
        failure = stopping.wait() => return Err(failure),
        response = control.top.watch_cluster(request, context.deadline) => response?,
    };

    let key_count = response.keys.len();
    response
        .keys
        .retain(|key| gateway.authorizer.may_see_key(&context.caller, &key.name));
    if response.keys.len() < key_count {
        let hidden = counted(key_count - response.keys.len(), "key");
        response
            .gaps
            .push(format!("the list omits {hidden} that you may not read"));
    }
    Ok(response)
}
