//! Finds the code that a command names, and runs it.

use bytes::Bytes;
use cirrus_proto::Reason;
use cirrus_proto::v1::RedisScript;
use cirrus_redis_commands::arguments::integer;
use cirrus_redis_commands::names::sha1_hex;
use cirrus_redis_commands::{
    Context, Error, Kind, Reply, Result, ScriptOwner, Scripts, Spec, fail,
};

use crate::functions;
use crate::machine::{Access, Callable, CodeKind, FLAGS, Invocation, Machine};
use crate::machine_cache::MachineCache;
use crate::result::heap_full;
use crate::shebang::Shebang;

/// Runs one shard's scripts. It has no virtual machine until the first one arrives.
#[derive(Default)]
pub struct Interpreter {
    machines: MachineCache,
}

impl Scripts for Interpreter {
    fn run(
        &mut self,
        context: &mut Context<'_, '_>,
        owner: ScriptOwner,
        spec: &Spec,
        words: &[Bytes],
        sources: &[RedisScript],
    ) -> Result<Reply> {
        let mut machine = match self.machines.take(&owner) {
            Some(machine) => machine,
            None => Machine::new()?,
        };

        machine.begin(context)?;
        let outcome = cirrus_guarded_stack::run(|| match spec.name {
            "script|load" => script_load(&mut machine, context, &words[2]),
            "function|load" => functions::load(&mut machine, context, &words[2..]),
            "function|list" => functions::list(&mut machine, context, &words[2..]),
            "function|delete" => functions::delete(context, &words[2]),
            "function|flush" => functions::flush(context, &words[2..]),
            // EVAL, EVALSHA and FCALL, and their read-only forms.
            _ => invoke(&mut machine, context, spec, words, sources),
        });
        let ended = machine.end(context);
        self.machines.put(owner, machine);

        // An exceeded limit counts, whatever the command has returned.
        ended?;
        match outcome {
            Err(Error::Failure(failure)) if failure.reason == Reason::CallMemory => {
                Err(heap_full(context.transaction().limits().call_memory_bytes))
            }
            outcome => outcome,
        }
    }
}

/// `SCRIPT LOAD source`. It only checks the source, which the connection's node keeps.
fn script_load(
    machine: &mut Machine,
    context: &mut Context<'_, '_>,
    source: &Bytes,
) -> Result<Reply> {
    compile_script(machine, context, source)?;
    Ok(Reply::Bulk(register(context, source)))
}

/// Makes a source that has compiled known to EVALSHA, and returns its hash.
fn register(context: &mut Context<'_, '_>, source: &Bytes) -> Bytes {
    let sha1 = Bytes::from(sha1_hex(source));
    context.note_compiled(RedisScript {
        sha1: sha1.clone(),
        source: source.clone(),
    });
    sha1
}

fn compile_script(
    machine: &mut Machine,
    context: &Context<'_, '_>,
    source: &[u8],
) -> Result<Callable> {
    let access = declared_access(source)?;
    let function = machine.compile(context, CodeKind::Script, source)?;
    Ok(Callable { function, access })
}

/// Returns whether a script declares that it may write. Fails if its shebang, such as `#!lua
/// flags=no-writes,allow-stale`, is invalid.
fn declared_access(source: &[u8]) -> Result<Access> {
    let Some(Shebang { engine, options }) = Shebang::parse(source) else {
        return Ok(Access::Undeclared);
    };
    if engine != "lua" {
        return fail(format!("Unexpected engine in script shebang: #!{engine}"));
    }

    let mut access = Access::ReadWrite;
    for option in &options {
        let Some(flags) = option.strip_prefix("flags=") else {
            return fail(format!("Unknown lua shebang option: {option}"));
        };
        for flag in flags.split_terminator(',') {
            if !FLAGS.contains(&flag) {
                return fail(format!("Unexpected flag in script shebang: {flag}"));
            }
            if flag == "no-writes" {
                access = Access::ReadOnly;
            }
        }
    }
    Ok(access)
}

/// `EVAL | EVALSHA | FCALL code numkeys [key ...] [argument ...]`, and their forms with `_RO`.
fn invoke(
    machine: &mut Machine,
    context: &mut Context<'_, '_>,
    spec: &Spec,
    words: &[Bytes],
    sources: &[RedisScript],
) -> Result<Reply> {
    let code = &words[1];
    let Ok(key_count) = usize::try_from(integer(&words[2])?) else {
        return fail("Number of keys can't be negative");
    };
    let Some((keys, arguments)) = words[3..].split_at_checked(key_count) else {
        return fail("Number of keys can't be greater than number of args");
    };

    let (callable, name) = match spec.name {
        "eval" | "eval_ro" => {
            let callable = compile_script(machine, context, code)?;
            (callable, register(context, code))
        }
        "fcall" | "fcall_ro" => (functions::find(machine, context, code)?, code.clone()),
        _ => {
            // EVALSHA and EVALSHA_RO name the script by its hash.
            let script = find_script(context, sources, code)?;
            (
                compile_script(machine, context, &script.source)?,
                script.sha1,
            )
        }
    };

    let is_read_only_command = spec.kind == Kind::Read;
    let may_write = match callable.access {
        Access::Undeclared => !is_read_only_command,
        Access::ReadOnly => false,
        Access::ReadWrite if is_read_only_command => {
            return fail("Can not execute a script with write flag using *_ro command.");
        }
        Access::ReadWrite => true,
    };

    let invocation = Invocation {
        function: callable.function,
        name,
        keys,
        arguments,
        may_write,
    };
    machine.invoke(context, &invocation)
}

fn find_script(
    context: &Context<'_, '_>,
    sources: &[RedisScript],
    sha1: &[u8],
) -> Result<RedisScript> {
    context
        .find_script(sources, sha1)
        .ok_or_else(|| Error::Reply("NOSCRIPT No matching script. Please use EVAL.".into()))
}
