//! The methods about backfills, each with the right that it needs.

use cirrus_auth::{Action, Resource};
use cirrus_control_plane::redaction::REDACTED;
use cirrus_gateway::{Gateway, Need, RequestContext};
use cirrus_proto::feature_level::SAFE_DEFAULTS;
use cirrus_proto::{Failure, v1};

cirrus_gateway::handlers! {
    for _no_state: ();

    v1::StartBackfillRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| start(gateway, context, request).await;
    v1::ListBackfillsRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| list(gateway, context, request).await;
    v1::ChangeBackfillRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| change(gateway, context, request).await;
}

async fn start(
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::StartBackfillRequest,
) -> Result<v1::StartBackfillResponse, Failure> {
    gateway.shards.feature_level().require(SAFE_DEFAULTS)?;
    check_calls(gateway, context, &request.procedure)?;

    let router = gateway.router();
    let executed = router
        .change_catalog(request.into(), context.deadline)
        .await?;
    Ok(v1::StartBackfillResponse {
        backfill: Some(executed.reply.kind.try_into()?),
    })
}

/// Nobody may have the cluster make a call that it could not make itself.
fn check_calls(
    gateway: &Gateway,
    context: &RequestContext,
    procedure: &str,
) -> Result<(), Failure> {
    gateway.authorizer.rights().check(&context.caller, |check| {
        check(Action::Call, Resource::CallWithAnyKey(procedure))
    })
}

/// Lists backfills, without the users whose keys the caller may not read.
async fn list(
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::ListBackfillsRequest,
) -> Result<v1::ListBackfillsResponse, Failure> {
    let router = gateway.router();
    let answer = router.ask_catalog(request.into(), context.deadline).await?;
    let mut response = v1::ListBackfillsResponse::try_from(answer)?;
    for failure in &mut response.failures {
        if !gateway
            .authorizer
            .may_see_key(&context.caller, &failure.user)
        {
            failure.user = REDACTED.into();
            failure.message = REDACTED.to_owned();
        }
    }
    Ok(response)
}

async fn change(
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::ChangeBackfillRequest,
) -> Result<v1::ChangeBackfillResponse, Failure> {
    if request.state() == v1::BackfillState::Running {
        let backfill_id = request.backfill_id;
        let listed = list(gateway, context, v1::ListBackfillsRequest { backfill_id }).await?;
        let mut backfills = listed.backfills.iter();
        let Some(backfill) = backfills.find(|backfill| backfill.id == backfill_id) else {
            return Err(v1::Backfill::unknown(backfill_id));
        };
        check_calls(gateway, context, &backfill.procedure)?;
    }

    let router = gateway.router();
    let reply = router
        .change_and_propagate(request.into(), context.deadline)
        .await?;
    Ok(v1::ChangeBackfillResponse {
        backfill: Some(reply.try_into()?),
    })
}
