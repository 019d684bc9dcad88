//! The cluster's state, its nodes and its settings.

use cirrus_auth::Action;
use cirrus_control_plane::Condition;
use cirrus_control_plane::redaction::REDACTED;
use cirrus_proto::{Failure, v1};

use crate::authorization::Need;
use crate::context::RequestContext;
use crate::gateway::Gateway;
use crate::metering::charge_own_user;
use crate::redaction;
use crate::streams::verification;

operations! {
    v1::StatusRequest => one, Need::Identity,
        |gateway, context, request| status(gateway, context, request).await;
    v1::GetMetricsRequest => one, Need::Credentials,
        |gateway, context, request| {
            let lists_calls = request.with_functions || !request.library.is_empty();
            let action = if lists_calls { Action::Upload } else { Action::Cluster };
            let need = Need::LocalRightToLook(action);
            gateway.authorizer.check_method(&context.caller, context.method, need).await?;
            let _permit = gateway.capacity.metrics.try_acquire(context.tenant)?;
            gateway.recent_metrics.get(context, request).await
        };
    v1::VerifyRequest => stream, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.cluster().check_speaks_for_cluster()?;
            let shard_count = gateway.node.router().shard_map()?.shard_count();
            let plan = verification::Plan::of(request, shard_count)?;
            let permit = gateway.capacity.verifications.try_acquire(context.tenant)?;
            Ok(verification::start(gateway.node.verifier(), &gateway.stopping, permit, plan))
        };
    v1::InitClusterRequest => one, Need::RightOrFirstAdministrator(Action::Cluster),
        |gateway, _context, request| gateway.node.membership().init_cluster(request).await;
    v1::AddNodeRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().add_node(request, context.deadline).await
        };
    v1::DrainNodeRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().drain_node(request, context.deadline).await
        };
    v1::RemoveNodeRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().remove_node(request, context.deadline).await
        };
    v1::SplitShardsRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().split_shards(request, context.deadline).await
        };
    v1::GetPlanRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            let plan = gateway.node.placement().get_plan(request, context.deadline).await?;
            check_right_again(gateway, context)?;
            Ok(plan)
        };
    v1::PauseMovesRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().pause_moves(request, context.deadline).await
        };
    v1::ListEventsRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            let events = gateway.node.placement().list_events(request, context.deadline).await?;
            check_right_again(gateway, context)?;
            Ok(events)
        };
    v1::GetSettingsRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            let settings = gateway.node.placement().get_settings(request, context.deadline).await?;
            check_right_again(gateway, context)?;
            Ok(settings)
        };
    v1::ChangeSettingsRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().change_settings(request, context.deadline).await
        };
    v1::GetLogFilterRequest => one, Need::LocalRightToLook(Action::Cluster),
        |gateway, context, request| {
            gateway.node.debugging().get_log_filter(request, context.deadline).await
        };
    v1::SetLogFilterRequest => one, Need::LocalRight(Action::Cluster),
        |gateway, context, request| {
            gateway.node.debugging().set_log_filter(request, context.deadline).await
        };
    v1::GetDiagnosticsRequest => one, Need::LocalRight(Action::Cluster),
        |gateway, context, request| {
            let _permit = gateway.capacity.metrics.try_acquire(context.tenant)?;
            gateway.node.debugging().get_diagnostics(request, context.deadline).await
        };
    v1::FinalizeUpgradeRequest => one, Need::Right(Action::Cluster),
        |gateway, context, request| {
            gateway.node.placement().finalize_upgrade(request, context.deadline).await
        };
    v1::RestartNodeRequest => one, Need::LocalRight(Action::Cluster),
        |gateway, context, request| {
            gateway.node.stop_orders().restart_node(request, context.deadline).await
        };
    v1::StopNodeRequest => one, Need::LocalRight(Action::Cluster),
        |gateway, _context, request| gateway.node.stop_orders().stop_node(request);
    v1::LiftQuarantineRequest => one, Need::Right(Action::Cluster),
        |gateway, _context, request| gateway.node.backstop().lift(request).await;
    v1::RecoverRequest => one, Need::LocalRight(Action::Cluster),
        |gateway, context, request| recover(gateway, context, request).await;
}

/// A read catches up with the catalog if it can, and may thereby learn of a revocation.
fn check_right_again(gateway: &Gateway, context: &RequestContext) -> Result<(), Failure> {
    let authorizer = &gateway.authorizer;
    authorizer.check_quietly(&context.caller, Action::Cluster, context.method)
}

/// Recovers the cluster or previews that, and lists the transactions that have lost a part.
async fn recover(
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::RecoverRequest,
) -> Result<v1::RecoverResponse, Failure> {
    let torn_search = gateway.node.torn_search();
    let deadline = context.deadline;
    let has_consent = request.accept_data_loss;
    if let Some(page) = &request.list_torn {
        if has_consent {
            let problem = "must not be set together with accept_data_loss";
            return Err(Failure::invalid_field("list_torn", problem));
        }
        return Ok(v1::RecoverResponse {
            torn: Some(torn_search.list(page, deadline).await),
            ..Default::default()
        });
    }

    let mut response = gateway.node.recovery().recover(request, deadline).await?;
    if has_consent && (response.was_interrupted || !response.shards.is_empty()) {
        response.torn = Some(torn_search.find(&response, deadline).await);
    }
    Ok(response)
}

/// Returns the status, without the parts that the caller may not see.
async fn status(
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::StatusRequest,
) -> Result<v1::StatusResponse, Failure> {
    gateway.node.cluster().check_speaks_for_cluster()?;

    // Clients need the plain status to route their requests, so that is free. Details count for a
    // token's user.
    let scope = request.scope();
    let has_user = context.tenant.user_id() != 0;
    if scope != v1::StatusScope::Unspecified && has_user {
        charge_own_user(gateway.node.evaluators(), context).await?;
    }
    let mut status = gateway.node.surveyor().status_in(scope).await;

    let is_operator = || {
        let authorizer = &gateway.authorizer;
        authorizer.allows(&context.caller, Action::Cluster, context.method)
    };
    // An operator may sign in with a JWT, too.
    if context.caller.end_user().is_some() && !is_operator() {
        return Ok(redaction::status(status));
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
        status.add_findings(gateway.node.backstop().findings());
    }
    status.retain_findings(|finding| !Condition::is_for_operators(finding) || is_operator());
    Ok(status)
}
