//! What the catalog says about a call's procedure.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Policy;
use cirrus_catalog::Found;
use cirrus_kv::schedules::{Tick, call_at};
use cirrus_kv::timers::Timer;
use cirrus_lua::{Arguments, Invocation, Trace, fit_arguments};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{CallRequest, ProcedureDeclaration, Schedule, Trigger};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_replication::ThreadKind;

use super::handlers::CatalogHandlers;
use super::library_scope::{LibraryScope, users_of};
use super::read_recorder::Reads;
use crate::rights::Rights;

/// A call that was expected to be quick, and therefore runs on a shared thread, is stopped after
/// this much processor time.
const SHARED_THREAD_TIME_MAX: Duration = Duration::from_millis(2);

/// What has caused a call.
#[derive(Clone, Copy)]
pub(super) enum Origin<'r> {
    Request,
    /// A timer or a message.
    Timer(&'r Timer),
    Tick(&'r Schedule, Tick),
}

impl Origin<'_> {
    #[inline]
    pub(super) fn trigger(self) -> Trigger {
        match self {
            Origin::Timer(timer) => timer.trigger(),
            Origin::Request | Origin::Tick(..) => Trigger::Unspecified,
        }
    }

    /// Returns a call as a function with this declaration gets it. A handler only gets the
    /// arguments that it declares.
    pub(super) fn request_for(
        self,
        request: &CallRequest,
        declaration: Option<&ProcedureDeclaration>,
    ) -> Result<CallRequest, Failure> {
        match self {
            Origin::Request => Ok(request.clone()),
            Origin::Tick(schedule, tick) => Ok(call_at(schedule, tick, declaration)),
            Origin::Timer(timer) => {
                // The given request may lack arguments that another version has not declared.
                let mut request = timer.call()?;
                fit_arguments(&mut request, declaration);
                Ok(request)
            }
        }
    }
}

/// The procedure that a call runs, as found in the catalog.
pub(super) struct Callee<'r> {
    pub(super) procedure: ProcedureName<'r>,
    pub(super) found: Found,
    /// The rights of the same release; `None` if the cluster checks none.
    pub(super) policy: Option<Arc<Policy>>,
    pub(super) principal: Principal<'r>,
    pub(super) origin: Origin<'r>,
    /// Who is to blame if it is killed. For a message that is the sender, who chooses the
    /// receivers.
    pub(super) user: &'r [u8],
    /// Set if a live query wants to know what the call reads.
    pub(super) reads: Option<RefCell<Reads>>,
}

impl Callee<'_> {
    pub(super) fn declaration(&self) -> Option<&ProcedureDeclaration> {
        self.found.runnable.declaration(self.procedure.function)
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.declaration()
            .is_some_and(|declaration| declaration.read_only)
    }

    pub(super) fn is_shared(&self) -> bool {
        self.declaration()
            .is_some_and(|declaration| declaration.shared)
    }

    /// If a guest calls a function that is not shared, returns her as an ordinary caller, who needs
    /// the right to the call's keys. Anybody else is checked unchanged.
    #[inline]
    pub(super) fn demoted_guest(&self, caller: &Caller) -> Option<Caller> {
        let is_demoted = caller.is_guest && !self.is_shared();
        is_demoted.then(|| Caller {
            is_guest: false,
            ..caller.clone()
        })
    }

    /// Returns what the call's library may do, if the cluster checks rights. `rights` gets the
    /// denials for the audit log.
    #[inline]
    pub(super) fn library_scope<'a>(
        &'a self,
        request: &'a CallRequest,
        rights: Option<&'a Rights>,
    ) -> Option<LibraryScope<'a>> {
        self.policy.as_deref().map(|policy| LibraryScope {
            rights,
            policy,
            library: self.procedure.library,
            declaration: self.declaration(),
            users: users_of(request),
        })
    }

    pub(super) fn library_version(&self) -> u64 {
        self.found.runnable.source.version
    }

    /// Describes the call for the runtime.
    #[inline]
    pub(super) fn invocation<'a>(
        &'a self,
        request: &'a CallRequest,
        handlers: &'a CatalogHandlers<'a>,
        trace: Option<&'a Trace>,
        thread: ThreadKind,
    ) -> Invocation<'a> {
        let arguments = if request.values.is_empty() {
            Arguments::Strings(&request.args)
        } else {
            Arguments::Values(&request.values)
        };
        let patience = match thread {
            ThreadKind::Shared => Some(SHARED_THREAD_TIME_MAX),
            ThreadKind::Own => None,
        };

        Invocation {
            library: &self.found.runnable.source,
            required: &self.found.runnable.required,
            function: self.procedure.function,
            declaration: self.declaration(),
            principal: self.principal,
            key: &request.key,
            more_keys: &request.more_keys,
            arguments,
            typed_result: request.typed_result,
            // Nobody receives the result of a timer's or a schedule's handler.
            strict_returns: self.found.runnable.strict_returns
                && matches!(self.principal, Principal::Client(_)),
            handlers: Some(handlers),
            trace,
            dry_run: request.dry_run,
            patience,
        }
    }
}

pub(super) fn not_read_only(request: &CallRequest) -> Failure {
    let problem = format!(
        "{} is not declared read-only, and runs on the shard's leader",
        request.procedure
    );
    Failure::new(Reason::NotReadOnly, problem).with("field", "consistency")
}
