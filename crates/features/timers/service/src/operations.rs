//! The methods about timers and messages, each with the right that it needs.

use cirrus_auth::{Action, AuditLevel, Resource};
use cirrus_gateway::{Gateway, Need, RequestContext};
use cirrus_proto::{Failure, v1};

use crate::Timers;

/// The audit log names at most this many users of a pause.
const AUDITED_USERS_MAX: usize = 3;

cirrus_gateway::handlers! {
    for timers: Timers;

    v1::ListTimersRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| list(timers, gateway, context, request).await;
    v1::ChangeTimersRequest => one, Need::Right(Action::Upload),
        |_, context, request| timers.change(request, context.deadline).await;
    v1::ChangeMatchingTimersRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            audit(gateway, context, &describe_job(&request));
            timers.change_matching(request, context.deadline).await
        };
    v1::ListTimerJobsRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| {
            gateway.router().ask_catalog(request.into(), context.deadline).await?.try_into()
        };
    v1::CancelTimerJobRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            audit(gateway, context, &format!("cancel job of timers: {}", request.job_id));
            timers.cancel_job(request, context.deadline).await
        };
    v1::PauseTimersRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| pause(timers, gateway, context, request).await;
    v1::ResumeTimersRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            audit(gateway, context, &format!("resume timers: {}", request.name));
            timers.resume(request, context.deadline).await
        };
    v1::ListTimerPausesRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| {
            gateway.router().ask_catalog(request.into(), context.deadline).await?.try_into()
        };
    // An import names the senders of its messages, and can thus do what a restore can.
    v1::ImportTimersRequest => one, Need::Right(Action::Backup),
        |_, context, request| timers.import(request, context.deadline).await;
}

/// Lists timers and messages. A value is its user's data, so it is left out unless the caller may
/// read that.
async fn list(
    timers: &Timers,
    gateway: &Gateway,
    context: &RequestContext,
    request: v1::ListTimersRequest,
) -> Result<v1::ListTimersResponse, Failure> {
    let with_values = request.with_values;
    let mut page = timers.list(request, context.deadline).await?;
    if !with_values {
        return Ok(page);
    }

    let user_of = |timer: &v1::Timer| timer.id.as_ref().map(|id| id.user.clone());
    let have_one_user = |one: &v1::Timer, other: &v1::Timer| user_of(one) == user_of(other);
    for of_user in page.timers.chunk_by_mut(have_one_user) {
        let user = user_of(&of_user[0]).unwrap_or_default();
        if gateway.authorizer.may_read_user(&context.caller, &user) {
            continue;
        }
        for timer in of_user {
            timer.value = None;
        }
    }
    Ok(page)
}

async fn pause(
    timers: &Timers,
    gateway: &Gateway,
    context: &RequestContext,
    mut request: v1::PauseTimersRequest,
) -> Result<v1::PauseTimersResponse, Failure> {
    if let Some(pause) = &mut request.pause {
        pause.created_by = String::from_utf8_lossy(&context.caller.name).into_owned();
        audit(gateway, context, &describe_pause(pause));
    }
    timers.pause(request, context.deadline).await
}

/// Records what a request asks for. The check of its right has only recorded the method.
fn audit(gateway: &Gateway, context: &RequestContext, description: &str) {
    gateway.authorizer.note(
        AuditLevel::Administration,
        &context.caller,
        Action::Upload.name(),
        Resource::Request(description),
    );
}

fn describe_pause(pause: &v1::TimerPause) -> String {
    let mut words = vec![format!("pause timers: {}", pause.name)];
    if pause.all {
        words.push("all".to_owned());
    }
    if !pause.procedure.is_empty() {
        words.push(format!("procedure={}", pause.procedure));
    }
    for user in pause.users.iter().take(AUDITED_USERS_MAX) {
        words.push(format!("user={}", user.escape_ascii()));
    }
    if pause.users.len() > AUDITED_USERS_MAX {
        words.push(format!("({} users)", pause.users.len()));
    }
    words.join(" ")
}

fn describe_job(job: &v1::ChangeMatchingTimersRequest) -> String {
    let verb = match job.action() {
        v1::TimerAction::Drop => "drop",
        v1::TimerAction::Retry => "retry",
        v1::TimerAction::Unspecified => "change",
    };
    let mut words = vec![format!("{verb} timers")];

    let conditions = [
        ("user", &job.user[..]),
        ("receiver", &job.receiver[..]),
        ("name", &job.name[..]),
        ("procedure", job.procedure.as_bytes()),
    ];
    for (name, value) in conditions {
        if !value.is_empty() {
            words.push(format!("{name}={}", value.escape_ascii()));
        }
    }
    if job.state() != v1::TimerState::Unspecified {
        words.push(format!("state={:?}", job.state()).to_lowercase());
    }
    if job.limit != 0 {
        words.push(format!("limit={}", job.limit));
    }
    words.join(" ")
}
