//! Runs users' code unless an incident blocks it, and records new incidents.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use cirrus_diagnosis::{Monitor, MonitorScope, printable};
use cirrus_guarded_stack::Cause;
use cirrus_platform::SystemClock;
use cirrus_proto::internal::v1::{CallerKind, Incident};
use cirrus_proto::{Failure, Principal, Reason};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::incidents::{Incidents, duration_text};
use crate::suspect::{Code, Suspect};

type FaultPlan = fn(&Suspect<'_>) -> Option<Cause>;
type Listener = Box<dyn Fn(&Incident) + Send>;

thread_local! {
    static SIMULATED_FAULTS: Cell<Option<FaultPlan>> = const { Cell::new(None) };
}

/// Makes work on this thread count as aborted, without running it, if `plan` returns a cause. Only
/// simulations and tests call this.
pub fn simulate_faults(plan: FaultPlan) {
    SIMULATED_FAULTS.set(Some(plan));
}

/// What aborted code has left behind in a process, from harmless to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Taint {
    /// No code was aborted.
    Clean,
    /// Memory was leaked, and a lock may still be held.
    Stalled,
    /// Memory may also be damaged.
    Crashed,
}

/// Something that users' code borrows, and that an abort may leave half changed.
pub trait Leak {
    /// Forgets virtual machines and connections without dropping them, so that later work gets new
    /// ones.
    fn leak(&mut self);
}

/// What a quarantine must know about its node.
pub struct QuarantineSettings {
    /// The node's id.
    pub node_id: u64,
    /// Whether users can be erased. Incidents then do not name them.
    pub encrypts: bool,
    /// Dates the incidents.
    pub clock: SystemClock,
}

/// One node's view of the quarantine.
pub struct Quarantine {
    settings: QuarantineSettings,
    incidents: watch::Sender<Incidents>,
    /// Saves requests the lock of `incidents` in the usual case.
    has_active: AtomicBool,
    /// Unless the process is clean, it must restart.
    taint: watch::Sender<Taint>,
    listeners: Mutex<Vec<Listener>>,
    gauge: metrics::Gauge,
    monitor: Arc<Monitor>,
}

impl Quarantine {
    /// Creates a quarantine without incidents.
    pub fn new(settings: QuarantineSettings) -> Quarantine {
        metrics::describe_gauge!(
            "cirrus_quarantine_incidents",
            "Quarantines that are in force for Lua or SQL code that crashed or stalled a node."
        );
        Quarantine {
            monitor: Monitor::new(settings.node_id, settings.clock.now_ms()),
            settings,
            incidents: watch::Sender::default(),
            has_active: AtomicBool::new(false),
            taint: watch::Sender::new(Taint::Clean),
            listeners: Mutex::default(),
            gauge: metrics::gauge!("cirrus_quarantine_incidents"),
        }
    }

    /// Returns the node's monitor. It is here because all users' code runs through the quarantine.
    #[inline]
    pub fn monitor(&self) -> &Arc<Monitor> {
        &self.monitor
    }

    /// Runs work that owns its virtual machines and connections.
    ///
    /// # Errors
    /// QUARANTINED if the work is blocked, or was aborted. Whatever it has written must then be
    /// discarded.
    pub fn run<R>(&self, suspect: &Suspect<'_>, work: impl FnOnce() -> R) -> Result<R, Failure> {
        self.check(suspect)?;
        self.supervise(suspect, work)
    }

    /// Like [`Self::run`], with the same errors, for work that borrows its virtual machines and
    /// connections from `state`. After an abort they may be half changed, so they are leaked.
    #[inline]
    pub fn run_with<S: Leak, R>(
        &self,
        suspect: &Suspect<'_>,
        state: &mut S,
        work: impl FnOnce(&mut S) -> R,
    ) -> Result<R, Failure> {
        self.check(suspect)?;
        let outcome = self.supervise(suspect, || work(state));
        if outcome.is_err() {
            state.leak();
        }
        outcome
    }

    /// Checks that no incident blocks the work. This is the first half of [`Self::run`], for
    /// callers that must tell a refusal from an abort.
    ///
    /// # Errors
    /// QUARANTINED if the work is blocked.
    pub fn check(&self, suspect: &Suspect<'_>) -> Result<(), Failure> {
        if !self.has_active.load(Ordering::Acquire) {
            return Ok(());
        }

        // The fingerprints hash the whole request, so look at the name of the code first.
        let code = suspect.code.name();
        let has_incident = self
            .incidents
            .borrow()
            .active()
            .any(|incident| incident.code == code);
        if !has_incident {
            return Ok(());
        }

        match self.incidents.borrow().blocking(suspect) {
            Some(incident) => Err(quarantined(incident)),
            None => Ok(()),
        }
    }

    /// Runs work under the watchdog, and records an incident if it crashes or stalls. This is the
    /// second half of [`Self::run`]: it does not check whether the work is blocked.
    ///
    /// # Errors
    /// QUARANTINED if the work was aborted.
    #[inline]
    pub fn supervise<R>(
        &self,
        suspect: &Suspect<'_>,
        work: impl FnOnce() -> R,
    ) -> Result<R, Failure> {
        if let Some(cause) = SIMULATED_FAULTS.get().and_then(|plan| plan(suspect)) {
            return Err(self.record(suspect, cause));
        }

        let mut scope = MonitorScope::new(&self.monitor, suspect.principal);
        scope.lists_statements = matches!(suspect.code, Code::Sql(_));
        if self.monitor.is_observed()
            && let Some(procedure) = suspect.code.procedure()
        {
            scope.measure_call(procedure);
        }

        let failure = OnceLock::new();
        let report = |cause| {
            failure.get_or_init(|| self.record(suspect, cause));
        };
        let outcome = scope.run(|| cirrus_guarded_stack::supervise(&report, work));
        outcome.map_err(|_| {
            failure
                .into_inner()
                .expect("work is reported before it is aborted")
        })
    }

    /// Records an incident, and returns the request's answer. Runs on the watchdog's thread, while
    /// the suspect's thread waits.
    #[cold]
    fn record(&self, suspect: &Suspect<'_>, cause: Cause) -> Failure {
        let taint = match cause {
            Cause::Fault { .. } => Taint::Crashed,
            Cause::Stall => Taint::Stalled,
        };

        // Copies of a request may have begun on many threads before the first one was aborted.
        if self.taint() >= taint
            && let Err(failure) = self.check(suspect)
        {
            return failure;
        }

        let incident = self.new_incident(suspect, cause);
        self.change(|incidents| incidents.merge([incident.clone()]));
        for listener in self.listeners.lock().iter() {
            listener(&incident);
        }
        self.taint.send_modify(|worst| *worst = taint.max(*worst));
        quarantined(&incident)
    }

    fn new_incident(&self, suspect: &Suspect<'_>, cause: Cause) -> Incident {
        // Nothing may name a user who can be erased, and the subject of a JWT is such a user.
        let names_users = !self.settings.encrypts;
        let caller = match suspect.principal {
            Principal::Client(caller) if names_users || caller.kind() != CallerKind::Jwt => {
                printable(&caller.name)
            }
            Principal::Client(_) | Principal::Cluster => String::new(),
        };

        let mut fingerprints = suspect.fingerprints();
        let mut at_ms = self.settings.clock.now_ms();
        if cause == Cause::Stall {
            // The user's data may be the cause. So the same request still runs for other users,
            // and other end users are not blamed.
            fingerprints.request = None;
            fingerprints.end_users = None;
        } else if let Some(latest) = self.incidents.borrow().all().last() {
            // Whatever the clocks say, a new crash must not be the first to be forgotten.
            at_ms = at_ms.max(latest.at_ms + 1);
        }

        Incident {
            id: format!("{:016x}", rand::random::<u64>()),
            node_id: self.settings.node_id,
            at_ms,
            code: suspect.code.name(),
            cause: cause.to_string(),
            caller,
            user: if names_users {
                printable(suspect.user)
            } else {
                String::new()
            },
            fingerprints: Some(fingerprints),
            is_lifted: false,
        }
    }

    /// Edits the incidents, and wakes the subscribers if they have changed.
    pub fn change(&self, edit: impl FnOnce(&mut Incidents)) {
        self.incidents.send_if_modified(|incidents| {
            let before = incidents.clone();
            edit(incidents);

            let active = incidents.active().count();
            self.has_active.store(active > 0, Ordering::Release);
            self.gauge.set(active as f64);
            *incidents != before
        });
    }

    /// Returns the current incidents.
    pub fn incidents(&self) -> Incidents {
        self.incidents.borrow().clone()
    }

    /// Returns a receiver that wakes when the incidents change.
    pub fn subscribe(&self) -> watch::Receiver<Incidents> {
        self.incidents.subscribe()
    }

    /// Calls `listener` for each incident in this process, before its request fails. It must return
    /// within a second, and must not need the runtime or the log, either of which the interrupted
    /// thread may be holding.
    pub fn on_incident(&self, listener: impl Fn(&Incident) + Send + 'static) {
        self.listeners.lock().push(Box::new(listener));
    }

    /// Returns the worst that aborted code has done to this process.
    pub fn taint(&self) -> Taint {
        *self.taint.borrow()
    }

    /// Waits until code has been aborted in this process.
    pub async fn tainted(&self) {
        self.taint
            .subscribe()
            .wait_for(|taint| *taint != Taint::Clean)
            .await
            .expect("the sender is borrowed");
    }
}

/// Returns the failure for a blocked request. It names neither the incident's caller nor its user,
/// who may be somebody else.
fn quarantined(incident: &Incident) -> Failure {
    let Incident {
        id, code, cause, ..
    } = incident;
    let duration = duration_text(incident);
    let message = format!(
        "{code} has {cause}, so this request is quarantined{duration}, and has changed nothing. An \
         operator can allow it again with `cirrus cluster lift {id}`"
    );
    Failure::new(Reason::Quarantined, message).with("incident", id)
}
