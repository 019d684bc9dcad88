//! The cluster's state, its nodes and its settings.

use cirrus_auth::Action;
use cirrus_gateway::{Gateway, Need, RequestContext, charge_own_user};
use cirrus_proto::v1::{NodeStatus, ShardStatus, StatusResponse};
use cirrus_proto::{Failure, v1};

use super::verification;
use crate::redaction::REDACTED;
use crate::{Condition, ControlPlane};

cirrus_gateway::handlers! {
    for control: ControlPlane;

    v1::StatusRequest => one, Need::Identity,
        |gateway, context, request| status(control, gateway, context, request).await;
    v1::GetMetricsRequest => one, Need::Credentials,
        |gateway, context, request| {
            let lists_calls = request.with_functions || !request.library.is_empty();
            let action = if lists_calls { Action::Upload } else { Action::Cluster };
            let need = Need::LocalRightToLook(action);
            gateway.authorizer.check_method(&context.caller, context.method, need).await?;
            let _permit = control.capacity.metrics.try_acquire(context.tenant)?;
            control.recent_metrics.get(context, request).await
        };
    v1::VerifyRequest => stream, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.cluster().check_speaks_for_cluster()?;
            let shard_count = gateway.router().shard_map()?.shard_count();
            let plan = verification::Plan::of(request, shard_count)?;
            let permit = control.capacity.verifications.try_acquire(context.tenant)?;
            Ok(verification::start(&control.verifier, &gateway.stopping, permit, plan))
        };
    v1::InitClusterRequest => one, Need::RightOrFirstAdministrator(Action::Cluster),
        |_, _context, request| control.membership.init_cluster(request).await;
    v1::AddNodeRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.add_node(request, context.deadline).await
        };
    v1::DrainNodeRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.drain_node(request, context.deadline).await
        };
    v1::RemoveNodeRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.remove_node(request, context.deadline).await
        };
    v1::SplitShardsRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.split_shards(request, context.deadline).await
        };
    v1::GetPlanRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            let plan = control.placement.get_plan(request, context.deadline).await?;
            check_right_again(gateway, context)?;
            Ok(plan)
        };
    v1::PauseMovesRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.pause_moves(request, context.deadline).await
        };
    v1::ListEventsRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            let events = control.placement.list_events(request, context.deadline).await?;
            check_right_again(gateway, context)?;
            Ok(events)
        };
    // The handler checks the rights, which depend on the kinds of jobs.
    v1::ListJobsRequest => one, Need::Nothing,
        |gateway, context, request| control.jobs.list(gateway, context, &request.name).await;
    v1::GetSettingsRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            let settings = control.placement.get_settings(request, context.deadline).await?;
            check_right_again(gateway, context)?;
            Ok(settings)
        };
    v1::ChangeSettingsRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.change_settings(request, context.deadline).await
        };
    v1::GetLogFilterRequest => one, Need::LocalRightToLook(Action::Cluster),
        |_, context, request| {
            control.debugging.get_log_filter(request, context.deadline).await
        };
    v1::SetLogFilterRequest => one, Need::LocalRight(Action::Cluster),
        |_, context, request| {
            control.debugging.set_log_filter(request, context.deadline).await
        };
    v1::GetDiagnosticsRequest => one, Need::LocalRight(Action::Cluster),
        |_, context, request| {
            let _permit = control.capacity.metrics.try_acquire(context.tenant)?;
            control.debugging.get_diagnostics(request, context.deadline).await
        };
    v1::FinalizeUpgradeRequest => one, Need::Right(Action::Cluster),
        |_, context, request| {
            control.placement.finalize_upgrade(request, context.deadline).await
        };
    v1::RestartNodeRequest => one, Need::LocalRight(Action::Cluster),
        |_, context, request| {
            control.stop_orders.restart_node(request, context.deadline).await
        };
    v1::StopNodeRequest => one, Need::LocalRight(Action::Cluster),
        |_, _context, request| control.stop_orders.stop_node(request);
    v1::LiftQuarantineRequest => one, Need::Right(Action::Cluster),
        |_, _context, request| control.backstop.lift(request).await;
}

/// A read catches up with the catalog if it can, and may thereby learn of a revocation.
fn check_right_again(gateway: &Gateway, context: &RequestContext) -> Result<(), Failure> {
    let authorizer = &gateway.authorizer;
    authorizer.check_quietly(&context.caller, Action::Cluster, context.method)
}

/// Returns the status, without the parts that the caller may not see.
async fn status(
    control: &ControlPlane,
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::StatusRequest,
) -> Result<v1::StatusResponse, Failure> {
    gateway.cluster().check_speaks_for_cluster()?;

    // Clients need the plain status to route their requests, so that is free. Details count for a
    // token's user.
    let scope = request.scope();
    let has_user = context.tenant.user_id() != 0;
    if scope != v1::StatusScope::Unspecified && has_user {
        charge_own_user(gateway.evaluators(), context).await?;
    }
    let mut status = control.surveyor.status_in(scope).await;

    let is_operator = || {
        let authorizer = &gateway.authorizer;
        authorizer.allows(&context.caller, Action::Cluster, context.method)
    };
    // An operator may sign in with a JWT, too.
    if context.caller.end_user().is_some() && !is_operator() {
        return Ok(outline(status));
    }

    // As for usage, only those who look after the cluster learn the names of other users.
    // A lock does not say whether its user is a hash tag or a whole key.
    for shard in &mut status.shards {
        shard.hot_users.retain(|_| is_operator());
        for hot in &mut shard.hot_users {
            if !gateway.authorizer.may_see_key(&context.caller, &hot.user) {
                hot.user = REDACTED.into();
            }
        }
    }

    if scope == v1::StatusScope::Cluster {
        status.add_findings(control.backstop.findings());
    }
    status.retain_findings(|finding| !Condition::is_for_operators(finding) || is_operator());
    Ok(status)
}

/// Reduces a status to the cluster's outline. It lists what stays, so that a new field is hidden.
fn outline(status: StatusResponse) -> StatusResponse {
    let nodes = status.nodes.into_iter().map(|node| NodeStatus {
        node_id: node.node_id,
        reachable: node.reachable,
        state: node.state,
        ..NodeStatus::default()
    });
    let shards = status.shards.into_iter().map(|shard| ShardStatus {
        shard_id: shard.shard_id,
        slots: shard.slots,
        leader_node_id: shard.leader_node_id,
        term: shard.term,
        voters: shard.voters,
        learners: shard.learners,
        role: shard.role,
        ..ShardStatus::default()
    });
    let not_ready = if status.not_ready.is_empty() {
        ""
    } else {
        "only operators see the reason"
    };

    StatusResponse {
        cluster_id: status.cluster_id,
        answering_node_id: status.answering_node_id,
        feature_level: status.feature_level,
        version: status.version,
        nodes: nodes.collect(),
        shards: shards.collect(),
        not_ready: not_ready.to_owned(),
        ..StatusResponse::default()
    }
}
