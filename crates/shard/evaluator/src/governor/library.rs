//! The governor's state for one library: its limits, what its calls currently use, and its
//! procedures whose calls were killed.

use std::time::Duration;

use cirrus_catalog::{Called, Terms};
use tokio::time::Instant;

use super::breaker::{Change, Ended, Suspension};
use super::procedure::{Breakers, Passes};
use crate::procedure_settings::ProcedureSettings;
use crate::token_bucket::TokenBucket;

/// Maximum number of procedures that are tracked for one library.
pub(super) const PROCEDURES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Library {
    terms: Terms,
    /// Number of running calls that began after the governor began to track the library.
    running: u32,
    /// Remaining CPU time in seconds, if it is limited.
    cpu: Option<TokenBucket>,
    procedures: Vec<Procedure>,
}

/// A function in one version of the library, with recently killed calls.
struct Procedure {
    version: u64,
    function: String,
    breaker: Breakers,
}

/// The reason why a call may not run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Suspended(Suspension),
    /// The maximum number of calls is already running.
    Busy {
        limit: u32,
    },
    /// The CPU time is used up. More is available after `wait`.
    Spent {
        limit_percent: u32,
        wait: Duration,
    },
}

impl Library {
    /// Updates the limits from the catalog data that a call has read, unless newer limits are
    /// already known. A new activation resets the procedures' history, since either their code
    /// changed or somebody wants to try them again.
    pub(super) fn learn(&mut self, called: &Called<'_>, now: Instant) {
        let terms = called.terms;
        let known = self.terms;
        let activated = terms.activated_at_ms > known.activated_at_ms;
        let limited = terms.activated_at_ms == known.activated_at_ms
            && terms.limited_at_ms > known.limited_at_ms;
        if activated {
            self.procedures.clear();
        }
        if activated || limited {
            self.terms = terms;
            let cores = f64::from(terms.cpu_percent) / 100.0;
            match &mut self.cpu {
                _ if terms.cpu_percent == 0 => self.cpu = None,
                Some(bucket) => bucket.set_rate(cores, now),
                none => *none = Some(TokenBucket::new(cores, now)),
            }
        }
    }

    /// Whether an arriving call may go on to its shard. The limit on concurrent calls is checked
    /// only when the call begins.
    pub(super) fn admit(&mut self, called: &Called<'_>, now: Instant) -> Result<(), Refusal> {
        self.check_cpu(now)?;
        self.procedure(called)
            .map_or(Ok(()), |one| one.breaker.admit(called, now))
            .map_err(Refusal::Suspended)
    }

    /// Whether a call may begin. If so, call [`Library::end`] afterwards.
    pub(super) fn begin(&mut self, called: &Called<'_>, now: Instant) -> Result<Passes, Refusal> {
        let limit = self.terms.concurrency;
        if limit > 0 && self.running >= limit {
            return Err(Refusal::Busy { limit });
        }
        self.check_cpu(now)?;
        let pass = self
            .procedure(called)
            .map_or(Ok(Passes::ORDINARY), |one| one.breaker.begin(called, now));
        let pass = pass.map_err(Refusal::Suspended)?;
        self.running += 1;
        Ok(pass)
    }

    fn check_cpu(&mut self, now: Instant) -> Result<(), Refusal> {
        let wait = self
            .cpu
            .as_mut()
            .map_or(Duration::ZERO, |bucket| bucket.wait(now));
        if wait.is_zero() {
            return Ok(());
        }
        Err(Refusal::Spent {
            limit_percent: self.terms.cpu_percent,
            wait,
        })
    }

    /// Subtracts an ended call from the number of running calls.
    pub(super) fn release(&mut self) {
        self.running = self.running.saturating_sub(1);
    }

    /// Subtracts a call's CPU time from the library's budget.
    pub(super) fn charge(&mut self, cpu: Duration, now: Instant) {
        if let Some(bucket) = &mut self.cpu {
            bucket.take(cpu.as_secs_f64(), now);
        }
    }

    /// Records how a call ended. A procedure is tracked from the first time that one of its calls
    /// is killed until it has recovered.
    pub(super) fn end(
        &mut self,
        called: &Called<'_>,
        pass: Passes,
        ended: Ended,
        settings: ProcedureSettings,
        now: Instant,
    ) -> Change {
        let place = match self.place(called) {
            Some(place) => place,
            None if ended == Ended::Killed && self.procedures.len() < PROCEDURES_MAX => {
                let function = called.function.to_owned();
                let breaker = Breakers::new(settings);
                self.procedures.push(Procedure {
                    version: called.version,
                    function,
                    breaker,
                });
                self.procedures.len() - 1
            }
            None => return Change::None,
        };
        let change = self.procedures[place].breaker.end(called, pass, ended, now);
        if self.procedures[place].breaker.is_idle(now) {
            self.procedures.swap_remove(place);
        }
        change
    }

    fn place(&self, called: &Called<'_>) -> Option<usize> {
        let is_it =
            |one: &Procedure| one.version == called.version && one.function == called.function;
        self.procedures.iter().position(is_it)
    }

    fn procedure(&mut self, called: &Called<'_>) -> Option<&mut Procedure> {
        self.place(called).map(|place| &mut self.procedures[place])
    }

    /// Returns the number of tracked procedures.
    pub(super) fn procedures(&self) -> usize {
        self.procedures.len()
    }

    /// Lists suspended functions, with their versions and the remaining time.
    pub(super) fn suspended(&self, now: Instant) -> impl Iterator<Item = (u64, &str, Suspension)> {
        self.procedures.iter().filter_map(move |one| {
            Some((one.version, &*one.function, one.breaker.suspension(now)?))
        })
    }

    /// Whether some of the library's calls would be refused on arrival.
    pub(super) fn refuses_some(&mut self, now: Instant) -> bool {
        self.check_cpu(now).is_err() || self.suspended(now).next().is_some()
    }

    /// Whether the governor can stop tracking the library.
    pub(super) fn is_carefree(&self) -> bool {
        !self.terms.is_limited() && self.running == 0 && self.procedures.is_empty()
    }

    /// Whether the library can be dropped without losing information.
    pub(super) fn is_idle(&mut self, now: Instant) -> bool {
        self.procedures
            .retain(|procedure| !procedure.breaker.is_idle(now));
        let has_all_its_time = self.cpu.as_mut().is_none_or(|bucket| bucket.is_full(now));
        self.running == 0 && self.procedures.is_empty() && has_all_its_time
    }
}
