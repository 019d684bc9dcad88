//! Redis's scripts and functions, in the sandbox of `cirrus-lua`.
//!
//! | file | does |
//! | --- | --- |
//! | `scripts`, `functions` | EVAL and FCALL, and the commands that load code |
//! | `extension` | gives procedures `redis.call` |
//! | `conversion` | converts the arguments and the reply of `redis.call` |
//! | `shebang` | reads the first line of a script or a library |
//! | `machine`, `result` | compile and run code within limits, and convert what it returns |
//! | `machine_cache` | keeps a machine for each recent caller |
//! | `*.luau` | what a script sees. The libraries are written in Luau, so that a script's limits apply to them |
//!
//! Invariants:
//! - Scripts share nothing: all globals are read-only, and a library runs again for each call that
//!   could change what it has made.
//! - Callers with different rights never use the same heap.
//! - As in Redis, a script's writes before its error stay. Those of a script that exceeds a limit
//!   do not.

mod conversion;
mod extension;
mod functions;
mod machine;
mod machine_cache;
mod result;
mod scripts;
mod shebang;

pub use extension::EXTENSION;
pub use scripts::Interpreter;
