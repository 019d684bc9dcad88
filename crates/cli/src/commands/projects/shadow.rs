//! `cirrus deploy --shadow` and `cirrus shadow`. The cluster gives the verdict.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{
    DeployRequest, GetShadowResponse, ReleaseOutcome, ReleaseReport, Shadow, ShadowExample,
    ShadowFunctionReport, ShadowOutcome, ShadowVerdict,
};
use cirrus_proto::json_object;
use serde_json::{Value, json};

use super::releases::choose_project;
use super::report::{self, Direction};
use super::{await_release, with_spinner};
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A deploy that waits for its shadow.
pub(super) struct ShadowedDeploy<'d> {
    pub(super) client: &'d Client,
    pub(super) project: &'d str,
    pub(super) direction: Direction,
    pub(super) format: Format,
}

impl ShadowedDeploy<'_> {
    /// Starts the request's shadow. If that passes, sends the request again without one.
    pub(super) async fn run(&self, request: DeployRequest) -> Outcome {
        let admin = self.client.admin();
        let trial = DeployRequest {
            dry_run: false,
            ..request.clone()
        };
        let mut release = with_spinner(admin.deploy(trial)).await?;
        if release.outcome() != ReleaseOutcome::Shadowing {
            return report::print(&release, self.direction, self.format);
        }

        let shadow_id = release.shadow_id;
        let is_decided = |verdict: &ShadowVerdict| verdict.outcome() != ShadowOutcome::Pending;
        let before_stop = self.await_verdict(shadow_id, is_decided).await?;
        admin.stop_shadow(self.project, shadow_id).await?;
        let last = self
            .await_verdict(shadow_id, |verdict| verdict.is_final)
            .await?;
        let findings = choose_findings(&before_stop, &last);
        if self.format == Format::Table {
            print_findings(findings)?;
        }

        let objections = find_objections(&before_stop, findings);
        if objections.is_empty() {
            // The shadow says nothing about a release that somebody else has deployed meanwhile.
            let from_release = release.plan.map(|plan| plan.release_before);
            let request = DeployRequest {
                shadow: None,
                from_release,
                ..request
            };
            release = await_release(admin.deploy(request), self.project).await?;
        }
        self.conclude(release, findings, &objections)
    }

    /// Prints how the deploy has ended. `objections` say why the shadow has stopped it.
    fn conclude(
        &self,
        mut release: ReleaseReport,
        findings: &GetShadowResponse,
        objections: &[String],
    ) -> Outcome {
        let is_stopped = !objections.is_empty();
        match self.format {
            Format::Json => {
                release.warnings.extend(unseen_warning(findings));
                let mut object = report::object(&release, self.direction);
                object["shadow"] = findings_object(findings);
                object["stopped_because"] = json!(is_stopped.then(|| objections.join("; ")));
                output::json(&object)?;
            }
            Format::Table if is_stopped => explain_refusal(findings, objections),
            Format::Table => report::print_for_people(&release, self.direction)?,
        }
        Ok(report::exit_status(&release))
    }

    /// Returns the shadow's first report with the awaited verdict.
    async fn await_verdict(
        &self,
        shadow_id: u64,
        is_awaited: fn(&ShadowVerdict) -> bool,
    ) -> Result<GetShadowResponse, CommandError> {
        let admin = self.client.admin();
        let spinner = indicatif::ProgressBar::new_spinner();
        loop {
            let findings = admin.get_shadow(self.project).await?;
            if findings.shadow.as_ref().map(|shadow| shadow.id) != Some(shadow_id) {
                let problem = "nothing was deployed: another shadow has replaced this one; wait \
                               until `cirrus shadow` shows that the other shadow has ended, and \
                               deploy again";
                return Err(CommandError::local(problem).into_answer());
            }
            let Some(verdict) = &findings.verdict else {
                admin.stop_shadow(self.project, shadow_id).await?;
                return Err(CommandError::local(
                    "nothing was deployed: the node has given the shadow no verdict",
                ));
            };
            if is_awaited(verdict) {
                return Ok(findings);
            }

            let news = match verdict.reasons.last() {
                Some(missing) if verdict.outcome() == ShadowOutcome::Pending => {
                    format!("the shadow runs: {}", output::on_one_line(missing))
                }
                _ => "the nodes compare the last calls".to_owned(),
            };
            spinner.set_message(news);
            spinner.tick();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the findings to report, which usually are the last ones. But a node loses its findings
/// when it restarts, for example because the candidate has crashed it. Then only the earlier
/// findings say why the shadow has failed.
fn choose_findings<'f>(
    before_stop: &'f GetShadowResponse,
    last: &'f GetShadowResponse,
) -> &'f GetShadowResponse {
    let earlier = before_stop.verdict.clone().unwrap_or_default();
    let later = last.verdict.clone().unwrap_or_default();
    let has_lost_calls = later.sampled_calls < earlier.sampled_calls;
    if has_lost_calls && earlier.outcome() == ShadowOutcome::Failed {
        before_stop
    } else {
        last
    }
}

/// Returns why a shadow stops its deploy. The shadow must pass both while it runs, and after the
/// nodes have compared their queued calls.
fn find_objections(before_stop: &GetShadowResponse, last: &GetShadowResponse) -> Vec<String> {
    for findings in [last, before_stop] {
        let verdict = findings.verdict.clone().unwrap_or_default();
        if verdict.outcome() == ShadowOutcome::Passed {
            continue;
        }
        if verdict.reasons.is_empty() {
            return vec!["the shadow has not passed".to_owned()];
        }
        return verdict.reasons;
    }

    // Somebody may have stopped the shadow in order to prevent this deploy.
    if before_stop
        .shadow
        .as_ref()
        .is_some_and(|shadow| shadow.running)
    {
        Vec::new()
    } else {
        vec!["the shadow has ended early".to_owned()]
    }
}

fn explain_refusal(findings: &GetShadowResponse, objections: &[String]) {
    output::explain("nothing was deployed:");
    for objection in objections {
        output::explain(format!("  {}", output::on_one_line(objection)));
    }

    let mut flags = String::new();
    if let Some(verdict) = &findings.verdict {
        for function in &verdict.unaccepted_functions {
            flags += &format!(" --accept {}", output::shell_cell(function.as_bytes()));
        }
    }
    if flags.is_empty() {
        output::explain("to deploy anyway, leave out --shadow and its options");
    } else {
        output::explain(format!("if the differences are intended, add{flags}"));
    }
}

/// Returns the warning about the functions of which the verdict says nothing, if there are any.
fn unseen_warning(findings: &GetShadowResponse) -> Option<String> {
    let unseen = &findings.verdict.as_ref()?.unseen_functions;
    if unseen.is_empty() {
        return None;
    }
    let names = output::on_one_line(&unseen.join(", "));
    Some(format!("the shadow has seen no call of {names} succeed"))
}

fn has_differences(findings: &GetShadowResponse) -> bool {
    let mut functions = findings.functions.iter();
    functions.any(|function| function.different > 0 || function.failed > 0)
}

pub(super) async fn show(global: &Global, project: Option<String>, stop: bool) -> Outcome {
    let client = global.client().await?;
    let project = choose_project(&client, project).await?;
    let mut findings = client.admin().get_shadow(&project).await?;
    if stop && let Some(shadow) = &findings.shadow {
        client.admin().stop_shadow(&project, shadow.id).await?;
        findings = client.admin().get_shadow(&project).await?;
    }

    let Some(shadow) = &findings.shadow else {
        return Err(CommandError::local(format!(
            "project {project} has no shadow (a trial of new code on live calls); start one with \
             `cirrus deploy --shadow`"
        ))
        .into_answer());
    };
    if global.output == Format::Json {
        output::json(&findings_object(&findings))?;
        return Ok(ExitCode::SUCCESS);
    }

    output::line(format!(
        "{}: on {} % of the calls, {} {}",
        shadow
            .plan
            .as_ref()
            .map(report::summary)
            .unwrap_or_default(),
        shadow.percent,
        if shadow.running {
            "runs until"
        } else {
            "ended at"
        },
        output::time(shadow.ends_at_ms)
    ))?;
    print_findings(&findings)?;
    if let Some(verdict) = &findings.verdict {
        print_verdict(verdict)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn print_verdict(verdict: &ShadowVerdict) -> io::Result<()> {
    let heading = if verdict.is_final {
        "verdict"
    } else {
        "verdict so far"
    };
    output::line(format!("{heading}: {}", verdict.outcome().name()))?;
    for reason in &verdict.reasons {
        output::line(format!("  {}", output::on_one_line(reason)))?;
    }
    Ok(())
}

fn print_findings(findings: &GetShadowResponse) -> io::Result<()> {
    for gap in &findings.gaps {
        output::explain(format!("warning: {gap}"));
    }
    if let Some(warning) = unseen_warning(findings) {
        output::explain(format!("warning: {warning}"));
    }
    if findings.functions.is_empty() {
        return output::line("the shadow has seen no calls");
    }

    let mut table = output::table([
        "FUNCTION",
        "EQUAL",
        "DIFFERENT",
        "FAILED",
        "SLOWER",
        "SKIPPED FOR LOAD",
        "INCOMPARABLE",
    ]);
    for function in &findings.functions {
        table.add_row([
            output::on_one_line(&function.procedure),
            function.equal.to_string(),
            different_cell(function, findings.shadow.as_ref()),
            function.failed.to_string(),
            function.slower.to_string(),
            function.skipped_for_load.to_string(),
            function.skipped_incomparable.to_string(),
        ]);
    }
    output::print_table(&table)?;

    let mut has_examples = false;
    for function in &findings.functions {
        for example in &function.examples {
            print_example(&function.procedure, example)?;
            has_examples = true;
        }
    }
    if !has_examples && has_differences(findings) {
        output::explain(
            "no examples are shown: examples require permission to read all data, and are \
             discarded when a user is erased",
        );
    }
    Ok(())
}

fn different_cell(function: &ShadowFunctionReport, shadow: Option<&Shadow>) -> String {
    if shadow.is_some_and(|shadow| shadow.accepted_functions.contains(&function.procedure)) {
        format!("{} (accepted)", function.different)
    } else {
        function.different.to_string()
    }
}

fn print_example(procedure: &str, example: &ShadowExample) -> io::Result<()> {
    let line = |text: String| output::line(output::on_one_line(&text));
    line(format!("{procedure}{}", example.call))?;
    for difference in &example.differences {
        line(format!("  {}", difference.subject))?;
        line(format!("    active     {}", difference.active))?;
        line(format!("    candidate  {}", difference.candidate))?;
    }
    Ok(())
}

fn findings_object(findings: &GetShadowResponse) -> Value {
    let shadow = findings.shadow.clone().unwrap_or_default();
    json_object!(shadow {
        id,
        plan,
        percent,
        started_at_ms,
        started_by,
        ends_at_ms,
        running,
        wanted_calls,
        accepted_functions,
        functions: findings.functions,
        gaps: findings.gaps,
        verdict: findings.verdict
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: &str = "node 2 does not answer";

    fn findings(running: bool, outcome: ShadowOutcome) -> GetShadowResponse {
        let reason = (outcome != ShadowOutcome::Passed).then(|| GAP.to_owned());
        GetShadowResponse {
            shadow: Some(Shadow {
                running,
                ..Shadow::default()
            }),
            verdict: Some(ShadowVerdict {
                outcome: outcome.into(),
                reasons: Vec::from_iter(reason),
                ..ShadowVerdict::default()
            }),
            ..GetShadowResponse::default()
        }
    }

    #[test]
    fn a_restart_hides_no_failure_that_the_deploy_has_seen() {
        let sample = |outcome, sampled_calls| {
            let mut findings = findings(false, outcome);
            findings.verdict.as_mut().unwrap().sampled_calls = sampled_calls;
            findings
        };
        let failed = sample(ShadowOutcome::Failed, 5);
        let passed = sample(ShadowOutcome::Passed, 5);
        let drained = sample(ShadowOutcome::Failed, 7);
        let restarted = sample(ShadowOutcome::Failed, 0);

        assert_eq!(choose_findings(&failed, &restarted), &failed);
        assert_eq!(choose_findings(&failed, &drained), &drained);
        assert_eq!(choose_findings(&passed, &restarted), &restarted);
    }

    #[test]
    fn a_deploy_needs_a_shadow_that_passes_both_while_it_runs_and_after_the_drain() {
        let passing = findings(true, ShadowOutcome::Passed);
        let passed = findings(false, ShadowOutcome::Passed);
        let failed = findings(false, ShadowOutcome::Failed);
        assert!(find_objections(&passing, &passed).is_empty());
        assert_eq!(find_objections(&passing, &failed), [GAP]);
        assert_eq!(find_objections(&failed, &passed), [GAP]);
        assert_eq!(
            find_objections(&passed, &passed),
            ["the shadow has ended early"]
        );
    }
}
