//! Procedure libraries, their running calls, and schedules.

use cirrus_auth::Action;
use cirrus_gateway::{Gateway, Need, RequestContext};
use cirrus_kv::schedules;
use cirrus_proto::internal::v1::{Command, command};
use cirrus_proto::v1;

use super::logs;
use crate::ControlPlane;
use crate::redaction::REDACTED;

cirrus_gateway::handlers! {
    for control: ControlPlane;

    v1::UploadLibraryRequest => one, Need::Right(Action::Upload),
        |_, context, request| {
            control.definitions.upload_library(request, context.deadline).await
        };
    v1::LintLibraryRequest => one, Need::RightToLook(Action::Upload),
        |_, context, request| {
            control.definitions.lint_library(request, context.deadline).await
        };
    v1::SetLibraryLimitsRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            let router = gateway.router();
            router.change_and_propagate(request.into(), context.deadline).await?.try_into()
        };
    v1::ListLibrariesRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| {
            gateway.router().ask_catalog(request.into(), context.deadline).await?.try_into()
        };
    v1::ListLibraryVersionsRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| {
            gateway.router().ask_catalog(request.into(), context.deadline).await?.try_into()
        };
    v1::GetLibraryRequest => one, Need::RightToLook(Action::Upload),
        |_, context, request| {
            control.definitions.get_library(request, context.deadline).await
        };
    v1::DeleteLibraryRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            let router = gateway.router();
            router.change_and_propagate(request.into(), context.deadline).await?.try_into()
        };
    v1::ListRunningCallsRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, _| Ok(running_calls(control, gateway, context).await);
    v1::ListCallErrorsRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| {
            gateway.cluster().check_speaks_for_cluster()?;
            Ok(control.calls.list_call_errors(&request, context.deadline_for_nodes()).await)
        };
    v1::FollowLogsRequest => stream, Need::Right(Action::Upload),
        |gateway, context, request| {
            gateway.cluster().check_speaks_for_cluster()?;
            let permit = control.capacity.log_subscribers.try_acquire(context.tenant)?;
            let calls = &control.calls;
            logs::follow(calls, &gateway.authorizer, &gateway.stopping, context, permit, request)
        };
    v1::KillCallRequest => one, Need::Right(Action::Upload),
        |_, context, request| {
            control.top.kill_call(request, context.deadline).await
        };
    v1::ScheduleProcedureRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            // Check the call now, for example whether all its keys are in one shard. Otherwise its
            // errors would only appear when the call is due. Nobody may schedule a call that it
            // could not make itself.
            let call = command::Kind::Call(schedules::call(&request));
            gateway.shards.check_command(&context.caller, &Command::of(&context.caller, call))?;
            let router = gateway.router();
            router.change_catalog(request.into(), context.deadline).await?.reply.kind.try_into()
        };
    v1::ListSchedulesRequest => one, Need::RightToLook(Action::Upload),
        |_, context, request| {
            control.definitions.list_schedules(request, context.deadline).await
        };
    v1::DeleteScheduleRequest => one, Need::Right(Action::Upload),
        |_, context, request| {
            control.definitions.delete_schedule(request, context.deadline).await
        };
}

/// Lists the running calls, without the keys that the caller may not read.
async fn running_calls(
    control: &ControlPlane,
    gateway: &Gateway,
    context: &RequestContext,
) -> v1::ListRunningCallsResponse {
    let deadline = context.deadline_for_nodes();
    let mut response = control.calls.list_running_calls(deadline).await;
    for call in &mut response.calls {
        if !gateway.authorizer.may_see_key(&context.caller, &call.key) {
            call.key = REDACTED.into();
        }
    }
    response
}
