//! `cirrus deploy --shadow` and `cirrus shadow`.

use std::collections::BTreeSet;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::Client;
use cirrus_client::v1::{
    DeployRequest, GetShadowResponse, ReleaseOutcome, ReleaseReport, ShadowExample,
};
use cirrus_proto::json_object;
use serde_json::{Value, json};

use super::releases::choose_project;
use super::report::{self, Direction};
use super::{with_advice, with_spinner};
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The nodes go on comparing queued calls for about this long after a shadow has ended.
const DRAIN_TIME: Duration = Duration::from_millis(2500);

/// A deploy that waits for its shadow.
pub(super) struct ShadowedDeploy<'d> {
    pub(super) client: &'d Client,
    pub(super) project: &'d str,
    pub(super) wanted_calls: u64,
    pub(super) direction: Direction,
    pub(super) format: Format,
}

/// What a shadow's report means for its deploy.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// With the reason.
    Failed(String),
    /// With what is missing.
    Incomplete(String),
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

        let verdict = self.await_verdict(release.shadow_id).await?;
        admin.stop_shadow(self.project, release.shadow_id).await?;
        if verdict == Verdict::Passed {
            tokio::time::sleep(DRAIN_TIME).await;
        }
        let findings = self.findings(release.shadow_id).await?;
        if self.format == Format::Table {
            print_findings(&findings)?;
        }

        let objection = find_objection(verdict, judge(&findings, self.wanted_calls));
        let unseen = self.unseen_functions(&release, &findings).await?;
        if objection.is_none() {
            // The shadow says nothing about a release that somebody else has deployed meanwhile.
            let from_release = release.plan.map(|plan| plan.release_before);
            let request = DeployRequest {
                shadow: None,
                from_release,
                ..request
            };
            let outcome = with_spinner(admin.deploy(request)).await;
            release = outcome.map_err(|error| with_advice(error, self.project))?;
        }

        if !unseen.is_empty() {
            let names = output::on_one_line(&unseen.join(", "));
            release
                .warnings
                .push(format!("the shadow has seen no call of {names} succeed"));
        }

        self.conclude(&release, &findings, objection)
    }

    /// Prints how the deploy has ended. `objection` says why the shadow has stopped it.
    fn conclude(
        &self,
        release: &ReleaseReport,
        findings: &GetShadowResponse,
        objection: Option<String>,
    ) -> Outcome {
        match (self.format, objection) {
            (Format::Json, objection) => {
                let mut object = report::object(release, self.direction);
                object["shadow"] = findings_object(findings);
                object["stopped_because"] = json!(objection);
                output::json(&object)?;
            }
            (Format::Table, Some(objection)) => output::explain(format!(
                "nothing was deployed: {objection}; to do it anyway, leave out --shadow"
            )),
            (Format::Table, None) => report::print_for_people(release, self.direction)?,
        }
        Ok(report::exit_status(release))
    }

    /// Returns the active functions that a release concerns, and about which its shadow says
    /// nothing.
    async fn unseen_functions(
        &self,
        release: &ReleaseReport,
        findings: &GetShadowResponse,
    ) -> Result<Vec<String>, CommandError> {
        let plan = release.plan.clone().unwrap_or_default();
        let mut unseen = BTreeSet::new();
        for library in self.client.admin().list_libraries().await? {
            if plan
                .shadowed_libraries()
                .any(|change| change.name == library.name)
            {
                let functions = library.functions.iter();
                unseen.extend(functions.map(|function| format!("{}.{function}", library.name)));
            }
        }
        for function in &findings.functions {
            if function.compared() > function.both_failed {
                unseen.remove(&function.procedure);
            }
        }
        Ok(Vec::from_iter(unseen))
    }

    /// Waits until the shadow has a verdict, or has ended.
    async fn await_verdict(&self, shadow_id: u64) -> Result<Verdict, CommandError> {
        let spinner = indicatif::ProgressBar::new_spinner();
        loop {
            let findings = self.findings(shadow_id).await?;
            let is_running = findings
                .shadow
                .as_ref()
                .is_some_and(|shadow| shadow.running);
            match judge(&findings, self.wanted_calls) {
                Verdict::Incomplete(missing) if is_running => {
                    spinner.set_message(format!("the shadow runs: {missing}"));
                    spinner.tick();
                }
                // Somebody may have stopped it in order to prevent this deploy.
                Verdict::Passed if !is_running => {
                    return Ok(Verdict::Failed("the shadow has ended early".to_owned()));
                }
                verdict => return Ok(verdict),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn findings(&self, shadow_id: u64) -> Result<GetShadowResponse, CommandError> {
        let findings = self.client.admin().get_shadow(self.project).await?;
        if findings
            .shadow
            .as_ref()
            .is_none_or(|shadow| shadow.id != shadow_id)
        {
            let problem = "nothing was deployed: another shadow has replaced this one";
            return Err(CommandError::local(problem).into_answer());
        }
        Ok(findings)
    }
}

fn has_differences(findings: &GetShadowResponse) -> bool {
    let mut functions = findings.functions.iter();
    functions.any(|function| function.different > 0 || function.failed > 0)
}

fn judge(findings: &GetShadowResponse, wanted_calls: u64) -> Verdict {
    let functions = &findings.functions;
    if has_differences(findings) {
        return Verdict::Failed("the release behaves differently".to_owned());
    }

    // A call that both versions refuse has hardly run either.
    let succeeded: u64 = functions
        .iter()
        .map(|function| function.equal - function.both_failed)
        .sum();
    let incomparable: u64 = functions
        .iter()
        .map(|function| function.skipped_incomparable)
        .sum();
    if succeeded + incomparable < wanted_calls {
        return Verdict::Incomplete(format!(
            "{succeeded} of {wanted_calls} calls have succeeded"
        ));
    }
    // These may be just the calls that the release changes.
    if incomparable > 0 {
        return Verdict::Failed(format!("{incomparable} of the calls could not be compared"));
    }

    // The other functions' calls say nothing about it.
    if let Some(skipped) = functions.iter().find(|function| function.compared() == 0) {
        let procedure = output::on_one_line(&skipped.procedure);
        return Verdict::Incomplete(format!("all calls of {procedure} were skipped"));
    }
    // It may hide a difference.
    if let Some(gap) = findings.gaps.first() {
        return Verdict::Incomplete(gap.clone());
    }
    Verdict::Passed
}

/// Returns why a shadow stops its deploy. It must pass both before it is stopped, and after the
/// nodes have compared their queued calls. They keep their findings when it ends, so a gap that
/// only appears then is a real one.
fn find_objection(before_stop: Verdict, after_drain: Verdict) -> Option<String> {
    match (before_stop, after_drain) {
        (Verdict::Failed(reason), _) | (_, Verdict::Failed(reason)) => Some(reason),
        (Verdict::Incomplete(missing), _) | (_, Verdict::Incomplete(missing)) => {
            Some(format!("the shadow has ended, and {missing}"))
        }
        (Verdict::Passed, Verdict::Passed) => None,
    }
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
        return Err(CommandError::local(format!("project {project} has no shadow")).into_answer());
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
    Ok(ExitCode::SUCCESS)
}

fn print_findings(findings: &GetShadowResponse) -> io::Result<()> {
    for gap in &findings.gaps {
        output::explain(format!("warning: {gap}"));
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
            function.different.to_string(),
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
        output::explain("examples need the right to read all data, and an erasure drops them");
    }
    Ok(())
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
        functions: findings.functions,
        gaps: findings.gaps
    })
}

#[cfg(test)]
mod tests {
    use cirrus_client::v1::ShadowFunctionReport;

    use super::*;

    #[test]
    fn a_shadow_only_passes_on_what_it_has_seen() {
        let verdict_after = |change: fn(&mut GetShadowResponse)| {
            let mut findings = GetShadowResponse::default();
            findings.functions.push(ShadowFunctionReport {
                equal: 10,
                ..Default::default()
            });
            change(&mut findings);
            judge(&findings, 10)
        };
        assert_eq!(
            verdict_after(|all| all.functions[0].skipped_for_load = 99),
            Verdict::Passed
        );

        for verdict in [
            verdict_after(|all| all.functions[0].equal = 9),
            verdict_after(|all| all.functions[0].both_failed = 1),
            verdict_after(|all| all.functions.push(Default::default())),
            verdict_after(|all| all.gaps.push("node 2 does not answer".to_owned())),
        ] {
            assert!(matches!(verdict, Verdict::Incomplete(_)), "{verdict:?}");
        }
        for verdict in [
            verdict_after(|all| all.functions[0].different = 1),
            verdict_after(|all| all.functions[0].failed = 1),
            verdict_after(|all| all.functions[0].skipped_incomparable = 1),
        ] {
            assert!(matches!(verdict, Verdict::Failed(_)), "{verdict:?}");
        }
    }

    #[test]
    fn a_gap_stops_the_deploy_even_if_it_appears_during_the_drain() {
        let gap = || Verdict::Incomplete("node 2 does not answer".to_owned());
        let expected = Some("the shadow has ended, and node 2 does not answer".to_owned());
        assert_eq!(find_objection(Verdict::Passed, gap()), expected);
        assert_eq!(find_objection(gap(), Verdict::Passed), expected);
        assert_eq!(find_objection(Verdict::Passed, Verdict::Passed), None);
    }
}
