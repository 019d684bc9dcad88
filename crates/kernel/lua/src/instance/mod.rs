//! What the top levels of a library and of its required libraries create, and which calls may share
//! it.
//!
//! **The law:** each call behaves as if the top levels had run just before it, in new environments.
//! Running them takes time in proportion to their size, so a runtime keeps one [`Instance`] of each
//! library for the calls that cannot tell the difference. That takes two conditions:
//! - Running the top levels again would create the same: they have used neither the time nor random
//!   numbers, and the call has the memory limit that they had.
//! - No call has changed the instance. So only those functions run in it of which
//!   [`escape_analysis`] has proved that they cannot.
//!
//! Every call to another function gets an instance of its own.
//!
//! Freezing the instance instead would break the libraries that change it, and `pcall` could hide
//! that error. Comparing it with a copy after each call would take time in proportion to its size.

mod body;
mod escape_analysis;

use cirrus_proto::limits::Limits;
use hashbrown::{HashMap, HashSet};
use mlua::{Function, Table, Value};

pub use self::escape_analysis::Source;
use self::escape_analysis::leaves_unchanged;
use crate::errors::ScriptError;
use crate::inspect::EXPORTS_MAX;
use crate::library::{LibrarySource, is_export_name};
use crate::vm::heap::uncollected_bytes_max;
use crate::vm::machine::{Defined, VirtualMachine};
use crate::vm::requirable::LoadedLibraries;

/// An instance is only kept if its top levels have allocated at most this many bytes.
const SHARED_BYTES_MAX: usize = 512 * 1024;

/// A library that is loaded into a virtual machine.
pub(crate) struct Loaded<'a> {
    pub(crate) library: &'a LibrarySource,
    pub(crate) bytecode: &'a [u8],
    /// The source's top level, as a function.
    pub(crate) main: &'a Function,
    /// The same for each of its modules.
    pub(crate) module_bytecodes: &'a [Vec<u8>],
    pub(crate) module_mains: &'a [Function],
}

impl Loaded<'_> {
    /// Runs the top levels of the library and its modules.
    fn define(
        &self,
        machine: &VirtualMachine,
        required: &LoadedLibraries,
    ) -> Result<Defined, ScriptError> {
        machine.define_pinned(self.library, self.main, self.module_mains, required)
    }
}

/// The functions and variables that one run of the top levels has created.
pub(crate) struct Instance {
    /// Those of each required library, and then those of the library itself.
    libraries: Vec<Defined>,
    /// What the top levels have allocated, including garbage, in bytes.
    bytes: usize,
    /// Whether they have used neither the time nor random numbers.
    is_repeatable: bool,
    /// The memory limit under which they have run, in bytes. With another one they might create
    /// something else, since `pcall` can catch a lack of memory.
    memory_limit_bytes: usize,
}

/// An exported function of an instance.
#[derive(Clone)]
pub(crate) struct Export {
    pub(crate) function: Function,
    /// The global variables of its library.
    pub(crate) environment: Table,
    /// The instance's size, in bytes.
    pub(crate) instance_bytes: usize,
    /// False if it is known that the library has neither `_begin` nor `_end`.
    pub(crate) may_have_hooks: bool,
}

impl Instance {
    /// Runs the top levels, as the first code of a call. Each library must come after those that
    /// it requires.
    pub(crate) fn create(
        machine: &VirtualMachine,
        loaded: &[Loaded<'_>],
        limits: &Limits,
    ) -> Result<Instance, ScriptError> {
        let (called, required) = loaded.split_last().expect("a call has a library");
        let bytes_before = machine.taken_bytes();

        let mut libraries = Vec::with_capacity(loaded.len());
        let mut earlier = LoadedLibraries::default();
        for dependency in required {
            let defined = dependency.define(machine, &earlier)?;
            earlier.insert(dependency.library, defined.exports.clone());
            libraries.push(defined);
        }
        libraries.push(called.define(machine, &earlier)?);
        let is_repeatable = !machine.context().inputs.is_used();

        // Scripts seed at the top because other servers run that only once. Here it runs for each
        // call, so that all calls with the same seed would draw the same numbers.
        machine.context().inputs.forget_seed();

        Ok(Instance {
            libraries,
            bytes: machine.taken_bytes().saturating_sub(bytes_before),
            is_repeatable,
            memory_limit_bytes: limits.call_memory_bytes,
        })
    }

    /// Returns the exported function with this name, if there is one. Fields that the table of
    /// exports only inherits through a metatable are not exports.
    pub(crate) fn export(&self, name: &str) -> mlua::Result<Option<Export>> {
        if !is_export_name(name) {
            return Ok(None);
        }

        let library = self.libraries.last().expect("an instance has a library");
        let Value::Function(function) = library.exports.raw_get::<Value>(name)? else {
            return Ok(None);
        };
        Ok(Some(Export {
            function,
            environment: library.environment.clone(),
            instance_bytes: self.bytes,
            may_have_hooks: true,
        }))
    }

    /// Returns the exported function with this name, if its calls may share this instance.
    fn shareable_export(
        &self,
        machine: &VirtualMachine,
        loaded: &[Loaded<'_>],
        name: &str,
        limits: &Limits,
    ) -> mlua::Result<Option<Export>> {
        if self.memory_limit_bytes != limits.call_memory_bytes {
            return Ok(None);
        }

        // Calls are charged for the instance with all its garbage. That would be unfair to one in
        // which the collector would have run.
        let bytes_max = SHARED_BYTES_MAX.min(uncollected_bytes_max(limits.call_memory_bytes));
        if !self.is_repeatable || self.bytes > bytes_max {
            return Ok(None);
        }
        let Some(mut export) = self.export(name)? else {
            return Ok(None);
        };

        let mut sources = Vec::with_capacity(loaded.len());
        for (loaded, defined) in loaded.iter().zip(&self.libraries) {
            sources.push(Source {
                bytecode: loaded.bytecode,
                main: loaded.main,
                environment: &defined.environment,
            });
            for (index, environment) in defined.module_environments.iter().enumerate() {
                sources.push(Source {
                    bytecode: &loaded.module_bytecodes[index],
                    main: &loaded.module_mains[index],
                    environment,
                });
            }
        }
        let mut entries = Vec::from(machine.hooks(&export.environment)?);
        export.may_have_hooks = entries.iter().any(Value::is_function);
        entries.push(Value::Function(export.function.clone()));

        // Like compiling, the analysis is not part of the call that happens to come first.
        let sandbox = machine.shared_globals()?;
        let is_proved =
            machine.without_charge(|| leaves_unchanged(machine, &sandbox, &sources, &entries))?;
        Ok(is_proved.then_some(export))
    }
}

/// Whether later requests may call `function` without running the top level of `source` again. The
/// running request must have just run that, which has allocated `allocated_bytes`.
///
/// This is for code whose environment is the sandbox itself, as that of Redis's libraries is.
pub fn may_reuse(
    machine: &VirtualMachine,
    source: Source<'_>,
    allocated_bytes: usize,
    function: &Function,
) -> mlua::Result<bool> {
    let sandbox = source.environment;
    assert!(sandbox.is_readonly(), "no code can assign a global");
    if machine.context().inputs.is_used() || allocated_bytes > SHARED_BYTES_MAX {
        return Ok(false);
    }

    let entries = [Value::Function(function.clone())];
    machine.without_charge(|| leaves_unchanged(machine, sandbox, &[source], &entries))
}

/// The instance that the calls to one library share in one virtual machine, and the functions that
/// may run in it. Each function is classified at its first call.
#[derive(Default)]
pub(crate) struct Sharing {
    instance: Option<Instance>,
    /// The functions that run in `instance`. The proof for each holds for that instance only.
    shared: HashMap<String, Export>,
    /// The functions that get a new instance for each call.
    unshared: HashSet<String>,
}

impl Sharing {
    /// Returns a function of the shared instance, if it may run there.
    pub(crate) fn export(&self, name: &str) -> Option<&Export> {
        self.shared.get(name)
    }

    /// Whether it is settled where a function runs.
    pub(crate) fn is_classified(&self, name: &str) -> bool {
        // A top level could export other names in each run, so their number needs a limit.
        let is_full = self.shared.len() + self.unshared.len() >= EXPORTS_MAX;
        self.shared.contains_key(name) || self.unshared.contains(name) || is_full
    }

    /// Decides where the later calls to a function run. `fresh` is the instance in which its first
    /// call is about to run. If there is no shared instance yet, this one may become it.
    pub(crate) fn classify(
        &mut self,
        machine: &VirtualMachine,
        loaded: &[Loaded<'_>],
        fresh: Instance,
        name: &str,
        limits: &Limits,
    ) -> mlua::Result<()> {
        let candidate = self.instance.as_ref().unwrap_or(&fresh);
        let Some(export) = candidate.shareable_export(machine, loaded, name, limits)? else {
            self.unshared.insert(name.to_owned());
            return Ok(());
        };

        self.shared.insert(name.to_owned(), export);
        self.instance.get_or_insert(fresh);
        Ok(())
    }

    /// Notes that a call to a function has run code that the analysis has never seen, as `_eval`
    /// does. If that may have happened in the shared instance, it is dropped.
    pub(crate) fn note_unknown_code(&mut self, name: &str) {
        if !self.shared.contains_key(name) {
            return;
        }

        self.instance = None;
        self.shared.clear();
        self.unshared.insert(name.to_owned());
    }
}
