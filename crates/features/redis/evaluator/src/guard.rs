//! Runs Redis's commands with their caller's rights.

use std::cell::Cell;

use cirrus_auth::{Action, Resource};
use cirrus_evaluator::{CallerScope, Claim, NodeContext};
use cirrus_kv::{AnyKey, KeyScope, Transaction};
use cirrus_proto::internal::v1::{Caller, Command, RedisExecute};
use cirrus_proto::v1::RedisExecuteResponse;
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Quarantine};
use cirrus_redis_commands::{RunMode, Scope, ScriptOwner, ScriptSupervisor, names};
use prost::Message as _;

const _: () = assert!(
    matches!(names::FUNCTIONS, cirrus_auth::FUNCTIONS_PREFIX),
    "rights guard the key with the functions"
);

pub(crate) type Runner = cirrus_redis_commands::Runner<cirrus_lua_redis::Interpreter>;

/// Runs a request's commands within its caller's rights, and its scripts through the quarantine.
pub(crate) fn run(
    runner: &mut Runner,
    node: &NodeContext,
    command: &Command,
    request: &RedisExecute,
    transaction: &mut Transaction<'_>,
    mode: RunMode,
) -> Result<RedisExecuteResponse, Failure> {
    guarded(node, command, |scope, supervisor| {
        runner.run_supervised(request, transaction, scope, mode, supervisor)
    })
}

/// Gives `work` the caller's rights, and the quarantine for its scripts.
#[inline]
pub(crate) fn guarded<T>(
    node: &NodeContext,
    command: &Command,
    work: impl FnOnce(&dyn Scope, &dyn ScriptSupervisor) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let policy = node.rights.policy();
    let scope: &dyn Scope = match command.principal() {
        Principal::Client(caller) if policy.is_enforced() => {
            &ScriptScope(CallerScope::new(&node.rights, &policy, caller))
        }
        _ => &AnyKey,
    };

    let supervisor = Supervisor {
        quarantine: &node.quarantine,
        command,
        abort: Cell::new(None),
    };
    let response = work(scope, &supervisor);
    // A refused script fails only its own unit. An aborted one may have left the whole transaction
    // half changed.
    match supervisor.abort.into_inner() {
        Some(failure) => Err(failure),
        None => response,
    }
}

/// Runs a request's scripts through the quarantine. A running script owns its virtual machine, so
/// an abort leaks it.
struct Supervisor<'a> {
    quarantine: &'a Quarantine,
    command: &'a Command,
    abort: Cell<Option<Failure>>,
}

impl ScriptSupervisor for Supervisor<'_> {
    fn supervise(&self, script: &[u8], work: &mut dyn FnMut()) -> Result<(), Failure> {
        let suspect = Claim::of_command(self.command).suspect(Code::Script(script));
        self.quarantine.check(&suspect)?;

        // Unlike the refusal above, a failure from here on must fail the whole request.
        let outcome = self.quarantine.supervise(&suspect, work);
        if let Err(failure) = &outcome {
            self.abort.set(Some(failure.clone()));
        }
        outcome
    }
}

/// A caller's rights to keys, and to scripts.
struct ScriptScope<'a>(CallerScope<'a>);

impl KeyScope for ScriptScope<'_> {
    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self.0.check(key)
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Failure> {
        self.0.check_write(key)
    }

    fn check_scan(&self, start: &[u8], end: Option<&[u8]>) -> Result<(), Failure> {
        self.0.check_scan(start, end)
    }

    fn shows(&self, key: &[u8]) -> bool {
        self.0.shows(key)
    }
}

impl Scope for ScriptScope<'_> {
    fn check_scripts(&self, key: &[u8]) -> Result<(), Failure> {
        self.0.require(Action::Call, &Resource::Script(key))
    }

    /// Identifies the caller by its rights, since each owner's scripts get a heap of their own. A
    /// token's ids and lifetime are left out, so that renewing it takes no further heap.
    fn script_owner(&self) -> ScriptOwner {
        let rights = Caller {
            token_ids: Vec::new(),
            expires_at_ms: 0,
            ..self.0.caller.clone()
        };
        ScriptOwner(rights.encode_to_vec())
    }
}
