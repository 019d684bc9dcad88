//! The incidents that a node knows, and what they block.

use std::collections::BTreeSet;

use cirrus_proto::internal::v1::{Fingerprints, Incident};

use crate::suspect::{NO_CALLER, Suspect};

/// This many crashes are remembered, and as many stalls, so that stalls displace no crash.
const INCIDENTS_MAX: usize = 256;
/// After incidents for this many users or sources, a caller is blocked for all.
const SUBJECTS_PER_CALLER_MAX: usize = 3;
/// After incidents of this many end users, all are blocked who have signed up in the same way.
const END_USERS_MAX: usize = 8;
/// How long a stall blocks work.
const STALL_EXPIRY_MINUTES: u64 = 15;
/// The cause of a stall, as all versions store and send it.
const STALL_CAUSE: &str = "ignored its time limit";

/// The newest incidents, oldest first.
///
/// Nodes need no quorum to agree on them: lists can be merged in any order, and any number of
/// times, with the same result. That is why a lifted incident stays in the list.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Incidents {
    sorted: Vec<Incident>,
}

impl Incidents {
    /// Returns all, including the lifted ones.
    pub fn all(&self) -> &[Incident] {
        &self.sorted
    }

    /// Returns those that have not been lifted.
    pub fn active(&self) -> impl Iterator<Item = &Incident> {
        self.sorted.iter().filter(|incident| !incident.is_lifted)
    }

    /// Adds unknown incidents. One that is lifted in either list is lifted afterwards.
    pub fn merge(&mut self, others: impl IntoIterator<Item = Incident>) {
        for other in others {
            match self.sorted.iter_mut().find(|known| known.id == other.id) {
                Some(known) => known.is_lifted |= other.is_lifted,
                None => self.sorted.push(other),
            }
        }

        self.sorted
            .sort_by(|a, b| a.at_ms.cmp(&b.at_ms).then_with(|| a.id.cmp(&b.id)));
        self.forget_oldest(is_stall);
        self.forget_oldest(is_crash);
    }

    /// Keeps only the newest [`INCIDENTS_MAX`] incidents of one kind.
    fn forget_oldest(&mut self, is_of_kind: fn(&Incident) -> bool) {
        let count = self.sorted.iter().filter(|known| is_of_kind(known)).count();
        let mut excess = count.saturating_sub(INCIDENTS_MAX);
        self.sorted.retain(|known| {
            let is_forgotten = excess > 0 && is_of_kind(known);
            if is_forgotten {
                excess -= 1;
            }
            !is_forgotten
        });
    }

    /// Lifts the stalls that have expired.
    pub fn expire(&mut self, now_ms: u64) {
        for incident in &mut self.sorted {
            let age_ms = now_ms.saturating_sub(incident.at_ms);
            if is_stall(incident) && age_ms >= STALL_EXPIRY_MINUTES * 60_000 {
                incident.is_lifted = true;
            }
        }
    }

    /// Lifts an incident, and those that the same request has caused on other nodes. Does nothing
    /// unless it is active.
    pub fn lift(&mut self, id: &str) {
        let Some(named) = self.active().find(|incident| incident.id == id) else {
            return;
        };
        let lifted = fingerprints(named);

        for incident in &mut self.sorted {
            incident.is_lifted |= blocks_directly(&fingerprints(incident), &lifted);
        }
    }

    /// Returns an incident because of which work must be refused.
    pub(crate) fn blocking(&self, suspect: &Suspect<'_>) -> Option<&Incident> {
        let work = suspect.fingerprints();
        if let Some(incident) = self
            .active()
            .find(|incident| blocks_directly(&fingerprints(incident), &work))
        {
            return Some(incident);
        }

        let mut of_caller =
            self.matching(|known| known.code == work.code && known.caller == work.caller);
        if !suspect.is_callers_code() {
            of_caller.retain(|incident| is_crash(incident));
        }
        // Timers and upgrades have no caller, and may belong to any end user.
        let subjects_max = if work.caller == NO_CALLER {
            END_USERS_MAX
        } else {
            SUBJECTS_PER_CALLER_MAX
        };
        if count_distinct(&of_caller, |known| known.subject) >= subjects_max {
            return of_caller.last().copied();
        }

        let end_users = work.end_users?;
        let of_end_users =
            self.matching(|known| known.code == work.code && known.end_users == Some(end_users));
        if count_distinct(&of_end_users, |known| known.caller) >= END_USERS_MAX {
            return of_end_users.last().copied();
        }
        None
    }

    fn matching(&self, matches: impl Fn(Fingerprints) -> bool) -> Vec<&Incident> {
        self.active()
            .filter(|incident| matches(fingerprints(incident)))
            .collect()
    }
}

/// Whether one incident is enough to block work: the same caller runs the same code, for the same
/// subject or with the same request.
fn blocks_directly(known: &Fingerprints, work: &Fingerprints) -> bool {
    let is_same_request = known.request.is_some() && known.request == work.request;
    known.code == work.code
        && known.caller == work.caller
        && (known.subject == work.subject || is_same_request)
}

fn count_distinct(incidents: &[&Incident], field: impl Fn(Fingerprints) -> u64) -> usize {
    let values: BTreeSet<u64> = incidents
        .iter()
        .map(|incident| field(fingerprints(incident)))
        .collect();
    values.len()
}

fn fingerprints(incident: &Incident) -> Fingerprints {
    incident.fingerprints.unwrap_or_default()
}

fn is_stall(incident: &Incident) -> bool {
    incident.cause == STALL_CAUSE
}

fn is_crash(incident: &Incident) -> bool {
    !is_stall(incident)
}

/// Says how long an incident blocks work, in words that follow "quarantined".
pub(crate) fn duration_text(incident: &Incident) -> String {
    if is_stall(incident) {
        format!(" for up to {STALL_EXPIRY_MINUTES} minutes")
    } else {
        String::new()
    }
}

/// Tells an operator what has happened, and how to lift the quarantine.
pub fn describe(incident: &Incident) -> String {
    let Incident {
        id,
        node_id,
        code,
        cause,
        caller,
        user,
        ..
    } = incident;
    let caller = if caller.is_empty() {
        String::new()
    } else {
        format!(" of caller \"{caller}\"")
    };
    let user = if user.is_empty() {
        String::new()
    } else {
        format!(" for user \"{user}\"")
    };
    let duration = duration_text(incident);
    format!(
        "{code}{caller}{user} is quarantined{duration}, since it {cause} on node {node_id}. Report \
         this as a bug in Cirrus. To let it run again: `cirrus cluster lift {id}`"
    )
}
