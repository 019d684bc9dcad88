//! Runs Lua procedures: functions of uploaded libraries, which read and write keys and databases on
//! the node that stores them.
//!
//! This crate contains the Luau virtual machines, the limits on scripts, and the functions that
//! scripts can call: the modern API (`kv.get`, `kv.put`, …; see `api/kv.rs`), and functions that do
//! not access keys, such as `json` and `crypto` (`api/pure.rs`). An [`Extension`] adds further
//! ones, as `cirrus-lua-tyrant` and `cirrus-lua-redis` do. For SQL, this crate only defines an
//! interface, [`SqlDatabases`], which `cirrus-evaluator` implements.
//!
//! [`inspect()`] checks an upload: the source must compile, load within a call's limits, and export
//! something. It also finds the libraries that the source requires, and pins their versions, and
//! the [`modules`] that it reaches.
//! [`Runtime::call`] runs a call in these steps:
//!
//! ```text
//! source ─compile─► bytecode ─load─► main function            cached by library name and version
//!   new environment ─► run main: defines the functions         once, or for each call that could change them (`instance/`)
//!   the named function (key, args…) ─► kv.*, _get, … ─► Transaction
//!                                      sql.* ─► SqlDatabases ─► the same Transaction
//!   result ─► bytes, or a value with its type
//! ```
//!
//! Invariants:
//! - Calls share only what they store: keys and databases. All objects that calls have in common
//!   are read-only, or it is proved that those calls cannot change them.
//! - Every call ends. Luau interrupts the script regularly to check its CPU time. Once the call has
//!   used up its limit, every interrupt raises an error, so `pcall` cannot keep the call alive. A
//!   call's memory, result and writes are limited, too.
//! - A call can be watched and killed from other threads ([`CallControl`]). Once a kill is
//!   accepted, the call always fails.
//! - A call writes only through its `Transaction`. If it fails, the caller discards that, so
//!   nothing remains.
//! - A script can only access the keys and databases that its [`KeyScope`] allows.
//!
//! A call may use the clock and random numbers, unlike in systems that run scripts on every
//! replica: only one node runs the call, and the Raft log carries its effects to the others.
//!
//! Luau interrupts a script at function calls, returns, loop iterations and steps of a pattern
//! search. `compiling/` adds safepoints to long sequences of other instructions. Interrupts do not
//! limit the compiler, so that module also prevents sources from keeping it busy for long. Users'
//! code is compiled and run on the large stack of `cirrus-guarded-stack`.
//!
//! Lint is in `cirrus-lua-lint`. The test runner and the editors' types are in `cirrus-lua-tools`.
//!
//! Next stop on a request's path: the executor proposes the transaction's effects to Raft
//! (`cirrus-replication`).

mod api;
mod call_log;
mod compiling;
mod control;
mod databases;
mod declarations;
mod describe;
mod errors;
mod eval;
mod handlers;
mod inspect;
mod instance;
mod invocation;
mod library;
pub mod modules;
mod parameters;
mod path;
mod platform;
mod result_type;
mod runtime;
mod stack;
mod test_roles;
mod text;
mod trace;
mod values;
mod vm;
mod walk;

pub use api::extension::{Extension, Extensions};
pub use call_log::{LogLevel, LogLine, LogSink};
pub use cirrus_kv::{AnyKey, KeyScope};
pub use control::{CallControl, RunningCall};
pub use databases::{SqlDatabases, SqlOutcome, SqlRequest, SqlStore};
pub use declarations::check_callable;
pub use eval::eval_library;
pub use handlers::{Handlers, check_trigger, fit_arguments};
pub use inspect::{Inspected, ModuleFields, Resolve, inspect, inspect_in_project, inspect_stored};
pub use invocation::{Arguments, CallOutcome, CallResult, Invocation};
pub use library::{LibrarySource, check_library_name};
pub use parameters::check_arguments;
pub use result_type::ResultType;
pub use runtime::Runtime;
pub use stack::Frame;
pub use test_roles::{CallScope, TestRoles};
pub use trace::{Step, Trace};
pub use vm::heap::lua_heap_bytes;

/// What is needed to write the functions of an [`Extension`].
pub mod extension {
    pub use crate::api::extension::ExtensionState;
    pub use crate::api::kv::{get, whole_number};
    pub use crate::api::log::write as write_line;
    pub use crate::api::pure::list;
    pub use crate::api::{
        Access, Answer, MANY, Operation, PIECE_BYTES, Raised, Run, RunOnStack, check_budget,
        expect_text, expect_text_at, flat_pairs, hex_value, in_pieces, one, prefix_end, string,
    };
    pub use crate::compiling::{Levels, Safepoints, bytecode};
    pub use crate::errors::call_memory;
    pub use crate::handlers::HandlerAccess;
    pub use crate::library::is_export_name;
    pub use crate::text::{integer, refused_integer, text, type_name};
    pub use crate::values::for_handler;
    pub use crate::vm::budget::CpuBudget;
    pub use crate::vm::machine::run_prelude;
    pub use crate::vm::value_stack::{Passed, create_string};
}

/// Reads Luau's bytecode.
pub mod bytecode {
    pub use crate::compiling::chunk::{Chunk, Function, Local, Unreadable};
    pub use crate::compiling::instruction::{
        ALL, CAPTURE_REFERENCE, CAPTURE_UPVALUE, CAPTURE_VALUE, Instruction, Kind, Registers,
        imported_names,
    };
}

/// The sandbox itself, for tools that look into it or run their own code in it.
pub mod sandbox {
    pub use crate::api::extension::ActiveExtensions;
    pub use crate::api::pure::{Context, Returned};
    pub use crate::api::registry::signatures;
    pub use crate::api::sql::Sql;
    pub use crate::api::{Outcome, argument_count, raise_text};
    pub use crate::call_log::CallLog;
    pub use crate::describe::{Layout, describe};
    pub use crate::errors::{LuaErrorKind, PRELUDE, ScriptError, classify, library_invalid};
    pub use crate::instance::{Source, may_reuse};
    pub use crate::library::compile;
    pub use crate::path::is_identifier;
    pub use crate::platform::Platform;
    pub use crate::stack::current_stack;
    pub use crate::values::{from_lua, to_lua};
    pub use crate::vm::machine::{Defined, Require, VirtualMachine};
    pub use crate::vm::requirable::{LoadedLibraries, Requirable};
}
