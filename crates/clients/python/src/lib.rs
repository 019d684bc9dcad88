//! The native part of the Python package `cirrus`, which makes the Rust client available to Python.
//!
//! This crate converts values and errors, waits for answers without holding Python's interpreter
//! lock, and protects clients from `fork`. The package's public classes are in `python/cirrus`.
//! Each of their methods creates a `Request` here, and waits for it.
//!
//! ```text
//! db.get(key) ───────► Connection::get ─► Request ─► wait()            the calling thread runs it; Ctrl-C ends it
//! await db.get(key) ─► Connection::get ─► Request ─► start(replies) ─► the runtime's thread runs it; a byte in a socket wakes the loop
//! ```
//!
//! Invariants:
//! - No thread of this crate ever takes the interpreter's lock, since it could hang when the
//!   interpreter exits. That rules out `pyo3-async-runtimes`, whose threads take the lock.
//! - Nobody holds the interpreter's lock while waiting for the network.
//! - A forked process neither uses nor drops its parent's objects, since both processes share the
//!   sockets.
//!
//! Next stop on a request's path: `cirrus-client`.

mod calls;
mod connection;
mod exceptions;
mod operations;
mod process;
mod replies;
mod request;
mod scan;
mod sql;
mod sql_connection;
mod streams;
mod values;

/// The Python module `cirrus._native`.
#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::connection::{Connection, connect};
    #[pymodule_export]
    use crate::operations::Operation;
    #[pymodule_export]
    use crate::replies::Replies;
    #[pymodule_export]
    use crate::request::Request;
    #[pymodule_export]
    use crate::scan::{DeleteRange, Pages};
    #[pymodule_export]
    use crate::sql_connection::SqlConnection;
    #[pymodule_export]
    use crate::streams::{Changes, Results};
}
