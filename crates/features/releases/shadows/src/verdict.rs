//! Decides what a shadow's findings say about its release.
//!
//! The sample has no minimum for each function. Most projects have new or rarely called functions,
//! so no shadow would pass.

use std::collections::BTreeSet;

use cirrus_proto::counted;
use cirrus_proto::v1::{Shadow, ShadowFunctionReport, ShadowOutcome, ShadowVerdict};

use super::tally::OTHER_FUNCTIONS;

/// For about this long after a shadow has ended, the nodes go on comparing its queued calls.
const DRAIN_TIME_MS: u64 = 2500;

/// Judges what all nodes have found when they were asked at `now_ms`. `functions` must be ordered
/// by name. Returns `None` if the shadow has no `wanted_calls`.
pub fn judge(
    shadow: &Shadow,
    functions: &[ShadowFunctionReport],
    gaps: &[String],
    now_ms: u64,
) -> Option<ShadowVerdict> {
    let wanted_calls = shadow.wanted_calls;
    if wanted_calls == 0 {
        return None;
    }

    let mut verdict = ShadowVerdict {
        sampled_calls: functions.iter().map(sampled_calls).sum(),
        unseen_functions: unseen_functions(shadow, functions),
        is_final: !shadow.running && now_ms >= shadow.ends_at_ms + DRAIN_TIME_MS,
        ..ShadowVerdict::default()
    };
    for function in functions {
        add_objections(shadow, function, &mut verdict);
    }
    let has_objections = !verdict.reasons.is_empty();

    let sampled = verdict.sampled_calls;
    let has_enough_calls = sampled >= wanted_calls;
    if !has_enough_calls {
        let missing =
            format!("only {sampled} of the required {wanted_calls} calls have been sampled");
        verdict.reasons.push(missing);
    }
    verdict.reasons.extend(blind_spots(functions, gaps));

    // An objection does not end the sample, since it would hide the bugs of rarer functions. But
    // once a full sample has one, nothing that is still missing could make the shadow pass.
    let is_decided = has_enough_calls && has_objections;
    let outcome = if verdict.reasons.is_empty() {
        ShadowOutcome::Passed
    } else if shadow.running && !is_decided {
        ShadowOutcome::Pending
    } else {
        ShadowOutcome::Failed
    };
    verdict.set_outcome(outcome);
    Some(verdict)
}

/// Returns how many of a function's calls count towards the sample. A call that both versions
/// refuse alike has hardly run either.
fn sampled_calls(function: &ShadowFunctionReport) -> u64 {
    function.compared() - function.both_failed + function.skipped_incomparable
}

/// Returns the release's functions that have no call in the sample.
fn unseen_functions(shadow: &Shadow, functions: &[ShadowFunctionReport]) -> Vec<String> {
    let seen: BTreeSet<&str> = functions
        .iter()
        .filter(|function| sampled_calls(function) > 0)
        .map(|function| function.procedure.as_str())
        .collect();

    let mut unseen = shadow.candidate_functions.clone();
    unseen.retain(|name| !seen.contains(name.as_str()));
    unseen
}

/// Notes what one function's calls say against the release.
fn add_objections(shadow: &Shadow, function: &ShadowFunctionReport, verdict: &mut ShadowVerdict) {
    let name = &function.procedure;
    let compared = counted(function.compared(), "call");
    let reasons = &mut verdict.reasons;

    let failed = function.failed;
    if failed > 0 {
        reasons.push(format!("{name} fails in {failed} of {compared}"));
    }

    let different = function.different;
    if different > 0 && !shadow.accepted_functions.contains(name) {
        reasons.push(format!(
            "{name} behaves differently in {different} of {compared}"
        ));
        if name != OTHER_FUNCTIONS {
            verdict.unaccepted_functions.push(name.clone());
        }
    }

    // These may be just the calls that the release breaks, even in an accepted function.
    if function.skipped_incomparable > 0 {
        let calls = counted(function.skipped_incomparable, "call");
        reasons.push(format!("{calls} of {name} could not be compared"));
    }
}

/// Describes what may hide a difference, however many calls the sample has.
fn blind_spots(functions: &[ShadowFunctionReport], gaps: &[String]) -> Vec<String> {
    let mut spots = Vec::new();
    for function in functions {
        if function.compared() == 0 && function.skipped_incomparable == 0 {
            let name = &function.procedure;
            spots.push(format!(
                "all calls of {name} were skipped because of high load"
            ));
        }
    }
    spots.extend_from_slice(gaps);
    spots
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::ShadowOutcome::{Failed, Passed, Pending};

    use super::*;

    const ENDS_AT_MS: u64 = 60_000;

    /// What a verdict is made from.
    struct Evidence {
        shadow: Shadow,
        busy: ShadowFunctionReport,
        rare: ShadowFunctionReport,
        gaps: Vec<String>,
        now_ms: u64,
    }

    /// Changes a shadow that has just passed, with an accepted busy function and an equal rare one.
    fn verdict_after(change: impl FnOnce(&mut Evidence)) -> ShadowVerdict {
        let mut evidence = Evidence {
            shadow: Shadow {
                running: true,
                ends_at_ms: ENDS_AT_MS,
                wanted_calls: 10,
                accepted_functions: vec!["app.busy".to_owned()],
                candidate_functions: vec!["app.busy".to_owned(), "app.rare".to_owned()],
                ..Shadow::default()
            },
            busy: ShadowFunctionReport {
                procedure: "app.busy".to_owned(),
                different: 9,
                ..ShadowFunctionReport::default()
            },
            rare: ShadowFunctionReport {
                procedure: "app.rare".to_owned(),
                equal: 1,
                ..ShadowFunctionReport::default()
            },
            gaps: Vec::new(),
            now_ms: 0,
        };
        change(&mut evidence);

        let functions = [evidence.busy, evidence.rare];
        judge(
            &evidence.shadow,
            &functions,
            &evidence.gaps,
            evidence.now_ms,
        )
        .unwrap()
    }

    fn outcome_after(change: impl FnOnce(&mut Evidence)) -> ShadowOutcome {
        verdict_after(change).outcome()
    }

    #[test]
    fn accepting_covers_only_the_differences_of_the_named_function() {
        assert_eq!(outcome_after(|_| {}), Passed);
        assert_eq!(outcome_after(|all| all.busy.failed = 1), Failed);
        assert_eq!(
            outcome_after(|all| all.busy.skipped_incomparable = 1),
            Failed
        );

        let verdict = verdict_after(|all| all.rare.different = 1);
        assert_eq!(verdict.outcome(), Failed);
        assert_eq!(verdict.unaccepted_functions, ["app.rare"]);
        assert_eq!(
            verdict.reasons,
            ["app.rare behaves differently in 1 of 2 calls"]
        );
    }

    #[test]
    fn neither_a_difference_nor_a_failure_ends_the_sample() {
        let verdict = verdict_after(|all| {
            all.shadow.wanted_calls = 100;
            all.rare.different = 1;
            all.rare.failed = 1;
        });
        assert_eq!(verdict.outcome(), Pending);
        assert_eq!(verdict.sampled_calls, 12);
    }

    #[test]
    fn a_shadow_only_passes_on_what_it_has_seen() {
        assert_eq!(outcome_after(|all| all.busy.skipped_for_load = 99), Passed);

        let shortcomings: [fn(&mut Evidence); 4] = [
            |all| all.busy.different = 8,
            |all| all.rare.both_failed = 1,
            |all| all.gaps.push("node 2 does not answer".to_owned()),
            |all| {
                all.busy.different = 1000;
                all.rare.equal = 0;
                all.rare.skipped_for_load = 1;
            },
        ];
        for shortcoming in shortcomings {
            assert_eq!(outcome_after(shortcoming), Pending);
            let after_end = outcome_after(|all| {
                shortcoming(all);
                all.shadow.running = false;
            });
            assert_eq!(after_end, Failed);
        }
    }

    #[test]
    fn a_function_without_a_call_in_the_sample_is_named() {
        let verdict = verdict_after(|all| {
            all.shadow.candidate_functions.push("app.unused".to_owned());
            all.busy.different = 1000;
            all.rare.both_failed = 1;
        });
        assert_eq!(verdict.outcome(), Passed);
        assert_eq!(verdict.unseen_functions, ["app.rare", "app.unused"]);
    }

    #[test]
    fn a_verdict_is_only_final_once_the_queued_calls_are_compared() {
        let is_final_at = |now_ms: u64| {
            let verdict = verdict_after(|all| {
                all.shadow.running = false;
                all.now_ms = now_ms;
            });
            verdict.is_final
        };
        assert!(!is_final_at(ENDS_AT_MS));
        assert!(is_final_at(ENDS_AT_MS + DRAIN_TIME_MS));
    }

    #[test]
    fn a_shadow_without_a_sample_size_gets_no_verdict() {
        assert_eq!(judge(&Shadow::default(), &[], &[], 0), None);
    }
}
