//! Checks an upload, and finds what it exports and requires.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{LibraryRequirement, LuaModule, ProcedureDeclaration};
use cirrus_proto::{Failure, Reason};
use mlua::{Function, Table, Value};

use crate::api::extension::Extension;
use crate::declarations::{check_ordinary_comments, declarations, first_declaration_line};
use crate::errors::{LuaErrorKind, ScriptError, classify, library_invalid};
use crate::library::{LibrarySource, check_library_name, compile, is_export_name};
use crate::modules::{FindFile, Required, file_not_found};
use crate::platform::Platform;
use crate::vm::machine::{Require, VirtualMachine};
use crate::vm::requirable::{LoadedLibraries, Requirable};

/// Maximum number of libraries that one library may require, directly or indirectly.
const REQUIRED_MAX: usize = 16;

/// Maximum number of modules that one library may reach, and the maximum size of their sources.
const MODULES_MAX: usize = 64;
const MODULE_BYTES_MAX: usize = 512 * 1024;

/// Maximum number of functions that a library may export.
pub(crate) const EXPORTS_MAX: usize = 1024;

/// The fields of a module are only listed if their number and their size are within these limits.
const LISTED_FIELDS_MAX: usize = 1024;
const LISTED_FIELD_BYTES_MAX: usize = 256 * 1024;

/// The names of the fields in a module's table, each with its value if that is a string.
pub type ModuleFields = BTreeMap<String, Option<String>>;

/// The results of inspecting a source.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inspected {
    /// The names of the exported functions, sorted.
    pub functions: Vec<String>,
    /// The required libraries, in the order in which the source requires them.
    pub requires: Vec<LibraryRequirement>,
    /// The modules that it reaches, each after those that it requires.
    pub modules: Vec<LuaModule>,
    /// The functions that these modules export, each as "path.function".
    pub module_functions: Vec<String>,
    /// By path, what these modules hold once the library has loaded. Very large ones are left out.
    pub module_fields: BTreeMap<String, ModuleFields>,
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
    let no_files = |path: &str| Err(file_not_found(path));
    inspect_in_project(name, source, limits, extensions, resolve, &no_files)
}

/// Like [`inspect`], for a source that may require the other files of its project.
pub fn inspect_in_project(
    name: &str,
    source: &[u8],
    limits: &Limits,
    extensions: &[&Extension],
    resolve: &Resolve<'_>,
    find_file: &FindFile<'_>,
) -> Result<Inspected, Failure> {
    let inspected = inspect_stored(name, source, limits, extensions, resolve, find_file)?;
    check_ordinary_comments(name, source)?;
    Ok(inspected)
}

/// Like [`inspect_in_project`], for a source that some release has accepted. The first releases
/// allowed any tag in an ordinary comment.
pub fn inspect_stored(
    name: &str,
    source: &[u8],
    limits: &Limits,
    extensions: &[&Extension],
    resolve: &Resolve<'_>,
    find_file: &FindFile<'_>,
) -> Result<Inspected, Failure> {
    check_library_name(name)?;
    limits.check_source("source", source)?;

    // Users' code needs the large stack.
    cirrus_guarded_stack::run(|| {
        let bytecode = compile(name, source)?;
        let machine = VirtualMachine::new(Arc::default(), Platform::default(), extensions)
            .map_err(Failure::internal)?;
        let requirable = Requirable::with_capacity(machine.lua(), 0).map_err(Failure::internal)?;
        let loader = Loader {
            name,
            machine: &machine,
            limits,
            resolve,
            find_file,
            libraries: LoadedLibraries::default(),
            requirable,
            unfinished: Vec::new(),
            module_bytes: 0,
            found: Inspected::default(),
        };
        loader.inspect(source, &bytecode)
    })
}

/// Runs the top levels of one library, and of all that it requires.
struct Loader<'a> {
    name: &'a str,
    machine: &'a VirtualMachine,
    limits: &'a Limits,
    resolve: &'a Resolve<'a>,
    find_file: &'a FindFile<'a>,
    libraries: LoadedLibraries,
    requirable: Requirable,
    /// The paths of the modules that are being loaded. Each is required by the one before it.
    unfinished: Vec<String>,
    /// The size of the modules so far, including the unfinished ones.
    module_bytes: usize,
    found: Inspected,
}

/// What a file's top level has returned.
struct Exports {
    table: Table,
    /// Sorted.
    functions: Vec<String>,
}

impl Loader<'_> {
    fn inspect(mut self, source: &[u8], bytecode: &[u8]) -> Result<Inspected, Failure> {
        let name = self.name;
        self.machine
            .begin(self.limits, None)
            .map_err(|error| lua_failure(name, &error))?;

        let functions = self.run(name, bytecode)?.functions;
        if functions.is_empty() {
            let message = format!(
                "{name} exports nothing: return a table of functions, or define global functions \
                 whose names do not begin with _"
            );
            return Err(library_invalid(name, message, None));
        }

        // Only now, since one file's top level may change the table of another.
        for LuaModule { path, .. } in &self.found.modules {
            let exports = self
                .requirable
                .module(path)
                .map_err(|error| lua_failure(path, &error))?;
            if let Some(fields) = exports.as_ref().and_then(fields_of) {
                self.found.module_fields.insert(path.clone(), fields);
            }
        }

        Ok(Inspected {
            declarations: declarations(name, source, &functions)?,
            functions,
            ..self.found
        })
    }

    /// Runs the top level of the library or of a module. Whenever it requires something that is not
    /// loaded yet, loads that, and runs the top level again.
    fn run(&mut self, file: &str, bytecode: &[u8]) -> Result<Exports, Failure> {
        let machine = self.machine;
        let to_failure = |error: mlua::Error| lua_failure(file, &error);
        let main = machine.load(file, bytecode).map_err(to_failure)?;

        loop {
            let require = machine
                .require(&self.requirable, file)
                .map_err(to_failure)?;
            let outcome = run_once(machine, file, &main, &require);

            // A timeout and a missing file take precedence over the outcome, since the source may
            // have caught their errors.
            if machine.budget().is_exhausted() {
                let limit = Duration::from_millis(self.limits.call_cpu_ms);
                let message = format!(
                    "{file} did not finish loading within {limit:?}; move slow work from top-level \
                     code into functions"
                );
                return Err(library_invalid(file, message, None));
            }
            let Some(written) = require.missing().map_err(to_failure)? else {
                return outcome.map_err(|error| script_failure(file, error));
            };
            self.provide(file, &written)
                .map_err(|failure| self.blame_requirement(file, &written, failure))?;
        }
    }

    /// Loads what a file requires as `written`.
    fn provide(&mut self, file: &str, written: &str) -> Result<(), Failure> {
        match Required::find(file, written, self.find_file)? {
            Required::Module(module) => self.add_module(module),
            Required::Library {
                written,
                name,
                version,
            } => {
                let version = self.add_library(&name, version)?;
                self.found.requires.push(LibraryRequirement {
                    written,
                    name,
                    version,
                });
                self.requirable
                    .add_pins(&self.found.requires, &self.libraries)
                    .map_err(|error| lua_failure(file, &error))
            }
        }
    }

    fn blame_requirement(&self, file: &str, written: &str, failure: Failure) -> Failure {
        // A fault of the node does not make the source invalid.
        if failure.reason == Reason::Internal {
            return failure;
        }
        let message = format!("{file} requires {written:?}: {}", failure.message);
        let mut blamed = library_invalid(self.name, message, None).with("required", written);
        if let Some(limit) = failure.metadata.get("limit") {
            blamed = blamed.with("limit", limit);
        }
        blamed
    }

    /// Loads a library, together with its own requirements. Returns the version that was chosen.
    fn add_library(&mut self, name: &str, wanted_version: Option<u64>) -> Result<u64, Failure> {
        let libraries = (self.resolve)(name, wanted_version)?;
        for library in &libraries {
            if self.libraries.get(&library.name, library.version).is_some() {
                continue;
            }
            if self.libraries.len() >= REQUIRED_MAX {
                return Err(self.requires_too_much(REQUIRED_MAX, "libraries"));
            }
            self.machine
                .add_library(library, &mut self.libraries)
                .map_err(|error| script_failure(&library.name, error))?;
        }

        // The required library itself comes last.
        Ok(libraries.last().map_or(0, |library| library.version))
    }

    /// Loads a module, after all that it requires.
    fn add_module(&mut self, module: LuaModule) -> Result<(), Failure> {
        let path = module.path.as_str();
        let to_failure = |error: mlua::Error| lua_failure(path, &error);
        self.check_module(&module)?;
        self.module_bytes += module.source.len();

        // Calls are not charged for compiling either.
        let compiling = self
            .machine
            .without_charge(|| compile(path, &module.source));
        let bytecode = compiling.map_err(to_failure)??;
        self.unfinished.push(path.to_owned());
        let exports = self.run(path, &bytecode)?;
        self.unfinished.pop();

        self.requirable
            .add_module(path, &exports.table)
            .map_err(to_failure)?;
        for function in exports.functions {
            let name = format!("{path}.{function}");
            self.found.module_functions.push(name);
        }
        self.found.modules.push(module);
        Ok(())
    }

    /// Checks that the library may have this further module.
    fn check_module(&self, module: &LuaModule) -> Result<(), Failure> {
        let LuaModule { path, source } = module;
        if let Some(start) = self.unfinished.iter().position(|other| other == path) {
            let chain = self.unfinished[start..].join(" → ");
            let message = format!(
                "{path} requires itself: {chain} → {path}; move the shared code to a separate \
                 module"
            );
            return Err(library_invalid(self.name, message, None));
        }
        if let Some(line) = first_declaration_line(source) {
            let message = format!(
                "{path}:{line}: a module cannot declare procedures; move the procedure to a file \
                 in the project's top-level directory"
            );
            return Err(library_invalid(self.name, message, None));
        }

        if self.found.modules.len() + self.unfinished.len() >= MODULES_MAX {
            return Err(self.requires_too_much(MODULES_MAX, "modules"));
        }
        if self.module_bytes + source.len() > MODULE_BYTES_MAX {
            return Err(self.requires_too_much(MODULE_BYTES_MAX, "bytes of modules"));
        }
        self.limits.check_source("source", source)
    }

    fn requires_too_much(&self, limit: usize, unit: &str) -> Failure {
        let name = self.name;
        let message = format!(
            "{name} requires more than {limit} {unit}, directly or indirectly; remove some \
             dependencies"
        );
        library_invalid(name, message, None).with("limit", limit)
    }
}

/// Runs a file's top level, and returns what it exports.
fn run_once(
    machine: &VirtualMachine,
    file: &str,
    main: &Function,
    require: &Require,
) -> Result<Exports, ScriptError> {
    let table = machine.define(file, main, Some(require))?.exports;
    let functions = functions_of(&table, file, machine)?;
    Ok(Exports { table, functions })
}

/// Returns the failure for a library that raised an error while it loaded.
fn lua_failure(name: &str, error: &mlua::Error) -> Failure {
    match classify(error, name) {
        LuaErrorKind::OutOfMemory => {
            let message = format!(
                "{name} exceeds the memory limit of a call while loading; create less data in \
                 top-level code"
            );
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

/// Lists the fields of a module's table. Returns `None` if it is too large, or cannot be read.
fn fields_of(exports: &Table) -> Option<ModuleFields> {
    let mut fields = ModuleFields::new();
    let mut listed_bytes = 0;
    for (index, pair) in exports.pairs::<Value, Value>().enumerate() {
        if index >= LISTED_FIELDS_MAX {
            return None;
        }
        let (name, value) = pair.ok()?;
        let Some(name) = text_of(&name) else { continue };
        let text = text_of(&value);

        listed_bytes += name.len() + text.as_ref().map_or(0, String::len);
        if listed_bytes > LISTED_FIELD_BYTES_MAX {
            return None;
        }
        fields.insert(name, text);
    }
    Some(fields)
}

fn text_of(value: &Value) -> Option<String> {
    let Value::String(text) = value else {
        return None;
    };
    let text = text.to_str().ok()?;
    Some(String::from(&*text))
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
            let message = format!(
                "{library} exports more than {EXPORTS_MAX} functions; split the library, or make \
                 helper functions local"
            );
            return Err(library_invalid(library, message, None).into());
        }
    }

    names.sort_unstable();
    Ok(names)
}
