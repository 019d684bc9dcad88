//! A virtual machine with Redis's globals, and the code that it has compiled.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_lua::Extension;
use cirrus_lua::extension::{Levels, Safepoints, bytecode, run_prelude};
use cirrus_lua::sandbox::{Platform, Source, VirtualMachine, may_reuse};
use cirrus_platform::cpu_clock::kernel_tick;
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::arguments::{is, shown};
use cirrus_redis_commands::{
    Context, Error, Keys, Kind, Reply, Result, SCRIPT_CPU_FACTOR, Spec, fail, names, table,
};
use hashlink::LinkedHashMap;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaString, MultiValue, Table, Value};

use crate::conversion::{redis_command, redis_reply};
use crate::result::{self, failure};
use crate::shebang;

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
/// A library could register other names in each run, so at most this many are remembered.
const CLASSIFIED_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CodeKind {
    Script,
    Library,
}

impl CodeKind {
    /// Returns what the code is called where an error names a line in it.
    fn chunk_name(self) -> &'static str {
        match self {
            CodeKind::Script => "user_script",
            CodeKind::Library => "user_function",
        }
    }

    /// Returns what is put before the source. It has no line break, so the lines keep their
    /// numbers.
    fn prologue(self) -> &'static [u8] {
        match self {
            CodeKind::Script => b"local KEYS, ARGV = ...; ",
            CodeKind::Library => b"",
        }
    }

    fn syntax_error(self, message: &str) -> Error {
        let subject = match self {
            CodeKind::Script => "script (new function)",
            CodeKind::Library => "function",
        };
        let chunk_name = self.chunk_name();
        Error::new(format!("Error compiling {subject}: {chunk_name}:{message}"))
    }
}

pub(crate) struct Machine {
    vm: VirtualMachine,
    /// What `environment.luau` returns.
    exports: Table,
    /// The cache of compiled code, the most recently used last. The key is the source, not its
    /// hash, so that a hash collision cannot substitute other code.
    compiled: LinkedHashMap<Vec<u8>, Compiled>,
}

struct Compiled {
    kind: CodeKind,
    function: Function,
    /// Empty for a script, which is not analysed.
    bytecode: Vec<u8>,
    /// The functions of a library that have been called, by their names in lower case.
    classified: HashMap<Vec<u8>, Reuse>,
}

/// Whether the calls to a library's function must run the library first.
enum Reuse {
    /// They cannot change what it has made, so they all use this function.
    Shared(Callable),
    Unshared,
}

/// A function of a library.
pub(crate) struct Registered {
    pub(crate) name: String,
    pub(crate) description: Option<String>,
    pub(crate) flags: Vec<String>,
    pub(crate) callback: Function,
}

impl Registered {
    /// Reads what `redis.register_function` in `environment.luau` has recorded.
    fn from_table(table: &Table) -> mlua::Result<Registered> {
        Ok(Registered {
            name: table.raw_get(1)?,
            callback: table.raw_get(2)?,
            flags: table.raw_get(3)?,
            description: table.raw_get(4)?,
        })
    }

    fn into_callable(self) -> Callable {
        let access = if self.flags.iter().any(|flag| flag == "no-writes") {
            Access::ReadOnly
        } else {
            Access::ReadWrite
        };
        Callable {
            function: self.callback,
            access,
        }
    }
}

/// What a script or a function declares about its writes.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    /// It is a script without a shebang, so its command decides.
    Undeclared,
    /// It has the flag `no-writes`.
    ReadOnly,
    ReadWrite,
}

/// A script or a function that is ready to run.
#[derive(Clone)]
pub(crate) struct Callable {
    pub(crate) function: Function,
    pub(crate) access: Access,
}

pub(crate) struct Invocation<'a> {
    pub(crate) function: Function,
    /// For errors.
    pub(crate) name: Bytes,
    pub(crate) keys: &'a [Bytes],
    pub(crate) arguments: &'a [Bytes],
    pub(crate) may_write: bool,
}

fn compile(source: &[u8]) -> mlua::Result<Vec<u8>> {
    let levels = Levels {
        optimization: 1,
        safepoints: Safepoints::Dense,
    };
    bytecode(source, levels)
}

/// Loads bytecode as a function whose globals are `environment`. That table must not be marked as
/// safe: Luau would then use the values that it has looked up among the procedures' globals
/// instead.
fn load(
    lua: &Lua,
    environment: Table,
    chunk_name: &str,
    bytecode: &[u8],
) -> mlua::Result<Function> {
    lua.load(bytecode)
        .set_mode(ChunkMode::Binary)
        .set_name(format!("={chunk_name}"))
        .set_environment(environment)
        .into_function()
}

/// Compiles the argument of `loadstring`.
fn load_string(lua: &Lua, environment: Table, source: &[u8]) -> mlua::Result<Function> {
    Limits::DEFAULT
        .check_source("source", source)
        .map_err(mlua::Error::runtime)?;
    load(lua, environment, "string", &compile(source)?)
}

/// Returns a table with the libraries that Redis adds to Lua's own.
fn load_libraries(lua: &Lua) -> mlua::Result<Table> {
    let sources = [
        ("bit", include_str!("bit.luau")),
        ("cjson", include_str!("cjson.luau")),
        ("cmsgpack", include_str!("cmsgpack.luau")),
        ("struct", include_str!("struct.luau")),
    ];

    let libraries = lua.create_table()?;
    for (name, source) in sources {
        let library: Table = run_prelude(lua, source, ())?;
        libraries.raw_set(name, library)?;
    }
    Ok(libraries)
}

/// Runs `environment.luau`, and returns its exports.
fn install(vm: &VirtualMachine) -> mlua::Result<Table> {
    let lua = vm.lua();
    let globals = vm.shared_globals()?;
    let libraries = load_libraries(lua)?;

    let sha1 = lua.create_function(|_, text: LuaString| Ok(names::sha1_hex(&text.as_bytes())))?;
    let log = lua.create_function(|_, text: LuaString| {
        tracing::debug!(text = shown(&text.as_bytes()), "redis.log");
        Ok(())
    })?;
    let loadstring = lua.create_function(|lua, (environment, source): (Table, LuaString)| {
        // The inner error is not raised: the script gets nil and its text.
        let loaded = load_string(lua, environment, &source.as_bytes());
        Ok(loaded.map_err(|error| error.to_string()))
    })?;

    let imports = (globals, libraries, FLAGS, sha1, log, loadstring);
    let exports: Table = run_prelude(lua, include_str!("environment.luau"), imports)?;
    lua.gc_restart();
    Ok(exports)
}

impl Machine {
    pub(crate) fn new() -> Result<Machine> {
        let bare = Extension {
            operations: &[],
            scripted: &[],
            install: |lua, globals, internal| {
                run_prelude(lua, include_str!("lua51.luau"), (globals, internal))
            },
            new_state: None,
        };
        let vm =
            VirtualMachine::new(Arc::default(), Platform::default(), &[&bare]).map_err(failure)?;
        let exports = install(&vm).map_err(failure)?;

        Ok(Machine {
            vm,
            exports,
            compiled: LinkedHashMap::new(),
        })
    }

    /// Returns the size of the heap, and of the sources and bytecode beside it.
    pub(crate) fn held_bytes(&self) -> usize {
        let bytecode_bytes: usize = self
            .compiled
            .values()
            .map(|compiled| compiled.bytecode.len())
            .sum();
        self.vm.lua().used_memory() + self.source_bytes() + bytecode_bytes
    }

    fn source_bytes(&self) -> usize {
        self.compiled.keys().map(Vec::len).sum()
    }

    /// Starts to enforce the limits for one command, and gives it its random numbers. The scripts
    /// of a transaction share one CPU time limit, so this one gets what the earlier ones have left.
    pub(crate) fn begin(&self, context: &Context<'_, '_>) -> Result<()> {
        let limits = context.transaction().limits();
        let allowed_ms = limits.call_cpu_ms * SCRIPT_CPU_FACTOR;
        let used_ms = context.script_time.as_millis() as u64;

        let remaining = Limits {
            call_cpu_ms: allowed_ms.saturating_sub(used_ms),
            ..*limits
        };
        self.vm.take_inputs_from(context.transaction());
        self.vm.begin(&remaining, None).map_err(failure)
    }

    /// Charges the command's CPU time to `context`. Fails if the command has exceeded its limit of
    /// time, whatever it has returned.
    pub(crate) fn end(&self, context: &mut Context<'_, '_>) -> Result<()> {
        let used = self.vm.budget().used();
        context.script_time += used;

        // A script that has reached its end must not be run again as a large one.
        let work = (used.as_nanos() / NANOSECONDS_PER_WORK) as usize;
        context.note_time_spent(work);
        if self.vm.budget().is_exhausted() {
            let limit_ms = context.transaction().limits().call_cpu_ms * SCRIPT_CPU_FACTOR;
            let message = format!(
                "the script was killed after {limit_ms} ms, and has changed nothing; do less work \
                 in each script"
            );
            return Err(Failure::new(Reason::CallTimeout, message).into());
        }
        Ok(())
    }

    /// Returns the main function of a source, which is only compiled if it is not in the cache.
    pub(crate) fn compile(
        &mut self,
        context: &Context<'_, '_>,
        kind: CodeKind,
        source: &[u8],
    ) -> Result<Function> {
        if let Some(compiled) = self.compiled.to_back(source)
            && compiled.kind == kind
        {
            return Ok(compiled.function.clone());
        }

        let limits = context.transaction().limits();
        limits.check_source("script", source)?;
        let text = [kind.prologue(), shebang::strip(source)].concat();
        let bytecode = match compile(&text) {
            Ok(bytecode) => bytecode,
            Err(mlua::Error::SyntaxError { message, .. }) => {
                return Err(kind.syntax_error(&message));
            }
            Err(error) => return Err(failure(error)),
        };
        let environment = self.environment()?;
        let function =
            load(self.vm.lua(), environment, kind.chunk_name(), &bytecode).map_err(failure)?;

        while self.compiled.len() >= COMPILED_MAX || self.source_bytes() > COMPILED_BYTES_MAX {
            self.compiled.pop_front();
        }
        let compiled = Compiled {
            kind,
            function: function.clone(),
            bytecode: match kind {
                CodeKind::Script => Vec::new(),
                CodeKind::Library => bytecode,
            },
            classified: HashMap::new(),
        };
        self.compiled.insert(source.to_vec(), compiled);
        Ok(function)
    }

    fn environment(&self) -> Result<Table> {
        self.exports.raw_get("environment").map_err(failure)
    }

    /// Returns a library's function, which behaves as if the library had just run. Returns `None`
    /// if it registers no function with this name.
    pub(crate) fn function(
        &mut self,
        context: &Context<'_, '_>,
        source: &[u8],
        name: &[u8],
    ) -> Result<Option<Callable>> {
        let key = name.to_ascii_lowercase();
        self.compile(context, CodeKind::Library, source)?;
        if let Some(Reuse::Shared(callable)) = self.last_compiled().classified.get(&key) {
            return Ok(Some(callable.clone()));
        }

        let bytes_before = self.vm.taken_bytes();
        let functions = self.register(context, source)?;
        let allocated_bytes = self.vm.taken_bytes().saturating_sub(bytes_before);

        let registered = functions
            .into_iter()
            .find(|function| is(name, &function.name));
        let Some(callable) = registered.map(Registered::into_callable) else {
            return Ok(None);
        };
        self.classify(key, &callable, allocated_bytes)?;
        Ok(Some(callable))
    }

    /// Returns the code that [`Self::compile`] has just returned.
    fn last_compiled(&mut self) -> &mut Compiled {
        let last = self.compiled.values_mut().next_back();
        last.expect("code has just been compiled")
    }

    /// Decides whether later calls may use a function of the library that has just run, unless that
    /// is settled.
    fn classify(
        &mut self,
        key: Vec<u8>,
        callable: &Callable,
        allocated_bytes: usize,
    ) -> Result<()> {
        let environment = self.environment()?;
        let (_, library) = self.compiled.back().expect("a library has just run");
        if library.classified.contains_key(&key) || library.classified.len() >= CLASSIFIED_MAX {
            return Ok(());
        }

        let source = Source {
            bytecode: &library.bytecode,
            main: &library.function,
            environment: &environment,
        };
        let is_shared =
            may_reuse(&self.vm, source, allocated_bytes, &callable.function).map_err(failure)?;
        let reuse = if is_shared {
            Reuse::Shared(callable.clone())
        } else {
            Reuse::Unshared
        };
        self.last_compiled().classified.insert(key, reuse);
        Ok(())
    }

    /// Runs a library, and returns its functions.
    pub(crate) fn register(
        &mut self,
        context: &Context<'_, '_>,
        source: &[u8],
    ) -> Result<Vec<Registered>> {
        let main = self.compile(context, CodeKind::Library, source)?;
        let register: Function = self.exports.raw_get("register").map_err(failure)?;
        let (problem, tables): (Option<String>, Vec<Table>) =
            register.call(main).map_err(failure)?;
        if let Some(problem) = problem {
            return fail(problem);
        }

        let mut functions = Vec::with_capacity(tables.len());
        for table in &tables {
            functions.push(Registered::from_table(table).map_err(failure)?);
        }
        Ok(functions)
    }

    /// Runs a script or a function, and converts what it returns.
    pub(crate) fn invoke(
        &self,
        context: &mut Context<'_, '_>,
        invocation: &Invocation<'_>,
    ) -> Result<Reply> {
        let lua = self.vm.lua();
        let mut runner = CommandRunner {
            context,
            may_write: invocation.may_write,
            fatal_error: None,
            checked_tick: kernel_tick(),
        };

        let outcome = lua.scope(|scope| {
            let run_command =
                scope.create_function_mut(|lua, (resp3, mut arguments): (bool, MultiValue)| {
                    runner.context.resp3 = resp3;
                    runner.call(lua, arguments.make_contiguous())
                })?;
            let name = shown(&invocation.name);
            let keys = redis_reply(lua, Reply::array(invocation.keys), false)?;
            let arguments = redis_reply(lua, Reply::array(invocation.arguments), false)?;

            let invoke: Function = self.exports.raw_get("invoke")?;
            invoke.call::<(Value, bool)>((run_command, &invocation.function, name, keys, arguments))
        });

        // The script may have caught this error, and returned as if nothing had happened.
        if let Some(error) = runner.fatal_error {
            return Err(error);
        }
        let (returned, resp3) = outcome.map_err(failure)?;
        context.resp3 = resp3;
        result::convert(context, returned, result::DEPTH_MAX)
    }
}

/// Runs the commands that one script sends with `redis.call` and `redis.pcall`.
struct CommandRunner<'r, 'a, 'b> {
    context: &'r mut Context<'a, 'b>,
    may_write: bool,
    /// A failure ends the whole script, so no further command runs after it.
    fatal_error: Option<Error>,
    /// The kernel's tick at the script's start, or when its time was last checked.
    checked_tick: u64,
}

impl CommandRunner<'_, '_, '_> {
    /// Returns to Lua whether the command has succeeded, and its reply or its error.
    fn call(&mut self, lua: &Lua, arguments: &[Value]) -> mlua::Result<(bool, Value)> {
        if let Some(error) = &self.fatal_error {
            return Err(mlua::Error::runtime(error.clone().into_text()));
        }

        let resp3 = self.context.resp3;
        match self.run(arguments) {
            Ok(reply) => Ok((true, redis_reply(lua, reply, resp3)?)),
            Err(error @ Error::Reply(_)) => Ok((false, redis_reply(lua, error.into(), resp3)?)),
            Err(error @ Error::Failure(_)) => {
                self.fatal_error = Some(error.clone());
                Err(mlua::Error::runtime(error.into_text()))
            }
        }
    }

    /// Commands only read the clock after much work of their own. A script that computes between
    /// a few small ones would therefore be killed before it is found to be large.
    fn check_time(&mut self) -> Result<()> {
        let tick = kernel_tick();
        if tick == self.checked_tick {
            return Ok(());
        }
        self.checked_tick = tick;
        self.context.check_time_now()
    }

    fn run(&mut self, arguments: &[Value]) -> Result<Reply> {
        self.check_time()?;

        let words = redis_command(self.context, arguments)?;
        let spec = table::find(&words).map_err(|error| reword_lookup_error(&words[0], error))?;

        if spec.kind > Kind::Read && spec.is_callable() && !self.may_write {
            return fail("Write commands are not allowed from read-only scripts.");
        }
        if spec.keys == Keys::Streams && has_block_option(spec, &words) {
            return fail(format!(
                "{} command is not allowed with BLOCK option from scripts",
                shown(&words[0])
            ));
        }
        self.context.call(spec, &words)
    }
}

/// Converts the error of a failed command lookup to the message that a script gets for it.
fn reword_lookup_error(name: &[u8], error: Error) -> Error {
    if is(name, "client") || is(name, "cluster") || is(name, "config") {
        Error::new("This Redis command is not allowed from script")
    } else if error.into_text().starts_with("ERR unknown") {
        Error::new("Unknown Redis command called from script")
    } else {
        Error::new("Wrong number of args calling Redis command from script")
    }
}

/// Whether an XREAD or an XREADGROUP asks to block.
fn has_block_option(spec: &Spec, words: &[Bytes]) -> bool {
    // In `XREADGROUP GROUP group consumer`, the two names could be anything.
    let first_option = if spec.name == "xread" { 1 } else { 4 };
    words
        .iter()
        .skip(first_option)
        .take_while(|word| !is(word, "streams"))
        .any(|word| is(word, "block"))
}
