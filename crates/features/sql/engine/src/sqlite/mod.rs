//! Drives SQLite: its setup, its connections, the statements of a request, and the callbacks
//! through which it reads pages and asks for permission.

pub(crate) mod authorizer;
pub(crate) mod connection;
pub(crate) mod errors;
pub(crate) mod file;
pub(crate) mod introspection;
pub(crate) mod quotes;
pub(crate) mod running;
pub(crate) mod session;
pub(crate) mod setup;
pub(crate) mod vfs;
