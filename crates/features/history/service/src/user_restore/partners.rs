//! Decides who the partners of a restore are: the users who would disagree with a restored user
//! about whether a transaction has happened.
//!
//! Each user keeps a prefix of its [timeline](super::timelines). A transaction is examined if a
//! dropped step has switched it. The user who has gone back the furthest in it decides whether it
//! has happened. Whoever disagrees goes back to before its own last switch, which drops more steps.
//! Prefixes only get shorter, so this ends.
//!
//! A user may agree only because an earlier restore has switched its part. That restore may have
//! been interrupted, so all else that it has switched for this user is examined, too. If it took
//! partners along, so is all that it has switched for them. Repeating a restore therefore finishes
//! it.
//!
//! Counting each restore as one transaction of all its users would be simpler. But after a repair
//! of many users, taking one of them back would then damage all the others again. A partner never
//! goes forward, since logged pages and values only fit the state that they were made for.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::v1::{Moment, Partner};

use super::timelines::{HandlerRuns, Part, PartId, StepId, Timelines, Transaction};

/// The users from whom the search for partners sets out.
#[derive(Debug, Default)]
pub(super) struct Goal {
    /// Those who go back to these moments.
    pub(super) moments: BTreeMap<Bytes, Moment>,
    /// Those who have been restored since these moments. Others may not fit them yet.
    pub(super) restored: BTreeMap<Bytes, Moment>,
}

impl Goal {
    /// Returns the time of the earliest moment; 0 if there is none.
    pub(super) fn earliest_ms(&self) -> u64 {
        let moments = self.moments.values().chain(self.restored.values());
        moments.map(|moment| moment.at_ms).min().unwrap_or(0)
    }
}

/// What happens to partners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Treatment {
    /// They stay as they are.
    Named,
    /// They go back as well, and so may have partners of their own.
    Restored,
}

impl Treatment {
    /// Returns the treatment that a request's `with_partners` asks for.
    pub(super) fn of(with_partners: bool) -> Treatment {
        if with_partners {
            Treatment::Restored
        } else {
            Treatment::Named
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// By name. A user of the goal is one, too, if its moment is too late.
    pub(super) partners: Vec<Partner>,
    /// The places of the transactions on which this depends.
    pub(super) examined: Vec<usize>,
    /// For each user of the goal, the keys of the timers and messages whose runs it takes back,
    /// while a partner keeps what they did.
    pub(super) repeated_runs: BTreeMap<Bytes, BTreeSet<Bytes>>,
}

/// Returns the partners of a goal's users.
pub(super) fn find_partners(timelines: &Timelines, goal: &Goal, treatment: Treatment) -> Findings {
    let mut closure = Closure::new(timelines, treatment, goal.earliest_ms());
    for (user, moment) in &goal.moments {
        if let Some(timeline) = timelines.timeline_of(user) {
            let step_count = timelines.timelines[timeline].step_count_at(*moment);
            closure.go_back(timeline, step_count);
        }
    }
    for (user, moment) in &goal.restored {
        if let Some(timeline) = timelines.timeline_of(user) {
            let steps = &timelines.timelines[timeline];
            for step in steps.step_count_at(*moment)..steps.steps.len() {
                closure.review(StepId { timeline, step });
            }
        }
    }

    let asked_step_counts = closure.step_counts.clone();
    closure.complete();
    closure.findings(&asked_step_counts)
}

/// Whether a user's data contains its part of a transaction after so many switches.
fn contains_part(switch_count: usize) -> bool {
    switch_count % 2 == 1
}

/// A partner, while its transactions are counted.
struct Involvement {
    partner: Partner,
    /// The step before which it would have to go back.
    first_step: usize,
}

struct Closure<'t> {
    timelines: &'t Timelines,
    treatment: Treatment,
    /// The time of the goal. Nobody should have to drop a step from before it.
    goal_ms: u64,
    /// How many steps each timeline keeps.
    step_counts: Vec<usize>,
    /// The transactions to examine, each with the part that has led to it.
    unexamined: BTreeMap<usize, usize>,
    /// The earlier restores whose transactions have to be examined, and all that ever had to.
    unreviewed: Vec<StepId>,
    reviewed: BTreeSet<StepId>,
    /// The ids of the restores with partners, all of whose steps are among these.
    reviewed_restores: BTreeSet<u64>,
    /// Whether each examined transaction counts as having happened.
    has_happened: BTreeMap<usize, bool>,
}

impl<'t> Closure<'t> {
    fn new(timelines: &'t Timelines, treatment: Treatment, goal_ms: u64) -> Self {
        let lengths = timelines.timelines.iter().map(|one| one.steps.len());
        Closure {
            timelines,
            treatment,
            goal_ms,
            step_counts: lengths.collect(),
            unexamined: BTreeMap::new(),
            unreviewed: Vec::new(),
            reviewed: BTreeSet::new(),
            reviewed_restores: BTreeSet::new(),
            has_happened: BTreeMap::new(),
        }
    }

    /// Lets a timeline keep at most so many steps.
    fn go_back(&mut self, timeline: usize, step_count: usize) {
        for step in step_count..self.step_counts[timeline] {
            self.examine_later(StepId { timeline, step });
        }
        self.step_counts[timeline] = self.step_counts[timeline].min(step_count);
    }

    fn examine_later(&mut self, id: StepId) {
        let step = &self.timelines.timelines[id.timeline].steps[id.step];
        for PartId { transaction, part } in &step.switched {
            self.unexamined.insert(*transaction, *part);
        }
        if self.treatment == Treatment::Restored {
            self.review_other_users(id);
        }
    }

    /// Reviews the other steps of a restore with partners, if a step belongs to one. It may have
    /// taken a user along to whom no transaction leads any more.
    fn review_other_users(&mut self, id: StepId) {
        let timelines = self.timelines;
        let Some(restore_id) = timelines.joint_restore_ids.get(&id) else {
            return;
        };
        let is_new = self.reviewed_restores.insert(*restore_id);
        if is_new {
            for other in &timelines.joint_restores[restore_id] {
                self.review(*other);
            }
        }
    }

    /// Notes that a step's transactions have to be examined, if it is a restore.
    fn review(&mut self, id: StepId) {
        let step = &self.timelines.timelines[id.timeline].steps[id.step];
        if !step.is_restore() {
            return;
        }
        let is_new = self.reviewed.insert(id);
        if is_new {
            self.unreviewed.push(id);
        }
    }

    fn complete(&mut self) {
        // Earlier restores come last, since this one may take them back anyway.
        loop {
            if let Some((transaction, part)) = self.unexamined.pop_first() {
                self.examine(PartId { transaction, part });
            } else if let Some(restore) = self.unreviewed.pop() {
                self.examine_later(restore);
            } else {
                return;
            }
        }
    }

    fn switch_count(&self, part: &Part) -> usize {
        part.switch_count(self.step_counts[part.timeline])
    }

    /// Decides whether the transaction of a part has happened, and makes its users agree.
    fn examine(&mut self, lead: PartId) {
        let timelines = self.timelines;
        let parts = &timelines.transactions[lead.transaction].parts;

        // If nobody has gone back in it, an earlier restore has led here, and that decides.
        let gone_back = parts
            .iter()
            .filter(|part| self.switch_count(part) < part.switches.len());
        let fewest_switches = gone_back.map(|part| self.switch_count(part)).min();
        let deciding_count =
            fewest_switches.unwrap_or_else(|| self.switch_count(&parts[lead.part]));
        let mut has_happened = contains_part(deciding_count);

        // An interrupted restore has switched only some parts, so more switches need not mean a
        // later state. If somebody has gone back to before all restores, that is certain, though.
        let is_between_restores = fewest_switches.is_some_and(|count| count > 1);
        if is_between_restores && self.treatment == Treatment::Restored {
            has_happened = self.verdict_before_goal(parts).unwrap_or(has_happened);
        }
        self.has_happened.insert(lead.transaction, has_happened);
        if self.treatment == Treatment::Named {
            return;
        }

        for part in parts {
            let timeline = part.timeline;
            let switch_count = self.switch_count(part);
            let Some(last_switch) = switch_count.checked_sub(1) else {
                debug_assert!(!has_happened, "a part without switches decides");
                continue;
            };

            if contains_part(switch_count) != has_happened {
                self.go_back(timeline, part.switches[last_switch]);
                continue;
            }
            for &step in &part.switches[deciding_count.min(last_switch)..switch_count] {
                self.review(StepId { timeline, step });
            }
        }
    }

    /// Returns whether a transaction has happened according to the parts that keep no switch from
    /// after the goal's time; `None` if there are none, or they disagree. Wrong clocks can only
    /// make users go further back than necessary, since all agree in the end on either verdict.
    fn verdict_before_goal(&self, parts: &[Part]) -> Option<bool> {
        let mut verdicts = BTreeSet::new();
        for part in parts {
            let kept_switches = &part.switches[..self.switch_count(part)];
            let steps = &self.timelines.timelines[part.timeline].steps;
            let is_before_goal = kept_switches
                .last()
                .is_none_or(|step| steps[*step].position.at_ms <= self.goal_ms);
            if is_before_goal {
                verdicts.insert(contains_part(kept_switches.len()));
            }
        }

        let is_unanimous = verdicts.len() == 1;
        verdicts.pop_first().filter(|_| is_unanimous)
    }

    /// Describes who would disagree if each timeline kept the steps that were asked for.
    fn findings(&self, asked_step_counts: &[usize]) -> Findings {
        let timelines = &self.timelines.timelines;
        let mut involvements = BTreeMap::new();
        for (timeline, step_count) in self.step_counts.iter().enumerate() {
            if *step_count < asked_step_counts[timeline] {
                involve(&mut involvements, timeline, *step_count);
            }
        }

        let mut findings = Findings::default();
        for (&place, &has_happened) in &self.has_happened {
            findings.examined.push(place);
            let transaction = &self.timelines.transactions[place];
            for part in &transaction.parts {
                let switch_count = part.switch_count(asked_step_counts[part.timeline]);
                if contains_part(switch_count) == has_happened {
                    continue;
                }

                let last_switch = part.switches[switch_count - 1];
                let partner = involve(&mut involvements, part.timeline, last_switch);
                partner.transaction_count += 1;
                partner.lacking_count += u64::from(has_happened);

                let Some(handlers) = &transaction.handlers else {
                    continue;
                };
                let run_count = self.run_count(transaction, handlers, part, asked_step_counts);
                partner.handler_count += run_count;
                if has_happened || self.treatment == Treatment::Restored {
                    continue;
                }
                let user = &timelines[part.timeline].user;
                if handlers.user == *user {
                    partner.lost_handler_count += run_count;
                } else {
                    let keys = findings.repeated_runs.entry(handlers.user.clone());
                    keys.or_default().extend(handlers.records_reaching(user));
                }
            }
        }

        for (timeline, involvement) in involvements {
            let timeline = &timelines[timeline];
            let position = timeline.steps[involvement.first_step].position;
            findings.partners.push(Partner {
                user: timeline.user.clone(),
                moment: Some(position.moment_before()),
                ..involvement.partner
            });
        }
        findings
            .partners
            .sort_by(|one, other| one.user.cmp(&other.user));
        findings
    }

    /// Returns how many of a transaction's timers and messages concern a part that disagrees. The
    /// sender of a batch is only concerned with the messages whose receivers differ from it.
    fn run_count(
        &self,
        transaction: &Transaction,
        handlers: &HandlerRuns,
        part: &Part,
        step_counts: &[usize],
    ) -> u64 {
        let user_of = |part: &Part| &self.timelines.timelines[part.timeline].user;
        let is_kept = |part: &Part| contains_part(part.switch_count(step_counts[part.timeline]));

        let mut records = BTreeSet::new();
        if *user_of(part) == handlers.user {
            for other in &transaction.parts {
                if is_kept(other) != is_kept(part) {
                    records.extend(handlers.records_reaching(user_of(other)));
                }
            }
        }
        if records.is_empty() {
            records.extend(handlers.records_reaching(user_of(part)));
        }
        records.len() as u64
    }
}

/// Notes that a timeline's user would have to go back to before a step, and returns its counts.
fn involve(
    involvements: &mut BTreeMap<usize, Involvement>,
    timeline: usize,
    step: usize,
) -> &mut Partner {
    let involvement = involvements.entry(timeline).or_insert(Involvement {
        partner: Partner::default(),
        first_step: step,
    });
    involvement.first_step = involvement.first_step.min(step);
    &mut involvement.partner
}
