//! Finds the code that a command names, and runs it.

use bytes::Bytes;
use cirrus_proto::v1::RedisScript;
use cirrus_redis_commands::arguments::integer;
use cirrus_redis_commands::names::sha1_hex;
use cirrus_redis_commands::{
    Context, Error, Kind, Reply, Result, ScriptOwner, Scripts, Spec, fail,
};

use crate::functions;
use crate::machine::{Code, FLAGS, Invocation, Machine, shebang};
use crate::machine_cache::MachineCache;

/// Runs one shard's scripts. It has no virtual machine until the first one arrives.
#[derive(Default)]
pub struct Interpreter {
    machines: MachineCache,
}

impl Scripts for Interpreter {
    fn run(
        &mut self,
        cx: &mut Context<'_, '_>,
        owner: ScriptOwner,
        spec: &Spec,
        words: &[Bytes],
        sources: &[RedisScript],
    ) -> Result<Reply> {
        let mut machine = self.machines.take(&owner).map_or_else(Machine::new, Ok)?;
        machine.begin(cx)?;
        let outcome = cirrus_guarded_stack::run(|| match spec.name {
            "script|load" => load(&mut machine, cx, &words[2]).map(|_| sha1_hex(&words[2]).into()),
            "function|load" => functions::load(&mut machine, cx, &words[2..]),
            "function|list" => functions::list(&mut machine, cx, &words[2..]),
            "function|delete" => functions::delete(cx, &words[2]),
            "function|flush" => functions::flush(cx, &words[2..]),
            _ => invoke(&mut machine, cx, spec, words, sources),
        });
        let ended = machine.end(cx);
        self.machines.put(owner, machine);
        ended.and(outcome)
    }
}

/// Also returns whether the script declares that it writes; `None` if it declares nothing.
fn load(
    machine: &mut Machine,
    cx: &Context<'_, '_>,
    source: &[u8],
) -> Result<(mlua::Function, Option<bool>)> {
    let mut writes = None;
    if let Some((engine, options)) = shebang(source) {
        if engine != "lua" {
            return fail(format!("Unexpected engine in script shebang: #!{engine}"));
        }
        for option in &options {
            let Some(flags) = option.strip_prefix("flags=") else {
                return fail(format!("Unknown lua shebang option: {option}"));
            };
            if let Some(flag) = flags
                .split_terminator(',')
                .find(|flag| !FLAGS.contains(flag))
            {
                return fail(format!("Unexpected flag in script shebang: {flag}"));
            }
        }
        writes = Some(!options.iter().any(|option| option.contains("no-writes")));
    }
    Ok((machine.compile(cx, Code::Script, source)?, writes))
}

fn invoke(
    machine: &mut Machine,
    cx: &mut Context<'_, '_>,
    spec: &Spec,
    words: &[Bytes],
    sources: &[RedisScript],
) -> Result<Reply> {
    let key_count = usize::try_from(integer(&words[2])?)
        .or_else(|_| fail("Number of keys can't be negative"))?;
    let (keys, arguments) = words[3..]
        .split_at_checked(key_count)
        .ok_or_else(|| Error::new("Number of keys can't be greater than number of args"))?;
    let ((function, writes), name) = match spec.name {
        "eval" | "eval_ro" => (load(machine, cx, &words[1])?, sha1_hex(&words[1]).into()),
        "fcall" | "fcall_ro" => (functions::find(machine, cx, &words[1])?, words[1].clone()),
        _ => match sources
            .iter()
            .find(|script| script.sha1.eq_ignore_ascii_case(&words[1]))
        {
            Some(script) => (load(machine, cx, &script.source)?, script.sha1.clone()),
            None => {
                return Err(Error::Reply(
                    "NOSCRIPT No matching script. Please use EVAL.".into(),
                ));
            }
        },
    };
    if spec.kind == Kind::Read && writes == Some(true) {
        return fail("Can not execute a script with write flag using *_ro command.");
    }
    machine.invoke(
        cx,
        &Invocation {
            function,
            name,
            keys,
            arguments,
            may_write: writes.unwrap_or(spec.kind != Kind::Read),
        },
    )
}
