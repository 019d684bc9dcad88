//! What the catalog says about a call's procedure.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Policy;
use cirrus_catalog::Found;
use cirrus_catalog::releases::Candidate;
use cirrus_kv::Transaction;
use cirrus_kv::schedules::{Tick, call_at};
use cirrus_kv::timers::Timer;
use cirrus_lua::{
    AnyKey, Arguments, CallOutcome, CallScope, Invocation, KeyScope, Runtime, Trace, fit_arguments,
};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, ProcedureDeclaration, Schedule, Trigger};
use cirrus_proto::{Failure, Principal, Reason};

use super::databases::CallDatabases;
use super::handlers::CatalogHandlers;
use super::library_scope::{LibraryScope, users_of};
use super::read_recorder::Reads;
use crate::caller_scope::CallerScope;
use crate::features::AttachedDatabases;
use crate::rights::Rights;

/// A call that was expected to be quick, and therefore runs on a shared thread, is stopped after
/// this much processor time.
const SHARED_THREAD_TIME_MAX: Duration = Duration::from_millis(2);

/// What has caused a call.
#[derive(Clone, Copy)]
pub enum Origin<'r> {
    /// A client's request.
    Request,
    /// A timer or a message.
    Timer(&'r Timer),
    /// A schedule.
    Tick(&'r Schedule, Tick),
}

impl Origin<'_> {
    /// Returns what the procedure must be declared to handle.
    #[inline]
    pub fn trigger(self) -> Trigger {
        match self {
            Origin::Timer(timer) => timer.trigger(),
            Origin::Request | Origin::Tick(..) => Trigger::Unspecified,
        }
    }

    /// Returns a call as a function with this declaration gets it. A handler only gets the
    /// arguments that it declares.
    pub fn request_for(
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
pub struct Callee<'r> {
    /// The name in the request.
    pub procedure: ProcedureName<'r>,
    /// The version of the library, and the catalog that has it.
    pub found: Found,
    /// The rights of the same release; `None` if the cluster checks none.
    pub policy: Option<Arc<Policy>>,
    /// On whose behalf the call runs.
    pub principal: Principal<'r>,
    /// What has caused the call.
    pub origin: Origin<'r>,
    /// Who is to blame if it is killed. For a message that is the sender, who chooses the
    /// receivers.
    pub(super) user: &'r [u8],
    /// Set if a live query wants to know what the call reads.
    pub(super) reads: Option<RefCell<Reads>>,
}

impl<'r> Callee<'r> {
    /// Describes the procedure of a client's request. Checks nothing.
    #[inline]
    pub fn new(
        procedure: ProcedureName<'r>,
        found: Found,
        policy: Option<Arc<Policy>>,
        principal: Principal<'r>,
        request: &'r CallRequest,
    ) -> Self {
        Callee {
            procedure,
            found,
            policy,
            principal,
            origin: Origin::Request,
            user: routing_key(&request.key),
            reads: None,
        }
    }

    /// Whether the call is a run of a live query.
    pub fn is_live_query(&self) -> bool {
        self.reads.is_some()
    }

    /// Runs the procedure without the governor, the metrics and the audit log. The transaction must
    /// be dropped afterwards. The handlers that the call names are first sought in `candidate`.
    pub fn rehearse(
        &self,
        runtime: &mut Runtime,
        request: &CallRequest,
        candidate: Option<&Candidate>,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<CallOutcome, Failure> {
        let library_scope = self.library_scope(request, None);
        let scope: &dyn KeyScope = match &library_scope {
            Some(library_scope) => library_scope,
            None => &AnyKey,
        };
        let handlers = CatalogHandlers {
            catalog: &self.found.catalog,
            scope: library_scope.as_ref().map(|scope| scope as &dyn CallScope),
            candidate,
        };
        let is_thread_shared = false;
        let invocation = self.invocation(request, &handlers, None, is_thread_shared);

        let mut databases = CallDatabases::new(databases, &self.found);
        runtime.call(invocation, transaction, scope, Some(&mut databases))
    }

    /// Returns the function's declaration, if it has one.
    pub fn declaration(&self) -> Option<&ProcedureDeclaration> {
        self.found.runnable.declaration(self.procedure.function)
    }

    /// Whether the function is declared read-only.
    pub fn is_read_only(&self) -> bool {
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
    pub fn demoted_guest(&self, caller: &Caller) -> Option<Caller> {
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

    /// Returns what the caller may do, if it has sent the code itself, and the cluster checks
    /// rights. This scope then replaces the library's.
    #[inline]
    pub(super) fn caller_scope<'a>(
        &'a self,
        request: &CallRequest,
        rights: &'a Rights,
    ) -> Option<CallerScope<'a>> {
        if request.eval.is_some()
            && let Principal::Client(caller) = self.principal
            && let Some(policy) = self.policy.as_deref()
        {
            return Some(CallerScope::new(rights, policy, caller));
        }
        None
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
        is_thread_shared: bool,
    ) -> Invocation<'a> {
        let arguments = if request.values.is_empty() {
            Arguments::Strings(&request.args)
        } else {
            Arguments::Values(&request.values)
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
            patience: is_thread_shared.then_some(SHARED_THREAD_TIME_MAX),
        }
    }
}

/// Returns the refusal of a read whose procedure may write.
pub fn not_read_only(request: &CallRequest) -> Failure {
    let problem = format!(
        "{} is not declared read-only, so the procedure must run on the shard's leader; call it \
         with the default consistency",
        request.procedure
    );
    Failure::new(Reason::NotReadOnly, problem).with("field", "consistency")
}
