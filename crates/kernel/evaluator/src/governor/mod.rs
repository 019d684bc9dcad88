//! Decides which calls a node runs. These rules apply in addition to the limits on each single
//! call:
//! - A procedure whose calls are killed repeatedly is suspended for a while ([`breaker`]), at first
//!   only for one user ([`procedure`]).
//! - Calls to a library can be limited in number and in CPU time
//!   ([`token_bucket`](crate::token_bucket)).
//!
//! A call that runs out of time blocks its shard until it is killed. Therefore calls beyond these
//! limits are already refused when they arrive at the shard's leader ([`admission`]), so that they
//! do not wait behind such a call. The evaluator checks each call again when it begins, since only
//! then is the decision exact.
//!
//! The state is local to this node and kept only in memory. A new leader therefore suspends a
//! procedure only after some of its calls were killed there, too. Healthy procedures and libraries
//! without limits are not tracked. While nothing is tracked, calls to libraries without limits take
//! no lock here.

mod admission;
mod breaker;
mod library;
mod procedure;
mod refusal;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_catalog::Called;
use cirrus_lua::CallOutcome;
use cirrus_proto::v1::SuspendedProcedure;
use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::breaker::{Change, Ended};
use self::library::{Library, PROCEDURES_MAX, Refusal};
use self::procedure::Passes;
use crate::call_metrics::KnownProcedures;
use crate::procedure_settings::ProcedureSettings;

/// Maximum number of tracked libraries. Once it is reached, idle libraries are dropped. If none are
/// idle, a further library is tracked only if it has limits.
const LIBRARIES_MAX: usize = 256;

const EVICTION_INTERVAL: Duration = Duration::from_secs(10);

/// Decides which calls a node runs.
pub(crate) struct Governor {
    settings: ProcedureSettings,
    known: Arc<KnownProcedures>,
    libraries: Mutex<HashMap<String, Library>>,
    /// Number of libraries in `libraries`, readable without the lock.
    tracked_count: AtomicUsize,
}

/// Permission to run a call. End it with [`Permit::end`].
pub(crate) struct Permit<'a> {
    governor: &'a Governor,
    called: Called<'a>,
    /// Whether this is an ordinary call or a probe. `None` if the library was not tracked when the
    /// call began.
    passes: Option<Passes>,
    ended: bool,
}

impl Governor {
    pub(crate) fn new(settings: ProcedureSettings, known: Arc<KnownProcedures>) -> Self {
        Governor {
            settings,
            known,
            libraries: Mutex::default(),
            tracked_count: AtomicUsize::new(0),
        }
    }

    /// Whether any library is tracked. If not, all calls without limits may run.
    #[inline]
    fn tracks_any(&self) -> bool {
        self.tracked_count.load(Ordering::Relaxed) > 0
    }

    /// Whether a call to the library might be refused on arrival.
    fn may_refuse(&self, library: &str, now: Instant) -> bool {
        let mut libraries = self.libraries.lock();
        match libraries.get_mut(library) {
            Some(library) => library.refuses_some(now),
            None => false,
        }
    }

    /// Whether an arriving call may go on to its shard.
    fn admit(&self, called: &Called<'_>, now: Instant) -> Result<(), Failure> {
        self.ask(called, now, |library| library.admit(called, now))?;
        Ok(())
    }

    /// Allows a call to run, or refuses it. If its earlier runs have used up the budget, it may
    /// still run as long as the library owes less CPU time than `overdraft`.
    ///
    /// # Errors
    /// PROCEDURE_SUSPENDED, LIBRARY_BUSY, LIBRARY_BUDGET_EXCEEDED.
    #[inline]
    pub(crate) fn begin<'a>(
        &'a self,
        called: Called<'a>,
        overdraft: Duration,
        now: Instant,
    ) -> Result<Permit<'a>, Failure> {
        let passes = self.ask(&called, now, |library| {
            library.begin(&called, overdraft, now)
        })?;
        Ok(Permit {
            governor: self,
            called,
            passes,
            ended: false,
        })
    }

    /// If the call's library is tracked, updates its limits and calls `question` with its state. A
    /// library with limits is tracked from its first call on. Returns `None` for a library that is
    /// not tracked, whose calls may all run.
    fn ask<T>(
        &self,
        called: &Called<'_>,
        now: Instant,
        question: impl FnOnce(&mut Library) -> Result<T, Refusal>,
    ) -> Result<Option<T>, Failure> {
        if !called.terms.is_limited() && !self.tracks_any() {
            return Ok(None);
        }

        let mut libraries = self.libraries.lock();
        let library = match libraries.get_mut(called.library) {
            Some(library) => library,
            None if called.terms.is_limited() => {
                make_room(&mut libraries, called, now);
                self.tracked_count
                    .store(libraries.len() + 1, Ordering::Relaxed);
                libraries.entry(called.library.to_owned()).or_default()
            }
            None => return Ok(None),
        };

        library.update_terms(called.terms, now);
        let answer = question(library);
        drop(libraries);

        match answer {
            Ok(answer) => Ok(Some(answer)),
            Err(refusal) => {
                self.known
                    .count_refused(called.library, called.function, refusal.reason());
                Err(refusal.into_failure(called))
            }
        }
    }

    /// Records the end of a call. `passes` is `None` if its library was not tracked when it began.
    /// A kill makes the governor track the library.
    fn end(
        &self,
        called: &Called<'_>,
        passes: Option<Passes>,
        ended: Ended,
        cpu: Duration,
        now: Instant,
    ) {
        let is_killed = ended == Ended::Killed;
        let may_suspend = self.settings.suspend_after_kills > 0;
        let must_track = is_killed && may_suspend;
        if !must_track && !self.tracks_any() {
            return;
        }

        let mut libraries = self.libraries.lock();
        if must_track {
            make_room(&mut libraries, called, now);
        }
        let has_room = libraries.len() < LIBRARIES_MAX;
        let library = match libraries.get_mut(called.library) {
            Some(library) => library,
            None if must_track && has_room => {
                libraries.entry(called.library.to_owned()).or_default()
            }
            None => return,
        };

        library.update_terms(called.terms, now);
        library.charge(cpu, now);
        // Only a call with passes was counted as running.
        if passes.is_some() {
            library.release();
        }
        let change = if is_killed && !may_suspend {
            Change::None
        } else {
            let passes = passes.unwrap_or(Passes::ORDINARY);
            library.end(called, passes, ended, self.settings, now)
        };

        if library.has_nothing_to_track() {
            libraries.remove(called.library);
        }
        self.tracked_count.store(libraries.len(), Ordering::Relaxed);
        self.report_change(called, change, &libraries, now);
    }

    /// Logs the start or the end of a suspension, and updates the metrics.
    fn report_change(
        &self,
        called: &Called<'_>,
        change: Change,
        libraries: &HashMap<String, Library>,
        now: Instant,
    ) {
        let Called {
            library,
            version,
            function,
            ..
        } = *called;
        match change {
            Change::None => return,
            Change::Suspended(pause) => {
                self.known.count_suspended(library, function);
                let pause_ms = pause.as_millis() as u64;
                tracing::warn!(
                    library,
                    function,
                    version,
                    pause_ms,
                    "suspended a procedure, because its calls were killed repeatedly"
                );
            }
            Change::Resumed => tracing::info!(
                library,
                function,
                version,
                "a procedure is no longer suspended"
            ),
        }
        set_suspended_gauge(libraries, now);
    }

    /// Returns the suspended procedures, sorted by name.
    pub(crate) fn suspended(&self, node_id: u64, now: Instant) -> Vec<SuspendedProcedure> {
        self.evict_idle(now);

        let mut suspended = Vec::new();
        for (name, library) in &*self.libraries.lock() {
            for entry in library.suspended(now) {
                suspended.push(SuspendedProcedure {
                    node_id,
                    procedure: format!("{name}.{}", entry.function),
                    library_version: entry.version,
                    kills: entry.suspension.kills,
                    remaining_ms: entry.suspension.remaining.as_millis() as u64,
                });
            }
        }

        suspended.sort_by(|a, b| {
            (&a.procedure, a.library_version).cmp(&(&b.procedure, b.library_version))
        });
        suspended
    }

    /// Drops idle libraries. This cannot wait for their next call, which may never come.
    fn evict_idle(&self, now: Instant) {
        let mut libraries = self.libraries.lock();
        forget_idle(&mut libraries, now);
        set_suspended_gauge(&libraries, now);
        self.tracked_count.store(libraries.len(), Ordering::Relaxed);
    }
}

/// Periodically drops idle libraries. Never returns.
pub(crate) async fn evict_periodically(governor: &Governor) {
    loop {
        tokio::time::sleep(EVICTION_INTERVAL).await;
        governor.evict_idle(Instant::now());
    }
}

fn set_suspended_gauge(libraries: &HashMap<String, Library>, now: Instant) {
    let suspended: usize = libraries
        .values()
        .map(|library| library.suspended(now).count())
        .sum();
    metrics::gauge!("cirrus_procedures_suspended").set(suspended as f64);
}

/// Drops idle libraries if there is no room for another library, or for another procedure of the
/// called library.
fn make_room(libraries: &mut HashMap<String, Library>, called: &Called<'_>, now: Instant) {
    let procedures = libraries
        .get(called.library)
        .map_or(0, Library::procedure_count);
    if libraries.len() >= LIBRARIES_MAX || procedures >= PROCEDURES_MAX {
        forget_idle(libraries, now);
    }
}

fn forget_idle(libraries: &mut HashMap<String, Library>, now: Instant) {
    libraries.retain(|_, library| {
        library.forget_idle_procedures(now);
        !library.is_idle(now)
    });
}

impl Permit<'_> {
    /// Ends the permit of a run that is discarded. Its CPU time counts like any other.
    pub(crate) fn give_up(mut self, cpu: Duration, now: Instant) {
        self.ended = true;
        self.governor
            .end(&self.called, self.passes, Ended::Unknown, cpu, now);
    }

    /// Records the call's outcome and its CPU time.
    pub(crate) fn end(
        mut self,
        outcome: &Result<CallOutcome, Failure>,
        cpu: Duration,
        now: Instant,
    ) {
        self.ended = true;
        self.governor
            .end(&self.called, self.passes, how_it_ended(outcome), cpu, now);
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.governor.end(
                &self.called,
                self.passes,
                Ended::Unknown,
                Duration::ZERO,
                Instant::now(),
            );
        }
    }
}

/// Whether the governor refuses calls for this reason.
pub(crate) fn is_refusal(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::ProcedureSuspended | Reason::LibraryBusy | Reason::LibraryBudgetExceeded
    )
}

fn how_it_ended(outcome: &Result<CallOutcome, Failure>) -> Ended {
    match outcome.as_ref().map_err(|failure| failure.reason) {
        Err(Reason::CallTimeout | Reason::CallMemory) => Ended::Killed,
        // An operator killed the call, or the node had an error. Neither says anything about the
        // procedure.
        Err(Reason::CallKilled | Reason::Internal) => Ended::Unknown,
        _ => Ended::ByItself,
    }
}

#[cfg(test)]
mod tests;
