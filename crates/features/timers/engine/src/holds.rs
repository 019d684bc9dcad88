//! What keeps timers and messages from running although they are due: the pauses, and the drops
//! that have not finished. Both are in the catalog, and change no record of a timer.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::{StoredTimerJob, StoredTimerSummary};
use cirrus_proto::v1::{ListTimersRequest, TimerAction, TimerId, TimerPause, TimerState};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::filter;
use crate::jobs::{drop_token, nonzero_hash};

/// All holds of a cluster at one moment. The default holds nothing.
#[derive(Debug, Default)]
pub struct Holds {
    pauses: Vec<Pause>,
    drops: Vec<RunningDrop>,
    fingerprint: u64,
}

/// A pause's name and conditions. An empty or zero condition holds for all.
#[derive(Debug)]
struct Pause {
    name: String,
    users: BTreeSet<Bytes>,
    procedure: String,
    exported_at_ms: u64,
}

impl Pause {
    fn covers_all(&self) -> bool {
        self.users.is_empty() && self.procedure.is_empty() && self.exported_at_ms == 0
    }

    fn covers(&self, id: &TimerId, summary: &StoredTimerSummary) -> bool {
        // A message changes the data of its receiver, and of its sender, whose record it is.
        let has_user = self.users.is_empty()
            || self.users.contains(&id.user)
            || self.users.contains(&id.receiver);
        let has_export = self.exported_at_ms == 0 || self.exported_at_ms == summary.exported_at_ms;

        has_user && has_export && filter::selects_procedure(&self.procedure, &summary.procedure)
    }
}

/// A drop that has not ended.
#[derive(Debug)]
struct RunningDrop {
    token: u64,
    conditions: ListTimersRequest,
}

impl RunningDrop {
    /// Whether a timer or a message must wait for the end of this drop.
    fn covers(&self, id: &TimerId, summary: &StoredTimerSummary) -> bool {
        if summary.spared_by.contains(&self.token) {
            return false;
        }

        // Dropping a message lets the next one run. If that one failed, the same drop could take it
        // for one of those that were retrying, and so work its way through the whole queue.
        let is_message = !id.receiver.is_empty();
        if is_message && self.conditions.state() == TimerState::Retrying {
            let after_failure = StoredTimerSummary {
                state: TimerState::Retrying.into(),
                ..summary.clone()
            };
            return filter::matches(&self.conditions, id, &after_failure);
        }
        filter::matches(&self.conditions, id, summary)
    }
}

impl Holds {
    /// Returns the holds of these pauses, and of those of the jobs that are still dropping.
    pub fn new(pauses: &[TimerPause], jobs: &[StoredTimerJob]) -> Holds {
        let mut holds = Holds::default();
        let mut hasher = Sha256::new();

        for pause in pauses {
            // Renewing a lease does not change what is held, and so keeps the fingerprint.
            let conditions = TimerPause {
                name: pause.name.clone(),
                users: pause.users.clone(),
                procedure: pause.procedure.clone(),
                exported_at_ms: pause.exported_at_ms,
                ..TimerPause::default()
            };
            hasher.update(conditions.encode_length_delimited_to_vec());
            holds.pauses.push(Pause {
                name: conditions.name,
                users: conditions.users.into_iter().collect(),
                procedure: conditions.procedure,
                exported_at_ms: conditions.exported_at_ms,
            });
        }

        for job in jobs.iter().filter(|job| !job.is_done) {
            if let Some(request) = &job.request
                && request.action() == TimerAction::Drop
            {
                let token = drop_token(job);
                hasher.update(token.to_be_bytes());
                holds.drops.push(RunningDrop {
                    token,
                    conditions: filter::of_job(request),
                });
            }
        }

        if !holds.is_empty() {
            holds.fingerprint = nonzero_hash(hasher);
        }
        holds
    }

    /// Returns a hash that changes whenever the holds do. It is 0 only if there are none.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Whether nothing is held.
    pub fn is_empty(&self) -> bool {
        self.pauses.is_empty() && self.drops.is_empty()
    }

    /// Whether one pause covers all timers and messages.
    pub fn cover_all(&self) -> bool {
        self.pauses.iter().any(Pause::covers_all)
    }

    /// Whether a timer or a message must not run now.
    pub fn cover(&self, id: &TimerId, summary: &StoredTimerSummary) -> bool {
        let is_paused = self.pause_of(id, summary).is_some();
        is_paused || self.drops.iter().any(|running| running.covers(id, summary))
    }

    /// Returns the tokens of the running drops, which must spare what is stored now.
    pub fn drop_tokens(&self) -> Vec<u64> {
        self.drops.iter().map(|running| running.token).collect()
    }

    /// Returns the name of the first pause that covers a timer or a message.
    pub fn pause_of(&self, id: &TimerId, summary: &StoredTimerSummary) -> Option<&str> {
        let pause = self.pauses.iter().find(|pause| pause.covers(id, summary))?;
        Some(&pause.name)
    }
}
