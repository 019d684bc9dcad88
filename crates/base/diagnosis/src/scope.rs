//! Tells the callbacks of Lua and SQLite for which node and caller this thread runs users' code.
//! A static monitor would not do, since a simulation has many nodes in one process.

use std::cell::{Cell, RefCell};
use std::ptr;
use std::sync::Arc;

use cirrus_platform::cpu_clock;
use cirrus_proto::Principal;
use cirrus_proto::v1::{self, HotLine, HotProcedure};
use tokio::time::Instant;

use crate::activity::KillableWork;
use crate::monitor::{Monitor, Registration};
use crate::profile::{Line, Profile};

thread_local! {
    /// Points to the scope of the innermost [`MonitorScope::run`].
    static CURRENT: Cell<*const ()> = const { Cell::new(ptr::null()) };
}

/// Restores the pointer when a run ends, also by a panic.
struct Outer(*const ());

impl Drop for Outer {
    #[inline]
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

/// Calls `question` with this thread's scope. Returns `None` if there is none.
#[allow(unsafe_code)]
pub fn with_scope<R>(question: impl FnOnce(&MonitorScope<'_>) -> R) -> Option<R> {
    // SAFETY: the pointer is only set while `MonitorScope::run` borrows the scope, and the type
    // of `question` lets no reference escape.
    let scope = unsafe { CURRENT.get().cast::<MonitorScope<'_>>().as_ref() };
    scope.map(question)
}

/// One run of users' code.
pub struct MonitorScope<'a> {
    /// The node's monitor.
    pub monitor: &'a Arc<Monitor>,
    /// For whom the code runs.
    pub principal: Principal<'a>,
    /// Whether slow statements are listed. Those of a procedure are not: it could catch their
    /// failure, and is listed itself.
    pub lists_statements: bool,
    call: Option<Box<MeasuredCall>>,
    /// It is kept here, since nothing on the stack of aborted code is dropped.
    statement: Cell<Option<Registration>>,
}

struct MeasuredCall {
    procedure: String,
    began: Instant,
    profile: RefCell<Profile>,
}

impl<'a> MonitorScope<'a> {
    /// Creates a scope that measures no call, and lists no statements.
    #[inline]
    pub fn new(monitor: &'a Arc<Monitor>, principal: Principal<'a>) -> MonitorScope<'a> {
        MonitorScope {
            monitor,
            principal,
            lists_statements: false,
            call: None,
            statement: Cell::new(None),
        }
    }

    /// Counts the run for this procedure, and samples its lines.
    pub fn measure_call(&mut self, procedure: String) {
        self.call = Some(Box::new(MeasuredCall {
            procedure,
            began: Instant::now(),
            profile: RefCell::new(Profile::begin(cpu_clock::kernel_tick())),
        }));
    }

    /// Runs `work`, during which [`with_scope`] finds this scope.
    #[inline]
    pub fn run<R>(&self, work: impl FnOnce() -> R) -> R {
        let _outer = Outer(CURRENT.replace(ptr::from_ref(self).cast()));
        work()
    }

    /// Handles an interrupt of Lua. `locate` must find the line that is running.
    pub fn sample(&self, tick: u64, locate: impl Fn(&mut Line)) {
        let Some(call) = &self.call else {
            return;
        };
        call.profile.borrow_mut().sample(tick, locate, |line, ms| {
            let row = HotLine {
                procedure: call.procedure.clone(),
                location: format!("{}:{}", line.source.escape_ascii(), line.number),
                total_us: ms * 1000,
            };
            self.monitor.record(|tally| tally.add_line(&row));
        });
    }

    /// Lists the running statement, until [`Self::unlist_statement`] or the scope's end.
    pub fn list_statement(&self, listing: v1::Activity) -> Arc<KillableWork> {
        let registration = self.monitor.register(listing);
        let activity = registration.share();
        self.statement.set(Some(registration));
        activity
    }

    /// Notes that the listed statement has ended.
    pub fn unlist_statement(&self) {
        self.statement.set(None);
    }

    #[cold]
    fn count(&self, call: &MeasuredCall) {
        let took_us = call.began.elapsed().as_micros() as u64;
        let row = HotProcedure {
            procedure: call.procedure.clone(),
            runs: 1,
            total_us: took_us,
            longest_us: took_us,
        };
        self.monitor.record(|tally| tally.add_procedure(&row));
    }
}

impl Drop for MonitorScope<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(call) = &self.call {
            self.count(call);
        }
    }
}
