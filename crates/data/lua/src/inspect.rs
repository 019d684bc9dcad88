//! Checks an upload, and finds what it exports and requires.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ProcedureDeclaration;
use cirrus_proto::{Failure, Reason};
use mlua::{Table, Value};

use crate::api::extension::Extension;
use crate::declarations::declarations;
use crate::errors::{LuaErrorKind, ScriptError, classify, library_invalid};
use crate::library::{
    LibrarySource, Requirement, check_library_name, compile, is_export_name, parse_requirement,
};
use crate::platform::Platform;
use crate::vm::machine::{Require, VirtualMachine};
use crate::vm::modules::Modules;

/// Maximum number of libraries that one library may require, directly or indirectly.
const REQUIRED_MAX: usize = 16;

/// Maximum number of functions that a library may export.
pub(crate) const EXPORTS_MAX: usize = 1024;

/// The results of inspecting a source.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inspected {
    /// The names of the exported functions, sorted.
    pub functions: Vec<String>,
    /// The required libraries, in the order in which the source requires them.
    pub requires: Vec<Requirement>,
    /// The declarations in the source's comments, sorted by name.
    pub declarations: Vec<ProcedureDeclaration>,
}

impl Inspected {
    /// Returns the names of the functions that can be called, sorted. In a library with
    /// declarations, these are only the declared ones, so that a forgotten `local` exposes nothing.
    pub fn procedures(&self) -> Vec<String> {
        if self.declarations.is_empty() {
            return self.functions.clone();
        }
        let declared = self.declarations.iter();
        declared
            .map(|declaration| declaration.name.clone())
            .collect()
    }
}

/// Finds a library by its name and, if the source specifies one, its version. Returns all libraries
/// that it requires, without duplicates, followed by the library itself.
pub type Resolve<'a> = dyn Fn(&str, Option<u64>) -> Result<Vec<LibrarySource>, Failure> + 'a;

/// Compiles a source, runs it in a sandbox with a call's limits and no access to keys, and lists
/// the functions that it exports and the libraries that it requires.
///
/// A library exports the functions in the table that it returns or, if it returns nothing, the
/// global functions that it defines. Functions whose names begin with `_` or are not identifiers
/// are not exported.
///
/// Each library that the source requires while it loads is looked up with `resolve`, once for each
/// different argument. A source that keeps requiring more libraries eventually exceeds the maximum
/// number of libraries or runs out of time.
///
/// Fails with [`Reason::InvalidField`] for an invalid name, [`Reason::LibraryTooLarge`] for a
/// source that is too large, and [`Reason::LibraryInvalid`] for everything else. If the line of the
/// mistake is known, the `line` metadata contains its number.
pub fn inspect(
    name: &str,
    source: &[u8],
    limits: &Limits,
    extensions: &[&Extension],
    resolve: &Resolve<'_>,
) -> Result<Inspected, Failure> {
    check_library_name(name)?;
    limits.check_source("source", source)?;
    cirrus_guarded_stack::run(|| inspect_source(name, source, limits, extensions, resolve))
}

/// The part of [`inspect`] that runs users' code, and therefore needs the large stack.
fn inspect_source(
    name: &str,
    source: &[u8],
    limits: &Limits,
    extensions: &[&Extension],
    resolve: &Resolve<'_>,
) -> Result<Inspected, Failure> {
    let bytecode = compile(name, source)?;
    let machine = VirtualMachine::new(Arc::default(), Platform::default(), extensions)
        .map_err(Failure::internal)?;
    machine
        .begin(limits, None)
        .map_err(|error| lua_failure(name, &error))?;

    let Loaded { exports, requires } = load(&machine, name, &bytecode, limits, resolve)?;
    if exports.is_empty() {
        let message = format!(
            "{name} exports nothing: return a table of functions, or define global functions \
             whose names do not begin with _"
        );
        return Err(library_invalid(name, message, None));
    }

    let declarations = declarations(name, source, &exports)?;
    Ok(Inspected {
        functions: exports,
        requires,
        declarations,
    })
}

/// What running a library's top level has revealed.
struct Loaded {
    exports: Vec<String>,
    requires: Vec<Requirement>,
}

/// Runs a library's top level to find its exports and requirements. Whenever it requires a library
/// that is not loaded yet, chooses that library's version (pins it), loads it, and runs the top
/// level again.
fn load(
    machine: &VirtualMachine,
    name: &str,
    bytecode: &[u8],
    limits: &Limits,
    resolve: &Resolve<'_>,
) -> Result<Loaded, Failure> {
    let to_failure = |error: mlua::Error| lua_failure(name, &error);
    let mut modules = Modules::default();
    let mut requires: Vec<Requirement> = Vec::new();

    loop {
        let require = machine.require(&requires, &modules).map_err(to_failure)?;
        let outcome = load_once(machine, name, bytecode, &require);

        // A timeout and a missing library take precedence over the outcome, since the source may
        // have caught their errors.
        if machine.budget().is_exhausted() {
            let limit = Duration::from_millis(limits.call_cpu_ms);
            let message = format!("{name} did not finish loading within {limit:?}");
            return Err(library_invalid(name, message, None));
        }
        if let Some(written) = require.missing().map_err(to_failure)? {
            let requirement = pin(name, &written, machine, &mut modules, resolve)?;
            requires.push(requirement);
            continue;
        }

        let exports = outcome.map_err(|error| script_failure(name, error))?;
        return Ok(Loaded { exports, requires });
    }
}

/// Runs a library's top level, and returns the names of the functions that it exports.
fn load_once(
    machine: &VirtualMachine,
    name: &str,
    bytecode: &[u8],
    require: &Require,
) -> Result<Vec<String>, ScriptError> {
    let main = machine.load(name, bytecode)?;
    let defined = machine.define(name, &main, Some(require))?;
    functions_of(&defined.exports, name, machine)
}

/// Finds the library that `name` requires as `written`, and loads it into `modules`, together with
/// its own requirements. Returns the version that was found.
fn pin(
    name: &str,
    written: &str,
    machine: &VirtualMachine,
    modules: &mut Modules,
    resolve: &Resolve<'_>,
) -> Result<Requirement, Failure> {
    let blame_requirement = |failure: Failure| {
        let message = format!("{name} requires {written:?}: {}", failure.message);
        library_invalid(name, message, None).with("required", written)
    };

    let (required, wanted_version) = parse_requirement(written).map_err(blame_requirement)?;
    let libraries = match resolve(required, wanted_version) {
        Ok(libraries) => libraries,
        // A fault of the node does not make the source invalid.
        Err(failure) if failure.reason == Reason::Internal => return Err(failure),
        Err(failure) => return Err(blame_requirement(failure)),
    };

    for library in &libraries {
        if modules.get(&library.name, library.version).is_some() {
            continue;
        }
        if modules.len() >= REQUIRED_MAX {
            let message = format!(
                "{name} requires more than {REQUIRED_MAX} libraries, those that they require \
                 included"
            );
            return Err(library_invalid(name, message, None).with("limit", REQUIRED_MAX));
        }

        let bytecode = compile(&library.name, &library.source)?;
        let exports = load_required(machine, library, &bytecode, modules)
            .map_err(|error| blame_requirement(script_failure(&library.name, error)))?;
        modules.insert(library, exports);
    }

    // The required library itself comes last.
    let version = libraries.last().map_or(0, |library| library.version);
    Ok(Requirement {
        written: written.to_owned(),
        name: required.to_owned(),
        version,
    })
}

/// Runs the top level of a library whose own requirements are in `modules`. Returns its exports.
fn load_required(
    machine: &VirtualMachine,
    library: &LibrarySource,
    bytecode: &[u8],
    modules: &Modules,
) -> Result<Table, ScriptError> {
    let main = machine.load(&library.name, bytecode)?;
    let defined = machine.define_pinned(library, &main, modules)?;
    Ok(defined.exports)
}

/// Returns the failure for a library that raised an error while it loaded.
fn lua_failure(name: &str, error: &mlua::Error) -> Failure {
    match classify(error, name) {
        LuaErrorKind::OutOfMemory => {
            let message = format!("{name} uses up a call's memory as it loads");
            library_invalid(name, message, None)
        }
        LuaErrorKind::Raised { message, line } => library_invalid(name, message, line),
    }
}

fn script_failure(name: &str, error: ScriptError) -> Failure {
    match error {
        ScriptError::Lua(error) => lua_failure(name, &error),
        ScriptError::Failure(failure) => failure,
    }
}

/// Returns the sorted names of the functions that a library exports in this table.
fn functions_of(
    exports: &Table,
    library: &str,
    machine: &VirtualMachine,
) -> Result<Vec<String>, ScriptError> {
    let mut names = Vec::new();
    for pair in exports.pairs::<Value, Value>() {
        let (Value::String(name), Value::Function(_)) = pair? else {
            // The table may have any number of other fields. The caller reports the timeout.
            if machine.budget().is_exhausted() {
                break;
            }
            continue;
        };

        let Ok(name) = name.to_str() else { continue };
        if is_export_name(&name) {
            names.push(name.to_owned());
        }
        if names.len() > EXPORTS_MAX {
            let message = format!("{library} exports more than {EXPORTS_MAX} functions");
            return Err(library_invalid(library, message, None).into());
        }
    }

    names.sort_unstable();
    Ok(names)
}
