//! `redis.call(command, …)`: Redis's commands in the call's transaction. Keys are those of `kv`,
//! and results are as in Redis's scripts.
//!
//! `pcall` can catch Redis's errors. A limit or a missing right ends the call, since a collection
//! may be half changed by then.

use cirrus_lua::Extension;
use cirrus_lua::extension::{Access, Answer, CpuBudget, MANY, Operation, Raised, one};
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Context, Error, Kind, Reply, TimeLimit, table};
use mlua::{Lua, Value};

use crate::conversion::{redis_command, redis_reply};

/// `redis.call`, for a runtime of procedures.
pub static EXTENSION: Extension = Extension {
    operations: &[OPERATIONS],
    scripted: &[],
    install: |_, _, _| Ok(()),
    new_state: None,
};

const OPERATIONS: &[Operation] = &[Operation::in_table("redis", "call", 1..=MANY, call)];

/// `redis.call(command, …)`: runs a command, and returns its reply as in RESP2.
fn call(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    match run(access, arguments) {
        Ok(reply) => {
            let resp3 = false;
            one(redis_reply(lua, reply, resp3)?)
        }
        Err(Error::Reply(text)) => Err(Raised::Misuse(text.into_owned())),
        Err(Error::Failure(failure)) => {
            // A collection may be half changed, so the call must fail even if it catches this.
            let failure = *failure;
            access.fault = Some(failure.clone());
            Err(failure.into())
        }
    }
}

/// Runs the command in `arguments` in the call's transaction.
fn run(access: &mut Access<'_, '_>, arguments: &[Value]) -> cirrus_redis_commands::Result<Reply> {
    // An earlier command may have left a collection half changed.
    if let Some(fault) = &access.fault {
        return Err(fault.clone().into());
    }

    let call_key = access.call_key();
    let time_limit = CallTime(access.budget);
    let mut context = Context::new(access.transaction, access.scope, access.memory_bytes)
        .with_time_limit(&time_limit);
    let words = redis_command(&context, arguments)?;
    let spec = table::find(&words)?;

    let writes = spec.kind > Kind::Read;
    if writes {
        for key in spec.keys_of(&words) {
            access.extensions.note_write(key);
        }
        if let Some(call_key) = call_key {
            context.home = key_of_user(routing_key(call_key)).into();
        }
    }
    let outcome = context.call(spec, &words);
    drop(context);

    if access.is_traced() {
        let first_key = spec.keys_of(&words).next().cloned().unwrap_or_default();
        let command = spec.name.replace('|', " ").to_ascii_uppercase();
        access.describe_step(first_key, command);
    }
    outcome
}

/// Limits a command to the processor time that its call has left.
struct CallTime<'a>(&'a CpuBudget);

impl TimeLimit for CallTime<'_> {
    /// Fails once the call's budget is used up, however much work the command has done.
    fn check(&self, _work: usize) -> Result<(), Failure> {
        if self.0.is_exhausted() {
            return Err(Failure::new(
                Reason::CallTimeout,
                "out of CPU time; do less work in each call",
            ));
        }
        Ok(())
    }
}
