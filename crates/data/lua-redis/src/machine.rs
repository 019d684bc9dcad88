//! A virtual machine with Redis's globals, and the code that it has compiled.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_lua::Extension;
use cirrus_lua::extension::{ExtensionState, Levels, Safepoints, bytecode, run_prelude};
use cirrus_lua::sandbox::{Platform, VirtualMachine, redis_command, redis_reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::{is, shown};
use cirrus_redis_commands::{
    Context, Error, Kind, Reply, Result, SCRIPT_CPU_FACTOR, fail, names, table,
};
use hashlink::LinkedHashMap;
use mlua::chunk::ChunkMode;
use mlua::{Function, LuaString, MultiValue, Table, Value};

use crate::result::{self, failure};

/// What a script or a function can declare. Only the first has an effect here.
pub(crate) const FLAGS: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];
/// This much of a script's time counts as one byte of work, so that a request with slow scripts
/// takes no further ones.
const NANOSECONDS_PER_WORK: u128 = 16;
const COMPILED_MAX: usize = 256;
const COMPILED_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Code {
    Script,
    Library,
}

pub(crate) struct Machine {
    vm: VirtualMachine,
    /// What `environment.luau` returns.
    exports: Table,
    /// By source, so that nobody can put code under another's hash.
    compiled: LinkedHashMap<Vec<u8>, (Code, Function)>,
}

/// A function of a library.
pub(crate) struct Registered {
    pub(crate) name: String,
    pub(crate) description: Option<String>,
    pub(crate) flags: Vec<String>,
    pub(crate) callback: Function,
}

pub(crate) struct Invocation<'a> {
    pub(crate) function: Function,
    /// For errors.
    pub(crate) name: Bytes,
    pub(crate) keys: &'a [Bytes],
    pub(crate) arguments: &'a [Bytes],
    pub(crate) may_write: bool,
}

struct Stateless;

impl ExtensionState for Stateless {
    fn note_write(&mut self, _: &[u8]) {}
    fn settle(&mut self, _: bool) {}
    fn end_call(&mut self) {}
}

fn shebang_line(source: &[u8]) -> &[u8] {
    source
        .split(|byte| *byte == b'\n')
        .next()
        .filter(|line| line.starts_with(b"#!"))
        .unwrap_or_default()
}

/// Returns the engine and the options in a first line such as `#!lua name=x`.
pub(crate) fn shebang(source: &[u8]) -> Option<(String, Vec<String>)> {
    let line = String::from_utf8_lossy(shebang_line(source.starts_with(b"#!").then_some(source)?));
    let (engine, options) = line[2..]
        .trim_end()
        .split_once(' ')
        .unwrap_or((line[2..].trim_end(), ""));
    Some((
        engine.to_owned(),
        options.split_whitespace().map(str::to_owned).collect(),
    ))
}

/// The environment must not be marked as safe: Luau would then use the names that it has found
/// among the procedures' globals.
fn load(lua: &mlua::Lua, environment: Table, chunk: &str, source: &[u8]) -> mlua::Result<Function> {
    let levels = Levels {
        optimization: 1,
        safepoints: Safepoints::Dense,
    };
    let loaded = lua
        .load(bytecode(source, levels)?)
        .set_mode(ChunkMode::Binary);
    loaded
        .set_name(format!("={chunk}"))
        .set_environment(environment)
        .into_function()
}

fn install(vm: &VirtualMachine) -> mlua::Result<Table> {
    let lua = vm.lua();
    let globals = vm.shared_globals()?;
    let libraries = lua.create_table()?;
    let sources = [
        ("bit", include_str!("bit.luau")),
        ("cjson", include_str!("cjson.luau")),
        ("cmsgpack", include_str!("cmsgpack.luau")),
        ("struct", include_str!("struct.luau")),
    ];
    for (name, source) in sources {
        libraries.raw_set(name, run_prelude::<Table>(lua, source, ())?)?;
    }
    let sha1 = lua.create_function(|_, text: LuaString| Ok(names::sha1_hex(&text.as_bytes())))?;
    let log = lua.create_function(|_, text: LuaString| {
        tracing::debug!(text = shown(&text.as_bytes()), "redis.log");
        Ok(())
    })?;
    let compile = lua.create_function(|lua, (environment, source): (Table, LuaString)| {
        let checked = Limits::DEFAULT
            .check_source("source", &source.as_bytes())
            .map_err(mlua::Error::runtime);
        Ok(checked
            .and_then(|()| load(lua, environment, "string", &source.as_bytes()))
            .map_err(|error| error.to_string()))
    })?;
    let exports: Table = run_prelude(
        lua,
        include_str!("environment.luau"),
        (globals, libraries, FLAGS, sha1, log, compile),
    )?;
    lua.gc_restart();
    Ok(exports)
}

impl Machine {
    pub(crate) fn new() -> Result<Machine> {
        let bare = Extension {
            operations: &[],
            scripted: &[],
            install: |lua, _, _| run_prelude(lua, include_str!("lua51.luau"), ()),
            new_state: || Box::new(Stateless),
        };
        let vm =
            VirtualMachine::new(Arc::default(), Platform::default(), &bare).map_err(failure)?;
        Ok(Machine {
            exports: install(&vm).map_err(failure)?,
            vm,
            compiled: LinkedHashMap::new(),
        })
    }

    /// Returns the size of the heap, and of the sources beside it.
    pub(crate) fn held_bytes(&self) -> usize {
        self.vm.lua().used_memory() + self.compiled.keys().map(Vec::len).sum::<usize>()
    }

    /// Starts the limits of one command. A transaction's scripts share their time.
    pub(crate) fn begin(&self, cx: &Context<'_, '_>) -> Result<()> {
        let limits = cx.transaction().limits();
        let call_cpu_ms = (limits.call_cpu_ms * SCRIPT_CPU_FACTOR)
            .saturating_sub(cx.script_time.as_millis() as u64);
        self.vm
            .begin(
                &Limits {
                    call_cpu_ms,
                    ..*limits
                },
                None,
            )
            .map_err(failure)
    }

    /// Fails if the command has run out of time, whatever it has returned.
    pub(crate) fn end(&self, cx: &mut Context<'_, '_>) -> Result<()> {
        let used = self.vm.budget().used();
        cx.script_time += used;
        let spent = cx.spend((used.as_nanos() / NANOSECONDS_PER_WORK) as usize);
        if self.vm.budget().is_exhausted() {
            let limit_ms = cx.transaction().limits().call_cpu_ms * SCRIPT_CPU_FACTOR;
            return Err(Failure::new(
                Reason::CallTimeout,
                format!("the script was killed after {limit_ms} ms, and has changed nothing"),
            )
            .into());
        }
        spent
    }

    pub(crate) fn compile(
        &mut self,
        cx: &Context<'_, '_>,
        code: Code,
        source: &[u8],
    ) -> Result<Function> {
        if let Some((_, function)) = self
            .compiled
            .to_back(source)
            .filter(|(known, _)| *known == code)
        {
            return Ok(function.clone());
        }
        cx.transaction().limits().check_source("script", source)?;
        let (chunk, what, head) = match code {
            Code::Script => (
                "user_script",
                "script (new function)",
                "local KEYS, ARGV = ...; ",
            ),
            Code::Library => ("user_function", "function", ""),
        };
        let text = [head.as_bytes(), &source[shebang_line(source).len()..]].concat();
        let function = match load(
            self.vm.lua(),
            self.exports.raw_get("environment").map_err(failure)?,
            chunk,
            &text,
        ) {
            Err(mlua::Error::SyntaxError { message, .. }) => {
                return fail(format!("Error compiling {what}: {chunk}:{message}"));
            }
            loaded => loaded.map_err(failure)?,
        };
        while self.compiled.len() >= COMPILED_MAX
            || self.compiled.keys().map(Vec::len).sum::<usize>() > COMPILED_BYTES_MAX
        {
            self.compiled.pop_front();
        }
        self.compiled
            .insert(source.to_vec(), (code, function.clone()));
        Ok(function)
    }

    /// Runs a library, and returns its functions.
    pub(crate) fn register(
        &mut self,
        cx: &Context<'_, '_>,
        source: &[u8],
    ) -> Result<Vec<Registered>> {
        let main = self.compile(cx, Code::Library, source)?;
        let outcome = self
            .exports
            .raw_get::<Function>("register")
            .and_then(|register| register.call(main));
        let (problem, functions): (Option<String>, Vec<Table>) = outcome.map_err(failure)?;
        problem.map_or(Ok(()), fail)?;
        let read = |one: &Table| {
            Ok(Registered {
                name: one.raw_get(1)?,
                callback: one.raw_get(2)?,
                flags: one.raw_get(3)?,
                description: one.raw_get(4)?,
            })
        };
        functions
            .iter()
            .map(read)
            .collect::<mlua::Result<_>>()
            .map_err(failure)
    }

    pub(crate) fn invoke(
        &self,
        cx: &mut Context<'_, '_>,
        invocation: &Invocation<'_>,
    ) -> Result<Reply> {
        let lua = self.vm.lua();
        let mut fault = None;
        let outcome = lua.scope(|scope| {
            let call =
                scope.create_function_mut(|lua, (resp3, mut arguments): (bool, MultiValue)| {
                    cx.resp3 = resp3;
                    match fault.clone().map_or_else(
                        || call(cx, arguments.make_contiguous(), invocation.may_write),
                        Err,
                    ) {
                        Err(error @ Error::Failure(_)) => Err(mlua::Error::runtime(
                            fault.insert(error).clone().into_text(),
                        )),
                        outcome => Ok((
                            outcome.is_ok(),
                            redis_reply(lua, outcome.unwrap_or_else(Reply::from), resp3)?,
                        )),
                    }
                })?;
            let list = |words: &[Bytes]| redis_reply(lua, Reply::array(words), false);
            let given = (
                call,
                &invocation.function,
                shown(&invocation.name),
                list(invocation.keys)?,
                list(invocation.arguments)?,
            );
            self.exports
                .raw_get::<Function>("invoke")?
                .call::<(Value, bool)>(given)
        });
        let returned;
        (returned, cx.resp3) = fault.map_or_else(|| outcome.map_err(failure), Err)?;
        result::convert(cx, returned, result::DEPTH_MAX)
    }
}

fn call(cx: &mut Context<'_, '_>, arguments: &[Value], may_write: bool) -> Result<Reply> {
    let words = redis_command(cx, arguments)?;
    let spec = table::find(&words).or_else(|error| match error.into_text() {
        _ if ["client", "cluster", "config"]
            .iter()
            .any(|name| is(&words[0], name)) =>
        {
            fail("This Redis command is not allowed from script")
        }
        text if text.starts_with("ERR unknown") => fail("Unknown Redis command called from script"),
        _ => fail("Wrong number of args calling Redis command from script"),
    })?;
    if spec.kind > Kind::Read && spec.is_callable() && !may_write {
        return fail("Write commands are not allowed from read-only scripts.");
    }
    let mut options = words
        .iter()
        .skip(if spec.name == "xread" { 1 } else { 4 })
        .take_while(|word| !is(word, "streams"));
    if spec.keys == cirrus_redis_commands::Keys::Streams && options.any(|word| is(word, "block")) {
        return fail(format!(
            "{} command is not allowed with BLOCK option from scripts",
            shown(&words[0])
        ));
    }
    cx.call(spec, &words)
}
