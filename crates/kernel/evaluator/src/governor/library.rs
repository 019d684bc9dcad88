//! The governor's state for one library: its limits, what its calls currently use, and its
//! procedures whose calls were killed.

use std::cmp::Ordering;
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
    breakers: Breakers,
}

/// A function in one version of the library, whose calls are refused.
pub(super) struct SuspendedFunction<'l> {
    pub(super) version: u64,
    pub(super) function: &'l str,
    pub(super) suspension: Suspension,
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
    /// Adopts the limits that a call has read from the catalog, if they are newer than the known
    /// ones. Calls may get here in another order than that in which they read the catalog.
    pub(super) fn update_terms(&mut self, terms: Terms, now: Instant) {
        match terms.activated_at_ms.cmp(&self.terms.activated_at_ms) {
            Ordering::Less => return,
            Ordering::Equal => {
                let has_newer_limits = terms.limited_at_ms > self.terms.limited_at_ms;
                if !has_newer_limits {
                    return;
                }
            }
            // A new activation resets the procedures' history, since either their code has changed
            // or somebody wants to try them again.
            Ordering::Greater => self.procedures.clear(),
        }

        self.terms = terms;
        self.set_cpu_limit(terms.cpu_percent, now);
    }

    /// Limits the calls to this many percent of one core. 0 removes the limit.
    fn set_cpu_limit(&mut self, percent: u32, now: Instant) {
        if percent == 0 {
            self.cpu = None;
            return;
        }

        let cores = f64::from(percent) / 100.0;
        match &mut self.cpu {
            // The bucket stays, so that what the calls have used still counts.
            Some(bucket) => bucket.set_rate(cores, now),
            None => self.cpu = Some(TokenBucket::new(cores, now)),
        }
    }

    /// Whether an arriving call may go on to its shard. The limit on concurrent calls is checked
    /// only when the call begins.
    pub(super) fn admit(&mut self, called: &Called<'_>, now: Instant) -> Result<(), Refusal> {
        self.check_cpu(now)?;
        match self.breakers_of(called) {
            Some(breakers) => breakers.admit(called, now).map_err(Refusal::Suspended),
            None => Ok(()),
        }
    }

    /// Whether a call may begin. If so, call [`Library::end`] afterwards.
    pub(super) fn begin(
        &mut self,
        called: &Called<'_>,
        overdraft: Duration,
        now: Instant,
    ) -> Result<Passes, Refusal> {
        let limit = self.terms.concurrency;
        let has_limit = limit > 0;
        if has_limit && self.running >= limit {
            return Err(Refusal::Busy { limit });
        }
        if self.cpu_debt(now) >= overdraft {
            self.check_cpu(now)?;
        }

        // The breakers come last, since they may make the call their probe, which must then run.
        let passes = match self.breakers_of(called) {
            Some(breakers) => breakers.begin(called, now).map_err(Refusal::Suspended)?,
            None => Passes::ORDINARY,
        };
        self.running += 1;
        Ok(passes)
    }

    /// Returns how much more CPU time the calls have used than the library had.
    fn cpu_debt(&mut self, now: Instant) -> Duration {
        match &mut self.cpu {
            Some(bucket) => Duration::from_secs_f64(bucket.debt(now)),
            None => Duration::ZERO,
        }
    }

    /// Fails if the library has used up its CPU time.
    fn check_cpu(&mut self, now: Instant) -> Result<(), Refusal> {
        let Some(bucket) = &mut self.cpu else {
            return Ok(());
        };

        let wait = bucket.wait(now);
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
        passes: Passes,
        ended: Ended,
        settings: ProcedureSettings,
        now: Instant,
    ) -> Change {
        let has_room = self.procedures.len() < PROCEDURES_MAX;
        let index = match self.index_of(called) {
            Some(index) => index,
            None if ended == Ended::Killed && has_room => self.track(called, settings),
            None => return Change::None,
        };

        let breakers = &mut self.procedures[index].breakers;
        let change = breakers.end(called, passes, ended, now);
        if breakers.is_idle(now) {
            self.procedures.swap_remove(index);
        }
        change
    }

    /// Begins to track the called procedure. Returns its index.
    fn track(&mut self, called: &Called<'_>, settings: ProcedureSettings) -> usize {
        self.procedures.push(Procedure {
            version: called.version,
            function: called.function.to_owned(),
            breakers: Breakers::new(settings),
        });
        self.procedures.len() - 1
    }

    /// Returns the index of the called procedure, if it is tracked.
    fn index_of(&self, called: &Called<'_>) -> Option<usize> {
        self.procedures.iter().position(|procedure| {
            procedure.version == called.version && procedure.function == called.function
        })
    }

    /// Returns the breakers of the called procedure, if it is tracked.
    fn breakers_of(&mut self, called: &Called<'_>) -> Option<&mut Breakers> {
        let index = self.index_of(called)?;
        Some(&mut self.procedures[index].breakers)
    }

    /// Returns the number of tracked procedures.
    pub(super) fn procedure_count(&self) -> usize {
        self.procedures.len()
    }

    /// Lists the functions that are suspended for anybody.
    pub(super) fn suspended(&self, now: Instant) -> impl Iterator<Item = SuspendedFunction<'_>> {
        self.procedures.iter().filter_map(move |procedure| {
            let suspension = procedure.breakers.suspension(now)?;
            Some(SuspendedFunction {
                version: procedure.version,
                function: &procedure.function,
                suspension,
            })
        })
    }

    /// Whether some of the library's calls would be refused on arrival.
    pub(super) fn refuses_some(&mut self, now: Instant) -> bool {
        self.check_cpu(now).is_err() || self.suspended(now).next().is_some()
    }

    /// Whether the governor can stop tracking the library.
    pub(super) fn has_nothing_to_track(&self) -> bool {
        !self.terms.is_limited() && self.running == 0 && self.procedures.is_empty()
    }

    /// Stops tracking the procedures whose kills no longer count.
    pub(super) fn forget_idle_procedures(&mut self, now: Instant) {
        self.procedures
            .retain(|procedure| !procedure.breakers.is_idle(now));
    }

    /// Whether the library can be dropped without losing information. It may have limits, since
    /// its next call brings them again.
    pub(super) fn is_idle(&mut self, now: Instant) -> bool {
        let has_full_budget = match &mut self.cpu {
            Some(bucket) => bucket.is_full(now),
            None => true,
        };
        self.running == 0 && self.procedures.is_empty() && has_full_budget
    }
}
