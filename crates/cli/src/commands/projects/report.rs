//! Prints the report of a deploy, a promotion or a rollback.

use std::collections::BTreeSet;
use std::io;
use std::process::ExitCode;

use cirrus_client::v1::{
    DefinitionKind, ReleaseAction, ReleaseChange, ReleaseCheck, ReleaseOutcome, ReleasePlan,
    ReleaseProblem, ReleaseReport,
};
use cirrus_proto::json_object;
use serde_json::Value;

use crate::arguments::Format;
use crate::failure::Outcome;
use crate::output;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Deploy {
        /// Whether its promotion and its rollback must skip the check of SQL, as it has itself.
        skips_sql: bool,
    },
    Promotion {
        /// As in a deploy.
        skips_sql: bool,
    },
    Rollback,
}

impl Direction {
    /// Returns what the commands that finish or undo the release must add.
    fn skip_flag(self) -> &'static str {
        match self {
            Direction::Deploy { skips_sql: true } | Direction::Promotion { skips_sql: true } => {
                " --skip sql"
            }
            _ => "",
        }
    }
}

/// Returns the exit status, which is 1 if the request was refused.
pub(super) fn print(report: &ReleaseReport, direction: Direction, format: Format) -> Outcome {
    match format {
        Format::Json => output::json(&object(report, direction))?,
        Format::Table => print_for_people(report, direction)?,
    }
    Ok(exit_status(report))
}

pub(super) fn exit_status(report: &ReleaseReport) -> ExitCode {
    match report.outcome() {
        ReleaseOutcome::Refused | ReleaseOutcome::Shadowing | ReleaseOutcome::Unspecified => {
            ExitCode::FAILURE
        }
        ReleaseOutcome::Applied | ReleaseOutcome::Planned | ReleaseOutcome::Unchanged => {
            ExitCode::SUCCESS
        }
    }
}

pub(super) fn print_for_people(report: &ReleaseReport, direction: Direction) -> io::Result<()> {
    if !report.summaries.is_empty() {
        output::line(report.summaries.join("; "))?;
    }
    for warning in &report.warnings {
        output::explain(format!("warning: {warning}"));
    }

    let plan = match &report.plan {
        Some(plan) if report.problems.is_empty() => plan,
        _ => return print_refusal(&report.problems, direction),
    };
    if plan.changes_nothing() {
        return output::line("nothing to deploy: all of it is active already");
    }

    print_plan(plan)?;
    output::line(conclusion(plan, report.outcome(), direction))?;
    if plan.canary_percent != 0 && report.outcome() == ReleaseOutcome::Applied {
        output::line(format!(
            "to finish: cirrus promote {} --from {}{}",
            plan.project,
            plan.release_after,
            direction.skip_flag()
        ))?;
    }
    if let Some(command) = undo(report, direction) {
        output::line(format!("to undo: {command}"))?;
    }
    if !report.rollback_problems.is_empty() {
        output::explain("warning: a rollback of this release would be refused:");
    }
    for problem in &report.rollback_problems {
        output::explain(problem_text(problem));
    }
    Ok(())
}

fn print_refusal(problems: &[ReleaseProblem], direction: Direction) -> io::Result<()> {
    for problem in problems {
        output::line(problem_text(problem))?;
    }

    let mut text = match direction {
        Direction::Deploy { .. } => "nothing was deployed".to_owned(),
        Direction::Promotion { .. } => "nothing was promoted".to_owned(),
        Direction::Rollback => "nothing was rolled back".to_owned(),
    };
    let failed: BTreeSet<ReleaseCheck> = problems.iter().map(ReleaseProblem::check).collect();
    if !failed.contains(&ReleaseCheck::Definitions) {
        let names: Vec<String> = failed.into_iter().map(ReleaseCheck::name).collect();
        text += &format!("; to do it anyway, add --skip {}", names.join(","));
    }
    output::explain(text);
    Ok(())
}

/// Formats a problem as an indented entry of a list.
pub(crate) fn problem_text(problem: &ReleaseProblem) -> String {
    let lines: Vec<String> = problem.message.lines().map(output::on_one_line).collect();
    format!(
        "  {}: {}",
        output::on_one_line(&problem.subject),
        lines.join("\n      ")
    )
}

fn print_plan(plan: &ReleasePlan) -> io::Result<()> {
    let mut table = output::table(["KIND", "NAME", "BEFORE", "AFTER", "CHANGE"]);
    for change in &plan.changes {
        table.add_row([
            change.kind().name().to_owned(),
            output::on_one_line(&change.name),
            output::number_or(change.version_before, "-"),
            output::number_or(change.version_after, "-"),
            change_text(change),
        ]);
    }
    output::print_table(&table)
}

fn change_text(change: &ReleaseChange) -> String {
    let mut text = change.action().name();
    if !change.detail.is_empty() {
        text += &format!(": {}", change.detail);
    }
    if !change.taken_from.is_empty() {
        text += &format!("; it belonged to {}", change.taken_from);
    }
    text
}

/// Lists what a plan changes on one line, such as "library desk changed, role agent added".
pub(crate) fn summary(plan: &ReleasePlan) -> String {
    let changed = plan
        .changes
        .iter()
        .filter(|change| change.action() != ReleaseAction::Unchanged);
    let parts: Vec<String> = changed.map(summary_part).collect();
    output::on_one_line(&parts.join(", "))
}

/// A schema's detail names the versions that are withdrawn, which even a summary must not omit.
fn summary_part(change: &ReleaseChange) -> String {
    if change.kind() == DefinitionKind::Schema && !change.detail.is_empty() {
        return format!("{change} ({})", change.detail);
    }
    change.to_string()
}

fn conclusion(plan: &ReleasePlan, outcome: ReleaseOutcome, direction: Direction) -> String {
    let is_applied = outcome == ReleaseOutcome::Applied;
    let (verb, number) = match direction {
        Direction::Deploy { .. } if is_applied => ("deployed", plan.release_after),
        Direction::Deploy { .. } => ("would deploy", plan.release_after),
        Direction::Promotion { .. } if is_applied => ("promoted", plan.release_after),
        Direction::Promotion { .. } => ("would promote", plan.release_after),
        Direction::Rollback if is_applied => ("rolled back", plan.release_before),
        Direction::Rollback => ("would roll back", plan.release_before),
    };
    let share = match plan.canary_percent {
        0 => String::new(),
        percent => format!(" as a canary for {percent} % of the users"),
    };
    format!("{verb} release {number} of {}{share}", plan.project)
}

/// Returns the command that undoes a release, if it is not known to be refused.
fn undo(report: &ReleaseReport, direction: Direction) -> Option<String> {
    let plan = report.plan.as_ref()?;
    if direction == Direction::Rollback {
        return None;
    }
    if report.outcome() != ReleaseOutcome::Applied || !report.rollback_problems.is_empty() {
        return None;
    }

    let flag = direction.skip_flag();
    Some(format!(
        "cirrus rollback {} --from {}{flag}",
        plan.project, plan.release_after
    ))
}

pub(crate) fn object(report: &ReleaseReport, direction: Direction) -> Value {
    let outcome = match report.outcome() {
        ReleaseOutcome::Applied => match direction {
            Direction::Deploy { .. } => "deployed",
            Direction::Promotion { .. } => "promoted",
            Direction::Rollback => "rolled_back",
        },
        ReleaseOutcome::Planned => "planned",
        ReleaseOutcome::Unchanged => "unchanged",
        // A command only ends with a shadow's report if that shadow has stopped it.
        ReleaseOutcome::Shadowing => "stopped",
        ReleaseOutcome::Refused | ReleaseOutcome::Unspecified => "refused",
    };

    json_object!(report {
        outcome: outcome,
        plan,
        summaries,
        problems,
        warnings,
        rollback_problems,
        undo: Vec::from_iter(undo(report, direction))
    })
}
