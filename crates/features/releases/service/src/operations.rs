//! The methods for deploys, shadows, promotions, rollbacks and tests, with the rights that they
//! need.

use cirrus_auth::needs::Check;
use cirrus_auth::{Action, Resource, changes};
use cirrus_gateway::{Gateway, Need, RequestContext};
use cirrus_kv::schedules;
use cirrus_proto::internal::v1::{Command, TestJob, command};
use cirrus_proto::v1::{
    self, DefinitionKind, ReleaseAction, ReleaseCheck, ReleaseReport, TestResult,
};
use cirrus_proto::{Failure, counted};
use cirrus_security_admin::check_keeps_roles_of_jwts;
use tokio::time::Instant;

use crate::{Findings, Preview, ReleaseRequest, Releases, corrections, library_tests};

cirrus_gateway::handlers! {
    for releases: Releases;

    v1::DeployRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            let request = ReleaseRequest::deploy(request)?;
            let report = release(releases, gateway, context, request).await?;
            Ok(v1::DeployResponse { report: Some(report) })
        };
    v1::PromoteRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            let request = ReleaseRequest::promote(request)?;
            let report = release(releases, gateway, context, request).await?;
            Ok(v1::PromoteResponse { report: Some(report) })
        };
    v1::RollbackRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            let request = ReleaseRequest::rollback(request)?;
            let report = release(releases, gateway, context, request).await?;
            Ok(v1::RollbackResponse { report: Some(report) })
        };
    v1::ListReleasesRequest => one, Need::RightToLook(Action::Upload),
        |_, context, request| {
            releases.list(request.project, context.deadline).await
        };
    v1::GetShadowRequest => one, Need::RightToLook(Action::Upload),
        |gateway, context, request| {
            shadow_report(releases, gateway, context, request.project).await
        };
    v1::StopShadowRequest => one, Need::Right(Action::Upload),
        |_, context, request| {
            releases.stop_shadow(request, context.deadline).await?;
            Ok(v1::StopShadowResponse {})
        };
    v1::TestLibraryRequest => one, Need::Right(Action::Upload),
        |gateway, context, request| {
            let _permit = releases.running_tests.try_acquire(context.tenant)?;
            let run = library_tests::run(releases, gateway.limits(), request, context.deadline);
            gateway.stopping.or(run).await
        };
}

async fn shadow_report(
    releases: &Releases,
    gateway: &Gateway,
    context: &RequestContext,
    project: String,
) -> Result<v1::GetShadowResponse, Failure> {
    let Some(shadow) = releases.shadow(project, context.deadline).await? else {
        return Ok(v1::GetShadowResponse::default());
    };
    let mut report = releases
        .shadow_report(shadow, context.deadline_for_nodes())
        .await;

    // A result can be made from anything that its library may read.
    if !gateway
        .authorizer
        .rights()
        .policy()
        .may_read_everything(&context.caller)
    {
        for function in &mut report.functions {
            function.examples.clear();
        }
    }
    Ok(report)
}

async fn release(
    releases: &Releases,
    gateway: &Gateway,
    context: &RequestContext,
    mut request: ReleaseRequest,
) -> Result<ReleaseReport, Failure> {
    let _permit = releases.running_releases.try_acquire(context.tenant)?;
    let deadline = context.long_deadline(&gateway.shards.deadlines());

    // The checks change nothing, so a node that stops can leave them to another one.
    let checks = check(releases, gateway, context, &mut request, deadline);
    let preview = gateway.stopping.or(checks).await?;
    let mut report = releases.conclude(request, preview, deadline).await?;
    corrections::warn_of_stranded(&releases.schemas, &mut report, deadline).await;
    Ok(report)
}

async fn check(
    releases: &Releases,
    gateway: &Gateway,
    context: &RequestContext,
    request: &mut ReleaseRequest,
    deadline: Instant,
) -> Result<Preview, Failure> {
    if request
        .project()
        .is_some_and(|project| !project.schemas.is_empty())
    {
        let resource = Resource::Request(context.method);
        gateway
            .authorizer
            .rights()
            .check(&context.caller, |check| check(Action::Schema, resource))?;
    }

    let mut preview = corrections::preview(releases, request, deadline).await?;
    if let Some(job) = &preview.tests {
        run_tests(releases, context, job, &mut preview.findings, deadline).await?;
    }
    releases.check_data(&mut preview, deadline).await?;
    if let Some(project) = request.project() {
        releases.lint(project, &mut preview, deadline).await?;
    }
    for change in &preview.access_changes {
        if let Err(failure) = check_keeps_roles_of_jwts(gateway, change) {
            preview
                .findings
                .refuse_for(ReleaseCheck::Definitions, "the release", &failure);
        }
    }
    corrections::count_again(&releases.schemas, request, &mut preview.findings, deadline).await?;

    // This comes last, since the caller may lose its rights while the other checks run.
    authorize(gateway, context, request, &preview).await?;
    Ok(preview)
}

/// Checks that the caller could also make each change of the plan by itself.
async fn authorize(
    gateway: &Gateway,
    context: &RequestContext,
    request: &ReleaseRequest,
    preview: &Preview,
) -> Result<(), Failure> {
    let caller = &context.caller;
    let rights = gateway.authorizer.rights();
    gateway.authorizer.learn_rights(caller).await?;
    rights.check_quietly(&rights.policy(), caller, |check| {
        needs_of(request, preview, check)
    })?;

    // Nobody may schedule a call that it could not make itself.
    for schedule in &preview.schedules {
        let first_tick = schedules::next(schedule, None, 0).tick();
        let call = command::Kind::Call(schedules::call_at(schedule, first_tick, None));
        gateway
            .shards
            .check_command(caller, &Command::of(caller, call))?;
    }

    // The audit log only gets the changes that are about to be made.
    if preview.findings.have_passed() && !request.dry_run {
        rights.check(caller, |check| needs_of(request, preview, check))?;
    }
    Ok(())
}

/// Asks for the right to each change, and describes it.
fn needs_of(request: &ReleaseRequest, preview: &Preview, check: Check<'_>) -> Result<(), Failure> {
    let Some(plan) = &preview.plan else {
        return Ok(());
    };
    let prefix = if request.is_shadow() {
        "in a shadow: "
    } else {
        ""
    };
    for change in &preview.access_changes {
        let description = format!("{prefix}{}", changes::describe(change));
        check(Action::Access, Resource::Request(&description))?;
    }

    for change in plan
        .changes
        .iter()
        .filter(|change| change.action() != ReleaseAction::Unchanged)
    {
        let action = match change.kind() {
            DefinitionKind::Schema => Action::Schema,
            kind if kind.is_about_rights() => Action::Access,
            _ => Action::Upload,
        };
        let description = format!("{prefix}project {}: {change}", plan.project);
        check(action, Resource::Request(&description))?;
    }
    Ok(())
}

async fn run_tests(
    releases: &Releases,
    context: &RequestContext,
    job: &TestJob,
    findings: &mut Findings,
    deadline: Instant,
) -> Result<(), Failure> {
    let _permit = releases.running_tests.try_acquire(context.tenant)?;
    let run = library_tests::run_job(&releases.definitions, job, deadline).await?;

    for failed in run.results.iter().filter(|result| !result.passed) {
        let place = match failed.line {
            0 => failed.file.clone(),
            line => format!("{}:{line}", failed.file),
        };
        findings.refuse(ReleaseCheck::Tests, place, describe_failure(failed));
    }

    if run.problem.is_empty() {
        let passed = run.results.iter().filter(|result| result.passed).count();
        findings.summarize(format!(
            "{passed} of {} passed",
            counted(run.results.len(), "test")
        ));
    } else {
        findings.refuse(ReleaseCheck::Tests, "the release", run.problem);
    }
    Ok(())
}

fn describe_failure(result: &TestResult) -> String {
    let name = if result.name.is_empty() {
        "the file cannot be run"
    } else {
        &result.name
    };
    let mut text = format!("{name}: {}", result.message);
    if let (Some(expected), Some(actual)) = (&result.expected, &result.actual) {
        text += &format!("\nexpected  {expected}\nactual    {actual}");
    }
    // A handler's failure only shows here.
    for line in &result.output {
        text += &format!("\n{line}");
    }
    text
}
